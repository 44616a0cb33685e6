"""The metrics of `trmq proxy`. Its brokers count the messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from .family import Family, Points

UP = Family("gauge", "rocketmq_proxy_up", "1 while the proxy serves", "proxy_mode")
REQUESTS = Family("counter", "trmq_grpc_requests_total", "Requests of gRPC clients", "method")
REFUSALS = Family("counter", "trmq_grpc_refusals_total", "Requests of gRPC clients that were answered with an error", "method code")
UNREACHED = Family("gauge", "trmq_proxy_master_unreachable", "1 for each registered master that does not answer the proxy", "broker_group")


class ProxySource:
    """`requests` and `refusals` are the proxy's running counts, by the labels of their metrics."""

    def __init__(
        self,
        cluster: str,
        host_name: str,
        problem: Callable[[], str],
        requests: Mapping[str, int],
        refusals: Mapping[tuple[str, str], int],
        unreached: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.labels = {"cluster": cluster, "node_type": "proxy", "node_id": host_name}
        self._problem = problem
        self._requests = requests
        self._refusals = refusals
        self._unreached = unreached

    def problem(self) -> str:
        return self._problem()

    def points(self) -> Points:
        yield UP, ("cluster",), 1
        for method, count in list(self._requests.items()):
            yield REQUESTS, (method,), count
        for labels, count in list(self._refusals.items()):
            yield REFUSALS, labels, count
        for group in self._unreached():
            yield UNREACHED, (group,), 1
