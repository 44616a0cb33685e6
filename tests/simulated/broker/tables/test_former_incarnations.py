"""After a topic deletion, queue damage or a failover, a broker's old state never hides new messages."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import product

import pytest
import trio
from trio import sleep
from trio.testing import MockClock

from simulated.broker.admin_requests import consumed, delete
from simulated.broker.delayed import give_back
from simulated.broker.harness import OLD, BrokerRig, bodies, numbers, running
from simulated.broker.pair import OK, Pair, pair
from trmq.broker.tables.deletion import PATH
from trmq.common.record import decode_records
from trmq.sim.disk import SimDisk
from trmq.sim.world import World
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import UpdateConsumerOffset

pytestmark = pytest.mark.slow

Check = Callable[[], Awaitable[None]]
WAITS = {"sys_flag": 6}
NEW = [b"new %d" % number for number in range(3)]


def note_deletion(disk: SimDisk, end: int) -> None:
    disk.open(PATH).write_at(0, b'{"deletedTopics":{"T":%d}}' % end)


async def a_deletion_that_lies_ahead_of_the_log(*, full: bool = False) -> None:
    """A slave learns of the deletion before its log reaches that offset, and then becomes the master."""
    world = World(7)
    async with running(world) as lab:
        assert (await (await lab.client()).send("T", b"old")).code == OK
        end = lab.broker.store.max_phy
    disk = world.host("broker").disk
    note_deletion(disk, end + 100_000)
    if full:
        disk.fail("write", errno.ENOSPC, path=f"{PATH}.new", times=1)
    async with running(world) as lab:
        assert ("T", 0) not in lab.broker.store.queues()
        client = await lab.client()
        for body in NEW:
            assert (await client.send("T", body)).code == OK
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert bodies(await (await lab.client()).pull("T")) == NEW


async def the_same_on_a_full_disk() -> None:
    await a_deletion_that_lies_ahead_of_the_log(full=True)


async def stopped(two: Pair, name: str) -> None:
    two.lab.brokers[name].stop()
    await sleep(5)
    two.lab.crash(name)  # the process has ended


async def a_deletion_at_the_former_master() -> None:
    """The slave misses the deletion and takes over. The deletion is in the old master's truncated tail. Then they swap roles again."""
    async with pair() as two:
        await consumed(await two.client(), 3)
        await sleep(1)
        await stopped(two, "a1")
        await (await two.client()).send("U", b"x" * 10_000)
        await delete(await two.client())
        two.lab.crash("a")
        await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        await two.master(broker_role="SLAVE", broker_id=2)
        await sleep(3)
        client = await two.client("a1")
        for body in NEW:
            assert (await client.send("T", body)).code == OK
        await stopped(two, "a1")
        await stopped(two, "a")
        await two.master()
        assert bodies(await (await two.client()).pull("T", 3)) == NEW


async def a_slave_that_follows_another_master() -> None:
    """The slave learned of a deletion from its previous master, but its log never reached that offset."""
    async with pair() as two:
        slave = two.lab.brokers["a1"]
        slave.deleted.note("T", 100_000)
        two.lab.crash("a")
        await two.master()
        await sleep(3)
        client = await two.client()
        for body in NEW:
            assert (await client.send("T", body)).code == OK
        two.lab.crash("a1")
        await two.slave()
        assert bodies(await (await two.client("a1")).pull("T")) == NEW


async def a_later_deletion_than_the_masters() -> None:
    """The slave deleted the topic as a master. It must remember that, because a power cut can bring the queue's files back."""
    async with pair() as two:
        await consumed(await two.client(), 3)
        await delete(await two.client())
        await consumed(await two.client(), 3)
        await sleep(1)
        await stopped(two, "a1")
        end = two.lab.brokers["a"].store.max_phy
        await delete(await two.client())
        two.lab.crash("a")
        await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        old = await two.master(broker_role="SLAVE", broker_id=2)
        await sleep(3)
        assert old.deleted.table == {"T": end}


async def both_are_killed_after_a_deletion() -> None:
    """The slave becomes the master, so its files must no longer hold the offsets of the deleted topic. Its log may lack the deletion."""
    requests = (Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"}), (Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g", "cleanOffset": "true"})
    for (code, fields), has_record in product(requests, (True, False)):
        async with pair() as two:
            client, writer = await two.client(), two.lab.brokers["a"].round.changes.writer
            await consumed(client, 3)
            await sleep(10)
            assert two.lab.brokers["a1"].offsets.query("g", "T", 0) == 3
            if not has_record:
                writer.has_gap = True
                two.lab.brokers["a"].deleted.on_deletion = None
            assert (await client.ask(code, fields)).code == OK
            for body in NEW[:2]:
                assert (await client.send("T", body)).code == OK
            two.lab.crash("a")
            two.lab.crash("a1")
            taken_over = await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
            assert taken_over.offsets.query("g", "T", 0) is None


