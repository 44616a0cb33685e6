"""`LiteConsumer`, and the lite topic of a send."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import pair, running
from trmq.client.pop.lite_requests import SYNC_S, LiteRequests
from trmq.common.record import HEAD_V4


async def prepare(mq: trmq.Client, **attributes: str) -> None:
    await mq.admin.create_topic("T", queues=4, attributes={"message.type": "LITE"})
    await mq.admin.create_group("g", attributes={"+lite.bind.topic": "T"} | {f"+lite.sub.{k}": v for k, v in attributes.items()})


async def bodies(consumer: trmq.LiteConsumer) -> list[bytes]:
    found = []
    while messages := await consumer.receive(8, timeout=2):
        found += [message.body for message in messages]
        await consumer.ack(*messages)
    return found


async def test_a_wildcard_group_gets_each_lite_topic_in_order_from_two_brokers(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(linger=0.01) as producer:
        await prepare(mq, wildcard="true")
        sent = [(f"s{name}", b"%d-%d" % (name, number)) for number in range(3) for name in range(10)]
        pending = [await producer.enqueue("T", body, lite_topic=name) for name, body in sent]
        queues = [(await one.result()).queue for one in pending]
        assert queues[:10] == queues[10:20] == queues[20:]
        assert {queue.broker_name for queue in queues} == {"a", "b"}
        async with mq.lite_consumer("T", group="g") as consumer:
            assert sorted(await bodies(consumer), key=lambda body: body[0]) == sorted(body for _, body in sent)
        async with mq.producer() as plain:
            assert [(await plain.send("T", body, lite_topic=name)).queue for name, body in sent[:10]] == queues[:10]


async def test_a_failed_message_holds_up_only_its_lite_topic_until_it_is_a_dead_letter(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        for body in "a0", "a1", "b0":
            await producer.send("T", body, lite_topic=body[0])
        seen = []
        async with mq.lite_consumer("T", ["a", "b"], group="g") as consumer:
            for _ in range(4):
                message = await anext(consumer)
                seen.append((message.body, message.reconsume_times))
                await (message.nack(delay_level=-message.reconsume_times) if message.body == b"a0" else message.ack())
        assert seen == [(b"a0", 0), (b"b0", 0), (b"a0", 1), (b"a1", 0)]
        assert lab.brokers["a"].store.pull("%DLQ%g", 0, 0, 9, 9999).count == 1
        assert (lab.brokers["a"].opened.lite.loans.leased, lab.brokers["a"].opened.lite.subscribers.table) == (0, {})


async def test_subscriptions_outlive_a_restart_and_a_long_pause(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        async with mq.lite_consumer("T", ["a", "b"], group="g") as consumer:
            await consumer.unsubscribe("b")
            lab.crash("a")
            await consumer.subscribe("c")
            await lab.start_broker("a")
            await trio.sleep(5)
            for pause in 0, 200:
                await trio.sleep(pause)
                for name in "abc":
                    await producer.send("T", name, lite_topic=name)
                assert sorted(await bodies(consumer)) == [b"a", b"c"]


async def test_a_consumer_does_not_take_back_what_another_took_over(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await prepare(mq, model="Exclusive")
        async with mq.lite_consumer("T", ["a", "b"], group="g") as old, other.lite_consumer("T", "a", group="g") as new:
            await trio.sleep(40)
            await producer.send("T", b"x", lite_topic="a")
            assert (old.lite_topics, await bodies(old), await bodies(new)) == (("b",), [], [b"x"])


async def test_mistakes_are_named(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        wrong: list[dict[str, Any]] = [{"lite_topic": "a b"}, {"lite_topic": "a", "delay": 1}, {"lite_topic": "a", "sharding_key": "k"}]
        for options in wrong:
            with pytest.raises(trmq.MessageIllegal, match="lite"):
                await producer.send("T", b"x", **options)
        with pytest.raises(trmq.MessageIllegal, match="lite"):
            await producer.send_batch("T", [producer.prepare("T", b"x", lite_topic="a")])
        with pytest.raises(trmq.RemoteRefused, match=r"lite\.bind\.topic=T"):
            async with mq.lite_consumer("T", group="unbound"):
                pass
        async with mq.lite_consumer("T", group="g") as consumer:
            with pytest.raises(trmq.ConfigError, match="illegal"):
                await consumer.subscribe("a$b")


async def test_a_resent_dead_letter_goes_to_the_queue_of_its_lite_topic(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq, wildcard="true")
        queues = {name: (await producer.send("T", name, lite_topic=name)).queue for name in "uvwxyz"}
        async with mq.lite_consumer("T", group="g") as consumer:
            for _ in queues:
                await (await anext(consumer)).nack(delay_level=-1)
        await trio.sleep(5)
        letters = mq.admin.dead_letters_of("g")
        async for letter in letters:
            refused = await letters.resend(letter)
            assert (refused.outcome, "origin" in refused.detail) == ("failed", True)
            assert (await letters.resend(letter, to_origin=True)).outcome == "resent"
        async with mq.lite_consumer("T", group="g") as consumer:
            for _ in queues:
                async with await anext(consumer) as message:
                    assert (message.queue, message.offset) == (queues[str(message.lite_topic)], 1)


async def test_a_consumer_gets_messages_while_its_subscriptions_change_all_the_time(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No change is lost either, although it could overtake the slow list."""
    ask, lists = LiteRequests._ask, []

    async def slow(self: LiteRequests, *request: Any, **named: Any) -> Any:
        if b"COMPLETE_ADD" in (named["body"] if "body" in named else request[4]):
            lists.append(request)
            await trio.sleep(0.5)
        return await ask(self, *request, **named)

    async def sessions(consumer: trmq.LiteConsumer) -> None:
        for number in range(50):
            nursery.start_soon(consumer.subscribe, f"s{number}")
            await trio.sleep(0.2)

    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        async with mq.lite_consumer("T", "a", group="g") as consumer:
            await producer.send("T", b"x", lite_topic="a")
            await trio.sleep(SYNC_S + 1)
            monkeypatch.setattr(LiteRequests, "_ask", slow)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sessions, consumer)
                assert [message.body for message in await consumer.receive(timeout=5)] == [b"x"]
            (known,) = lab.brokers["a"].opened.lite.subscribers.table.values()
            assert (len(known.names), len(lists)) == (51, 1)


