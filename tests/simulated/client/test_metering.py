"""The metrics that a client reports to OpenTelemetry."""

from __future__ import annotations

from collections import Counter
from importlib.metadata import version
from typing import Any

import pytest
import trio
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from packaging.version import Version
from trio.testing import MockClock

import trmq
from simulated.client.lab import running, take
from simulated.client.spans import Spans
from trmq.client import metering

SENT = "messaging.client.sent.messages"
CONSUMED = "messaging.client.consumed.messages"
SENDING = "messaging.client.operation.duration"
PROCESSING = "messaging.process.duration"
TOPIC = "messaging.destination.name"
GROUP = "messaging.consumer.group.name"


class Readings:
    """A meter provider, and what it has recorded."""

    def __init__(self) -> None:
        self._reader = InMemoryMetricReader()
        self.provider = MeterProvider(metric_readers=[self._reader], shutdown_on_exit=False)

    def points(self, name: str) -> list[Any]:
        (resource,) = self._reader.get_metrics_data().resource_metrics
        (scope,) = resource.scope_metrics
        return [point for metric in scope.metrics if metric.name == name for point in metric.data.data_points]

    def by(self, name: str, attribute: str) -> dict[object, int]:
        """The sum of a counter, or the count of a histogram, for each value of the attribute."""
        found: Counter[object] = Counter()
        for point in self.points(name):
            found[point.attributes.get(attribute)] += point.value if name in (SENT, CONSUMED) else point.count
        return dict(found)


@pytest.mark.parametrize("traced", [False, True])
async def test_each_kind_of_send_counts_its_messages_once(autojump_clock: MockClock, traced: bool) -> None:
    async def checker(message: trmq.Received) -> bool:
        return True

    readings = Readings()
    async with running() as lab, lab.connect(metrics=readings.provider, tracing=traced and Spans().provider) as mq:
        async with mq.producer(group="shop", checker=checker) as producer:
            await producer.send("single", b"x")
            await producer.send_batch("batch", [b"a", b"b", b"c"])
            await producer.send_many("many", [b"a", b"b"])
            await producer.send_oneway("oneway", b"x", tag="paid")
            async with producer.transaction("transaction", b"x"):
                pass
        async with mq.producer(linger=1) as producer:
            for _ in range(5):
                await producer.enqueue("enqueued", b"x", sharding_key="k")
        await mq.topic("typed", int).send(1)
    assert readings.by(SENT, TOPIC) == {"single": 1, "batch": 3, "many": 2, "oneway": 1, "transaction": 1, "enqueued": 5, "typed": 1}
    assert readings.by(SENDING, TOPIC)["batch"] == 1
    assert readings.by(SENT, "error.type") == {None: 14}


async def test_a_failed_send_counts_once_with_its_error(autojump_clock: MockClock) -> None:
    readings = Readings()
    async with running() as lab, lab.connect(metrics=readings.provider, namespace="shop") as mq, mq.producer() as producer:
        await producer.send("T", b"x")
        lab.crash()
        with pytest.raises(trmq.SendFailed):
            await producer.send("T", b"x")
    common = {"messaging.system": "rocketmq", "messaging.operation.name": "send", "messaging.operation.type": "send", TOPIC: "T"}
    assert [(point.attributes, point.value) for point in readings.points(SENT)] == [(common, 1), (common | {"error.type": "SendFailed"}, 1)]
    if Version(version("opentelemetry-sdk")) >= Version("1.30"):  # older ones take buckets only from a view
        assert tuple(readings.points(SENDING)[0].explicit_bounds) == metering.BUCKETS_S


@pytest.mark.parametrize("options", [{}, {"orderly": True}, {"duplicate_window": 10}, {"decode": bytes}], ids=str)
async def test_a_message_counts_as_consumed_when_the_program_gets_it(autojump_clock: MockClock, options: dict[str, Any]) -> None:
    readings = Readings()
    async with running() as lab, lab.connect(metrics=readings.provider) as mq, mq.producer() as producer:
        await producer.send_batch("T", [b"x"] * 10)
        async with mq.consumer("T", group="loop", from_where="first", **options) as consumer:
            await take(consumer, 3)
        async with mq.simple_consumer("T", group="pop", from_where="first") as popping:
            await take(popping, 2)
        async with mq.reader("T") as reader:
            await reader.getmany(4, timeout=5)
    assert readings.by(CONSUMED, GROUP) == {"loop": 3, "pop": 2, None: 4}
    assert readings.by(PROCESSING, GROUP) == {"loop": 3, "pop": 2}


@pytest.mark.parametrize("traced", [False, True])
async def test_each_call_of_a_handler_has_its_duration_and_its_error(autojump_clock: MockClock, traced: bool) -> None:
    async def handle(message: trmq.Delivery) -> None:
        await trio.sleep(2)
        if not message.reconsume_times:
            raise KeyError
        async with message:  # a block of its own adds nothing
            mq.stop()

    readings = Readings()
    spans = Spans()
    async with running() as lab, lab.connect(metrics=readings.provider, tracing=traced and spans.provider) as mq, mq.producer() as producer:
        await producer.send("T", b"x")
        await mq.serve("T", handle, group="g", from_where="first")
    assert readings.by(CONSUMED, TOPIC) == {"T": 2}
    assert readings.by(PROCESSING, "error.type") == {"KeyError": 1, None: 1}
    assert [point.sum for point in readings.points(PROCESSING)] == pytest.approx([2, 2])
    assert len(spans.named("process T")) == (2 if traced else 0)


async def test_topics_beyond_the_limit_share_one_value(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metering, "NAMES_MAX", 2)
    readings = Readings()
    async with running() as lab, lab.connect(metrics=readings.provider) as mq, mq.producer() as producer:
        for topic in "ABCDA":
            await producer.send(topic, b"x")
    assert readings.by(SENT, TOPIC) == {"A": 2, "B": 1, "_OTHER": 2}