async def test_a_slave_that_dies_while_it_copies_a_deletion_never_has_it_beside_the_old_offsets(autojump_clock: MockClock) -> None:
    """It dies at each of its disk calls in turn, until one has saved the deletion."""
    for calls in range(1, 150):
        async with pair() as two:
            client, master = await two.client(), two.lab.brokers["a"]
            await consumed(client, 3)
            await sleep(10)
            master.round.changes.writer.has_gap, master.deleted.on_deletion = True, None
            two.lab.world.host("broker-a1").disk.fuse = calls
            await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
            two.lab.crash("a")
            two.lab.crash("a1")
            taken_over = await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
            if "T" in taken_over.deleted.table:
                break
    assert taken_over.offsets.query("g", "T", 0) is None


async def a_damaged_queue() -> None:
    """The slave rebuilds the queue from the log while it keeps replicating."""
    async with pair() as two:
        client = await two.client()
        for _ in range(3):
            assert (await client.send("T", b"x")).code == OK
        await stopped(two, "a1")
        disk, path = two.lab.world.host("broker-a1").disk, f"consumequeue/T/0/{0:020d}"
        disk.open(path).write_at(0, bytes(100))
        await two.slave()
        for body in NEW:
            await client.send("T", body, {"WAIT": "false"})
        await sleep(3)
        assert (await client.send("T", b"x")).code == OK
        assert bodies(await (await two.client("a1")).pull("T")) == [b"x"] * 3 + NEW + [b"x"]


@asynccontextmanager
async def older() -> AsyncIterator[BrokerRig]:
    """A broker that has run for a while, because a new store distrusts all offsets anyway."""
    world = World(7)
    async with running(world) as lab:
        assert (await (await lab.client()).send("U")).code == OK
        await sleep(100)
    async with running(world) as lab:
        yield lab


async def pulls_of_a_topic_that_is_made_again() -> None:
    """One pull is held during the deletion, and one arrives later."""
    async with older() as lab, trio.open_nursery() as nursery:
        client, other = await lab.client(), await lab.client("other")
        await consumed(client, 2)
        await client.heartbeat(version=OLD)
        await other.heartbeat(version=OLD)
        held: list[Command] = []

        async def hold() -> None:
            held.append(await client.pull("T", 2, **WAITS))

        nursery.start_soon(hold)
        await sleep(1)
        await delete(client)
        for body in NEW:
            assert (await client.send("T", body)).code == OK
        await sleep(0)
        later = await other.pull("T", 2, **WAITS)
        for moved in (held[0], later):
            assert (moved.code, numbers(moved)[1]) == (ResponseCode.PULL_OFFSET_MOVED, 0)
        assert bodies(await client.pull("T", 0, **WAITS)) == NEW
        assert (await client.pull("T", 2, **WAITS)).code == OK, "it is known now"


async def a_commit_of_a_topic_that_was_made_again() -> None:
    async with older() as lab:
        client = await lab.client()
        await consumed(client, 2)
        await client.heartbeat(version=lab.broker.now_ms())  # younger than the broker, older than the deletion
        await trio.sleep(1)
        await delete(client)
        for body in NEW:
            assert (await client.send("T", body)).code == OK
        assert (await client.ask(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 2))).code == OK
        assert lab.broker.offsets.query("g", "T", 0) == 0


async def a_consumer_that_is_younger_than_the_deletion() -> None:
    """It may start at any offset, like the consumer of the next test in a user's suite."""
    async with older() as lab:
        client = await lab.client()
        await consumed(client, 2)
        await delete(client)
        for body in NEW:
            assert (await client.send("T", body)).code == OK
        await client.heartbeat(version=lab.broker.now_ms())
        assert bodies(await client.pull("T", 1, **WAITS)) == NEW[1:]


async def a_message_that_is_given_back() -> None:
    """Its topic is deleted before the redelivery, or before the send-back."""
    async with running() as lab:
        client = await lab.client()
        await consumed(client, 2)
        first, second = decode_records((await client.pull("T")).body)
        assert (await give_back(client, first, level=1)).code == OK
        await delete(client)
        assert (await give_back(client, second, level=1)).code == OK
        await sleep(5)
        assert bodies(await client.pull("%RETRY%g")) == []


