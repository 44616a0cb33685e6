"""Namespaces, the trace topic, and a batch of deliveries with partial acks."""

from __future__ import annotations

import inspect
from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

import trmq
from trmq.client.admin.admin import Admin
from trmq.client.send import message_trace
from trmq.client.values.namespace import NAMED, full_name, short_name
from trmq.wire.trace import decode_trace

from .lab import pair, running, take


@pytest.mark.parametrize(
    ("short", "full"),
    [("T", "n%T"), ("m%T", "n%m%T"), ("%RETRY%g", "%RETRY%n%g"), ("%DLQ%g", "%DLQ%n%g"), ("TBW102",) * 2, ("rmq_sys_x",) * 2, ("", "")],
)
def test_names_are_javas(short: str, full: str) -> None:
    assert (full_name("n", short), full_name("n", full), short_name("n", full)) == (full, full, short)


async def test_each_call_stays_in_its_namespace(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect(namespace="n") as mq, mq.producer() as producer:
        await mq.admin.create_topic(topic="T", queues=1)
        await producer.send("T", "0", queue=(await producer.queues("T"))[0])
        await producer.send(producer.prepare("T", "1"))
        await producer.send_batch("T", ["2", producer.prepare("T", "3")])
        await producer.send_many("T", ["4"])
        await (await producer.enqueue("T", "5")).result()
        await mq.topic("T", int).send(6)
        await producer.send_oneway("T", "7")
        for topics, group in ("T", "a"), (["T"], "b"), ({"T": "*"}, "c"):
            async with mq.consumer(topics, group=group, from_where="first") as consumer:
                assert [(message.topic, int(message.body)) for message in await take(consumer, 8)] == [("T", n) for n in range(8)]
                assert (await mq.consumer_of(group)).group == f"n%{group}"
        async with mq.reader("T") as reader:
            assert {(message.topic, message.full_topic) for message in await reader.getmany()} == {("T", "n%T")}
        assert (producer.group, "T" in await mq.admin.topics()) == ("n%trmq_producer", False)
        assert [queue.lag for queue in await mq.admin.progress("a", "T")] == [0]


@pytest.mark.parametrize("orderly", [False, True])
async def test_retries_and_dead_letters_stay_in_the_namespace(autojump_clock: MockClock, orderly: bool) -> None:
    async with running() as lab, lab.connect(namespace="n") as mq, mq.producer() as producer:
        await producer.send("T", "x")
        async with mq.consumer("T", group="g", from_where="first", max_reconsume_times=1, orderly=orderly) as consumer:
            for times in 0, 1:
                message = await anext(consumer)
                assert (message.topic, message.reconsume_times) == ("T", times)
                await message.nack()
            await trio.sleep(5)
        async with mq.reader("%DLQ%g") as reader:
            (dead,) = await reader.getmany()
        assert (dead.queue.topic, dead.properties["RETRY_TOPIC"]) == ("%DLQ%n%g", "n%T")


async def test_a_request_in_a_namespace_gets_its_reply(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect(namespace="n") as mq, mq.producer() as producer, trio.open_nursery() as nursery:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g") as consumer:

            async def answer() -> None:
                await producer.reply(await anext(consumer), "pong")

            nursery.start_soon(answer)
            assert (await producer.request("T", "ping")).body == b"pong"


async def test_transactions_timers_and_pops_stay_in_the_namespace(autojump_clock: MockClock) -> None:
    async def checker(message: trmq.Received) -> bool:
        return message.topic == "T"

    async with running() as lab, lab.connect(namespace="n") as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.producer(checker=checker, check_topics=["T"]) as producer, mq.simple_consumer("T", group="g") as consumer:
            await producer.recall(await producer.send("T", "recalled", delay=5))
            with suppress(KeyError):
                async with producer.transaction("T", "checked"):
                    raise KeyError
            (message,) = await consumer.receive(timeout=200)
            assert (message.body, message.topic, consumer.group) == (b"checked", "T", "n%g")
        assert "T" not in await mq.admin.topics()


async def test_bad_names_are_refused(autojump_clock: MockClock) -> None:
    async with running() as lab:
        for options in {"namespace": "a%b"}, {"namespace": "a b"}, {"message_trace": "a b"}:
            with pytest.raises(trmq.ConfigError, match=next(iter(options))):
                async with lab.connect(**options):
                    pass


async def test_each_try_of_a_batch_is_traced_and_only_the_nacked_message_comes_again(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect(namespace="n", message_trace=True) as mq, mq.producer(group="p") as producer:
        parts = [producer.prepare("T", key, keys=[key, "all"], tag="t") for key in ("good", "bad")]
        sent = await producer.send_batch("T", parts)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            good, bad = await consumer.receive_many()
            await trio.sleep(2)
            await good.ack()
            await bad.nack()
            assert [message.body for message in await take(consumer, 1)] == [b"bad"]
            assert await consumer.receive_many(timeout=60) == []
        found = await mq.admin.message_trace(parts[1].unique_key)
        tries = [("SubBefore", "g", None), ("SubAfter", "g", False), ("SubBefore", "g", None), ("SubAfter", "g", True)]
        assert [(record.kind, record.group, record.success) for record in found] == [("Pub", "p", True), *tries]
        assert (found, len(await mq.admin.message_trace("all"))) == (await mq.admin.message_trace("bad"), 8)
        place = sent.offset_message_id.split(",")[1]
        assert found[0].details.items() >= {"topic": "T", "tag": "t", "body_size": "3", "offset_message_id": place}.items()
        assert (found[2].details["cost_ms"], found[3].details["reconsume_times"]) == ("2000", "1")
        assert found[1].details["request_id"] == found[2].details["request_id"] != found[3].details["request_id"]


async def test_a_closing_client_sends_many_records_with_long_keys(autojump_clock: MockClock) -> None:
    async with pair(trace_topic_enable=True) as lab:
        async with lab.connect(message_trace=True) as mq, mq.producer() as producer:
            await producer.send_batch("T", [producer.prepare("T", "x", keys=[f"k{n}", f"{n}" + "语" * 500]) for n in range(100)])
        async with lab.connect() as mq:
            assert [len(await mq.admin.message_trace(key)) for key in ("k0", "k99", "k100")] == [1, 1, 0]


async def test_a_broker_can_turn_the_trace_off(autojump_clock: MockClock) -> None:
    async with pair(trace_topic_enable=True, trace_on=False) as lab, lab.connect(message_trace=True) as mq, mq.producer() as producer:
        await producer.send("T", "x", keys="k")
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 1)
        await trio.sleep(5)
        assert await mq.admin.message_trace("k") == []


@pytest.mark.parametrize("full", [False, True])
async def test_a_trace_that_fails_warns_once_and_fails_no_send(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, full: bool
) -> None:
    monkeypatch.setattr(message_trace, "BUFFER_CHARS_MAX", 10 if full else 1000)
    async with pair(auto_create_topic_enable=False) as lab, lab.connect(message_trace=True) as mq, mq.producer() as producer:
        await mq.admin.create_topic("T")
        for _ in range(3):
            await producer.send("T", "x")
            await trio.sleep(10)
    (line,) = [text for text in caplog.messages if "are dropped" in text]
    assert ("faster" if full else "traceTopicEnable") in line


def test_old_and_broken_records_do_not_stop_the_reading() -> None:
    body = b"junk\x02Pub\x01soon\x01r\x01g\x01T\x01id\x02SubAfter\x01r\x01id\x015\x01true\x01null\x02\xff"
    assert [(record.kind, record.time_ms, record.success, "keys" in record.details) for record in decode_trace(body)] == [
        ("SubAfter", 0, True, False)
    ]


def test_each_argument_that_names_a_topic_or_a_group_is_completed() -> None:
    methods = [method for kind in (trmq.Client, trmq.Producer, Admin) for name, method in inspect.getmembers(kind) if name[0] != "_"]
    names = {name for method in filter(inspect.isfunction, methods) for name in inspect.signature(method).parameters}
    others = {"create_topics", "lite_topics", "trace_topic", "retry_in_group", "then_other_groups"}
    assert {name for name in names if "topic" in name or "group" in name} - others == set(NAMED)


async def test_a_lite_group_is_bound_within_the_namespace(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect(namespace="n") as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1, attributes={"message.type": "LITE"})
        await producer.send("T", "x", lite_topic="a")
        await mq.admin.create_group("g", attributes={"+lite.bind.topic": "T"})
        async with mq.lite_consumer("T", "a", group="g") as consumer:
            assert (await anext(consumer)).topic == "T"


async def test_messages_with_many_short_keys_are_traced(autojump_clock: MockClock) -> None:
    async with pair(trace_topic_enable=True) as lab:
        async with lab.connect(message_trace=True) as mq, mq.producer() as producer:
            for first in 0x100, 0x500:
                await producer.send("T", "x", keys=[chr(first + n) for n in range(1000)])
            await producer.send("T", "x", keys="last")
        async with lab.connect() as mq:
            assert [len(await mq.admin.message_trace(key)) for key in ("\u0100", "\u0500", "last")] == [1, 1, 1]
