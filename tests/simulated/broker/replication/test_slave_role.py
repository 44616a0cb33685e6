"""When a slave trusts its master, and how replication affects the slave's clients."""

from __future__ import annotations

import errno
import itertools
import tracemalloc

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, slave_role_of
from simulated.broker.pair import OK, as_apaches, pair, put
from support.patching import costly_items
from trmq.broker.tables import offsets, topics
from trmq.broker.tables.log.changes import log_topic
from trmq.common.record import encode_record
from trmq.message import BORN_HOST_V6
from trmq.replica.transfer import PeerRefused, SlaveEnd, encode_header
from trmq.wire.codes import RequestCode
from trmq.wire.command import encode_response
from trmq.wire.headers.replica import JoinResponse


@pytest.mark.slow
async def test_what_an_apache_master_has_delivered_and_groups_have_consumed_waits_for_the_log(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        as_apaches(two.lab.brokers["a"])
        await two.slave()
        client = await two.client()
        await client.heartbeat()
        assert (await put(client, b"first")).code == OK
        await client.commit("g", "T", 0, 1)
        await trio.sleep(11)
        assert (await put(client, b"delayed", DELAY="1")).code == OK
        two.lab.world.host("broker-a1").disk.fail("write", errno.ENOSPC, path="commitlog/*", times=1000)
        await trio.sleep(2)
        assert bodies(await client.pull("T", 1)) == [b"delayed"]
        await client.commit("g", "T", 0, 2)
        await trio.sleep(30)
        two.lab.crash("a")
        two.lab.crash("a1")
        new = await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert (new.offsets.query("g", "T", 0), bodies(await (await two.client("a1")).pull())) == (1, [b"first", b"delayed"])


@pytest.mark.slow
@pytest.mark.parametrize("apache", [False, True])
async def test_no_table_is_taken_from_a_master_that_came_back_with_another_log(apache: bool, autojump_clock: MockClock) -> None:
    """A machine that dies closes no connection, so the slave's link seems to be up for a while."""
    async with pair(slaves=0) as two:
        if apache:
            as_apaches(two.lab.brokers["a"])
        slave, client = await two.slave(ha_send_heartbeat_interval=200_000, ha_housekeeping_interval=200_000), await two.client()
        await client.heartbeat()
        assert (await put(client, b"only copy")).code == OK
        await client.commit("g", "T", 0, 0)
        await trio.sleep(11)
        two.lab.world.host("broker-a").crash("disk")
        empty = await two.unwary_master()
        if apache:
            as_apaches(empty)
        await trio.sleep(150)
        assert (slave.offsets.query("g", "T", 0), bodies(await (await two.client("a1")).pull())[:1]) == (0, [b"only copy"])


@pytest.mark.slow
async def test_tables_that_were_due_are_not_asked_of_a_master_that_refuses_the_slave(autojump_clock: MockClock) -> None:
    """The slave is behind: offsets wait for the log, and topics behind them. Meanwhile the master is back with an empty disk."""
    async with pair() as two:
        client, master = await two.client(), two.lab.brokers["a"]
        assert (await put(client, b"only copy")).code == OK
        await trio.sleep(1)
        two.lab.world.host("broker-a1").disk.hold = lambda: 5.0
        for _ in range(2):
            await put(client, WAIT="false")
            await trio.sleep(0.1)
        master.metadata.mark(offsets.PATH)
        master.metadata.mark(topics.PATH)
        await trio.sleep(0.1)
        two.lab.crash("a")
        two.lab.world.host("broker-a").crash("disk")
        await two.unwary_master()
        await trio.sleep(30)
        assert bodies(await (await two.client("a1")).pull())[:1] == [b"only copy"]


@pytest.mark.slow
@pytest.mark.parametrize("apache", [False, True])
async def test_tables_are_copied_though_the_master_closes_idle_connections(apache: bool, autojump_clock: MockClock) -> None:
    async with pair(slaves=0, server_channel_max_idle_time_seconds=2) as two:
        if apache:
            as_apaches(two.lab.brokers["a"])
        slave = await two.slave()
        await trio.sleep(30)
        assert (await put(await two.client())).code == OK
        await trio.sleep(65)
        assert "T" in slave.topics


async def test_a_topic_that_a_killed_master_had_not_written_down_is_not_deleted(autojump_clock: MockClock) -> None:
    """The master cannot restore the topic from a queue, because its only message is still delayed."""
    async with pair() as two:
        two.lab.world.host("broker-a").disk.latency = lambda op, path: 1.0 if path.startswith("config/") else 0.0
        assert (await put(await two.client(), b"delayed", DELAY="4")).code == OK
        await trio.sleep(0.5)
        two.lab.crash("a")
        await two.master()
        await trio.sleep(5)
        two.lab.crash("a")
        two.lab.crash("a1")
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        await trio.sleep(30)
        assert bodies(await (await two.client("a1")).pull()) == [b"delayed"]


async def test_a_master_that_stops_waits_for_a_slave_that_never_joined(autojump_clock: MockClock) -> None:
    """Apache's slaves never send JOIN."""
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as two:
        master = two.lab.brokers["a"]
        as_apaches(master)
        two.lab.world.net.window = 16384
        slave, client = await two.slave(), await two.client()
        two.lab.world.host("broker-a1").disk.hold = lambda: 0.05
        for _ in range(10):
            assert (await put(client, bytes(20_000))).code == OK
        assert slave.store.max_phy < master.store.max_phy
        master.stop()
        await trio.sleep(10)
        assert slave.store.max_phy == master.store.max_phy


async def test_logs_are_compared_without_everybody_waiting_for_the_disk(autojump_clock: MockClock) -> None:
    small = {"mapped_file_size_commit_log": 1 << 16}
    async with pair(slave=small, **small) as two:
        client, disk = await two.client(), two.lab.world.host("broker-a1").disk
        for _ in range(10):
            assert (await put(client, bytes(20_000))).code == OK
        await trio.sleep(11)
        for path in disk.paths():
            if path.startswith("commitlog/"):
                disk.evict(path)
        two.lab.crash("a")
        two.lab.world.host("broker-a").crash("disk")
        await two.unwary_master(**small)
        await trio.sleep(2)
        assert "no record in common" in two.lab.brokers["a1"].round.replication.report()["haProblem"]
        assert not disk.struck["cold-read"]


@pytest.mark.slow
async def test_a_slave_removes_the_queues_of_many_deleted_topics_by_turns(autojump_clock: MockClock, monkeypatch) -> None:
    costly_items(monkeypatch)
    async with pair() as two:
        client, slave, names = await two.client(), two.lab.brokers["a1"], [f"T{number}" for number in range(30)]
        for name in names:
            assert (await client.send(name)).code == OK
        await trio.sleep(1)
        assert slave.round.replication.slave is not None
        left = set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slave_role_of(slave).topics.forget, dict.fromkeys(names, slave.store.max_phy))
            while nursery.child_tasks:
                left.add(len(slave.store.queues()))
                await trio.sleep(0)
        assert slave.store.queues() == [(log_topic(slave.config), 0)]
        assert len(left) > 10