async def retries_that_lie_ready() -> None:
    """Their topic is deleted while they wait, unconsumed, in the group's retry topic."""
    async with pair() as two:
        client, slave = await two.client(), await two.client("a1")
        await consumed(client, 3)
        for message in decode_records((await client.pull("T")).body):
            assert (await give_back(client, message, level=1)).code == OK
        assert (await client.send("U", b"other")).code == OK
        (other,) = decode_records((await client.pull("U")).body)
        await sleep(3)
        assert len(bodies(await client.pull("%RETRY%g"))) == 3
        await delete(client)
        nothing = await client.pull("%RETRY%g")
        assert (bodies(nothing), numbers(nothing)[1]) == ([], 3), "its consumer goes on behind them"
        assert (await give_back(client, other, level=1)).code == OK
        await sleep(3)
        for one in (client, slave):
            assert bodies(await one.pull("%RETRY%g")) == [b"other"]


async def a_reader_of_a_slave(*, held: bool = False) -> None:
    """A topic is recreated while its consumer reads from the slave. The slave must not skip the first new messages."""
    async with pair() as two:
        client, slave = await two.client(), await two.client("a1")
        await consumed(client, 2)
        await sleep(1)
        await slave.heartbeat(version=OLD)
        (_, last) = decode_records((await slave.pull("T", 0, last_read="", **WAITS)).body)
        async with trio.open_nursery() as nursery:

            async def hold() -> None:
                assert (await slave.pull("T", 2, **WAITS)).code == ResponseCode.PULL_RETRY_IMMEDIATELY

            if held:
                nursery.start_soon(hold)
            await sleep(1)
            await delete(client)
            await sleep(1)
            for body in NEW:
                assert (await client.send("T", body)).code == OK
            await sleep(1)
        asked = await slave.pull("T", 2, **WAITS)
        assert (asked.code, asked.remark, numbers(asked)[1]) == (ResponseCode.PULL_RETRY_IMMEDIATELY, "SHOW_WHAT_WAS_READ", 2)
        said = f"{last.queue_offset}:{last.phy_offset}:{last.store_ms}"
        told = await slave.pull("T", 2, last_read=said, **WAITS)
        assert (told.code, numbers(told)[1]) == (ResponseCode.PULL_RETRY_IMMEDIATELY, 2), "it is the master's to say"
        moved = await client.pull("T", 2, last_read=said, **WAITS)
        assert (moved.code, numbers(moved)[1]) == (ResponseCode.PULL_OFFSET_MOVED, 0)


async def a_reader_that_waits_at_a_slave() -> None:
    await a_reader_of_a_slave(held=True)


async def an_official_reader_of_a_slave() -> None:
    """An official client does not report which messages it has read. Only the master may rewind it."""
    async with pair() as two:
        client, slave = await two.client(), await two.client("a1")
        await consumed(client, 2)
        await slave.heartbeat(version=OLD)
        await sleep(1)
        await delete(client)
        for body in NEW:
            assert (await client.send("T", body)).code == OK
        await sleep(1)
        told = await slave.pull("T", 2, **WAITS)
        assert (told.code, numbers(told)[1]) == (ResponseCode.PULL_RETRY_IMMEDIATELY, 2)


async def a_commit_that_a_slave_hands_back() -> None:
    """The slave does not know yet that the topic, or the group, was deleted and recreated."""
    async with pair() as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await consumed(client, 3)
        for code, fields in (
            (Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"}),
            (Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g", "cleanOffset": "true"}),
        ):
            await sleep(3)
            commit = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": "2", "onlyForward": "true"}
            before = commit | slave.deleted.known("T", "g", 0)
            assert (await client.ask(code, fields)).code == OK
            for body in NEW:
                assert (await client.send("T", body)).code == OK
            await client.pull("T")
            assert (await client.ask(Code.UPDATE_CONSUMER_OFFSET, before)).code == OK
            assert two.lab.brokers["a"].offsets.query("g", "T", 0) is None
            await sleep(3)
            assert (await client.ask(Code.UPDATE_CONSUMER_OFFSET, commit | slave.deleted.known("T", "g", 0))).code == OK
            assert two.lab.brokers["a"].offsets.query("g", "T", 0) == 2


CHECKS = (
    a_deletion_that_lies_ahead_of_the_log,
    the_same_on_a_full_disk,
    a_deletion_at_the_former_master,
    a_slave_that_follows_another_master,
    a_later_deletion_than_the_masters,
    a_damaged_queue,
    pulls_of_a_topic_that_is_made_again,
    a_commit_of_a_topic_that_was_made_again,
    a_consumer_that_is_younger_than_the_deletion,
    a_message_that_is_given_back,
    a_commit_that_a_slave_hands_back,
    retries_that_lie_ready,
    a_reader_of_a_slave,
    a_reader_that_waits_at_a_slave,
    an_official_reader_of_a_slave,
    both_are_killed_after_a_deletion,
)


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
async def test_what_is_past_hides_nothing(check: Check, autojump_clock: MockClock) -> None:
    await check()
