"""Where a consumer group starts in a queue that it has never read."""

from __future__ import annotations

from typing import Any

import pytest
import trio
import trio.testing

import trmq
from simulated.client.consuming import Clock, fill
from simulated.client.lab import ClusterRig, pair, running, take
from trmq.broker.serving.handlers.consume import offset
from trmq.broker.state.round import Round
from trmq.broker.tables.offsets import OffsetTable
from trmq.client.fetch.offsets import BrokerOffsets
from trmq.remoting import Answer, Connection, Job
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.trail import Trail


@pytest.mark.parametrize("broadcasting", [False, True])
async def test_whoever_is_inside_misses_nothing(broadcasting: bool, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new group starts at the end of an old topic. Later, queues are added and filled before the consumer knows them."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
    monkeypatch.setattr(OffsetTable, "since_ms", lambda *_: None)  # as with Apache's brokers
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, other.producer(group="p") as producer:
        await fill(other, 3)
        await trio.sleep(0 if broadcasting else 100)  # another member may have opened half a minute ago
        async with mq.consumer("T", group="g", broadcasting=broadcasting) as consumer:
            await producer.send("T", "new")
            assert [message.body for message in await take(consumer, 1)] == [b"new"]
            await trio.sleep(100)
            added = await fill(other, 2, queues=2)
            assert [message.queue for message in await take(consumer, 4)].count(added[1]) == 2


@pytest.mark.slow
@pytest.mark.parametrize("broadcasting", [False, True])
async def test_a_group_that_was_away_misses_nothing_of_new_queues(
    broadcasting: bool, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group is a nightly job. Many messages are stored in between, so the new queues no longer count as young."""
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 1, queues=1)
        for _ in range(2):
            async with mq.consumer("T", group="g", broadcasting=broadcasting, from_where="first") as consumer:
                await consumer.assigned()
            await trio.sleep(3600)
        await fill(mq, 3, queues=3)
        monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
        async with mq.consumer("T", group="g", broadcasting=broadcasting) as consumer:
            assert len(await take(consumer, 10)) == 10


@pytest.mark.slow
async def test_a_group_that_was_away_misses_nothing_of_a_new_broker(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 1)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 1)
        await trio.sleep(3600)
        await lab.start_broker("b")
        await mq.admin.create_topic("T", queues=1)
        await trio.sleep(40)
        await fill(mq, 3)
        monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
        async with mq.consumer("T", group="g") as consumer:
            assert len(await take(consumer, 6)) == 6
        await trio.sleep(1)
        async with mq.consumer("T", group="new") as consumer:
            await trio.sleep(20)
            assert consumer.take_nowait() is None, "this one begins at the end"


@pytest.mark.slow
@pytest.mark.parametrize("broadcasting", [False, True])
async def test_a_broker_that_was_away_when_a_group_began_gives_it_nothing_old(
    broadcasting: bool, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The service was started again meanwhile, so it is not new to the topic when the broker is back."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await fill(mq, 3, queues=1)
        at_a, at_b = sorted(await producer.queues("T"))
        await trio.sleep(3600)
        lab.crash("b")
        for number in range(2):
            async with lab.connect("service") as service, service.consumer("T", group="g", broadcasting=broadcasting) as consumer:
                await producer.send("T", "new", queue=at_a)
                assert [message.queue for message in await take(consumer, 1)] == [at_a]
                await trio.sleep(100)
                if number:
                    await lab.start_broker("b")
                    await trio.sleep(60)
                    await producer.send("T", "new", queue=at_b)
                    assert [message.body for message in await take(consumer, 1)] == [b"new"]


@pytest.mark.slow
@pytest.mark.parametrize("broadcasting", [False, True])
@pytest.mark.parametrize("pause", [5, 700])
async def test_a_broker_that_a_group_could_not_reach_is_not_passed_over(
    pause: int, broadcasting: bool, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker is new, and a firewall blocks it until the service restarts."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
    async with running("a") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await fill(mq, 1, queues=1)
        await trio.sleep(1)
        for number in range(2):
            async with lab.connect("service") as service, service.consumer("T", group="g", broadcasting=broadcasting) as consumer:
                if number:
                    assert [message.queue.broker_name for message in await take(consumer, 3)] == ["b"] * 3
                    break
                await trio.sleep(300)
                lab.world.net.cut("broker-b", "service")
                await lab.start_broker("b")
                await mq.admin.create_topic("T", queues=1)
                await trio.sleep(40)
                for _ in range(3):
                    await producer.send("T", "x", queue=(await producer.queues("T"))[-1])
                await trio.sleep(pause)
            lab.world.net.heal()


@pytest.mark.slow
@pytest.mark.parametrize("earlier", [0.7, 0.8, 0.9, 1.0, 1.1])
async def test_members_that_start_a_group_together_miss_nothing(
    earlier: float, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first member is open and expects all new messages. The second has a slow network and has not started its queue yet."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
    got: list[bytes] = []

    async def read(mq: trmq.Client) -> None:
        async with mq.consumer("T", group="g") as consumer:
            if mq is quick:
                for number in range(3):
                    await producer.send("T", str(number), queue=last)
            async for message in consumer:
                async with message:
                    got.append(message.body)

    async with running() as lab, lab.connect("quick") as quick, lab.connect("slow") as slow, quick.producer(group="p") as producer:
        _, last = await fill(quick, 1, queues=2)
        lab.world.net.delay = lambda source, target, rng: 0.1 if "slow" in (source, target) else 0.001
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read, slow)
            await trio.sleep(earlier)
            nursery.start_soon(read, quick)
            await trio.sleep(40)
            nursery.cancel_scope.cancel()
    assert sorted(set(got)) == [b"0", b"1", b"2"]


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_new_group_commits_where_it_begins(orderly: bool, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unknown(self: BrokerOffsets, queue: trmq.MessageQueue, since_ms: int | None) -> None:
        """Answer as for a topic whose first messages have expired. A young topic would start at its beginning."""

    monkeypatch.setattr(BrokerOffsets, "begin", unknown)
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await fill(mq, 5)
        async with lab.connect("other") as other:
            start = lab.world.host("other").wall_ms() + 1000
            await trio.sleep(2)
            await producer.send("T", "new")
            async with other.consumer("T", group="g", orderly=orderly, from_where="timestamp", from_ms=start):
                assert lab.brokers["a"].offsets.query("g", "T", 0) == 5, "killed now, its successor begins there and not later"


async def add_a_broker_while_the_group_is_away(lab: ClusterRig, mq: trmq.Client) -> None:
    await fill(mq, 1)
    async with mq.consumer("T", group="g") as consumer:
        await take(consumer, 1)
    await lab.start_broker("b")
    await mq.admin.create_topic("T", queues=1)
    await trio.sleep(40)


@pytest.mark.slow
async def test_a_slave_says_since_when_a_group_is_there_while_its_master_is_away(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the slave knows it, because the other broker was added after the group last connected."""
    async with pair() as lab, lab.connect() as mq:
        await add_a_broker_while_the_group_is_away(lab, mq)
        await fill(mq, 3)
        await trio.sleep(3600)
        monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
        lab.crash("a")
        async with lab.connect("service") as service, service.consumer("T", group="g") as consumer:
            assert sorted(message.queue.broker_name for message in await take(consumer, 6)) == list("aaabbb")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["restarted", "timeless", "rewound"])
async def test_a_new_slave_that_is_still_copying_takes_no_group_for_new(
    case: str, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slave gets the offsets only after the log. Regression: the group began at the copied end, and that offset reached the master."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 0)
        async with mq.consumer("T", group="g") as consumer:
            await fill(mq, 1)
            await take(consumer, 1)
        async with mq.producer(group="p") as producer:
            for _ in range(40):
                await producer.send("T", lab.world.host("client").random.randbytes(100_000))
        if case == "timeless":  # as in a table that Apache's broker wrote
            lab.brokers["a"].offsets.began.clear()
        await trio.sleep(3600)
        if case == "rewound":  # to messages that are older than the group
            lab.brokers["a"].offsets.began["T@g"] = lab.brokers["a"].now_ms()
        disk = lab.world.host("broker-a1").disk
        disk.hold = lambda: 0.5
        slave = await lab.start_slave()
        await slave.opened.store_service.written.reach(1_000_000)
        lab.crash("a")
        disk.hold = None
        await trio.sleep(20)
        assert slave.store.max_phy < 4_000_000
        if case != "rewound":
            lab.crash("a1")
            await lab.start_slave()
        async with lab.connect("service") as service, service.consumer("T", group="g"):
            await trio.sleep(10)
        await lab.start_broker("a")
        await trio.sleep(60)
        assert lab.brokers["a"].offsets.query("g", "T", 0) == 1


@pytest.mark.slow
async def test_a_slow_broker_is_heard_on_since_when_a_group_is_there(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the slow broker knows it, and its answer takes two seconds."""

    def slowly(round_: Round, conn: Connection, command: Command) -> Answer:
        async def answer() -> Any:
            await trio.sleep(2)
            return offset.query_consumer_offset(round_, conn, command)

        return Job(answer)

    async with running() as lab, lab.connect() as mq:
        await add_a_broker_while_the_group_is_away(lab, mq)
        await fill(mq, 3)
        await trio.sleep(3600)
        monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
        monkeypatch.setitem(lab.brokers["a"].round.handlers, RequestCode.QUERY_CONSUMER_OFFSET, slowly)
        async with lab.connect("service") as service, service.consumer("T", group="g") as consumer:
            assert sorted(message.queue.broker_name for message in await take(consumer, 6)) == list("aaabbb")


@pytest.mark.slow
@pytest.mark.parametrize(("failures", "away_s"), [(0, 30), (1, 30), (0, 300), (1, 300)])
@pytest.mark.parametrize("orderly", [False, True])
async def test_a_group_goes_back_when_the_broker_returns_that_knows_since_when_it_is_there(
    orderly: bool, failures: int, away_s: int, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then the group looks new and reads only new messages. `failures`: how often the commit that rewinds it fails."""
    store, errors = BrokerOffsets.store, [trmq.RequestTimeout("no answer")] * failures

    async def failing(self: BrokerOffsets, queue: trmq.MessageQueue, place: int, trail: Trail | None = None) -> None:
        if trail is None and errors:
            raise errors.pop()
        await store(self, queue, place, trail)

    monkeypatch.setattr(BrokerOffsets, "store", failing)
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await add_a_broker_while_the_group_is_away(lab, mq)
        _, at_b = await fill(mq, 3)
        await trio.sleep(away_s)
        monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
        lab.crash("a")
        async with lab.connect("service") as service, service.consumer("T", group="g", orderly=orderly) as consumer:
            await producer.send("T", "new", queue=at_b)
            assert [message.body for message in await take(consumer, 1)] == [b"new"]
            await trio.sleep(10 * failures)  # the broker has an offset by then
            await lab.start_broker("a")
            assert [message.offset for message in await take(consumer, 7) if message.queue == at_b] == [0, 1, 2, 3]
            await trio.sleep(100)
            assert consumer.take_nowait() is None
