"""Runs the exporters of a server process. Without their keys, it imports none of them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from trmq.config.metrics import MetricsConfig
from trmq.host import Address, address_text
from trmq.metrics import missing_extra, obstacle
from trmq.real_host import RealHost
from trmq.real_host.systemd import notify_started
from trmq.remoting import loop_delay
from trmq.tls import metrics_host
from trmq.tls.certificates import certificate_ends, reachable_until

if TYPE_CHECKING:
    from trmq.metrics.collector import Collector
    from trmq.metrics.family import Source


class Monitoring:
    """Serves or pushes the metrics of one process.

    If it is `wanted`, call `start` before the servers run, so that the probes answer during a long recovery.
    """

    def __init__(self, config: MetricsConfig) -> None:
        self._config = config
        self._listener = None if config.metrics_listener is None or missing_extra("metrics") else config.metrics_listener
        self._pushes = config.exporter == "OTLP_GRPC" and not obstacle(config)
        self._collector: Collector | None = None
        self._line = ""
        self.wanted = self._listener is not None or self._pushes

    async def start(self, nursery: trio.Nursery, server: Address, *sources: Source) -> None:
        """Start the exporters in the nursery. `server` is where the server itself listens. Raises `ConfigError` for a busy port."""
        from trmq.metrics.collector import Collector

        host = RealHost(".")
        self._collector = Collector(self._config, list(sources), certificate_ends, reachable_until)
        nursery.start_soon(loop_delay().count_freezes)
        if self._listener is not None:
            from trmq.metrics.endpoint import Endpoint

            key, own_port = self._listener
            address = self._config.metrics_prom_exporter_host.strip("[]") or server[0], own_port
            token = self._config.metrics_token if self._config.guards_metrics else None
            endpoint = Endpoint(metrics_host(host, self._config), self._collector, token)
            bound = await nursery.start(endpoint.run, address, key)
            self._line = f"Metrics are at http://{address_text(*bound)}/metrics"
        if self._pushes:
            from trmq.metrics.otlp import export

            nursery.start_soon(export, host, self._config, self._collector, f"{host.name}/{address_text(*server)}")

    def started(self) -> None:
        """Tell the probes and the service manager that the server has started. Call it after the boot lines, with or without metrics."""
        if self._collector is not None:
            self._collector.started = True
        if self._line:
            print(self._line, flush=True)
        notify_started()
