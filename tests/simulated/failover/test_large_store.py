"""A start, a promotion, a truncation and an idle master leave the quiet parts of a store alone."""

from __future__ import annotations

import logging

import pytest
import trio

from simulated.broker.harness import running
from simulated.broker.transacting import begin, producer
from simulated.failover.group import OK, group, until
from trmq.broker.features.dedup import duplicates, recent_keys
from trmq.broker.membership.naming import roster
from trmq.broker.membership.roles import offset_fit, truncation
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.tables import offsets
from trmq.broker.tables.topics import Copied, queues
from trmq.log.base.config_file import persist
from trmq.replica.standing.voter import QUORUM_TIMEOUT_S
from trmq.sim.world import World
from trmq.wire.codes import RequestCode

pytestmark = pytest.mark.slow
QUIET = offset_fit.FEW_QUEUES + 6


async def fill(broker):
    """Each quiet queue has one message, which a group has consumed."""
    broker.topics.update(queues("quiet", QUIET))
    for queue_id in range(QUIET):
        broker.opened.appender.put(PutRequest("quiet", queue_id, b"x", {}))
    await broker.opened.commit()
    for queue_id in range(QUIET):
        broker.offsets.commit("g", "quiet", queue_id, 1)
    await trio.sleep(12)


def opened(broker):
    return sorted(queue_id for _, queue_id in broker.store.indexes.open_of({"quiet"}))


async def restart_slaves(made, master):
    for name in made.others(master):
        made.crash(name)
        await made.start(name)


async def test_neither_a_start_nor_a_promotion_reads_the_quiet_queues(autojump_clock, monkeypatch):
    monkeypatch.setattr(roster, "OPENED_FIRST", 2)
    async with group("vote") as made:
        old = await made.master()
        await made.send(old, b"0")
        await fill(made[old])
        await made.send(old, b"after the slaves have saved their offsets")
        await trio.sleep(6)
        await restart_slaves(made, old)
        assert [opened(made[name]) for name in made.others(old)] == [[], []]
        for name in made.names:
            made[name].host.disk.trace = []
        made.crash(old)
        new = await made.master()
        assert await made.send(new, b"1") == [OK]
        assert len({call.path for call in made[new].host.disk.trace if call.op == "read" and "/quiet/" in call.path}) <= 2


async def test_a_promotion_does_not_trust_the_offsets_of_an_apache_master(autojump_clock):
    async with group("vote") as made:
        old = await made.master()
        await fill(made[old])
        await restart_slaves(made, old)
        made[old].offsets.commit("g", "quiet", QUIET - 1, 9)
        await trio.sleep(2)
        for name in made.others(old):
            made[name].topics.copied = Copied()
        made.crash(old)
        new = await made.master()
        assert made[new].offsets.query("g", "quiet", QUIET - 1) == 1


@pytest.mark.parametrize("beyond", ["before the comparison", "after it", "through a removal"])
async def test_a_slave_that_has_compared_ahead_lowers_an_offset_beyond_its_queue(autojump_clock, monkeypatch, beyond):
    monkeypatch.setattr("trmq.broker.membership.copies.table_follower.FEW_RECORDS", 0)
    async with group("vote") as made:
        old = await made.master()
        await made.send(old, b"1")
        made[old].offsets.commit("g", "T", 0, 9 if beyond == "before the comparison" else 1)
        await trio.sleep(3)
        for slave in map(made.__getitem__, made.others(old)):
            await offset_fit.compare_ahead(slave.offsets, slave.store.indexes)
            assert ("T@g" in slave.offsets.uncompared.keys) == (beyond == "before the comparison")
            if beyond == "after it":
                slave.offsets.commit("g", "T", 0, 9, hand_back=False)
            elif beyond == "through a removal":
                slave.store.delete_queue("T", 0)
        made.crash(old)
        new = await made.master()
        assert made[new].offsets.query("g", "T", 0) == (0 if beyond == "through a removal" else 1)


async def test_a_start_finds_the_unopened_queue_that_began_after_a_slave_saved_its_offsets(autojump_clock):
    async with running(world := World(7)) as lab:
        await fill(lab.broker)
        last_began = lab.broker.store.queue("quiet", QUIET - 1).unit(0)[0]
        text = b"".join(lab.broker.offsets.pieces(log_end=lambda: last_began))
        world.host("broker").crash("kill")
    await persist(world.host("broker").disk, offsets.PATH, text)
    async with running(world) as lab:
        assert lab.broker.offsets.queues_of("g", "quiet") == dict.fromkeys(range(QUIET), 1) | {QUIET - 1: 0}
        assert opened(lab.broker) == [QUIET - 1]


async def test_a_truncation_opens_only_the_queues_of_its_tail(autojump_clock):
    async with running(world := World(7)) as lab:
        await fill(lab.broker)
        at = lab.broker.store.queue("quiet", QUIET - 1).unit(0)[0]
        world.host("broker").crash("kill")
    async with running(world) as lab:
        await truncation.end_tables(lab.broker.opened, at)
        assert lab.broker.offsets.queues_of("g", "quiet") == dict.fromkeys(range(QUIET), 1) | {QUIET - 1: 0}
        assert opened(lab.broker) == [QUIET - 1]


async def test_voters_elect_once_while_they_read_their_windows(autojump_clock, monkeypatch, caplog):
    read_piece = recent_keys._read_piece

    async def slowly(*given):
        await trio.sleep(1)
        return await read_piece(*given)

    monkeypatch.setattr(duplicates, "SHORT_LOG_BYTES", 0)
    monkeypatch.setattr(recent_keys, "PIECE_BYTES", 1500)
    caplog.set_level(logging.INFO, "trmq.broker")
    async with group("vote", duplicate_window_keys=100) as made:
        client = await made.client(await made.master())
        first, *_ = [await client.send("T", bytes(1000), {"UNIQ_KEY": f"k{number}"}) for number in range(int(2 * QUORUM_TIMEOUT_S))]
        monkeypatch.setattr(recent_keys, "_read_piece", slowly)
        for name in made.names:
            made.crash(name)
        with trio.fail_after(QUORUM_TIMEOUT_S + 1):
            for name in made.names:
                await made.start(name)
            await until(lambda: bool(made["0"].failover.assignment.master), QUORUM_TIMEOUT_S)
        client = await made.client(new := await made.master(within=30))
        assert made[new].failover.elections == 1
        assert (await client.send("T", bytes(1000), {"UNIQ_KEY": "k0"})).ext["queueOffset"] == first.ext["queueOffset"]
        assert any(record.module == "progress_log" for record in caplog.records)


async def test_many_transactions_without_producers_cost_no_disk_call_until_one_returns(autojump_clock):
    async with running(transaction_check_interval=2000) as lab:
        client = await lab.client()
        await client.send("T", bytes(100_000))  # the half messages are in the newer half of the log
        for number in range(110):
            await begin(client, f"K{number}")
        await trio.sleep(30)
        lab.disk.trace = []
        await trio.sleep(30)
        assert [call for call in lab.disk.trace if call.op in ("read", "write")] == []
        returned = await producer(lab, "returned")
        await trio.sleep(3)
        assert len({one.ext["transactionId"] for one in returned.told if one.code == RequestCode.CHECK_TRANSACTION_STATE}) == 110
