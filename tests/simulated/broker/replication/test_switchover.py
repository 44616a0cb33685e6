"""An operator changes the master: the old master truncates its diverged tail and follows."""

from __future__ import annotations

import errno
import logging
from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, numbers
from simulated.broker.pair import NO_SLAVE, OK, Pair, pair, put
from trmq.common.record import decode_records
from trmq.errors import ConnectionLost
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import UpdateConsumerOffset


async def test_an_old_master_follows_the_new_one_and_keeps_its_tail(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        for number in range(5):
            assert (await put(client, b"both%d" % number)).code == OK
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(1)
        common = two.lab.brokers["a"].store.max_phy
        for number in range(3):
            assert (await put(client, b"lost%d" % number)).code == NO_SLAVE
        end = two.lab.brokers["a"].store.max_phy
        two.lab.crash("a")
        await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        client = await two.client("a1")
        for number in range(8):
            assert (await put(client, b"new%d" % number)).code == NO_SLAVE
        await two.master(broker_role="SLAVE", broker_id=2)
        await trio.sleep(3)
        assert (await put(client, b"again")).code == OK
        old, new = two.lab.brokers["a"], two.lab.brokers["a1"]
        assert old.store.max_phy == new.store.max_phy
        found = bodies(await (await two.client("a")).pull("T"))
        assert found == [b"both%d" % n for n in range(5)] + [b"new%d" % n for n in range(8)] + [b"again"]
        kept = two.lab.world.host("broker-a").disk.peek(f"trmq/tail-{common}-{end}.log")
        assert [b"lost%d" % n in kept for n in range(3)] == [True] * 3


async def part(two: Pair) -> None:
    """The slave becomes the master, and each of the two has a message that the other lacks."""
    client = await two.client()
    assert (await put(client, b"both")).code == OK
    two.lab.world.host("broker-a1").crash("kill")
    await trio.sleep(1)
    assert (await put(client, b"lost")).code == NO_SLAVE
    two.lab.crash("a")
    await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
    assert (await put(await two.client("a1"), b"new")).code == NO_SLAVE


@pytest.mark.slow
async def test_an_old_master_with_a_slow_disk_follows_the_new_one(autojump_clock: MockClock) -> None:
    """The truncation starts a new serving round, and the first round takes longer to end than the stop timeout."""
    async with pair() as two:
        await part(two)
        two.lab.world.host("broker-a").disk.latency = lambda op, _: 2.0 if op == "sync" else 0.0
        await two.master(broker_role="SLAVE", broker_id=2)
        await trio.sleep(200)
        two.lab.world.host("broker-a").disk.latency = 0.0
        assert (await put(await two.client("a1"), b"again")).code == OK


@pytest.mark.slow
async def test_an_old_master_over_its_quota_goes_on_serving_and_cuts_its_log_later(autojump_clock: MockClock) -> None:
    """The disk has free space, but not for its tail."""
    async with pair() as two:
        await part(two)
        two.lab.world.host("broker-a").disk.fail("write", errno.EDQUOT, path="trmq/tail*", times=2)
        await two.master(broker_role="SLAVE", broker_id=2)
        reader = await two.client("a")
        for _ in range(30):
            assert bodies(await reader.pull())[:1] == [b"both"]
            await trio.sleep(1)
        await trio.sleep(120)
        assert (await put(await two.client("a1"), b"again")).code == OK


async def test_two_changes_of_masters_hide_nothing_from_who_missed_the_first(autojump_clock: MockClock) -> None:
    """A consumer reads beyond the second master's log at the first master. It returns after the second master is gone too."""
    async with pair() as two:
        client, subscribed_ms = await two.client(name="consumer"), two.lab.brokers["a"].now_ms() + 1
        for number in range(5):
            assert (await put(client, b"both%d" % number)).code == OK
        two.lab.crash("a1")
        await trio.sleep(1)
        for number in range(3):
            assert (await put(client, b"lost%d" % number)).code == NO_SLAVE
        assert len(bodies(await client.pull())) == 8
        two.lab.crash("a")
        await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        await two.master(broker_role="SLAVE", broker_id=2)
        await trio.sleep(5)
        for number in range(2):
            assert (await put(await two.client("a1"), b"new%d" % number)).code == OK
        await trio.sleep(5)
        two.lab.crash("a1")
        two.lab.crash("a")
        await two.master()
        client = await two.client(name="consumer")
        await client.heartbeat(version=subscribed_ms, kind="CONSUME_ACTIVELY")
        assert numbers(await client.pull("T", 8))[1] == 5


async def test_logs_are_compared_where_the_masters_begins_later_than_the_tail_of_the_slave(autojump_clock: MockClock) -> None:
    async with pair(mapped_file_size_commit_log=4096, slave={"mapped_file_size_commit_log": 4096}) as two:
        client = await two.client()
        for number in range(25):
            assert (await put(client, b"both%d" % number + bytes(300))).code == OK
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(1)
        assert (await put(client, b"lost")).code == NO_SLAVE
        end = two.lab.brokers["a"].store.max_phy
        two.lab.crash("a")
        master = await two.slave(1, broker_role="SYNC_MASTER", broker_id=0, mapped_file_size_commit_log=4096)
        client = await two.client("a1")
        for number in range(2):
            assert (await put(client, b"new%d" % number)).code == NO_SLAVE
        assert await master.opened.store_service.cleaner.clean(0, at_once=True)
        await two.master(broker_role="SLAVE", broker_id=2, mapped_file_size_commit_log=4096)
        assert 0 < master.store.min_phy < end < master.store.max_phy
        await trio.sleep(3)
        assert (await put(client, b"again")).code == OK
        found = bodies(await (await two.client("a")).pull("T", 23))
        assert [body.rstrip(b"\0") for body in found] == [b"both23", b"both24", b"new0", b"new1", b"again"]


async def test_a_master_that_cannot_be_asked_gets_no_slave_that_has_something(autojump_clock: MockClock) -> None:
    """Only the master's HA port is known, so the slave cannot check whether the logs have diverged."""
    async with pair(slaves=0, ha_listen_port=17000) as two:
        knows = {"namesrv_addr": "", "ha_master_address": f"{two.lab.world.host('broker-a').ip}:17000"}
        slave = await two.slave(1, **knows)
        await trio.sleep(5)
        await put(await two.client())
        await trio.sleep(1)
        assert slave.store.max_phy == two.lab.brokers["a"].store.max_phy > 0, "an empty one is a copy of every log"
        two.lab.crash("a1")
        slave = await two.slave(1, **knows)
        await trio.sleep(5)
        assert slave.round.replication.slave is not None
        assert "cannot be asked whether this slave's log is a copy" in slave.round.replication.slave.problem


async def test_an_old_master_without_room_for_its_tail_keeps_it_and_goes_on_serving(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        assert (await put(client, b"both")).code == OK
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(1)
        for _ in range(5):
            assert (await put(client, bytes(40_000))).code == NO_SLAVE
        two.lab.crash("a")
        await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        assert (await put(await two.client("a1"), b"new")).code == NO_SLAVE
        disk = two.lab.world.host("broker-a").next_disk
        disk.capacity = disk.used + 100_000
        old = await two.master(broker_role="SLAVE", broker_id=2)
        await trio.sleep(20)
        assert old.round.replication.slave is not None
        assert "has no room to save" in old.round.replication.slave.problem
        assert len(bodies(await (await two.client("a")).pull("T"))) == 6
        two.lab.world.host("broker-a").disk.capacity = None
        await trio.sleep(20)
        assert bodies(await (await two.client("a")).pull("T")) == [b"both", b"new"]


@pytest.mark.slow
async def test_a_slave_that_is_longer_than_its_master_waits_for_a_person(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        for number in range(5):
            await put(client, b"%d" % number)
        await two.lab.brokers["a1"].opened.store_service.flush()
        two.lab.world.host("broker-a").crash("power")  # nothing was flushed
        master = await two.master()
        assert master.store.max_phy < two.lab.brokers["a1"].store.max_phy
        await trio.sleep(5)
        client = await two.client()
        assert (await put(client)).code == NO_SLAVE, "it is not served and does not count"
        slave = two.lab.brokers["a1"]
        table = decode_body((await (await two.client("a1")).ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body, KVTable).table
        assert f"this slave's log ends at offset {slave.store.max_phy}, and the log of its master" in table["haProblem"]
        assert "make this slave the master" in table["haProblem"]
        assert "trmq store resync" in table["haProblem"]
        assert (
            "its log is not a copy" in decode_body((await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body, KVTable).table["haProblem"]
        )


@pytest.mark.slow
async def test_a_master_that_gave_way_to_one_that_had_lost_its_power_takes_over_by_itself(autojump_clock: MockClock) -> None:
    """Both masters fail in turn. The name server lists the second for a while. Regression: the first never took over."""
    async with pair() as two:
        await trio.sleep(60)  # the consumers of a younger store go back to its beginning
        assert (await put(await two.client(), b"both")).code == OK
        two.lab.crash("a")
        two.lab.world.host("broker-a1").crash("kill")
        await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        client = await two.client("a1")
        for _ in range(3):
            assert (await put(client, b"read there")).code == NO_SLAVE
        two.lab.world.host("broker-a1").crash("power")
        await two.master()
        client = await two.client()
        assert (await put(client, b"too early")).code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert bodies(await client.pull()) == [b"both"], "it is read all the same"
        await trio.sleep(150)
        client = await two.client()
        assert (await put(client, b"again")).code == NO_SLAVE
        await put(client, b"and again", DELAY="1")
        await trio.sleep(2)
        await client.heartbeat(kind="CONSUME_ACTIVELY")
        assert numbers(await client.pull(offset=4, sys_flag=6))[1] == 1, "who had read on at the other gets all of it"
        assert bodies(await client.pull(offset=1, sys_flag=6)) == [b"again", b"and again"]
        await two.slave(1)
        await trio.sleep(20)
        assert two.lab.brokers["a1"].round.replication.link_is_up
        assert (await put(await two.client(), b"both")).code == OK


async def test_a_new_master_has_the_newer_tables_before_its_role_is_noted(autojump_clock: MockClock) -> None:
    """Otherwise, after a kill in between, it would not raise the state version, and two masters would have the same version."""
    async with pair() as two:
        before = two.lab.brokers["a1"].topics.version.state_version
        two.lab.crash("a")
        two.lab.world.host("broker-a1").crash("kill")
        disk = two.lab.world.host("broker-a1").disk
        newer = b'"stateVersion":%d' % (before + 1)
        seen: list[tuple[bool, bool]] = []
        disk.on_call = lambda call: seen.append(
            (b"SYNC_MASTER" in disk.peek("trmq/role.json"), newer in disk.peek("config/topics.json"))
            if {"trmq/role.json", "config/topics.json"} <= set(disk.paths())
            else (False, False)
        )
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert (True, True) in seen
        assert (True, False) not in seen


async def test_a_slave_on_a_full_disk_becomes_the_master_and_serves_what_it_has(autojump_clock: MockClock) -> None:
    async with pair() as two:
        assert (await put(await two.client(), b"both")).code == OK
        two.lab.crash("a")
        host = two.lab.world.host("broker-a1")
        before = two.lab.brokers["a1"].topics.version.state_version
        host.crash("kill")
        disk = two.lab.world.host("broker-a1").disk
        disk.capacity = disk.used
        master = await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        client = await two.client("a1")
        assert bodies(await client.pull()) == [b"both"]
        assert (await put(client)).code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert b"SLAVE" in disk.peek("trmq/role.json"), "the role is noted after the tables that go with it"
        disk.capacity = None
        await trio.sleep(10)
        assert b"SYNC_MASTER" in disk.peek("trmq/role.json")
        assert master.topics.version.state_version > before
        assert b'"stateVersion":%d' % master.topics.version.state_version in disk.peek("config/topics.json")
        assert (await put(client)).code == NO_SLAVE


@pytest.mark.slow
async def test_a_master_does_not_come_back_for_one_that_was_there_and_fell_later(autojump_clock: MockClock) -> None:
    """It started while the other master was unreachable but running. The other master's newer messages must not be hidden."""
    async with pair() as two:
        two.lab.crash("a")
        two.lab.world.host("broker-a1").crash("kill")
        await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        two.lab.world.net.cut("broker-a", "broker-a1")
        await two.master()
        await trio.sleep(200)
        assert (await put(await two.client("a1"))).code == NO_SLAVE
        two.lab.crash("a1")
        await trio.sleep(300)
        assert (await put(await two.client())).code == ResponseCode.SERVICE_NOT_AVAILABLE


async def test_a_master_that_was_replaced_while_it_was_cut_off_takes_nothing_more(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "trmq")
    async with pair(slaves=2) as three:
        net = three.lab.world.net
        assert (await put(await three.client())).code == OK
        for other in ("names", "broker-a1"):
            net.cut("broker-a", other)
        three.lab.world.host("broker-a1").crash("kill")
        await three.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        old, new = await three.client("a"), await three.client("a1")
        assert (await put(old, b"still")).code == OK, "its other slave has not heard of it either"
        assert (await put(old, b"later", DELAY="3")).code == OK
        net.heal()
        await trio.sleep(6)
        answer = await put(old, b"no more")
        assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert f"replaced, the master of a is at {three.lab.address('a1')}" in str(answer.remark)
        said = [record.getMessage() for record in caplog.records]
        assert f"broker a at {three.lab.address('a')} is no longer the master: the new master is at {three.lab.address('a1')}" in said
        assert any(text.startswith("this broker takes over as the master of a: its log ends at ") for text in said)
        assert (await put(new)).code == NO_SLAVE
        end = three.lab.brokers["a"].store.max_phy
        await trio.sleep(40)
        assert (await put(old)).code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert (await put(new)).code == NO_SLAVE
        assert three.lab.brokers["a"].store.max_phy == end, "it delivers no delayed message either: only its own log would have it"


async def test_a_master_that_stops_in_order_hands_over(autojump_clock: MockClock) -> None:
    """The promoted slave has every acknowledged message and the consumer offsets, and delivers nothing twice."""
    async with pair(broker_role="ASYNC_MASTER") as two:
        client, sent = await two.client(), list[bytes]()
        await client.heartbeat("g", {"T": "*"})
        await trio.sleep(12)
        assert (await put(client, b"delayed", DELAY="1")).code == OK
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 0))).code == OK
        await trio.sleep(1.5)

        async def go_on() -> None:
            with suppress(ConnectionLost):
                while (await put(client, b"%d" % len(sent))).code == OK:
                    sent.append(b"%d" % len(sent))
                    await trio.sleep(0.001)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(go_on)
            await trio.sleep(0.1)
            two.lab.brokers["a"].offsets.commit("g", "T", 0, 3)  # as inside a pull, whose record would be gathered for a second
            two.lab.brokers["a"].stop()
        await trio.sleep(5)
        two.lab.crash("a")  # the process has ended
        two.lab.brokers["a1"].stop()
        await trio.sleep(5)
        two.lab.crash("a1")
        new = await two.slave(1, broker_role="ASYNC_MASTER", broker_id=0)
        await trio.sleep(5)
        assert new.offsets.query("g", "T", 0) == 3
        assert len(sent) > 3
        found = new.store.pull("T", 0, 0, 10_000, 1 << 24, None)
        assert [message.body for part in found.slices for message in decode_records(part)] == [b"delayed", *sent]