def test_a_large_record_is_not_copied_anew_for_each_piece_of_it() -> None:
    record = encode_record(b"T", 0, 0, 0, bytes(4 << 20), b"", 0, 0, 0, bytes(8), 0, bytes(8), 0, 0)
    frame, end = encode_header(0, len(record)) + record, SlaveEnd(0, 1 << 30)
    tracemalloc.start()
    try:
        found = [end.feed(frame[at : at + 65_536]) for at in range(0, len(frame), 65_536)]
        assert tracemalloc.get_traced_memory()[1] < 1.5 * len(record)
    finally:
        tracemalloc.stop()
    assert [(offset, bytes(run)) for offset, run in filter(None, found)] == [(0, record)]


def test_a_record_too_short_for_the_hosts_that_it_names_is_refused() -> None:
    record = bytearray(encode_record(b"T", 0, 0, 0, b"x", b"", 0, 0, 0, bytes(8), 0, bytes(8), 0, 0))
    record[39] |= BORN_HOST_V6
    with pytest.raises(PeerRefused, match="do not add up"):
        SlaveEnd(0, 1 << 30).feed(encode_header(0, len(record)) + record)


async def test_a_master_that_leaves_waits_for_a_write_that_ends_during_the_hand_over(autojump_clock: MockClock) -> None:
    async with pair(broker_role="ASYNC_MASTER") as two, trio.open_nursery() as nursery:
        client, master, slave = await two.client(), two.lab.brokers["a"], two.lab.brokers["a1"]
        await put(client)
        await trio.sleep(1)
        two.lab.world.net.delay = lambda source, target, _: 0.02 if {source, target} == {"broker-a", "broker-a1"} else 0.0
        holds = [0.1]  # the write ends after the slave has asked for the last table
        two.lab.world.host("broker-a").disk.hold = lambda: holds.pop() if holds else 0.0
        nursery.start_soon(put, client, bytes(300_000))
        await trio.sleep(0.01)
        await master.change_role("SLAVE", 2)
        await trio.sleep(1)
        assert slave.store.max_phy == master.store.max_phy > 300_000


@pytest.mark.slow
async def test_a_false_master_that_asks_for_ever_shorter_tails_does_not_stop_the_slave(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        master, asked = two.lab.brokers["a"], itertools.count(1)
        honest = master.round.handlers[RequestCode.TRMQ_JOIN]

        def join(round_, conn, command):
            if (number := next(asked)) > 1200:
                return honest(round_, conn, command)
            return encode_response(command, OK, JoinResponse("shorter tail", 0, number, number))

        master.round.handlers = master.round.handlers | {RequestCode.TRMQ_JOIN: join}
        await two.slave()
        await trio.sleep(30)
        assert (await put(await two.client(), b"first")).code == OK
