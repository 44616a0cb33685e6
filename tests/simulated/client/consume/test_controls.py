"""Steering a consumer: pause, seek, position, committed and lag."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import ClusterRig, own, pair, running, take
from trmq.client.consume.assignment import Assignment
from trmq.client.consume.controls import Controls
from trmq.errors import ConfigError, ConnectionLost

MODES = pytest.mark.parametrize("mode", [{}, {"orderly": True}, {"broadcasting": True}], ids=["plain", "orderly", "broadcasting"])
Q = trmq.MessageQueue("T", "a", 0)


async def fill(mq: trmq.Client, count: int = 10, queues: int = 1, **options: Any) -> None:
    await mq.admin.create_topic("T", queues=queues)
    async with mq.producer() as producer:
        for queue in await producer.queues("T"):
            await producer.send_batch("T", [producer.prepare("T", b"%d" % n, **options) for n in range(count)], queue=queue)


@asynccontextmanager
async def consuming(queues: int = 1, **options: Any) -> AsyncIterator[tuple[ClusterRig, trmq.Consumer]]:
    """A consumer at the beginning of queues with ten messages each."""
    async with running() as lab, lab.connect() as mq:
        await fill(mq, queues=queues)
        async with mq.consumer("T", group="g", from_where="first", **options) as consumer:
            yield lab, consumer


async def rest(consumer: trmq.Consumer, quiet: float = 2) -> list[trmq.Delivery]:
    """Ack and return the messages, until none comes for `quiet` seconds."""
    found = []
    while (message := await consumer.receive(quiet)) is not None:
        await message.ack()
        found.append(message)
    return found


def numbers(messages: list[trmq.Delivery]) -> list[int]:
    return [int(message.body) for message in messages]


@MODES
async def test_a_paused_consumer_hands_out_nothing_but_keeps_its_queues_and_commits(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, mode: dict[str, Any]
) -> None:
    async with consuming(prefetch_messages=4, **mode) as (_, consumer):
        await take(consumer, 2)
        at_work = await anext(consumer)
        consumer.pause()
        await at_work.ack()
        assert await consumer.receive(65) is None, "longer than a lock lasts"
        assert Q in consumer.paused()
        assert (consumer.position(Q), await consumer.committed(Q), await consumer.lag()) == (3, 3, {Q: 7})
        consumer.resume()
        assert numbers(await rest(consumer)) == list(range(3, 10))
        assert (consumer.paused(), consumer.position(Q), await consumer.lag()) == (frozenset(), 10, {Q: 0})
    assert not [each.message for each in caplog.records if each.name == "trmq.client" and each.levelname == "WARNING"]


async def test_a_pause_holds_when_a_queue_comes_back_and_binds_no_other_member(autojump_clock: MockClock) -> None:
    async with consuming(queues=2) as (lab, consumer):
        both = own(consumer, "T")
        consumer.pause(*both)
        async with lab.connect("second") as mq, mq.consumer("T", group="g") as second:
            await trio.sleep(1)
            (moved,) = {message.queue for message in await take(second, 4)}
            with pytest.raises(ConfigError, match="does not have"):
                await consumer.seek(moved, 0)
        assert await consumer.receive(5) is None
        assert consumer.paused() == set(both)
        consumer.resume(moved)
        assert [(message.queue, message.offset) for message in await rest(consumer)] == [(moved, offset) for offset in range(4, 10)]


async def test_a_pause_of_all_covers_retries_and_allows_exceptions(autojump_clock: MockClock) -> None:
    async with consuming() as (_, consumer):
        await (await anext(consumer)).nack(delay_level=1)
        consumer.pause()
        consumer.resume(Q)
        assert numbers(await rest(consumer, quiet=25)) == list(range(1, 10))
        consumer.resume()
        assert numbers(await rest(consumer)) == [0]
        with pytest.raises(ConfigError, match="not a queue of the topics"):
            consumer.pause(trmq.MessageQueue("other", "a", 0))


async def test_a_service_is_reached_by_its_group_and_pauses_and_seeks_within_a_key(autojump_clock: MockClock) -> None:
    handled: list[int] = []

    async def handle(message: trmq.Delivery) -> None:
        await trio.sleep(0.1)  # the other workers line up the rest meanwhile
        handled.append(message.offset)
        consumer = await mq.consumer_of("g")
        if message.offset == 1:
            assert consumer.position(Q) == 2
            consumer.pause()
        elif message.offset == 4:
            await consumer.seek(Q, 8)

    async with running() as lab, lab.connect() as mq, trio.open_nursery() as nursery:
        await fill(mq, sharding_key="k")
        nursery.start_soon(lambda: mq.serve("T", handle, group="g", from_where="first", ordered_by="sharding_key"))
        consumer = await mq.consumer_of("g")
        await trio.sleep(10)
        assert handled == [0, 1]
        consumer.resume()
        await trio.sleep(10)
        assert (handled, await consumer.committed(Q)) == ([0, 1, 2, 3, 4, 8, 9], 10)
        with pytest.raises(ConfigError, match="no open consumer"):
            await mq.consumer_of("misspelt")
        mq.stop()


@MODES
async def test_each_kind_of_seek_moves_the_consumer_and_the_committed_offset(autojump_clock: MockClock, mode: dict[str, Any]) -> None:
    async with consuming(duplicate_window=100, **mode) as (lab, consumer):
        await rest(consumer)
        between_ms = lab.world.host("broker-a").wall_ms()
        await trio.sleep(1)
        async with lab.connect("sender") as mq, mq.producer() as producer:
            await producer.send("T", b"10")
        for seek, offset in [
            (consumer.seek_to_beginning, 0),
            (lambda: consumer.seek(Q, 7), 7),
            (lambda: consumer.seek_to_time(between_ms), 10),
        ]:
            await seek()
            assert (consumer.position(Q), await consumer.committed(Q)) == (offset, offset)
            assert numbers(await rest(consumer)) == list(range(offset, 11))
        await consumer.seek(Q, 0)
        await take(consumer, 1)
        await consumer.seek_to_end()
        assert (await rest(consumer), await consumer.committed(Q)) == ([], 11)
        with pytest.raises(ConfigError, match="ends at 11"):
            await consumer.seek(Q, 12)


async def test_a_message_in_work_before_the_target_is_not_skipped(autojump_clock: MockClock) -> None:
    async with consuming() as (_, consumer):
        await (await anext(consumer)).put_back()  # so the handler of 0 has a copy
        first, second, third = [await anext(consumer) for _ in range(3)]
        await consumer.seek(Q, 2)
        await third.nack(delay_level=1)  # it comes again anyway, and only once
        await second.ack()
        assert numbers(await rest(consumer, quiet=6)) == list(range(2, 10))
        assert await consumer.committed(Q) == 0
        await first.nack(delay_level=1)
        assert numbers(await rest(consumer, quiet=25)) == [0]
        assert await consumer.committed(Q) == 10


@pytest.mark.parametrize(("target", "expected"), [(0, list(range(10))), (8, [1, 8, 9])])
async def test_an_orderly_queue_goes_on_only_after_the_handler_that_sought(
    autojump_clock: MockClock, target: int, expected: list[int]
) -> None:
    async with consuming(orderly=True) as (_, consumer):
        await take(consumer, 1)
        at_work = await anext(consumer)
        await consumer.seek(Q, 5)
        await consumer.seek(Q, target)
        assert await consumer.receive(3) is None
        await at_work.nack()
        assert numbers(await rest(consumer)) == expected


@pytest.mark.parametrize("asking_s", [0.1, 3], ids=["retry waits", "retry is due"])
@pytest.mark.parametrize("target", [1, 8, 10])
async def test_a_message_that_fails_while_a_seek_asks_the_broker_is_not_skipped(autojump_clock, monkeypatch, target, asking_s):
    end = Controls._end

    async def slow_end(self, queue):
        await trio.sleep(asking_s)
        return await end(self, queue)

    monkeypatch.setattr(Controls, "_end", slow_end)
    async with consuming(orderly=True) as (_, consumer):
        message = await consumer.receive()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: consumer.seek(Q, target) if target < 10 else consumer.seek_to_end())
            await trio.sleep(0.05)
            await message.nack()
        assert await consumer.committed(Q) == 0
        if asking_s < 1:
            assert await consumer.receive(0.5) is None
        assert numbers(await rest(consumer)) == [0, *range(target, 10)]


async def test_a_seek_skips_a_message_that_had_failed_before(autojump_clock):
    async with consuming(orderly=True) as (_, consumer):
        await (await consumer.receive()).nack()
        await consumer.seek(Q, 1)
        assert numbers(await rest(consumer)) == list(range(1, 10))


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_message_in_work_outlasts_a_failed_seek_and_its_repetition(autojump_clock, monkeypatch, orderly):
    async def stores_nothing(self, caches):
        return set()

    async with consuming(orderly=orderly) as (_, consumer):
        message = await consumer.receive()
        with pytest.raises(TypeError):
            await consumer.seek(Q, None)
        with monkeypatch.context() as patch:
            patch.setattr(Assignment, "commit_chosen", stores_nothing)
            with pytest.raises(ConnectionLost):
                await consumer.seek(Q, 8)
        await consumer.seek(Q, 8)
        await message.nack(delay_level=1)
        assert sorted(numbers(await rest(consumer, quiet=25))) == [0, 8, 9]


@pytest.mark.parametrize(("repeated", "expected"), [(True, [2, 8, 9]), (False, [0, *range(2, 10)])])
async def test_a_failed_seek_leaves_waiting_finished_and_begun_messages_as_they_were(autojump_clock, monkeypatch, repeated, expected):
    async def stores_nothing(self, caches):
        return set()

    async with consuming() as (_, consumer):
        waiting, finished, begun = [await consumer.receive() for _ in range(3)]
        await waiting.put_back()
        await finished.ack()
        with monkeypatch.context() as patch:
            patch.setattr(Assignment, "commit_chosen", stores_nothing)
            with pytest.raises(ConnectionLost):
                await consumer.seek(Q, 8)
        if repeated:
            await consumer.seek(Q, 8)
        await trio.sleep(6)
        assert await consumer.committed(Q) == expected[0]
        await begun.nack(delay_level=1)
        assert sorted(numbers(await rest(consumer, quiet=25))) == expected
        assert await consumer.committed(Q) == 10


async def test_after_a_failed_seek_other_messages_at_the_same_offsets_are_noticed(autojump_clock, monkeypatch):
    async def meets_another_log(self, caches):
        lab.crash("a")
        await lab.start_broker("empty", broker_name="a")
        await fill(mq)
        return set()

    monkeypatch.setattr(Assignment, "commit_chosen", meets_another_log)
    async with consuming() as (lab, consumer), lab.connect("other") as mq:
        await take(consumer, 3)
        with pytest.raises(ConnectionLost):
            await consumer.seek(Q, 8)
        await trio.sleep(60)  # until a pull meets the new log, the cache has messages of the old one
        assert numbers(await rest(consumer)) == list(range(10))


async def test_a_seek_keeps_a_pause(autojump_clock: MockClock) -> None:
    async with consuming() as (_, consumer):
        consumer.pause(Q)
        await consumer.seek(Q, 8)
        assert await consumer.receive(2) is None
        consumer.resume(Q)
        assert numbers(await rest(consumer)) == [8, 9]


@pytest.mark.parametrize("patience", [1, 100], ids=["cancelled", "failed"])
async def test_a_seek_that_does_not_end_well_skips_nothing(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, patience: float
) -> None:
    commit = Assignment.commit_chosen

    async def cut_off(self: Assignment, caches: Any) -> set[trmq.MessageQueue]:
        lab.world.net.cut("client", "broker-a")
        return await commit(self, caches)

    monkeypatch.setattr(Assignment, "commit_chosen", cut_off)
    async with consuming() as (lab, consumer):
        await take(consumer, 3)
        with pytest.raises((ConnectionLost, trio.TooSlowError)), trio.fail_after(patience):
            await consumer.seek_to_end()
        assert consumer.position(Q) == 3
        await trio.sleep(20)
        lab.world.net.heal()
        assert numbers(await rest(consumer, quiet=15)) == list(range(3, 10))


async def test_two_overlapping_seeks_that_fail_skip_nothing(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def not_stored(*_: object) -> set[trmq.MessageQueue]:
        await trio.sleep(1)
        return set()

    async def seek(offset: int) -> None:
        with pytest.raises(ConnectionLost):
            await consumer.seek(Q, offset)

    monkeypatch.setattr(Assignment, "commit_chosen", not_stored)
    async with consuming() as (_, consumer):
        await take(consumer, 3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(seek, 7)
            nursery.start_soon(seek, 8)
        assert numbers(await rest(consumer)) == list(range(3, 10))


async def test_a_seek_that_fails_after_a_stop_is_not_committed(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def not_stored(*_: object) -> set[trmq.MessageQueue]:
        consumer.stop()
        return set()

    monkeypatch.setattr(Assignment, "commit_chosen", not_stored)
    async with running() as lab, lab.connect() as mq:
        await fill(mq)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 3)
            with pytest.raises(ConnectionLost):
                await consumer.seek(Q, 8)
        async with mq.consumer("T", group="g") as consumer:
            assert numbers(await rest(consumer)) == list(range(3, 10))


@pytest.mark.parametrize(("orderly", "down_s"), [(False, 1), (True, 70)], ids=["plain", "lock lost"])
async def test_a_seek_back_outlives_a_broker_that_forgets_it(autojump_clock: MockClock, orderly: bool, down_s: float) -> None:
    async with consuming(orderly=orderly) as (lab, consumer):
        await rest(consumer, quiet=20)
        await consumer.seek(Q, 0)
        await take(consumer, 2)
        lab.brokers["a"].offsets.commit("g", "T", 0, 10)  # Apache's broker would still have this offset on its disk
        await lab.brokers["a"].metadata.write(everything=True)
        assert lab.brokers["a"].offsets.query("g", "T", 0) == 10
        lab.crash("a")
        await trio.sleep(down_s)
        await lab.start_broker("a")
        await trio.sleep(40)
        assert await consumer.committed(Q) == 2
        assert numbers(await rest(consumer)) == list(range(2, 10))


async def test_the_ack_of_a_message_that_a_seek_repeats_does_not_make_it_a_duplicate(autojump_clock: MockClock) -> None:
    async with consuming(duplicate_window=100) as (_, consumer):
        async with await anext(consumer):
            await consumer.seek(Q, 0)
        assert numbers(await rest(consumer)) == list(range(10))


@pytest.mark.parametrize("pause", [True, False])
async def test_put_back_keeps_the_order_of_each_key_and_gives_a_fresh_value(autojump_clock: MockClock, pause: bool) -> None:
    tried: set[int] = set()
    done: list[str] = []

    async def handle(message: trmq.Delivery) -> None:
        text = message.value.pop()
        await trio.sleep(0.1 if message.sharding_key == "A" else 0.11)
        if text[1] == "0" and message.offset not in tried:
            tried.add(message.offset)
            if pause:
                (await mq.consumer_of("g")).pause()
            await message.put_back()
            await trio.sleep(0.05)
        else:
            done.append(text)

    async with running() as lab, lab.connect() as mq, mq.producer() as producer, trio.open_nursery() as nursery:
        await mq.admin.create_topic("T", queues=1)
        texts = ["A0", "A1", "A2", "B0", "B1", "B2"]
        await producer.send_batch("T", [producer.prepare("T", text, sharding_key=text[0]) for text in texts], queue=Q)
        options: dict[str, Any] = {"ordered_by": "sharding_key", "concurrency": 2 + pause, "decode": lambda body: [body.decode()]}
        nursery.start_soon(lambda: mq.serve("T", handle, group="g", from_where="first", **options))
        await trio.sleep(2)
        (await mq.consumer_of("g")).resume()
        await trio.sleep(2)
        mq.stop()
    assert sorted(done, key=lambda text: text[0]) == texts


async def test_receive_without_a_timeout_gives_none_at_a_graceful_stop(autojump_clock: MockClock) -> None:
    async def stop() -> None:
        await trio.sleep(1)
        mq.stop()

    async with running() as lab, lab.connect() as mq, mq.consumer("T", group="g") as consumer, trio.open_nursery() as nursery:
        nursery.start_soon(stop)
        assert await consumer.receive() is None


async def test_without_its_master_a_queue_is_not_moved_but_tells_its_lag(autojump_clock: MockClock) -> None:
    async with pair() as lab, lab.connect() as mq:
        await fill(mq)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 3)
            await trio.sleep(15)
            lab.crash("a")
            await trio.sleep(1)
            with pytest.raises(ConnectionLost, match="master is back"):
                await consumer.seek(Q, 0)
            assert await consumer.lag() == {Q: 7}
            assert numbers(await rest(consumer)) == list(range(3, 10))


@pytest.mark.parametrize("orderly", [False, True])
async def test_seeks_back_and_pauses_among_rebalances_and_resets_lose_no_message(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, seed: int, orderly: bool
) -> None:
    dice, acked, seek = random.Random(seed), set(), Controls.seek

    async def seek_back(self, queue, offset):
        """From another thread, a nack may lower the position between two calls. The seek would then go forward, and rightly skip."""
        await seek(self, queue, min(offset, self.position(queue)))

    monkeypatch.setattr(Controls, "seek", seek_back)

    async def handle(message: trmq.Delivery) -> None:
        await trio.sleep(dice.choice([0.1, 0.3, 2]))
        if dice.random() < 0.1:
            await message.nack(delay_level=1)
        else:
            acked.add(message.message_id)

    async def member(name: str, seconds: float) -> None:
        with trio.move_on_after(seconds):
            async with lab.connect(name) as mq:
                await mq.serve("T", handle, group="g", from_where="first", concurrency=3, orderly=orderly)

    async with running() as lab, lab.connect() as mq, trio.open_nursery() as nursery:
        await fill(mq, count=20, queues=2)
        nursery.start_soon(lambda: mq.serve("T", handle, group="g", from_where="first", concurrency=3, orderly=orderly))
        consumer = await mq.consumer_of("g")
        for step in range(24):
            await trio.sleep(dice.choice([0, 0.002, 0.5, 1]))
            queue = trmq.MessageQueue("T", "a", dice.randrange(2))
            if step % 8 == 1:
                nursery.start_soon(member, f"member{step}", dice.uniform(0.5, 3))
            elif step % 8 == 5:
                lab.world.net.reset("client", "broker-a")
            dice.choice([consumer.pause, consumer.resume, consumer.resume])(queue)
            if queue in consumer.queues and (back := consumer.position(queue) - dice.randrange(2)) >= 0:
                with suppress(ConfigError, ConnectionLost):
                    await consumer.seek(queue, back)
        consumer.resume()
        with trio.fail_after(300):
            while len(acked) < 40 or any((await consumer.lag()).values()):
                await trio.sleep(5)
        mq.stop()


async def fail_to_seek(consumer: trmq.Consumer, offset: int) -> None:
    async def not_stored(*_: object) -> set[trmq.MessageQueue]:
        await trio.sleep(0.1)
        return set()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Assignment, "commit_chosen", not_stored)
        with pytest.raises(ConnectionLost):
            await consumer.seek(Q, offset)


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_message_stays_in_work_when_a_seek_back_to_it_fails(autojump_clock, orderly):
    async with consuming(orderly=orderly) as (_, consumer):
        message = await anext(consumer)
        await fail_to_seek(consumer, 0)
        await consumer.seek(Q, 8)
        await message.nack(delay_level=1)
        assert sorted(numbers(await rest(consumer, quiet=25))) == [0, 8, 9]


@pytest.mark.parametrize("target", [0, 8])
async def test_a_failed_seek_does_not_shorten_the_wait_of_an_orderly_retry(autojump_clock, target):
    async with consuming(orderly=True) as (_, consumer):
        await (await anext(consumer)).nack(delay_level=3)
        await fail_to_seek(consumer, target)
        assert await consumer.receive(8) is None
        assert numbers(await rest(consumer, quiet=5)) == list(range(10))
