"""Sends the metrics to an OpenTelemetry collector. Counts are cumulative, and names are those of `/metrics`.

The requests are built here, in steps. The SDK's exporter would build them in a thread, and take the interpreter from the event loop.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import grpc  # type: ignore[import-untyped,unused-ignore]
import trio
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import AnyValue, KeyValue
from opentelemetry.proto.metrics.v1.metrics_pb2 import AGGREGATION_TEMPORALITY_CUMULATIVE

from trmq.config.metrics import MetricsConfig
from trmq.host import Host
from trmq.remoting.meter import Histogram
from trmq.runtime.pacing import step_clock

from .collector import Collector, pairs
from .family import Family, Point

logger = logging.getLogger("trmq.metrics")

METHOD = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export"
POINTS_A_REQUEST = 1000


async def export(host: Host, config: MetricsConfig, collector: Collector, instance: str) -> None:
    """Send the metrics at each interval, until cancelled. `instance` tells the brokers of one group apart.

    Of consecutive failures, only the first is logged.
    """
    step_clock.set(host.step_clock)
    scheme, _, target = config.metrics_grpc_exporter_target.rstrip("/").rpartition("://")
    headers = pairs("metricsGrpcExporterHeader", config.metrics_grpc_exporter_header, "[a-zA-Z0-9_.-]+")
    metadata = [(name.lower(), value) for name, value in headers.items()]
    began_ms = host.wall_ms()
    failing = False
    with grpc.insecure_channel(target) if scheme == "http" else grpc.secure_channel(target, grpc.ssl_channel_credentials()) as channel:
        send = partial(channel.unary_unary(METHOD), metadata=metadata, timeout=config.metric_grpc_exporter_time_out_in_mills / 1000)
        while True:
            await trio.sleep(config.metric_grpc_exporter_interval_in_mills / 1000)
            batch = Batch(instance, began_ms, host.wall_ms())
            try:
                await collector.collect(batch.writer_for)
                while batch.requests:
                    await trio.to_thread.run_sync(send, batch.requests.pop().SerializeToString(), abandon_on_cancel=True)
                failing = False
            except Exception as error:  # monitoring must not stop its server
                if not failing:
                    cause = error.details() if isinstance(error, grpc.Call) else repr(error)
                    logger.warning(
                        "metrics do not reach %s (%s): check metricsGrpcExporterTarget and the collector; the server tries again at each "
                        "export",
                        target,
                        cause,
                    )
                failing = True


class Batch:
    """Builds the OTLP requests of one export. Each has at most `POINTS_A_REQUEST` points."""

    def __init__(self, instance: str, began_ms: int, now_ms: int) -> None:
        self.requests: list[ExportMetricsServiceRequest] = []
        self._resource = _attributes({"service.name": "trmq", "service.instance.id": instance}.items())
        self._times = {"start_time_unix_nano": began_ms * 1_000_000, "time_unix_nano": now_ms * 1_000_000}
        self._count = 0
        self._points: dict[Family, Any] = {}
        """For each metric in the last request: its list of data points."""

    def writer_for(self, common: Mapping[str, str]) -> Callable[[Point], None]:
        """Return a function that adds a point to the batch, with the labels `common` beside its own."""

        def write(point: Point) -> None:
            family, values, value = point
            labels = {**common, **dict(zip(family.labels.split(), values, strict=True))}
            add = partial(self._list_for(family).add, attributes=_attributes(labels.items()), **self._times)
            if isinstance(value, Histogram):
                add(count=sum(value.counts), sum=value.sum, bucket_counts=value.counts, explicit_bounds=value.bounds)
            else:
                add(as_double=value)

        return write

    def _list_for(self, family: Family) -> Any:
        """Count one more point, and return the list to which it must be added. Begins a new request if the last one is full."""
        if not self._count % POINTS_A_REQUEST:
            self.requests.append(request := ExportMetricsServiceRequest())
            request.resource_metrics.add(resource={"attributes": self._resource}).scope_metrics.add(scope={"name": "trmq"})
            self._points = {}
        self._count += 1
        if family not in self._points:
            metric = self.requests[-1].resource_metrics[0].scope_metrics[0].metrics.add(name=family.name, description=family.help)
            data = getattr(metric, "sum" if family.kind == "counter" else family.kind)
            if family.kind != "gauge":
                data.aggregation_temporality = AGGREGATION_TEMPORALITY_CUMULATIVE
            if family.kind == "counter":
                data.is_monotonic = True
            self._points[family] = data.data_points
        return self._points[family]


def _attributes(labels: Iterable[tuple[str, str]]) -> list[KeyValue]:
    """Convert labels to OTLP's attributes. Leaves out empty values, and the name of the scope, which an OTLP collector adds itself."""
    return [KeyValue(key=name, value=AnyValue(string_value=value)) for name, value in labels if value and name != "otel_scope_name"]
