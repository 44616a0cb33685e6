"""`SimpleConsumer`, and the priority of a send."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import running, take
from trmq.broker.serving.handlers.consume.pop import Poll


async def test_members_share_one_queue_and_get_what_another_did_not_ack(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_batch("T", [b"1", b"2", b"3"])
        async with mq.simple_consumer("T", group="g", invisible=20) as one, other.simple_consumer("T", group="g") as two:
            assert len(await mq.admin.members("g")) == 2
            slow, kept = await one.receive(2)
            await one.change_invisible_time(kept, 60)
            await two.ack(*await two.receive(32))
            assert await two.receive(timeout=15) == []
            (again,) = await two.receive(32, timeout=10)
            assert (again.body, again.reconsume_times) == (b"1", 1)
            with pytest.raises(trmq.RemoteRefused, match="stale"):
                await one.ack(slow)
            await one.ack(kept)
            await again.ack()
        assert lab.brokers["a"].offsets.query("g", "T", 0) == 3


async def test_a_failed_message_comes_later_and_can_become_a_dead_letter(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"bad")
        times = []
        async with mq.simple_consumer("T", group="g", invisible=300) as consumer:
            async for message in consumer:
                times.append(trio.current_time())
                async with message:
                    if message.reconsume_times < 2:
                        raise ValueError
                    await message.nack(delay_level=-1)
                    consumer.stop()
        assert [round(at - times[0]) for at in times] == [0, 10, 40]
        assert lab.brokers["a"].store.pull("%DLQ%g", 0, 0, 9, 9999).count == 1
        assert lab.brokers["a"].opened.pops.table.leased == 0


async def test_messages_that_nobody_takes_go_back_without_costing_a_try(autojump_clock: MockClock) -> None:
    """They come for a poll that outlives the call of `receive`, or the consumer."""
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        async with other.simple_consumer("T", group="g") as second:

            async def reaches_the_second() -> None:
                await producer.send("T", b"x")
                (message,) = await second.receive(timeout=5)
                assert message.reconsume_times == 0
                await second.ack(message)

            async with mq.simple_consumer("T", group="g") as first:
                assert await first.receive(timeout=1) == []
                await reaches_the_second()
                assert await first.receive(timeout=1) == []
            await reaches_the_second()


async def test_several_topics_and_brokers_are_drained_with_their_filters(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        for topic in "T", "U":
            await mq.admin.create_topic(topic, queues=2)
            for number in range(40):
                await producer.send(topic, f"{topic}{number}", tag="Aa" if number % 2 else "BB", properties={"n": str(number)})
        async with mq.simple_consumer({"T": "Aa", "U": trmq.Sql("n < 10")}, group="g", batch=4) as consumer:  # the tags have one hash
            found = []
            with trio.move_on_after(100):
                async for message in consumer:
                    async with message:
                        found.append(message.body.decode())
        assert sorted(found) == sorted([*(f"T{number}" for number in range(1, 40, 2)), *(f"U{number}" for number in range(10))])


async def test_an_orderly_consumer_repeats_a_failed_message_before_the_next(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        for body in b"1", b"2":
            await producer.send("T", body, sharding_key="k")
        found = []
        async with mq.simple_consumer("T", group="g", orderly=True) as consumer:
            async for message in consumer:
                found.append((message.body, message.reconsume_times))
                await (message.nack() if len(found) == 1 else message.ack())
                if len(found) == 3:
                    mq.stop()
        assert found == [(b"1", 0), (b"1", 1), (b"2", 0)]


async def test_an_ack_reaches_a_restarted_broker(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"1")
        async with mq.simple_consumer("T", group="g") as consumer:
            (message,) = await consumer.receive()
            await trio.sleep(1)
            lab.crash()
            await message.ack()
            await trio.sleep(3)
            await lab.start_broker()
            await producer.send("T", b"2")
            (message,) = await consumer.receive(timeout=20)
            await consumer.ack(message)
            assert (message.body, await consumer.receive(timeout=60)) == (b"2", [])


async def test_a_priority_reaches_its_queue_also_through_the_send_buffer(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=4, attributes={"message.type": "PRIORITY"})
        sent = await producer.send_many("T", [producer.prepare("T", str(priority), priority=priority) for priority in (0, 3, 1, 2)])
        assert [one.queue.queue_id for one in sent] == [0, 3, 1, 2]
        async with mq.simple_consumer("T", group="g") as consumer:
            assert [(await anext(consumer)).body for _ in sent] == [b"3", b"2", b"1", b"0"]
        with pytest.raises(trmq.MessageIllegal, match="priorit"):
            await producer.send_batch("T", [producer.prepare("T", "x", priority=1)])
        with pytest.raises(trmq.MessageIllegal, match="sharding_key"):
            await producer.send("T", "x", priority=1, sharding_key="k")


@pytest.mark.parametrize("wrong", [{"invisible": 0}, {"batch": 33}, {"from_where": "timestamp"}, {"orderly": True, "batch": 2}])
async def test_wrong_options_are_refused(autojump_clock: MockClock, wrong: dict[str, Any]) -> None:
    async with running() as lab, lab.connect() as mq:
        with pytest.raises(trmq.ConfigError, match=list(wrong)[-1]):
            async with mq.simple_consumer("T", group="g", **wrong):
                pass


async def test_a_damaged_record_does_not_hide_the_rest_of_its_pop(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = Poll.answer
    monkeypatch.setattr(Poll, "answer", lambda poll, search: answer(poll, search).replace(b"damaged", b"DAMAGED"))
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_batch("T", [b"damaged", b"sound"])
        async with mq.simple_consumer("T", group="g", invisible=1) as consumer:
            assert [message.body for message in await consumer.receive(2, timeout=0.9)] == [b"sound"]
        async with mq.simple_consumer("T", group="h", orderly=True) as consumer:
            assert await consumer.receive(2, timeout=5) == []


async def test_a_timeout_of_zero_gives_the_messages_that_are_there(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        async with mq.simple_consumer("T", group="g") as consumer:
            for body in (b"1", b"2"):
                with trio.fail_after(0.5):
                    assert await consumer.receive(timeout=0) == []
                await producer.send("T", body)
                await trio.sleep(5)
                (message,) = await consumer.receive(timeout=0)
                assert (message.body, message.reconsume_times) == (body, 0)
            assert await consumer.receive(timeout=0.1) == []  # its poll stays open
            await producer.send("T", b"3")
            await trio.sleep(0.5)
            assert [message.body for message in await consumer.receive(timeout=0)] == [b"3"]
            lab.crash()
            with trio.fail_after(1.5):
                assert await consumer.receive(timeout=0) == []


async def test_a_busy_member_keeps_no_message_from_an_idle_one(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        for topic in "TU":
            await mq.admin.create_topic(topic, queues=1)
        async with mq.simple_consumer(["T", "U"], group="g", invisible=3600) as busy, other.simple_consumer(["T", "U"], group="g") as idle:
            await producer.send("T", b"slow")
            assert len(await busy.receive()) == 1  # its poll of U stays open
            await producer.send("U", b"quick")
            assert [(one.body, one.reconsume_times) for one in await idle.receive(timeout=3)] == [(b"quick", 0)]


async def test_a_loop_keeps_the_batch_that_it_works_on(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send_batch("T", [b"x"] * 32)
        pops = set()
        async with mq.simple_consumer("T", group="g", from_where="first", batch=32, invisible=300) as consumer:
            for _ in range(32):
                async with await anext(consumer) as message:
                    pops.add(message.handle.pop_ms)
                    await trio.sleep(0.5)
        assert len(pops) == 1


@pytest.mark.parametrize("orderly", [False, True])
async def test_retries_follow_a_group_that_changes_its_way_of_consuming(autojump_clock: MockClock, orderly: bool) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_batch("T", [b"done", b"retried"])
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            for _ in range(2):
                await (await anext(consumer)).nack(delay_level=2)
                await trio.sleep(1)
        await producer.send("T", b"new")
        async with mq.simple_consumer("T", group="g", orderly=orderly) as simple:
            for _ in range(3):
                (message,) = await simple.receive(timeout=60)
                assert (message.topic, message.reconsume_times) == ("T", message.body != b"new")
                await (simple.ack(message) if message.body == b"done" else message.nack(delay_level=5))
        async with mq.consumer("T", group="g") as consumer:
            assert sorted(one.body for one in await take(consumer, 2)) == [b"new", b"retried"]
            assert await consumer.receive(timeout=100) is None


async def test_a_mistyped_topic_and_a_refusal_show_in_the_log_and_the_health(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.simple_consumer("Typo", group="waits"), mq.simple_consumer("T", group="g") as consumer:
            await trio.sleep(3)
            assert "topic Typo does not exist" in caplog.text
            assert await mq.health() == trmq.Health(True, (), ("topic Typo does not exist yet; the consumer of group waits waits for it",))
            for allowed in False, True:
                await mq.admin.create_group("g", consumeEnable=allowed)
                await consumer.receive(timeout=15)
                assert ["cannot pop T" in text for text in (await mq.health()).problems] == [True] * (not allowed)


async def test_a_transaction_keeps_its_priority(autojump_clock: MockClock) -> None:
    async def checker(message: trmq.Received) -> None: ...

    async with running() as lab, lab.connect() as mq, mq.producer(group="shop", checker=checker) as producer:
        await mq.admin.create_topic("T", queues=3, attributes={"message.type": "PRIORITY"})
        for _ in range(3):
            async with producer.transaction("T", b"x", priority=2):
                pass
        assert [one.max_offset for one in await mq.admin.topic_stats("T")] == [0, 0, 3]
