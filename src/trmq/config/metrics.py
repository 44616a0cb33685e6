"""`MetricsConfig`: the keys of monitoring, which all servers have. Apache lacks `metricsPort` and the token."""

from __future__ import annotations

import attrs

from . import fields as f
from .tls import TlsConfig

EXPORTERS = ("DISABLE", "OTLP_GRPC", "PROM", "LOG")
"""The values of metricsExporterType. As with Apache, the position of a name in this list is accepted too."""


@attrs.frozen(kw_only=True)
class MetricsConfig(TlsConfig):
    metrics_port: int = f.whole(
        -1, "port of /metrics and the probes, with any metricsExporterType; 0 picks a free port; -1: none, except with PROM", -1, 65535
    )
    metrics_exporter_type: str = f.text(
        "DISABLE", "PROM serves metrics at metricsPromExporterPort; OTLP_GRPC sends them to metricsGrpcExporterTarget"
    )
    metrics_prom_exporter_port: int = f.whole(5557, "port of /metrics if metricsExporterType is PROM and metricsPort is -1", 0, 65535)
    metrics_prom_exporter_host: str = f.text("", "address of the metrics port; empty: the server's address")
    metrics_token: str = f.password(
        "the bearer token that a scrape of /metrics must show; on a machine of `trmq cluster init`, it is derived from the brokers' secret",
        key="metricsToken",
    )
    metrics_token_required: bool = f.flag(True, "false: serve /metrics to everybody, although the server has users or a metricsToken")
    metrics_label: str = f.text("", "labels of all metrics, as name:value,name:value")
    metrics_label_extra: str = f.text(
        "", "more labels in the form of metricsLabel; the Helm chart uses this setting, so that metricsLabel stays free for you"
    )
    metrics_otel_cardinality_limit: int = f.whole(50_000, "maximum label sets of one metric")
    metrics_grpc_exporter_target: str = f.text("", "the OTLP collector: host:port with TLS, or http://host:port")
    metrics_grpc_exporter_header: str = f.password(
        "headers of the requests to the OTLP collector, as name:value,name:value", key="metricsGrpcExporterHeader"
    )
    metric_grpc_exporter_interval_in_mills: int = f.whole(60_000, "ms between two exports to the OTLP collector", 1, f.LONG_MAX)
    metric_grpc_exporter_time_out_in_mills: int = f.whole(3000, "timeout in ms of a request to the OTLP collector", 1, f.LONG_MAX)

    @property
    def checks_users(self) -> bool:
        """Whether access control is on. Each kind of server has its own keys for that."""
        return False

    @property
    def guards_metrics(self) -> bool:
        """Whether a scrape must show metricsToken. If there is none, every scrape is refused."""
        return self.metrics_token_required and (self.checks_users or bool(self.metrics_token))

    @property
    def exporter(self) -> str:
        """metricsExporterType as a name in upper case. An unknown value is returned too."""
        word = self.metrics_exporter_type.upper()
        return {str(number): name for number, name in enumerate(EXPORTERS)}.get(word, word or "DISABLE")

    @property
    def metrics_listener(self) -> tuple[str, int] | None:
        """The key that sets the metrics port, and that port. None if there is no such port."""
        if self.metrics_port >= 0:
            return "metricsPort", self.metrics_port
        return ("metricsPromExporterPort", self.metrics_prom_exporter_port) if self.exporter == "PROM" else None
