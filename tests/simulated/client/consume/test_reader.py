"""`Reader`: its positions match the messages that `getmany` returned, however it ends. A silent broker delays only its own queues."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import pytest
import trio
import trio.testing

import trmq
from simulated.client.consume.records import QUEUE, message
from simulated.client.consume.second_life import make_again, twenty_old
from simulated.client.lab import ClusterRig, running, take
from trmq.client.read.batch import Batch

Clock = trio.testing.MockClock


@attrs.frozen
class ReaderRig:
    """A reader of a topic with a queue on each of two brokers."""

    lab: ClusterRig
    reader: trmq.Reader
    a: trmq.MessageQueue
    b: trmq.MessageQueue


@asynccontextmanager
async def two_brokers(at_a: int, at_b: int = 0) -> AsyncIterator[ReaderRig]:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        a, b = sorted(await producer.queues("T"))
        for queue, count in ((a, at_a), (b, at_b)):
            for i in range(count):
                await producer.send("T", str(i), queue=queue)
        async with mq.reader("T") as reader:
            try:
                yield ReaderRig(lab, reader, a, b)
            finally:
                lab.world.host("broker-b").resume()  # a paused broker cannot stop


def test_what_does_not_fit_stays_unread() -> None:
    batch = Batch({QUEUE: 3}, 4)
    assert not batch.add(QUEUE, [], 5), "a filter left everything out"
    assert batch.position(QUEUE) == 5
    assert batch.add(QUEUE, [message(5), message(7), message(8)], 10)
    assert (batch.position(QUEUE), batch.room) == (10, 1)
    assert batch.add(QUEUE, [message(12), message(15)], 16)
    assert ([m.offset for m in batch.messages], batch.position(QUEUE)) == ([5, 7, 8, 12], 15)
    assert batch.add(QUEUE, [message(15)], 16)
    assert batch.position(QUEUE) == 15


async def test_a_silent_broker_keeps_no_reader_from_the_others(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=2)
        await mq.admin.create_group("g")
        for queue in await producer.queues("T"):
            await producer.send("T", "x", queue=queue)
        lab.world.net.clog("broker-a")
        async with lab.connect("other") as other, other.reader("T", group="g") as reader:
            found = await reader.getmany(timeout=1)
            assert [message.queue.broker_name for message in found] == ["b", "b"]
            with pytest.raises((trmq.ConnectionLost, trmq.RequestTimeout)):
                await reader.commit()
            assert [await reader.committed(message.queue) for message in found] == [1, 1], "what could be stored is"
            lab.world.net.heal()
            await trio.sleep(5)
            assert [message.queue.broker_name for message in await reader.getmany(timeout=1)] == ["a", "a"]


async def test_what_was_not_committed_has_no_place(autojump_clock: Clock) -> None:
    """The broker would say where a consumer group begins; a reader stays where it is."""
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=2)
        await mq.admin.create_group("g")
        one, other = sorted(await producer.queues("T"))
        for queue in (other, other, one):
            await producer.send("T", "x", queue=queue)
        async with mq.reader("T", group="g") as reader:
            await reader.commit({one: 1})
            reader.seek(other, 1)
            assert await reader.committed(other) is None
            await reader.seek_to_committed()
            assert (reader.position(one), reader.position(other)) == (1, 1)


async def test_what_a_time_limit_cut_off_is_read_again(autojump_clock: Clock) -> None:
    async with two_brokers(at_a=40) as two:
        two.lab.world.host("broker-b").pause()
        got: list[int] = []
        for _ in range(10):
            with trio.move_on_after(0.5):  # less than the timeout for a silent broker
                got += [m.offset for m in await two.reader.getmany(64)]
            assert two.reader.position(two.a) == len(got)
        assert got == list(range(40)), "the silent one was found out meanwhile"


async def test_a_silent_broker_costs_a_moment_and_no_message(autojump_clock: Clock) -> None:
    async with two_brokers(at_a=3, at_b=2) as two:
        two.lab.world.host("broker-b").pause()
        began = trio.current_time()
        assert len(await two.reader.getmany(64)) == 3
        assert trio.current_time() - began < 1.1
        for timeout in (0, 1, 5):
            began = trio.current_time()
            with pytest.raises((trmq.RequestTimeout, trmq.ConnectionLost)):  # not [], which would mean that no message is left
                await two.reader.getmany(64, timeout=timeout)
            assert trio.current_time() - began < max(timeout, 3) + 0.1
        two.lab.world.host("broker-b").resume()
        await trio.sleep(5)
        assert len(await two.reader.getmany(64)) == 2


async def test_queues_that_a_topic_gets_later_are_read(autojump_clock: Clock) -> None:
    """This includes a reader that is waiting for messages."""
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, other.producer(group="p") as producer:
        await other.admin.create_topic("T", queues=1)
        async with mq.reader("T") as reader, trio.open_nursery() as nursery:

            async def enlarge() -> None:
                await trio.sleep(5)
                await other.admin.create_topic("T", queues=2)
                await producer.send("T", "new", queue=(await producer.queues("T"))[1])

            nursery.start_soon(enlarge)
            assert [message.body for message in await reader.getmany(timeout=100)] == [b"new"]
            assert trio.current_time() < 60


async def test_queues_that_a_topic_loses_keep_nobody_from_the_others(autojump_clock: Clock) -> None:
    """If the topic gets the queues back, the reader does not read their messages again."""
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, other.producer(group="p") as producer:
        await other.admin.create_topic("T", queues=3)
        first, _, last = await producer.queues("T")
        for queue in (first, last):
            await producer.send("T", "old", queue=queue)
        async with mq.reader("T") as reader, trio.open_nursery() as nursery:
            assert len(await reader.getmany(timeout=1)) == 2

            async def reduce() -> None:
                await trio.sleep(5)
                await other.admin.create_topic("T", queues=1, shrink=True)
                await trio.sleep(20)
                await producer.send("T", "new", queue=first)

            nursery.start_soon(reduce)
            assert [message.body for message in await reader.getmany(timeout=100)] == [b"new"]
            assert reader.queues() == (first,)
            with pytest.raises(trmq.ConfigError, match="not a readable queue"):
                await reader.getmany(queues=[last])
            await other.admin.create_topic("T", queues=3)
            await trio.sleep(40)
            await producer.send("T", "newer", queue=last)
            assert [message.body for message in await reader.getmany(timeout=100)] == [b"newer"]
            assert len(reader.queues()) == 3


async def test_who_waits_hears_the_healthy_broker_beside_a_silent_one(autojump_clock: Clock) -> None:
    async with two_brokers(at_a=0) as two, two.lab.connect("other") as other, other.producer(group="p") as producer:
        two.lab.world.host("broker-b").pause()
        await trio.sleep(10)

        async def send() -> None:
            await trio.sleep(10)
            await producer.send("T", "x", queue=two.a)

        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            assert [m.body for m in await two.reader.getmany(timeout=60)] == [b"x"]
        assert trio.current_time() - began < 10.5


@pytest.mark.parametrize("how", ["made again", "power"])
async def test_messages_that_take_the_places_of_those_read_are_not_passed_over(how: str, autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        async with mq.reader("T") as one, mq.reader("T") as other:
            for body in "old", "lost":
                await trio.sleep(30)
                await producer.send_batch("T", [body] * 10)
                assert len(await one.getmany()) == len(await other.getmany()) == 10
            if how == "power":
                lab.world.host("broker-a").crash("power")
                await trio.sleep(1)
                await lab.start_broker()
            else:
                await mq.admin.delete_topic("T")
                await mq.admin.create_topic("T", queues=1)
            await trio.sleep(15)
            assert (await producer.send_batch("T", ["new"] * 25)).offset < 20
            for reader in one, other:
                bodies = [message.body for _ in range(10) for message in await reader.getmany(4)]
                assert [body for body in bodies if body != b"lost"] == [b"new"] * 25


async def test_a_backlog_at_a_near_broker_does_not_keep_a_far_one_from_its_turn(autojump_clock: Clock) -> None:
    async with two_brokers(at_a=60, at_b=60) as two:
        two.lab.world.net.delay = lambda source, target, rng: 0.02 if source == "broker-b" else 0.001
        for _ in range(30):
            await two.reader.getmany(2)
        assert min(two.reader.position(two.a), two.reader.position(two.b)) >= 10


async def test_a_backlog_is_not_read_at_the_pace_of_a_far_broker_that_has_nothing(autojump_clock: Clock) -> None:
    async with two_brokers(at_a=60) as two:
        two.lab.world.net.delay = lambda source, target, rng: 0.5 if source == "broker-b" else 0.001
        with trio.fail_after(2):
            for _ in range(30):
                assert len(await two.reader.getmany(2)) == 2


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [0, 60])
async def test_a_broker_that_refuses_keeps_no_reader_from_the_others(timeout: int, autojump_clock: Clock) -> None:
    async with two_brokers(at_a=2, at_b=3) as two, two.lab.connect("other") as other:
        await other.admin.create_topic("T", queues=1, perm=2, broker=two.lab.address("a"))
        two.lab.world.net.delay = lambda source, target, rng: 0.2 if source == "broker-b" else 0.001
        assert len(await two.reader.getmany(timeout=timeout)) == 3
        with trio.fail_after(10), pytest.raises(trmq.RemoteRefused, match="forbidden"):
            await two.reader.getmany(timeout=timeout)
        await other.admin.create_topic("T", queues=1, perm=6)
        assert len(await two.reader.getmany(timeout=timeout)) == 2


async def test_a_reader_does_not_vouch_for_a_consumer_of_its_group(autojump_clock: Clock) -> None:
    async with twenty_old() as (mq, other), mq.consumer("T", group="g", prefetch_messages=5) as consumer:
        await take(consumer, 1)
        await make_again(other, 25)
        async with mq.reader("T", group="g") as reader:
            assert len(await reader.getmany()) == 25
        while (message := (await take(consumer, 1))[0]).body == b"old":
            pass
        assert message.offset == 0


@pytest.mark.slow
@pytest.mark.parametrize(("count", "committed"), [(25, 10), (25, 20), (25, 25), (15, 10)])
async def test_what_its_group_has_committed_does_not_move_a_reader(count: int, committed: int, autojump_clock: Clock) -> None:
    async with twenty_old() as (mq, other), mq.reader("T", group="g") as reader:
        assert len(await reader.getmany()) == 20
        await make_again(other, count)
        async with other.consumer("T", group="g") as consumer:
            await take(consumer, committed)
        assert len(await reader.getmany()) == count


@pytest.mark.parametrize("how", ["end", "time", "committed", "filter", "corrected", "offset"])
async def test_a_position_to_which_nothing_was_read_is_not_taken_to_a_topic_made_again(how: str, autojump_clock: Clock) -> None:
    async with twenty_old() as (mq, other), mq.reader("T", group="g", filter="new" if how == "filter" else "*") as reader:
        (queue,) = reader.queues()
        if how == "end":
            await reader.seek_to_end()
        elif how == "time":
            await reader.seek_to_time(1 << 50)
        elif how == "committed":
            await reader.commit({queue: 20})
            await reader.seek_to_committed()
        elif how == "offset":
            reader.seek(queue, 20)
        elif how == "corrected":
            await other.admin.reset_offset("g", "T", to_ms=-1)
        assert (await reader.getmany(), reader.position(queue)) == ([], 20)
        await make_again(other, 25)
        assert len(await reader.getmany()) == 25


async def test_a_new_queue_is_begun_once_although_another_one_fails(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with twenty_old() as (mq, _), mq.reader("T") as reader, mq.producer() as producer:
        await reader.getmany()
        await mq.admin.create_topic("T", queues=3)
        await producer.send("T", "new", queue=(await producer.queues("T"))[1])

        async def min_offset(queue: trmq.MessageQueue) -> int:
            if queue.queue_id == 2:
                await trio.sleep(1)
                raise trmq.RemoteRefused(2, "busy")
            return 0

        monkeypatch.setattr(reader, "min_offset", min_offset)
        assert [len(await reader.getmany()) for _ in range(2)] == [1, 0]
        assert len(reader.queues()) == 3


async def test_a_reader_leaves_a_reset_to_the_consumers_of_its_group(autojump_clock: Clock) -> None:
    async with twenty_old() as (mq, other), mq.consumer("T", group="g", prefetch_messages=5) as consumer:
        await take(consumer, 10)  # its cache is still full, so it does not pull
        await other.admin.reset_offset("g", "T", to_ms=0)
        async with other.reader("T", group="g") as reader:
            assert len(await reader.getmany(timeout=1)) == 20
        await take(consumer, 1)
        while (await take(consumer, 1))[0].offset:
            pass


async def test_a_reset_to_where_a_reader_is_does_not_look_like_the_end(autojump_clock: Clock) -> None:
    async with twenty_old() as (mq, _), mq.reader("T", group="g") as reader:
        await mq.admin.reset_offset("g", "T", to_ms=0)
        await reader.seek_to_committed()
        assert len(await reader.getmany()) == 20
