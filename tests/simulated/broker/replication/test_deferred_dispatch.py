"""A busy slave dispatches in large steps, and no reader can tell."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import Client, bodies
from simulated.broker.pair import OK, Pair, members, pair, put
from simulated.failover.group import MODES, group
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.service import Broker
from trmq.broker.tables.topics import queues
from trmq.replica import deferral
from trmq.replica.deferral import BURST_READS, DEFERRED_BYTES_MAX, Deferral
from trmq.wire.codes import RequestCode

SENT = 2 * BURST_READS
DEFERRED_S = 3.0
MOMENT_S = 0.02
RECORDS = memoryview(bytes(100))


@pytest.fixture(autouse=True)
def long_deferrals(monkeypatch):
    monkeypatch.setattr(deferral, "DEFERRED_S_MAX", DEFERRED_S)


def indexed(slave: Broker) -> int:
    return slave.store.queue("T", 0).max_offset


async def make_busy(two: Pair) -> tuple[Client, Broker]:
    """The slave has acknowledged `SENT` messages, and has deferred the last ones."""
    client, (_, slave) = await two.client(), members(two)
    await put(client)
    await trio.sleep(11)
    for _ in range(SENT - 1):
        assert (await put(client)).code == OK
    await trio.sleep(MOMENT_S)
    assert BURST_READS <= indexed(slave) < SENT
    return client, slave


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
async def test_the_last_records_need_no_further_read_and_the_next_one_does_not_wait(autojump_clock, flush):
    async with pair(slave={"flush_disk_type": flush}) as two:
        client, slave = await make_busy(two)
        await trio.sleep(DEFERRED_S)
        assert indexed(slave) == SENT
        await put(client)
        await trio.sleep(MOMENT_S)
        assert indexed(slave) == SENT + 1


async def test_a_request_sees_the_deferred_records(autojump_clock):
    async with pair() as two:
        reader = await two.client("a1")
        await make_busy(two)
        answer = await reader.ask(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": "0"})
        assert answer.ext["offset"] == str(SENT)


async def test_a_held_pull_gets_its_message_at_once(autojump_clock):
    async def send_soon() -> None:
        await trio.sleep(MOMENT_S)
        await put(client, b"awaited")

    async with pair() as two, trio.open_nursery() as nursery:
        reader = await two.client("a1")
        client, _ = await make_busy(two)
        nursery.start_soon(send_soon)
        with trio.fail_after(DEFERRED_S / 2):
            assert bodies(await reader.pull("T", SENT, sys_flag=6)) == [b"awaited"]


async def test_a_change_of_a_table_is_not_deferred(autojump_clock, monkeypatch):
    async with pair() as two:
        client, slave = await make_busy(two)
        monkeypatch.setattr(TableFollower, "notified", lambda *_: None)  # only the log brings it
        members(two)[0].topics.update(queues("U", 5))
        await put(client)
        await trio.sleep(MOMENT_S)
        assert "U" in slave.topics.table


async def test_a_slave_that_loses_its_master_dispatches_at_once(autojump_clock):
    async with pair() as two:
        _, slave = await make_busy(two)
        two.lab.crash("a")
        slave.round.replication.slave.reconnect()
        await trio.sleep(MOMENT_S)
        assert indexed(slave) == SENT


async def test_a_promoted_slave_continues_after_the_deferred_records(autojump_clock):
    async with pair() as two:
        _, slave = await make_busy(two)
        two.lab.crash("a")
        await slave.change_role("ASYNC_MASTER")
        assert (await put(await two.client("a1"))).ext["queueOffset"] == str(SENT)


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_an_elected_slave_continues_after_the_deferred_records(autojump_clock, seed, mode):
    async with group(mode, seed=seed) as made:
        old = await made.master()
        client, sent = await made.client(old), 1
        await put(client)
        await made.settled()
        slaves = [made[name] for name in made.others(old)]
        for slave in slaves:
            slave.round.replication.slave.deferral.burst_reads = 0
        while not all(slave.role.follower.waiting for slave in slaves):
            assert sent < SENT, "the slaves defer nothing"
            assert (await put(client)).code == OK
            sent += 1
        made.crash(old)
        new = await made.master()
        await made.settled()
        assert [indexed(slave) for slave in slaves] == [sent, sent]
        assert (await put(await made.client(new))).ext["queueOffset"] == str(sent)


def test_the_deferred_records_fit_into_one_step():
    rule = Deferral(1 << 20, lambda: False)
    for number in range(SENT):
        rule.appended(100 * number, RECORDS, 0.0)
    assert rule.defer(0, 100)
    assert not rule.defer(0, DEFERRED_BYTES_MAX + 1)
    rule.appended((1 << 20) - 50, RECORDS, 0.0)
    assert not rule.defer((1 << 20) - 50, 100), "a step ends with its segment"
    assert rule.defer((1 << 20) + 50, 100)
