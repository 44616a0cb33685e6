"""Replication with damaged logs, faulty disks and retention."""

from __future__ import annotations

import errno

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies
from simulated.broker.pair import LATE, NO_SLAVE, OK, Pair, pair, put
from simulated.broker.stopping import last_words
from trmq.wire.codes import RequestCode


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
async def test_a_slave_of_an_apache_master_gets_the_whole_log_though_its_disk_is_slow(flush: str, autojump_clock: MockClock) -> None:
    """Apache's master has no JOIN, and sends only its last file to an empty slave."""
    small = {"mapped_file_size_commit_log": 1 << 16}
    async with pair(slaves=0, **small) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        master.round.handlers = {code: handler for code, handler in master.round.handlers.items() if code != RequestCode.TRMQ_JOIN}
        for number in range(5):
            await put(client, b"%d" % number * 30_000)
        two.lab.world.host("broker-a1").disk.hold = lambda: 0.05
        slave = await two.slave(flush_disk_type=flush, **small)
        await trio.sleep(10)
        assert (slave.store.min_phy, slave.store.max_phy) == (0, master.store.max_phy)
        assert len(bodies(await (await two.client("a1")).pull())) == 5


async def test_a_slave_of_an_apache_master_gets_the_whole_log_though_its_disk_was_full_at_first(autojump_clock: MockClock) -> None:
    """A refused write leaves an empty segment. A slave that reports 0 to Apache's master gets only the last file."""
    small = {"mapped_file_size_commit_log": 1 << 16}
    async with pair(slaves=0, sync_from_last_file=True, **small) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        master.round.handlers = {code: handler for code, handler in master.round.handlers.items() if code != RequestCode.TRMQ_JOIN}
        for number in range(5):
            await put(client, b"%d" % number * 30_000)
        two.lab.world.host("broker-a1").disk.fail("write", errno.ENOSPC, path="commitlog/*")
        slave = await two.slave(**small)
        await trio.sleep(10)
        assert (slave.store.min_phy, slave.store.max_phy) == (0, master.store.max_phy)


async def alter(two: Pair, broker: str, offset: int) -> None:
    """Corrupt the broker's log in the page cache and on the disk."""
    disk = two.lab.world.host(f"broker-{broker}").disk
    path = next(path for path in disk.paths() if path.startswith("commitlog/"))
    disk.flip(path, offset)


