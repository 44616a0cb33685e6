"""The metrics of `trmq proxy`. Its brokers count the messages."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .family import Family, Points

if TYPE_CHECKING:
    from trmq.grpc.proxy import Proxy

UP = Family("gauge", "rocketmq_proxy_up", "1 while the proxy serves", "proxy_mode")
REQUESTS = Family("counter", "trmq_grpc_requests_total", "Requests of gRPC clients", "method")
REFUSALS = Family("counter", "trmq_grpc_refusals_total", "Requests of gRPC clients that were answered with an error", "method code")


class ProxySource:
    """`problem` and `points` need a proxy that has started."""

    def __init__(self, cluster: str, host_name: str, proxy: Proxy) -> None:
        self.labels = {"cluster": cluster, "node_type": "proxy", "node_id": host_name}
        self._proxy = proxy

    def problem(self) -> str:
        return self._proxy.health.problem()

    def points(self) -> Points:
        yield UP, ("cluster",), 1
        meter = self._proxy.meter
        for method, count in list(meter.requests.items()):
            yield REQUESTS, (method,), count
        for (method, code), count in list(meter.refusals.items()):
            yield REFUSALS, (method, code.name), count