async def test_a_damaged_body_holds_up_only_its_lite_topic(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        for body in "a0", "a1", "b0", "b1":
            await producer.send("T", body, lite_topic=body[0])
        index = lab.brokers["a"].opened.lite.index
        head = index.head("T", "a")
        assert head is not None
        first = index.message("T", "a", head, 0)
        assert first is not None
        lab.world.host("broker-a").disk.flip(f"commitlog/{0:020d}", first.phy + HEAD_V4.size)
        async with mq.lite_consumer("T", ["a", "b"], group="g", invisible=1) as consumer:
            seen = []
            for _ in range(4):
                messages = await consumer.receive(8, timeout=0)
                seen += [(message.body, message.reconsume_times) for message in messages]
                await consumer.ack(*messages)
                await trio.sleep(2)
        assert seen == [(b"b0", 0), (b"b1", 0)]


async def test_an_ack_is_not_confirmed_before_the_slave_has_it(autojump_clock: MockClock) -> None:
    async with pair(broker_role="SYNC_MASTER", slave_timeout=200) as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        await trio.sleep(5)
        await producer.send("T", b"x", lite_topic="a")
        async with mq.lite_consumer("T", "a", group="g") as consumer:
            (message,) = await consumer.receive()
            lab.world.net.cut("broker-a", "broker-a1")
            with pytest.raises(trmq.RemoteRefused, match="FLUSH_SLAVE_TIMEOUT"):
                await consumer.ack(message, timeout=1)
            lab.world.net.heal()
            await consumer.ack(message)


async def test_a_cancelled_change_reaches_the_broker_before_the_next_pop(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        await producer.send("T", b"x", lite_topic="b")
        async with mq.lite_consumer("T", "a", group="g") as consumer:
            with monkeypatch.context() as patch, trio.move_on_after(1):
                patch.setattr(LiteRequests, "control", lambda *change: trio.sleep_forever())
                await consumer.subscribe("b")
            assert consumer.lite_topics == ("a", "b")
            assert [message.body for message in await consumer.receive(timeout=5)] == [b"x"]


async def test_a_change_that_is_cancelled_behind_a_complete_list_is_sent_too(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, began = LiteRequests._send, trio.Event()

    async def slow(*change: Any) -> None:
        began.set()
        await trio.sleep(2)
        await send(*change)

    async def give_up() -> None:
        await began.wait()
        with trio.move_on_after(1):
            await consumer.subscribe("b")

    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await prepare(mq)
        await producer.send("T", b"x", lite_topic="b")
        async with mq.lite_consumer("T", "a", group="g") as consumer:
            await trio.sleep(SYNC_S + 1)
            monkeypatch.setattr(LiteRequests, "_send", slow)
            lab.nursery.start_soon(give_up)
            assert [message.body for message in await consumer.receive(timeout=10)] == [b"x"]


async def test_a_takeover_is_repeated_for_a_broker_that_missed_it(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lost(*change: Any) -> None:
        raise trmq.ConnectionLost("no answer", definite=True)

    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await prepare(mq, model="Exclusive")
        async with mq.lite_consumer("T", "a", group="g") as old, other.lite_consumer("T", group="g") as new:
            with monkeypatch.context() as patch:
                patch.setattr(LiteRequests, "_send", lost)
                await new.subscribe("a")
            await bodies(new)
            assert old.lite_topics == ()
            await producer.send("T", b"x", lite_topic="a")
            assert await bodies(new) == [b"x"]


async def test_one_consumer_keeps_a_lite_topic_when_two_brokers_prefer_different_ones(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    control = LiteRequests.control

    async def crossing(self: LiteRequests, broker: str, *change: Any) -> None:
        await trio.sleep(0.2 if self is last_at[broker]._lite else 0)
        await control(self, broker, *change)

    async with running("a", "b") as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await prepare(mq, model="Exclusive")
        async with mq.lite_consumer("T", group="g") as one, other.lite_consumer("T", group="g") as two:
            last_at = {"a": one, "b": two}
            monkeypatch.setattr(LiteRequests, "control", crossing)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(one.subscribe, "s")
                nursery.start_soon(two.subscribe, "s")
            await trio.sleep(SYNC_S + 1)
            await producer.send("T", b"x", lite_topic="s")
            assert sorted([(each.lite_topics, await bodies(each)) for each in (one, two)]) == [((), []), (("s",), [b"x"])]


async def test_a_lost_subscription_does_not_evict_a_later_one(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    send = LiteRequests._send

    async def lost_for_old(self: LiteRequests, *change: Any) -> None:
        if self is old._lite:
            raise trmq.ConnectionLost("no answer", definite=True)
        await send(self, *change)

    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await prepare(mq, model="Exclusive")
        async with mq.lite_consumer("T", group="g") as old, other.lite_consumer("T", group="g") as new:
            with monkeypatch.context() as patch:
                patch.setattr(LiteRequests, "_send", lost_for_old)
                await old.subscribe("a")
                await trio.sleep(1)
                await new.subscribe("a")
            await producer.send("T", b"x", lite_topic="a")
            assert await bodies(old) == []
            assert old.lite_topics == ()
            assert await bodies(new) == [b"x"]
