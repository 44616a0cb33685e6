"""A running broker changes its role while its store stays open."""

from __future__ import annotations

import errno
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.broker.harness import bodies
from simulated.broker.pair import OK, Pair, members, pair, put, switch
from trmq.broker import service
from trmq.broker.base.transitions import RoleChange
from trmq.broker.membership.roles.master_role import MasterRole
from trmq.broker.service import Broker
from trmq.broker.services.clients import housekeeping
from trmq.config import BrokerConfig, updates
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, TrmqError
from trmq.log.commitlog import limits
from trmq.message import MessageQueue
from trmq.sim.disk import Call, Crash
from trmq.wire.codes import RequestCode


def log_of(broker: Broker) -> bytes:
    return bytes(broker.store.log.read(0, broker.store.max_phy) or b"")


async def stored(two: Pair, name: str) -> list[bytes]:
    return bodies(await (await two.client(name)).pull())


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
@pytest.mark.parametrize("role", ["SYNC_MASTER", "ASYNC_MASTER"])
@pytest.mark.slow
async def test_many_switches_under_load_lose_nothing(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, role: str, flush: str
) -> None:
    acked, consumed = set[bytes](), set[bytes]()

    async def produce(mq: trmq.Client, name: bytes, options: dict[str, Any]) -> None:
        async with mq.producer() as producer:
            for number in count():
                with suppress(TrmqError):
                    await producer.send("T", body := b"%b %d" % (name, number), **options)
                    acked.add(body)
                await trio.sleep(0.11)

    async def consume(consumer: trmq.Consumer) -> None:
        async for message in consumer:
            async with message:
                consumed.add(message.body)

    async with pair(broker_role=role, flush_disk_type=flush, slave={"flush_disk_type": flush}) as two, two.lab.connect() as mq:
        master, slave = members(two)
        monkeypatch.delattr(service, "open_store")
        monkeypatch.delattr(service, "load_tables")
        await mq.admin.create_topic("T", queues=2, broker=two.lab.address("a"))
        async with mq.consumer("T", group="g") as consumer, trio.open_nursery() as nursery:
            await consumer.assigned()
            nursery.start_soon(consume, consumer)
            async with trio.open_nursery() as producers:
                producers.start_soon(produce, mq, b"now", {})
                producers.start_soon(produce, mq, b"late", {"delay_level": 1})
                for _ in range(12):
                    before = len(acked)
                    await switch(master, slave, role)
                    master, slave = slave, master
                    await trio.sleep(3)
                    assert len(acked) > before
                producers.cancel_scope.cancel()
            await trio.sleep(40)
            nursery.cancel_scope.cancel()
        assert acked <= consumed
        assert log_of(master) == log_of(slave) != b""
        assert all(log_of(master).count(body + b"\x01T") == 1 for body in acked), "each message is in its topic once"


async def test_a_round_leaves_nothing_behind(autojump_clock: MockClock) -> None:
    async def lost(request: Any) -> None:
        with pytest.raises(ConnectionLost):
            await request

    async with pair() as two, trio.open_nursery() as nursery:
        (master, slave), client, queue = members(two), await two.client(), MessageQueue("T", "a", 0)
        await put(client)
        await client.heartbeat()
        master.round.locks.lock("g", [queue], "first", master.clock_ms())
        nursery.start_soon(lost, client.pull(offset=1, sys_flag=6))
        await trio.sleep(1)
        watchers = len(master.opened.store_service.flushed._watchers), len(master.opened.store_service.written._watchers)
        for old, new in (master, slave), (slave, master):
            await switch(old, new)
            await trio.sleep(3)
        assert (len(master.holds.holds), master.clients.consumers) == (0, {})
        assert master.round.locks.lock("g", [queue], "second", master.clock_ms()) == [queue]
        assert watchers == (len(master.opened.store_service.flushed._watchers), len(master.opened.store_service.written._watchers))
        assert b"logEnd" not in b"".join(master.metadata._encoders["config/consumerOffset.json"]())


