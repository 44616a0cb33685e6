"""A slave keeps the records that it has acknowledged, despite disk faults."""

from __future__ import annotations

import errno
from typing import Literal

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies
from simulated.broker.pair import NO_SLAVE, OK, pair, put, without_copies
from simulated.broker.stopping import last_words
from trmq.broker.membership.roles.truncation import RETRY_S
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import encode_record
from trmq.log.commitlog import limits
from trmq.log.commitlog.scan import look_torn
from trmq.log.commitlog.segment import blank
from trmq.wire.codes import RequestCode

LOG = f"commitlog/{0:020d}"


async def test_a_slave_that_cannot_read_what_it_copied_stops_and_vouches_for_no_more(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = last_words(monkeypatch)
    async with pair() as two:
        client, disk = await two.client(), two.lab.world.host("broker-a1").disk
        await put(client, b"first")
        await trio.sleep(10)
        disk.hold = lambda: 0.1  # such a write is read back to be indexed
        disk.fail("read", path=LOG)
        await put(client, b"second")
        await trio.sleep(1)
        assert LOG in said["broker-a1"]
        assert (await put(client, b"third")).code == NO_SLAVE
        two.lab.crash("a1")
        await two.slave()
        assert (await put(client, b"fourth")).code == OK
        await trio.sleep(1)
        assert bodies(await (await two.client("a1")).pull()) == [b"first", b"second", b"third", b"fourth"]


@pytest.mark.slow
@pytest.mark.parametrize(("flush", "fault"), [("ASYNC_FLUSH", "kill"), ("SYNC_FLUSH", "power")])
async def test_zeros_that_an_apache_master_accepted_do_not_end_the_log(
    flush: str, fault: Literal["kill", "power"], autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LOST_SECTOR", b"nothing is refused")
    async with pair(slaves=0) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        master.round.handlers = {code: handler for code, handler in master.round.handlers.items() if code != RequestCode.TRMQ_JOIN}
        await two.slave(flush_disk_type=flush)
        await trio.sleep(40)
        for note in ("plain", "\0" * 1100):
            assert (await put(client, note=note)).code == OK
        two.lab.world.host("broker-a1").crash(fault, kept="none")
        two.lab.crash("a")
        assert (await two.slave(flush_disk_type=flush)).store.max_phy == master.store.max_phy


@pytest.mark.slow
async def test_zeros_that_are_stored_again_survive_a_power_cut_of_both(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, flush_disk_type="SYNC_FLUSH") as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await two.slave(flush_disk_type="SYNC_FLUSH")
        await put(client)
        await trio.sleep(40)
        master.opened.appender.put(PutRequest("T", 0, b"again", {"note": "\0" * 1100}, again=True))
        await master.opened.commit()
        assert (await put(client)).code == OK
        for name in "broker-a", "broker-a1":
            two.lab.world.host(name).crash("power", kept="none")
        assert (await two.slave()).store.max_phy == master.store.max_phy
        assert (await two.lab.start_master()).store.max_phy == master.store.max_phy


@pytest.mark.parametrize(("properties", "doubted"), [(b"k\x01v\0", True), (b"k\x01v\0\x02", False), (b"", False)])
def test_properties_that_end_in_a_zero_look_torn_as_well(properties: bytes, doubted: bool) -> None:
    records = b""
    for text in (b"k\x01v\x02", properties, b""):
        records += encode_record(b"T", 0, 0, len(records), b"body", text, 0, 0, 1, bytes(8), 1, bytes(8))
    assert look_torn(0, memoryview(records + blank(20) + bytes(12))) == doubted


@pytest.mark.parametrize("full", [False, True])
async def test_a_slave_that_gets_no_copy_of_an_undispatched_record_truncates_there(autojump_clock: MockClock, full: bool) -> None:
    async with pair(broker_role="ASYNC_MASTER", slave={"flush_disk_type": "SYNC_FLUSH"}) as two:
        without_copies(two.lab.brokers["a"])
        client, disk, slave = await two.client(), two.lab.world.host("broker-a1").disk, two.lab.brokers["a1"]
        await put(client, b"first")
        await trio.sleep(1)
        disk.latency, at = 0.1, slave.store.max_phy  # dispatch waits for the flush
        disk.fail("write", errno.ENOSPC, path="trmq/tail.new", times=full)
        await put(client, b"second")
        await trio.sleep(0.01)
        disk.flip(LOG, at + 5)
        await put(client, b"third")
        await trio.sleep(RETRY_S / 2)
        assert slave.round.replication.link_is_up != full, "a failed truncation is repeated only after a pause"
        await trio.sleep(RETRY_S)
        assert bodies(await (await two.client("a1")).pull()) == [b"first", b"second", b"third"]
        assert [b"third" in disk.peek(path) for path in disk.paths() if path.startswith("trmq/tail-")] == [True]
