"""Metrics and probes of the servers.

    broker, namesrv, controller, proxy: a `Source` each ─▶ collector ─┬─▶ text ─▶ endpoint: /metrics, /healthz, /readyz, /master
                                                                      └─▶ otlp

A source reads its server's state only when it is asked, and in steps. `rocketmq_*` are Apache's names and labels; `trmq_*` are ours.

Source: ref:features#8.
"""

from importlib.util import find_spec

from trmq.common.installation import needs_extra
from trmq.config.metrics import MetricsConfig
from trmq.errors import ConfigError

MODULES = {"metrics": ("prometheus_client", "h11"), "otlp": ("grpc", "opentelemetry", "opentelemetry.proto")}


def missing_extra(extra: str) -> str:
    installed = all(map(find_spec, MODULES[extra]))
    return "" if installed else needs_extra(extra)


def obstacle(config: MetricsConfig) -> str:
    if config.exporter == "OTLP_GRPC":
        return missing_extra("otlp") if config.metrics_grpc_exporter_target else "needs a collector: set metricsGrpcExporterTarget"
    if config.exporter == "PROM":
        return missing_extra("metrics")
    return "" if config.exporter == "DISABLE" else "is not supported: use PROM or OTLP_GRPC"


def exporter_warnings(config: MetricsConfig) -> list[str]:
    """A file for Apache's exporters starts a server even without them. Raises `ConfigError` for trmq's own key."""
    if config.metrics_port >= 0 and (missing := missing_extra("metrics")):
        raise ConfigError(f"--metrics-port (metricsPort) {missing}")
    if why := obstacle(config):
        return [f"metricsExporterType={config.metrics_exporter_type} has no effect, because it {why}"]
    if config.metrics_listener is not None and config.guards_metrics and not config.metrics_token:
        return ["this server has users, so /metrics refuses every scrape: set metricsToken, and give Prometheus that bearer token"]
    return []
