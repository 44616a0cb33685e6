"""A former master meets a disk fault while it truncates its diverged tail."""

from __future__ import annotations

import errno

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.pair import Pair, pair, put
from simulated.broker.stopping import last_words
from trmq.broker.membership.roles.truncation import RETRY_S
from trmq.broker.service import Broker
from trmq.replica.slave_session import TruncationNeeded


async def diverged_slave(two: Pair) -> Broker:
    """A slave with a consumed tail from its own epoch. Its master is not running yet."""
    await put(await two.client())
    two.lab.crash("a")
    two.lab.crash("a1")
    broker = await two.slave(broker_role="ASYNC_MASTER", broker_id=0)
    client = await two.client("a1")
    await put(client)
    await client.heartbeat()
    await client.commit("g", "T", 0, 2)
    await broker.opened.store_service.flush()
    await broker.opened.store_service.durability.checkpoint()
    await broker.change_role("SLAVE", 1)
    await trio.sleep(1)
    return broker


@pytest.mark.slow
async def test_a_full_disk_keeps_the_tail_and_delays_the_next_attempt(autojump_clock: MockClock) -> None:
    async with pair() as two:
        slave = await diverged_slave(two)
        disk, end = two.lab.world.host("broker-a1").disk, slave.store.max_phy
        disk.fail("truncate", errno.ENOSPC, path="consumequeue/*", times=5)
        master = await two.master()
        await trio.sleep(RETRY_S / 2)
        assert slave.store.max_phy == end
        await trio.sleep(5 * RETRY_S)
        assert slave.store.max_phy == master.store.max_phy


async def test_an_unreadable_queue_stops_the_broker_before_it_truncates(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    said = last_words(monkeypatch)
    async with pair() as two:
        slave = await diverged_slave(two)
        at = slave.store.queue("T", 0).unit(1)[0]
        two.lab.world.host("broker-a1").disk.spoil(f"consumequeue/T/0/{0:020d}", 20, 20)
        slave.rounds.truncate(TruncationNeeded(at, "its master has another log", diverged=True))
        await trio.sleep(1)
        assert slave.store.max_phy > at
        assert "forget STORE consumequeue" in said["broker-a1"]


async def test_an_unreadable_tail_stops_the_broker_and_is_kept(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    said = last_words(monkeypatch)
    async with pair(broker_role="ASYNC_MASTER") as two:
        client, old, new = await two.client(), two.lab.brokers["a"], two.lab.brokers["a1"]
        await put(client, b"both")
        await trio.sleep(1)
        two.lab.world.net.cut(old.host.name, new.host.name)
        for _ in range(3):  # the comparison of the logs does not read the last record's body
            await put(client, bytes(100_000))
        await new.change_role("ASYNC_MASTER")
        await old.change_role("SLAVE", 2)
        end = old.store.max_phy
        two.lab.world.host("broker-a").disk.spoil(f"commitlog/{0:020d}", end - 90_000)
        two.lab.world.net.heal()
        await trio.sleep(RETRY_S / 2)
        assert old.store.max_phy == end
        assert "trmq store resync --master-too" in said["broker-a"]


@pytest.mark.slow
@pytest.mark.parametrize("at", [79, 88], ids=["header", "body"])
async def test_a_damaged_record_of_the_new_master_is_no_divergence(autojump_clock: MockClock, at: int) -> None:
    async with pair() as two:
        client, old, new = await two.client(), two.lab.brokers["a"], two.lab.brokers["a1"]
        await put(client)
        start = old.store.max_phy
        await put(client)
        await old.change_role("SLAVE", 2)
        sound = bytes(old.store.record(start) or b"")
        new.store.log.segments[0].file.write_at(start + at, b"?")
        await new.change_role("SYNC_MASTER")
        await trio.sleep(5)
        assert bytes(old.store.record(start) or b"") == sound
        assert not [name for name in old.host.disk.names("trmq") if name.startswith("tail-")]
        assert bytes(new.store.record(start) or b"") == sound
        assert old.round.replication.link_is_up
