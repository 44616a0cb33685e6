"""A slave rejoins its master: state left from the last connection, and the cost of JOIN on both sides."""

from __future__ import annotations

import errno

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies
from simulated.broker.pair import NO_SLAVE, OK, as_apaches, pair, put
from trmq.replica.divergence import Records
from trmq.replica.master_session import SLAVES_MAX
from trmq.replica.tokens import TOKEN_LIFE_S
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_response
from trmq.wire.headers.replica import Join


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["SYNC_FLUSH", "ASYNC_FLUSH"])
async def test_what_the_disk_finishes_after_the_link_has_ended_is_served(flush: str, autojump_clock: MockClock) -> None:
    async with pair(slave={"flush_disk_type": flush}, broker_role="ASYNC_MASTER") as two:
        client, disk = await two.client(), two.lab.world.host("broker-a1").disk
        assert (await put(client, b"first")).code == OK
        await trio.sleep(1)
        if flush == "SYNC_FLUSH":
            disk.latency = lambda op, path: 0.5 if op == "sync" else 0.0
        else:
            disk.hold = lambda: 25.0
        assert (await put(client, b"last")).code == OK
        await trio.sleep(0.1)
        two.lab.crash("a")
        await trio.sleep(120)
        assert bodies(await (await two.client("a1")).pull()) == [b"first", b"last"]


async def test_a_deletion_that_the_last_master_told_of_hides_nothing_of_the_next(autojump_clock: MockClock) -> None:
    """The slave is still saving the deletion when it finds a new master with a shorter log."""
    async with pair() as two:
        client, slave, disk = await two.client(), two.lab.brokers["a1"], two.lab.world.host("broker-a1").disk
        assert (await client.send("other")).code == OK
        await trio.sleep(11)
        master = two.lab.brokers["a"]
        disk.latency = lambda op, path: 3.0 if op == "sync" and "consumerOffset" in path else 0.0
        master.deleted.on_deletion = None  # its record is in the part of the log that the next master lacks
        master.deleted.note("T", master.store.max_phy + 10_000)  # as seen by a slave that is so far behind
        await trio.sleep(0.1)
        two.lab.crash("a")
        await two.master()
        await trio.sleep(30)
        assert (await put(await two.client(), b"new")).code == OK
        await trio.sleep(10)
        assert bodies(await (await two.client("a1")).pull()) == [b"new"]
        assert not slave.offsets.unwritten


async def test_a_role_that_waited_for_room_does_not_come_back_after_the_next(autojump_clock: MockClock) -> None:
    """A store wrongly marked as a former master's would automatically truncate records that its master has lost."""
    async with pair() as two:
        assert (await put(await two.client())).code == OK
        two.lab.crash("a")
        two.lab.crash("a1")
        two.lab.world.host("broker-a").next_disk.fail("write", errno.ENOSPC, path="trmq/role.json*")
        old = await two.master(broker_role="SLAVE", broker_id=2)
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        await trio.sleep(10)
        assert old.round.replication.link_is_up
        old.stop()
        await trio.sleep(10)
        assert b'"SLAVE"' in two.lab.world.host("broker-a").disk.peek("trmq/role.json")


async def test_who_asks_to_join_again_and_again_is_told_of_changes_once(autojump_clock: MockClock) -> None:
    """The master also forgets peers that never reach the HA port. Otherwise each table change would write to thousands in one step."""
    async with pair() as two:
        size, clients = two.lab.brokers["a"].store.log.segment_size, []
        for broker_id in (7, 8):
            await trio.sleep(TOKEN_LIFE_S + 1)
            join = Join(
                cluster_name=two.lab.brokers["a"].config.broker_cluster_name,
                broker_name="a",
                broker_id=broker_id,
                broker_addr="x:1",
                store_id="s",
                segment_size=size,
                min_offset=0,
                max_offset=0,
                tail_size=0,
                tail_digest="",
            )
            for _ in range(3):
                clients.append(await two.client())
                assert (await clients[-1].ask(RequestCode.TRMQ_JOIN, join)).code == OK
        assert (await put(clients[0])).code == OK
        await trio.sleep(1)
        assert [client for client in clients if client.told] == clients[-1:]
        assert "T" in two.lab.brokers["a1"].topics


async def test_a_new_slave_of_a_busy_apache_master_does_not_begin_with_the_last_file(autojump_clock: MockClock) -> None:
    small = {"mapped_file_size_commit_log": 1 << 16}
    async with pair(slaves=0, sync_from_last_file=True, **small) as two:
        master, client = two.lab.brokers["a"], await two.client()
        for _ in range(5):
            assert (await put(client, bytes(20_000))).code == NO_SLAVE
        as_apaches(master)
        usual = dict(master.round.handlers)
        master.round.handlers[RequestCode.VIEW_MESSAGE_BY_ID] = lambda _, __, command: encode_response(command, ResponseCode.SYSTEM_BUSY)
        slave = await two.slave(**small)
        master.round.handlers = usual
        await trio.sleep(5)
        assert (slave.store.min_phy, slave.store.max_phy) == (0, master.store.max_phy)


