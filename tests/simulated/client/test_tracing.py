"""OpenTelemetry spans, in a simulated cluster. tests/host/faces/test_typed_and_traced.py crosses the borders to asyncio and threads."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress

import trio
from opentelemetry import baggage, context, trace
from trio.testing import MockClock

import trmq
from simulated.client.lab import running, take
from simulated.client.spans import Spans


async def test_the_spans_of_one_message_follow_the_conventions(autojump_clock: MockClock) -> None:
    spans = Spans()
    async with running() as lab, lab.connect(tracing=spans.provider) as mq, mq.producer() as producer:
        token = context.attach(baggage.set_baggage("user", "ada"))
        with spans.own("checkout"):
            result = await producer.send("T", b"abc", tag="paid", keys=["a", "b"], sharding_key="s", properties={"traceparent": "stale"})
        context.detach(token)
        with spans.own("loop") as loop:
            async with mq.consumer("T", group="g", from_where="first") as consumer:
                async with await anext(consumer) as message:
                    with spans.own("bill"):
                        assert baggage.get_baggage("user") == "ada"
                assert (trace.get_current_span(), baggage.get_baggage("user")) == (loop, None)
    assert spans.lines("bill") == [["checkout", "send T", "process T", "bill"]]
    (sent,), (processed,) = spans.named("send T"), spans.named("process T")
    assert message.properties["traceparent"].startswith(f"00-{sent.context.trace_id:032x}-{sent.context.span_id:016x}-")
    assert (sent.kind, processed.kind) == (trace.SpanKind.PRODUCER, trace.SpanKind.CONSUMER)
    assert [link.context.span_id for link in processed.links] == [sent.context.span_id, loop.get_span_context().span_id]
    both = {
        "messaging.system": "rocketmq",
        "messaging.destination.name": "T",
        "messaging.destination.partition.id": str(result.queue.queue_id),
        "messaging.message.id": result.message_id,
        "messaging.rocketmq.message.tag": "paid",
        "messaging.rocketmq.message.keys": ("a", "b"),
        "messaging.rocketmq.message.group": "s",
    }
    assert sent.attributes.items() >= (both | {"messaging.operation.type": "send", "messaging.message.body.size": 3}).items()
    assert processed.attributes.items() >= (both | {"messaging.operation.type": "process", "messaging.consumer.group.name": "g"}).items()


async def test_every_way_to_send_carries_the_context(autojump_clock: MockClock) -> None:
    spans = Spans()
    async with running() as lab, lab.connect(tracing=spans.provider) as mq, mq.producer() as producer:
        prepared = producer.prepare("T", b"x")
        with spans.own("root"):
            await producer.send(prepared)
            await mq.topic("T", int).send(1)
            await producer.send_oneway("T", b"x")
            await producer.send_batch("T", [b"x", producer.prepare("T", b"y")])
            await producer.send_many("T", iter([b"x", b"y"]))
            with suppress(trmq.RequestTimeout):
                await producer.request("T", b"x")
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 8)
    assert spans.lines("process T") == [["root", "send T", "process T"]] * 8
    assert len(spans.named("send T")) == 6


async def test_enqueued_messages_carry_their_own_context_in_one_batch(autojump_clock: MockClock) -> None:
    spans = Spans()
    async with running() as lab, lab.connect(tracing=spans.provider) as mq, mq.producer(linger=1) as producer:
        sends = [await producer.enqueue("T", b"x") for _ in range(2)]
        assert [(await send.result()).offset for send in sends] == [0, 1]
        async with mq.reader("T") as reader:
            parents = [message.properties["traceparent"].split("-")[2] for message in await reader.getmany()]
    assert parents == [f"{span.context.span_id:016x}" for span in spans.named("send T")]


async def test_each_try_of_a_handler_is_one_span_and_a_failure_is_recorded(autojump_clock: MockClock) -> None:
    spans = Spans()

    async def handle(message: trmq.Delivery) -> None:
        if not message.reconsume_times:
            raise KeyError("once")
        async with message:
            await producer.send("U", b"x")

    async with running() as lab, lab.connect(tracing=spans.provider) as mq, mq.producer(create_topics=False) as producer:
        await mq.admin.create_topic("T")
        await producer.send("T", b"x")
        with trio.move_on_after(20):
            await mq.serve("T", handle, group="g", from_where="first")
    assert spans.lines("send U") == [["send T", "process T", "send U"]]
    first, _ = spans.named("process T")
    for span, error in (first, "KeyError"), (*spans.named("send U"), "RouteNotFound"):
        assert (span.status.status_code, span.attributes["error.type"]) == (trace.StatusCode.ERROR, error)


async def test_tracing_never_keeps_a_message_from_its_way(autojump_clock: MockClock) -> None:
    spans = Spans()
    async with running() as lab, lab.connect(tracing=spans.provider) as mq, mq.producer() as traced:
        await traced.send("T", b"x", properties={"full": "x" * 29_920})
        async with lab.connect("plain") as other, other.producer() as plain:
            await plain.send("T", b"x", properties={"traceparent": "nonsense"})
            with spans.own("root"):
                await plain.send("T", b"x")
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 3)
    assert spans.lines("process T") == [["process T"]] * 3


def test_a_plain_client_imports_neither_opentelemetry_nor_cattrs() -> None:
    program = """
import sys, trio, trmq
async def main():
    async with trmq.connect("127.0.0.1:1") as mq:
        mq.producer()
    assert not {"opentelemetry", "cattrs"} & sys.modules.keys()
    sys.modules["opentelemetry"] = None
    async with trmq.connect("127.0.0.1:1", tracing=True):
        pass
trio.run(main)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "ConfigError: tracing needs the extra [otel]: run `" in done.stderr.splitlines()[-1]


async def test_the_spans_of_timers_and_transactions_say_so(autojump_clock: MockClock) -> None:
    async def checker(message: trmq.Received) -> None: ...

    spans = Spans()
    async with running() as lab, lab.connect(tracing=spans.provider) as mq, mq.producer(checker=checker) as producer:
        due_ms = lab.world.host("client").wall_ms() + 60_000
        await producer.send("T", b"x", delay=60)
        async with producer.transaction("T", b"x"):
            pass
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 2)
    for name in "send T", "process T":
        found = {one.attributes["messaging.rocketmq.message.type"]: one.attributes for one in spans.named(name)}
        assert found.keys() == {"delay", "transaction"}
        assert abs(found["delay"]["messaging.rocketmq.message.delivery_timestamp"] - due_ms) < 1000
