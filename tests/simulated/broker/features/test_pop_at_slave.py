"""A slave serves pops while its manual group has no master. `features/test_clauses.py` has the runs with random faults."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from simulated.broker.harness import Client
from simulated.broker.pair import Pair, pair
from simulated.broker.popping import STALE, Popped, ack, ask, change, fill, pop, seen, settle
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.hand_over import NOT_MASTER

pytestmark = pytest.mark.slow


@asynccontextmanager
async def filled(count: int, **config: Any) -> AsyncIterator[tuple[Pair, Client]]:
    async with pair(flush_disk_type="SYNC_FLUSH", **config) as made:
        await trio.sleep(2)
        master = await made.client()
        await fill(master, count)
        await trio.sleep(2)
        yield made, master


async def lose_master(made: Pair) -> Client:
    made.lab.crash("a")
    await trio.sleep(0.5)
    return await made.client("a1")


async def master_returns(made: Pair) -> Client:
    await made.master(flush_disk_type="SYNC_FLUSH")
    await trio.sleep(8)
    return await made.client()


async def test_a_slave_goes_on_where_the_master_was_and_the_master_where_the_slave_was(autojump_clock):
    async with filled(6) as (made, master):
        first = await pop(master, maxMsgNums=4, invisibleTime=60_000)
        assert [await ack(master, first[number]) for number in (1, 3)] == [0, 0]
        slave = await lose_master(made)
        rest = await pop(slave, invisibleTime=60_000)
        assert seen(rest) == [(4, 0), (5, 0)]
        assert await ack(slave, first[0]) == 0
        master = await master_returns(made)
        assert NOT_MASTER in (await ask(slave)).ext
        assert await ack(master, first[2]) == 0  # the slave's commit has left this lease, and the ack above it
        await trio.sleep(60)
        assert seen(await pop(master)) == [(4, 0), (5, 0)]


async def test_the_first_pop_at_the_returned_master_repeats_nothing_of_a_group_that_began_at_the_slave(autojump_clock):
    async with filled(3) as (made, _):
        slave = await lose_master(made)
        assert [await ack(slave, one) for one in await pop(slave, maxMsgNums=2)] == [0, 0]
        await trio.sleep(30)
        await made.master(flush_disk_type="SYNC_FLUSH")
        assert seen(await pop(await made.client())) == [(2, 0)]


async def test_a_promoted_slave_delivers_what_it_had_lent_and_not_what_was_acknowledged(autojump_clock):
    async with filled(3) as (made, _):
        slave = await lose_master(made)
        popped = await pop(slave)
        assert await ack(slave, popped[0]) == 0
        await slave.ask(RequestCode.TRMQ_CHANGE_ROLE, {"brokerRole": "ASYNC_MASTER", "brokerId": "0"})
        await trio.sleep(5)
        master = await made.client("a1")
        assert seen(await pop(master)) == [(1, 0), (2, 0)]
        assert await ack(master, popped[1]) == STALE


async def test_a_receipt_is_stale_at_the_other_broker_also_if_the_clocks_gave_the_same_time(autojump_clock):
    def at_the_time_of(popped: Popped, other: Popped) -> Popped:
        return Popped(popped.message, popped.handle._replace(pop_ms=other.handle.pop_ms))

    async with filled(1) as (made, master):
        (first,) = await pop(master, invisibleTime=100)
        slave = await lose_master(made)
        (second,) = await pop(slave, pollTime=1000)
        assert await ack(slave, at_the_time_of(first, second)) == STALE
        master = await master_returns(made)
        (third,) = await pop(master)
        assert await ack(master, at_the_time_of(second, third)) == STALE
        assert await ack(master, third) == 0


async def test_a_message_without_attempts_left_waits_for_the_master_to_become_a_dead_letter(autojump_clock):
    async with filled(2) as (made, master):
        await master.ask(
            RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(SubscriptionGroupConfig("g", retry_max_times=0))
        )
        await trio.sleep(1)
        slave, end = await lose_master(made), made.lab.brokers["a1"].store.max_phy
        poison, good = await pop(slave, invisibleTime=1000)
        assert await ack(slave, good) == 0
        await change(slave, poison, 0)
        assert await pop(slave, pollTime=5000) == []
        assert made.lab.brokers["a1"].store.max_phy == end
        master = await master_returns(made)
        assert seen(await pop(master, maxMsgNums=1, invisibleTime=1000)) == [(0, 0)]
        await trio.sleep(2)
        assert made.lab.brokers["a"].store.queue("%DLQ%g", 0).max_offset == 1


async def test_an_orderly_group_waits_for_the_master(autojump_clock):
    async with filled(2) as (made, master):
        (first,) = await pop(master, order=True, maxMsgNums=1, invisibleTime=60_000)
        slave = await lose_master(made)
        assert NOT_MASTER in (await ask(slave, order=True)).ext
        assert NOT_MASTER in (await settle(slave, first, RequestCode.ACK_MESSAGE)).ext
        master = await master_returns(made)
        assert await pop(master, order=True) == []
        assert await ack(master, first) == 0


async def test_a_slave_refuses_pops_while_its_master_answers_also_without_a_link(autojump_clock):
    async with filled(1) as (made, _):
        slave = await made.client("a1")
        assert (await ask(slave)).code == ResponseCode.NO_PERMISSION
        made.lab.brokers["a"].round.replication.master.sessions.dismiss("this master takes no slaves")
        await trio.sleep(1)
        assert not made.lab.brokers["a1"].round.replication.link_is_up
        assert (await ask(slave)).code == ResponseCode.NO_PERMISSION


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_slave_that_lacks_the_first_messages_does_not_move_the_group_past_them(autojump_clock, has_begun):
    async with filled(3) as (made, master):
        if has_begun:
            await pop(master, maxMsgNums=1, invisibleTime=100)
        slave = await lose_master(made)
        made.lab.brokers["a1"].store.queue("T", 0).min_offset = 2
        assert await pop(slave, pollTime=1000) == []
        assert [number for number, _ in seen(await pop(await master_returns(made)))] == [0, 1, 2]


async def test_a_slave_does_not_undo_a_reset_that_no_pop_has_taken(autojump_clock):
    async with filled(2) as (made, master):
        assert [await ack(master, one) for one in await pop(master)] == [0, 0]
        made.lab.brokers["a"].offsets.reset("g", "T", 0, 0)
        await trio.sleep(7)
        assert seen(await pop(await lose_master(made))) == [(0, 0), (1, 0)]


async def test_a_slave_forgets_its_leases_when_the_master_returns_also_to_an_idle_log(autojump_clock):
    """It would else take the messages of a later reset for finished."""
    async with filled(4) as (made, _):
        slave = await lose_master(made)
        assert [await ack(slave, one) for one in (await pop(slave, invisibleTime=1000))[1:]] == [0, 0, 0]
        await master_returns(made)
        made.lab.brokers["a"].offsets.reset("g", "T", 0, 0)
        await trio.sleep(7)
        await lose_master(made)
        await trio.sleep(2)
        assert len(await pop(slave, pollTime=1000)) == 4