async def test_a_client_in_many_groups_leaves_them_all_with_its_round(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        master, client = two.lab.brokers["a"], await two.client()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(housekeeping, "AT_ONCE", 1)
            for number in range(30):
                await client.heartbeat(f"g{number}")
            await master.change_role("ASYNC_MASTER")
            await trio.sleep(1)
        assert list(master.clients.consumers) == []


async def test_a_promotion_keeps_a_copied_record_that_looks_torn(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The promotion cancels the slave before a checkpoint covers the record. Recovery must not end the log there."""
    monkeypatch.setattr(limits, "LOST_SECTOR", b"nothing is refused")
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as two:
        client, master = await two.client(), two.lab.brokers["a"]
        master.round.handlers = {code: handler for code, handler in master.round.handlers.items() if code != RequestCode.TRMQ_JOIN}
        slave, host = await two.slave(flush_disk_type="SYNC_FLUSH"), two.lab.world.host("broker-a1")
        await put(client, b"plain")
        await trio.sleep(12)
        host.disk.latency = 0.05
        await put(client, b"zeros", note="\0" * 1100)
        await trio.sleep(0.01)
        two.lab.crash("a")
        host.disk.latency = 0.0
        await slave.change_role("ASYNC_MASTER")
        assert (await put(await two.client("a1"), b"flushed")).code == OK
        host.crash("power", kept="none")
        await two.slave()
        assert await stored(two, "a1") == [b"plain", b"zeros", b"flushed"]


async def test_a_former_master_acks_only_after_it_has_saved_the_slave_role(autojump_clock: MockClock) -> None:
    """Otherwise it takes the copied record for its own tail after a crash, and truncates the only copy."""
    async with pair() as two:
        (old, new), host = members(two), two.lab.world.host("broker-a")
        await put(await two.client(), b"first")
        await trio.sleep(3)
        host.disk.latency = 0.05
        await switch(old, new)
        client = await two.client("a1")
        while not new.round.replication.replicas.connected:
            await trio.sleep(0.01)
        assert (await put(client, b"acked")).code == OK
        two.lab.crash("a")
        two.lab.world.host("broker-a1").crash("power", kept="none")
        host.disk.latency = 0.0
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        await two.master(broker_role="SLAVE", broker_id=11)
        await trio.sleep(10)
        assert await stored(two, "a1") == [b"first"]
        assert await stored(two, "a") == [b"first", b"acked"]


async def test_the_black_list_forbids_a_change(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, config_black_list="brokerRole") as two, two.lab.connect("operator") as mq:
        with pytest.raises(RemoteRefused, match="brokerRole may not be changed"):
            await mq.admin.change_role(two.lab.address("a"), "SLAVE", 2)


async def test_a_third_member_follows_the_new_master_soon(autojump_clock: MockClock) -> None:
    async with pair(slaves=2, slave={"in_sync_replicas": "3"}) as two:
        await switch(*members(two))
        await trio.sleep(3)
        assert (await put(await two.client("a1"))).code == OK


async def test_a_promotion_lowers_offsets_that_are_ahead_of_the_log(autojump_clock: MockClock) -> None:
    async with pair() as two:
        await put(await two.client())
        two.lab.crash("a")
        await trio.sleep(1)
        slave = two.lab.brokers["a1"]
        slave.offsets.commit("g", "T", 0, 7)
        await slave.change_role("ASYNC_MASTER")
        assert slave.offsets.query("g", "T", 0) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "role", "broker_id", "words"),
    [
        ("a1", "SYNC_MASTER", 0, "already has a master"),
        ("a", "SLAVE", 1, "already has a slave"),
        ("a", "SLAVE", 0, "above 0"),
        ("a", "SLAVE\nlistenPort=1", 2, "not a role"),
    ],
)
async def test_a_refused_change_changes_nothing(autojump_clock: MockClock, name: str, role: str, broker_id: int, words: str) -> None:
    async with pair() as two, two.lab.connect("operator") as mq:
        client = await two.client()
        with pytest.raises(RemoteRefused, match=words):
            await mq.admin.change_role(two.lab.address(name), role, broker_id)
        assert (await put(client)).code == OK


async def test_a_slave_without_its_ha_port_stays_a_slave(autojump_clock: MockClock) -> None:
    async with pair() as two:
        master, slave = members(two)
        await slave.host.listen(("0.0.0.0", slave.config.ha_listen_port))
        with pytest.raises(ConfigError, match=r"10912.*haListenPort"):
            await switch(master, slave)
        assert slave.is_slave


async def test_a_new_role_outlives_a_restart(autojump_clock: MockClock) -> None:
    async with pair() as two, two.lab.connect() as mq:
        await mq.admin.change_role(two.lab.address("a"), "SLAVE", 2)
        await mq.admin.change_role(two.lab.address("a1"), "SYNC_MASTER")
        for name in "a", "a1":
            two.lab.world.host(f"broker-{name}").crash("power")
        assert [(await two.slave()).config.broker_id, (await two.master()).config.broker_id] == [0, 2]
        with pytest.raises(ConfigError, match="A role change set one of these two settings"):
            Broker(two.lab.world.host("broker-a1"), BrokerConfig(broker_role="SLAVE", broker_id=5))


@pytest.mark.slow
async def test_a_stop_during_a_change_is_orderly(autojump_clock: MockClock) -> None:
    for calls in range(1, 25, 3):
        async with pair() as two:
            master = two.lab.brokers["a"]
            await put(await two.client())
            at_disk_call(two, "a", calls, master.stop)
            with suppress(ConfigError):
                await master.change_role("SLAVE", 2)
            master.stop()
            await trio.sleep(5)
            assert not master.host.disk.exists("abort"), calls


# --- an old master with a tail of its own


async def diverge(two: Pair) -> None:
    """The master stores and a group consumes two messages that the slave never gets."""
    client, (master, slave) = await two.client(), members(two)
    assert (await put(client, b"both")).code == OK
    await trio.sleep(1)
    assert slave.round.replication.slave is not None
    two.lab.world.net.cut(master.host.name, slave.host.name)
    for _ in range(2):
        await put(client, b"only old")
    await client.heartbeat()
    await client.commit("g", "T", 0, 3)
    await trio.sleep(6)


async def take_over(two: Pair) -> None:
    await two.lab.brokers["a1"].change_role("ASYNC_MASTER")
    assert (await put(await two.client("a1"), b"new")).code == OK
    two.lab.world.net.heal()
    await trio.sleep(1)


async def check_followed(two: Pair) -> None:
    await trio.sleep(5)
    old, new = members(two)
    assert log_of(old) == log_of(new)
    disk = old.host.disk
    tails = [disk.open_read(f"trmq/{name}") for name in disk.names("trmq") if name.startswith("tail-")]
    assert any(bytes(tail.read_at(0, tail.size)).count(b"only old") == 2 for tail in tails)
    await switch(new, old, "ASYNC_MASTER")
    assert (await put(await two.client(), b"again")).code == OK
    assert await stored(two, "a") == [b"both", b"new", b"again"]
    assert (old.offsets.query("g", "T", 0) or 0) <= 1


async def test_a_replaced_master_is_truncated_and_promoted_again(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with pair(broker_role="ASYNC_MASTER") as two:
        monkeypatch.delattr(service, "open_store")
        await diverge(two)
        await take_over(two)
        with pytest.raises(ConfigError, match="make it a slave first"):
            await two.lab.brokers["a"].change_role("ASYNC_MASTER")
        await two.lab.brokers["a"].change_role("SLAVE", 2)
        await check_followed(two)


def at_disk_call(two: Pair, name: str, number: int, action: Any) -> trio.Event:
    """Run `action` in that disk call of a broker. The event tells that it was reached."""
    calls, reached = count(1), trio.Event()

    def on_call(_: Call) -> None:
        if next(calls) == number:
            reached.set()
            action()

    two.lab.world.host(f"broker-{name}").disk.on_call = on_call
    return reached


async def crashes_in_change(two: Pair, name: str, role: str, broker_id: int, number: int, how: Crash) -> bool:
    """Crash in a disk call of the change. False if the change has fewer calls: then the crash comes after it."""
    host = two.lab.world.host(f"broker-{name}")
    reached = at_disk_call(two, name, number, lambda: host.crash(how))
    two.lab.brokers[name].rounds.change_role(RoleChange(role, broker_id))
    await trio.sleep(0.4)
    host.disk.on_call = None
    if not reached.is_set():
        host.crash(how)
    return reached.is_set()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power"])
async def test_a_crash_in_any_disk_call_of_a_promotion(autojump_clock: MockClock, how: Crash) -> None:
    for number in count(1):
        async with pair(broker_role="ASYNC_MASTER") as two:
            await diverge(two)
            two.lab.brokers["a1"].offsets.commit("g", "T", 0, 3)
            crashed = await crashes_in_change(two, "a1", "ASYNC_MASTER", 0, number, how)
            assert not (await two.slave()).is_slave or crashed
            await take_over(two)
            old, new = members(two)
            assert old.round.replication.newer, number
            assert await stored(two, "a1") == [b"both", b"new"], number
            assert (new.offsets.query("g", "T", 0) or 0) <= 1, number
        if not crashed:
            break
    assert number > 15


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power"])
async def test_a_crash_in_any_disk_call_of_a_demotion_with_truncation(autojump_clock: MockClock, how: Crash) -> None:
    for number in count(1):
        async with pair(broker_role="ASYNC_MASTER") as two:
            await diverge(two)
            await take_over(two)
            crashed = await crashes_in_change(two, "a", "SLAVE", 2, number, how)
            await two.master(broker_role="SLAVE", broker_id=2)
            await check_followed(two)
        if not crashed:
            break
    assert number > 40


async def test_a_refused_write_of_a_former_master_hides_no_copied_record(autojump_clock: MockClock) -> None:
    """The entries of a held write that failed must not be dispatched after the slave's first held write."""
    async with pair() as two:
        (old, new), disk, client = members(two), two.lab.world.host("broker-a").disk, await two.client()
        await put(client, b"first")
        await trio.sleep(10)
        disk.hold = lambda: 0.1
        disk.random.randrange = lambda *_: 0  # type: ignore[method-assign]  # no part of a held write is done at once
        disk.fail("write", errno.ENOSPC, path="commitlog/*")
        assert (await put(client, b"refused")).code != OK
        await switch(old, new)
        await trio.sleep(3)
        assert (await (await two.client("a1")).send("U", b"acked")).code == OK
        await switch(new, old)
        assert bodies(await (await two.client()).pull("U")) == [b"acked"]
        assert await stored(two, "a") == [b"first"]


async def test_a_role_that_a_full_disk_cannot_save_is_refused(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        broker, disk = two.lab.brokers["a"], two.lab.world.host("broker-a").disk
        disk.capacity = disk.used
        with pytest.raises(ConfigError, match="no room"):
            await broker.change_role("SLAVE", 1)
        assert not broker.is_slave


async def test_a_broker_serves_in_its_former_role_if_the_disk_refuses_the_new_one(autojump_clock: MockClock) -> None:
    async with pair() as two:
        _, slave = members(two)
        assert (await put(await two.client(), b"first")).code == OK
        await trio.sleep(30)
        two.lab.crash("a")
        await trio.sleep(5)
        two.lab.world.host("broker-a1").disk.fail("write", errno.ENOSPC, path=f"{updates.PATH}*", times=1000)
        with trio.fail_after(60), pytest.raises(ConfigError, match="no room"):
            await slave.change_role("ASYNC_MASTER")
        assert slave.is_slave
        assert "brokerRole" not in slave.config_updates
        assert await stored(two, "a1") == [b"first"]


@pytest.mark.parametrize("was_replaced", [False, True])
async def test_a_demotion_that_the_disk_refuses_holds_only_for_a_replaced_master(autojump_clock: MockClock, was_replaced: bool) -> None:
    async with pair(slaves=0) as two:
        await trio.sleep(30)
        broker = two.lab.brokers["a"]
        assert isinstance(broker.role, MasterRole)
        if was_replaced:
            broker.role.give_way("127.0.0.9:10911")
        two.lab.world.host("broker-a").disk.fail("write", errno.ENOSPC, path=f"{updates.PATH}*", times=1000)
        broker.rounds.change_role(change := RoleChange("SLAVE", 1))
        with trio.fail_after(60):
            await change.done.wait()
        assert broker.is_slave == was_replaced


async def test_a_change_waits_for_a_descriptor_to_save_the_role(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.sim.world.RESERVED_FILES", 0)
    async with pair() as two:
        await trio.sleep(30)
        slave, disk = two.lab.brokers["a1"], two.lab.world.host("broker-a1").disk
        two.lab.crash("a")
        disk.handles = 0
        slave.rounds.change_role(change := RoleChange("ASYNC_MASTER", 0))
        await trio.sleep(20)
        assert not change.done.is_set()
        disk.handles = None
        with trio.fail_after(60):
            await change.done.wait()
        assert not slave.is_slave