@pytest.mark.slow
@pytest.mark.parametrize("was_master", [False, True])
async def test_damage_in_the_compared_tail_is_repaired_and_nothing_is_cut(was_master: bool, autojump_clock: MockClock) -> None:
    """Both logs end with the same record, but an earlier byte differs. That is damage, not a diverged tail."""
    async with pair() as two:
        client = await two.client()
        for number in range(5):
            assert (await put(client, b"both%d" % number)).code == OK
        for name in ("a", "a1"):
            await two.lab.brokers[name].opened.store_service.flush()
        end = two.lab.brokers["a"].store.max_phy
        two.lab.crash("a")
        if was_master:
            two.lab.crash("a1")
            await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
            two.lab.crash("a1")
            await two.slave(1)
        await alter(two, "a1", end // 5 + 60)  # a store timestamp of the second record; a start would have found it
        await two.master()
        slave = two.lab.brokers["a1"]
        await trio.sleep(20)
        assert slave.store.max_phy >= end
        assert slave.damage.repaired == 1
        assert not [path for path in two.lab.world.host("broker-a1").disk.paths() if path.startswith("trmq/tail-")]
        assert (await put(await two.client())).code == OK


async def test_a_record_that_rotted_at_the_master_is_never_acknowledged_as_copied(autojump_clock: MockClock) -> None:
    """Regression: the slave acknowledged records before it checked them, so producers got SEND_OK for copies that it then dropped."""
    async with pair(slaves=0) as two:
        client = await two.client()
        for number in range(5):
            assert (await put(client, b"alone%d" % number)).code == NO_SLAVE
        await two.lab.brokers["a"].opened.store_service.flush()
        await alter(two, "a", two.lab.brokers["a"].store.max_phy // 5 + 90)  # the body of the second record
        await two.slave(1)
        await trio.sleep(5)
        assert (await put(client)).code in (NO_SLAVE, LATE), "nothing behind the damage is on the slave"
        assert [finding.is_lasting for finding in two.lab.brokers["a"].damage.findings.values()] == [True]
        assert two.lab.brokers["a1"].store.max_phy < two.lab.brokers["a"].store.max_phy // 2


@pytest.mark.slow
async def test_a_slave_that_comes_while_old_segments_go_gets_all_that_is_left(autojump_clock: MockClock) -> None:
    small = {"mapped_file_size_commit_log": 1 << 16, "ha_transfer_batch_size": 4096}
    kept = {"file_reserved_time": 1, "clean_resource_interval": 10_000_000}
    async with pair(slaves=0, broker_role="ASYNC_MASTER", **kept, **small) as two:
        master, client = two.lab.brokers["a"], await two.client()
        for _ in range(260):
            assert (await put(client, b"x" * 2500)).code == 0
        await trio.sleep(2 * 3600)
        client = await two.client(name="later")
        for _ in range(30):
            assert (await put(client, b"x" * 2500)).code == 0
        two.lab.world.host("broker-a").disk.latency = lambda op, path: 0.3 if op == "sync_directory" and path == "commitlog" else 0.0
        two.lab.world.host("broker-a1").disk.hold = lambda: 0.3
        two.lab.world.net.window = 16384

        async def clean() -> None:
            assert 0 < await master.opened.store_service.cleaner.expire(any_hour=True) < 9, "it stops for the slave"

        two.lab.nursery.start_soon(clean)
        slave = await two.slave(1, **small)
        await trio.sleep(120)
        assert slave.round.replication.report()["haState"] == "following"
        assert slave.store.max_phy == master.store.max_phy


async def test_a_slave_that_lags_too_far_hides_nothing_though_its_disk_hangs(autojump_clock: MockClock) -> None:
    """The slave still sends a heartbeat every 5 s. Regression: consumers saw no new messages until the master dropped it."""
    async with pair(ha_max_gap_not_in_sync=100_000) as two, trio.open_nursery() as nursery:
        client = await two.client()
        assert (await client.send("T", b"first")).code == 0
        two.lab.world.host("broker-a1").disk.hold = lambda: 300.0
        for _ in range(20):
            nursery.start_soon(client.send, "T", bytes(20_000))
        await trio.sleep(6)
        assert bodies(await client.pull("T", 1, sys_flag=4))


async def test_a_master_that_can_open_no_more_files_outlives_a_slave_that_needs_an_old_segment(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        client, store, disk = await two.client(), two.lab.brokers["a"].store, two.lab.world.host("broker-a").disk
        for _ in range(3):
            await put(client, bytes(500_000))
        await trio.sleep(60)
        store.log.segments[0].close()  # as after a start, or in a long log
        disk.handles = 0
        slave = await two.slave()
        assert "too many open files" in two.lab.brokers["a"].round.replication.report()["haProblem"]
        disk.handles = None
        await trio.sleep(5)
        assert slave.store.max_phy == store.max_phy


async def test_a_read_that_fails_once_takes_nothing_from_a_slave(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The slave has acknowledged the message, and its master is gone."""
    said = last_words(monkeypatch)
    async with pair() as two:
        client, disk = await two.client(), two.lab.world.host("broker-a1").disk
        await put(client, b"first")
        await trio.sleep(10)
        disk.hold = lambda: 0.1  # such a write is read back to be indexed
        disk.fail("read", path="commitlog/*")
        assert (await put(client, b"second")).code == OK
        two.lab.crash("a")
        await trio.sleep(60)
        assert list(said) == ["broker-a1"]
        two.lab.crash("a1")
        await two.slave()
        assert bodies(await (await two.client("a1")).pull()) == [b"first", b"second"]