@pytest.mark.slow
@pytest.mark.parametrize("apache", [False, True])
@pytest.mark.parametrize("common", [0, 70, 73])
async def test_a_slave_that_may_not_follow_does_not_walk_its_log_again_and_again(
    apache: bool, common: int, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The slave has the only copy. A repeated scan would delay its consumers in each round of the event loop."""
    monkeypatch.setattr("trmq.replica.divergence.STEP", 8)
    async with pair(slaves=2) as two:
        client = await two.client()
        for number in range(150):
            if number == common:
                await trio.sleep(1)
                two.lab.crash("a2")
            assert (await put(client)).code == OK
        two.lab.crash("a")
        new = await two.slave(2, broker_role="SYNC_MASTER", broker_id=0)
        sentence = f"the same up to {new.store.max_phy} only" if common else "no record in common"
        assert (await put(await two.client("a2"), bytes(50_000))).code == NO_SLAVE
        if apache:
            as_apaches(new)
        await trio.sleep(3)
        read, original = set(), Records._read_at
        monkeypatch.setattr(Records, "_read_at", lambda self, start, size: read.add(start) or original(self, start, size))
        await trio.sleep(3)
        assert sentence in two.lab.brokers["a1"].round.replication.report()["haProblem"]
        assert 0 < len(read) < 30


async def test_a_new_slave_that_reached_only_the_ha_port_joins_when_its_master_answers(autojump_clock: MockClock) -> None:
    """The master starts between the two attempts. Without the tables a slave serves no client, and knows no group after a promotion."""
    async with pair(slaves=0, namesrv_addr="") as two:
        master, client = two.lab.brokers["a"], await two.client()
        await trio.sleep(2)  # a new master holds its first sends
        usual = dict(master.round.handlers)
        master.round.handlers = dict.fromkeys(usual, lambda *_: None)
        slave = await two.slave(namesrv_addr="", ha_master_address=f"{two.lab.world.host('broker-a').ip}:{master.address[1] + 1}")
        await trio.sleep(5)
        master.round.handlers = usual
        await client.heartbeat()
        assert (await put(client)).code == OK
        await client.commit("g", "T", 0, 1)
        await trio.sleep(65)
        assert ("T" in slave.topics, slave.offsets.query("g", "T", 0)) == (True, 1)


async def test_a_cleaning_that_was_given_up_keeps_no_offsets_from_the_disk(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, slave, disk = await two.client(), two.lab.brokers["a1"], two.lab.world.host("broker-a1").disk
        assert (await client.send("other")).code == OK
        await trio.sleep(1)
        slave.store.open_queue("T", 0)
        disk.latency = 0.5
        admin = await two.client("a1")
        admin.conn.oneway(RequestCode.CLEAN_UNUSED_TOPIC, None)
        await trio.sleep(0.2)
        two.lab.world.net.reset("client", "broker-a1")
        disk.latency = 0.0
        await client.heartbeat()
        assert (await put(client)).code == OK
        await client.commit("g", "T", 0, 1)
        await trio.sleep(20)
        assert b"T@g" in disk.peek("config/consumerOffset.json")


async def test_strangers_who_ask_to_join_keep_no_slave_out(autojump_clock: MockClock) -> None:
    """They cannot block the slave before its JOIN, or between its JOIN and its HA connection."""
    async with pair(slaves=0) as two:
        master, stranger = two.lab.brokers["a"], await two.client(name="stranger")
        assert master.round.replication.master is not None
        for broker_id in range(2, 3 * SLAVES_MAX):
            join = Join(
                cluster_name=master.config.broker_cluster_name,
                broker_name="a",
                broker_id=broker_id,
                broker_addr="x:1",
                store_id="s",
                segment_size=master.store.log.segment_size,
                min_offset=0,
                max_offset=0,
                tail_size=0,
                tail_digest="",
            )
            await (await two.client() if broker_id == 2 else stranger).ask(RequestCode.TRMQ_JOIN, join)
        await two.slave()
        assert (await put(await two.client())).code == OK
        admitted = sorted(who.broker_id for who in master.round.replication.master.sessions.admitted())
        assert (admitted[:2], len(admitted)) == ([1, 2], SLAVES_MAX)


@pytest.mark.slow
@pytest.mark.parametrize(("killed_after_s", "follows_first"), [(5, False), (100, True)])
async def test_a_slow_slave_takes_no_offset_into_a_next_life(killed_after_s: int, follows_first: bool, autojump_clock: MockClock) -> None:
    """It copies the log while its file still has the offsets of the deleted topic."""
    async with pair() as two:
        client, disk = await two.client(), two.lab.world.host("broker-a1").disk
        await client.heartbeat()
        for topic in "TU":
            await client.send(topic)
            await client.pull(topic)
            await client.commit("g", topic, 0, 1)
        await trio.sleep(15)
        disk.latency = lambda op, path: 200.0 if op == "sync" and "consumerOffset" in path else 0.0
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        for topic in "TU":
            assert (await client.send(topic, b"new")).code == OK
        await trio.sleep(killed_after_s)
        two.lab.crash("a")
        two.lab.crash("a1")
        disk.latency = 0.0
        if follows_first:
            (await two.slave()).stop()
            await trio.sleep(5)
            two.lab.crash("a1")
        master = await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        for topic in "TU":
            assert bodies(await (await two.client("a1")).pull(topic, master.offsets.query("g", topic, 0) or 0)) == [b"new"]
