"""A slave copies its master's tables despite faults, and large tables do not block the event loop."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, bodies, running, slave_role_of
from simulated.broker.limits.large import short_steps
from simulated.broker.pair import OK, pair, put
from support.patching import costly_items
from trmq.broker.services.cluster import cluster_lookup
from trmq.broker.serving.upkeep.sweep import Sweep
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_response


async def test_a_table_that_was_not_given_is_asked_for_again_while_others_change(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await client.heartbeat()
        usual = dict(master.round.handlers)
        master.round.handlers[RequestCode.GET_ALL_TOPIC_CONFIG] = lambda _, __, command: encode_response(command, ResponseCode.SYSTEM_BUSY)
        for offset in range(13):
            assert (await put(client)).code == OK
            await client.commit("g", "T", 0, offset)
            await trio.sleep(5)
            master.round.handlers = usual
        assert "T" in two.lab.brokers["a1"].topics


@pytest.mark.slow
async def test_a_slave_that_is_always_behind_takes_the_offsets_whose_log_it_has(autojump_clock: MockClock) -> None:
    async with pair(broker_role="ASYNC_MASTER", slave={"ha_housekeeping_interval": 60_000}) as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await client.heartbeat()
        await put(client)
        await trio.sleep(1)
        two.lab.world.host("broker-a1").disk.hold = lambda: 11.0
        first, size, _ = slave.store.queue("T", 0).unit(0)
        for offset in range(2, 55):
            await put(client)
            await client.commit("g", "T", 0, offset)
            await trio.sleep(2)
            assert offset - 32 <= (slave.offsets.query("g", "T", 0) or 0) <= (slave.store.max_phy - first) // size
        two.lab.world.host("broker-a1").disk.hold = lambda: 0.0


async def test_offsets_that_waited_for_the_log_do_not_outlive_their_topic(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, master, slave = await two.client(), two.lab.brokers["a"], two.lab.brokers["a1"]
        master.round.handlers[RequestCode.GET_ALL_CONSUMER_OFFSET] = lambda _, __, command: encode_response(
            command, OK, {"maxPhyOffset": str(master.store.max_phy + 1)}, body=b"".join(master.offsets.pieces())
        )
        await client.heartbeat()
        await put(client)
        await client.commit("g", "T", 0, 1)
        await trio.sleep(25)
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        for _ in range(60):
            if "T" in slave.deleted.table:
                await put(client)
            await trio.sleep(1)
            assert slave.offsets.query("g", "T", 0) is None


@pytest.mark.slow
async def test_many_deletions_are_noted_by_turns(autojump_clock: MockClock) -> None:
    async with running(broker_role="SLAVE", broker_id=1, ha_master_address="10.9.9.9:10912") as lab:
        following, deleted = slave_role_of(lab.broker), {f"T{number}": 1 for number in range(10_000)}
        assert following is not None
        with short_steps():
            async with following.topics.applying:
                await following.topics.forget(deleted)
        assert lab.broker.deleted.table == deleted


async def test_room_for_offsets_is_made_by_turns(autojump_clock: MockClock, monkeypatch) -> None:
    monkeypatch.setattr("trmq.broker.tables.offset_quota.QUEUES_MAX", 10_000)
    costly_items(monkeypatch, 5)
    async with running() as lab:
        lab.broker.offsets.table = {f"T@g{number}": dict.fromkeys(range(100), 0) for number in range(100)}
        with short_steps(5_000):
            await Sweep(lab.broker.round).run()
        assert not lab.broker.offsets.table


@pytest.mark.slow
@pytest.mark.parametrize("count", [10_000, 300_000])
async def test_what_neighbours_answer_is_read_in_short_steps(count: int, autojump_clock: MockClock) -> None:
    """Any peer can register an address at a name server, and brokers then query that address."""
    async with pair() as two:
        master, slave = two.lab.brokers["a"], two.lab.brokers["a1"]
        table = b"{table:{%b}}" % b",".join([b'1:"x"'] * 10_000)
        said: dict[int, bytes] = {
            RequestCode.GET_BROKER_CONFIG: b"a\n" * count + b"brokerName=a\nbrokerId=0\n",
            RequestCode.GET_BROKER_RUNTIME_INFO: table,
            RequestCode.GET_BROKER_CLUSTER_INFO: table,
        }
        master.round.handlers |= dict.fromkeys(said, lambda _, __, command: encode_response(command, OK, body=said[command.code]))
        address = master.registration.broker_addr
        with short_steps():
            assert await cluster_lookup.is_master(slave.round.remoting, slave.config, address) == (count == 10_000)
            assert await cluster_lookup._state_version(slave.round.remoting, address) == -1
            await cluster_lookup.cluster_info(slave.round.remoting, address)


async def consume_three_of_each(client: Client) -> None:
    """Consume from two topics, and wait until the slave has the offsets."""
    await client.heartbeat()
    for topic in ("T", "other"):
        for _ in range(3):
            await client.send(topic)
        await client.commit("g", topic, 0, 3)
    await trio.sleep(20)


@pytest.mark.parametrize("count", [2, 5])
async def test_offsets_of_a_former_life_that_a_killed_slave_still_has_hide_nothing(count: int, autojump_clock: MockClock) -> None:
    """The master stops waiting for the slave's slow disk, so the log has the recreated topic while the file still has the old offsets."""
    async with pair() as two:
        client = await two.client()
        await consume_three_of_each(client)
        two.lab.world.host("broker-a1").disk.latency = lambda op, path: 1.5 if op == "sync" else 0.0
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        for topic in ("T", "other") * count:
            assert (await client.send(topic)).code == OK
        two.lab.crash("a")
        two.lab.crash("a1")
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        client = await two.client("a1")
        for topic, offset in ("T", "0"), ("other", "3"):
            answer = await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, {"consumerGroup": "g", "topic": topic, "queueId": "0"})
            assert answer.ext["offset"] == offset


async def test_a_slave_does_not_sort_all_queues_to_learn_their_topics(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sorting 100,000 queues would block the event loop for 60 ms."""
    async with pair() as two:
        slave = two.lab.brokers["a1"]
        assert slave.round.replication.slave is not None
        slave_role_of(slave).topics._swept = False
        with monkeypatch.context() as patch:
            patch.delattr(type(slave.store.indexes), "keys")
            await slave_role_of(slave).tables.clean_unused()


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [False, True])
async def test_offsets_hide_nothing_of_a_next_life_that_only_the_log_told_of(stopped: bool, autojump_clock: MockClock) -> None:
    """The connection for tables had ended, and the master died before the slave asked again."""
    async with pair() as two:
        client = await two.client()
        await consume_three_of_each(client)
        for conn in list(two.lab.brokers["a"].round.replication.joined):
            conn.close_soon("reset")
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        for topic in ("T", "other") * 5:
            assert (await client.send(topic)).code == OK
        two.lab.crash("a")
        await (await two.client("a1")).commit("g", "other", 0, 4)
        await trio.sleep(100)
        if stopped:
            two.lab.brokers["a1"].stop()
            await trio.sleep(10)
        two.lab.crash("a1")
        new = await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert [new.offsets.query("g", topic, 0) or 0 for topic in ("T", "other")] == [0, 4]


@pytest.mark.slow
@pytest.mark.parametrize("written", ["as master", "before a cut", "while loading"])
async def test_offsets_written_before_following_hide_nothing_of_a_next_life(written: str, autojump_clock: MockClock) -> None:
    """The slave receives the log, but not the tables."""
    async with pair() as two:
        client = await two.client()
        await client.heartbeat()
        for topic in ("T", "other"):
            await client.send(topic)
            await client.commit("g", topic, 0, 1)
        if written == "while loading":
            two.lab.brokers["a"].offsets.commit("g", "other", 1, 7)  # beyond the queue's end
        await trio.sleep(20)
        two.lab.crash("a1")
        if written == "before a cut":
            await client.send("other", bytes(5_000))
        two.lab.crash("a")
        master = await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        client = await two.client("a1")
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        for code in (RequestCode.GET_ALL_TOPIC_CONFIG, RequestCode.GET_ALL_CONSUMER_OFFSET):
            master.round.handlers = {**master.round.handlers, code: lambda *_: None}
        await two.master(broker_role="SLAVE", broker_id=1)
        await trio.sleep(2)
        assert (await put(client, b"new")).code == OK
        two.lab.crash("a1")
        two.lab.crash("a")
        new = await two.master()
        assert bodies(await (await two.client()).pull("T", new.offsets.query("g", "T", 0) or 0)) == [b"new"]
        assert new.offsets.query("g", "other", 0) == 1


async def test_a_slave_hears_of_new_groups_after_its_connection_for_tables_has_ended(autojump_clock: MockClock) -> None:
    """Otherwise, after a promotion, it would start these groups at the end of their queues."""
    async with pair() as two:
        client = await two.client()
        for conn in list(two.lab.brokers["a"].round.replication.joined):
            conn.close_soon("reset")
        await trio.sleep(15)
        await client.heartbeat()
        await put(client)
        await client.commit("g", "T", 0, 1)
        await trio.sleep(15)
        assert two.lab.brokers["a1"].offsets.query("g", "T", 0) == 1


async def test_offsets_hide_nothing_of_the_next_life_of_a_queue_that_a_slave_never_had(autojump_clock: MockClock) -> None:
    """All its messages expired before the slave joined, and only the log shows the deletion."""
    small = {"mapped_file_size_commit_log": 1 << 16}
    async with pair(slaves=0, **small) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await client.heartbeat()
        await put(client)
        await client.commit("g", "T", 0, 1)
        for _ in range(4):
            await client.send("other", bytes(40_000))
        await trio.sleep(12)
        assert await master.opened.store_service.cleaner.clean(master.now_ms(), at_once=True)
        slave = await two.slave(**small)
        await trio.sleep(15)
        for conn in list(master.round.replication.joined):
            conn.close_soon("reset")
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        assert (await put(client, b"new")).code == OK
        two.lab.crash("a")
        slave.stop()
        await trio.sleep(10)
        two.lab.crash("a1")
        new = await two.slave(broker_role="SYNC_MASTER", broker_id=0, **small)
        assert bodies(await (await two.client("a1")).pull("T", new.offsets.query("g", "T", 0) or 0)) == [b"new"]
