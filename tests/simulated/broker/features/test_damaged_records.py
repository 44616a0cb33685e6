"""Each feature gets a damaged record from the slave's copy. Without a copy it drops nothing, and its other work goes on."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from simulated.broker import lite_helpers, popping, transacting
from simulated.broker.delayed import QUICK
from simulated.broker.features import compacting
from simulated.broker.harness import running
from simulated.broker.pair import OK, pair, put
from simulated.broker.timed import after, later, messages
from trmq.broker.base.queue_unit import unit_at
from trmq.broker.features.compaction.snapshots import CHUNKS
from trmq.broker.features.pop.journal import QUEUE_ID
from trmq.broker.membership.roles.truncation import end_tables
from trmq.broker.service import Broker
from trmq.common.record import decode_record, decode_records
from trmq.log.commitlog.segment import segment_name
from trmq.message import COMPACTED_TOPIC, HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC, StoredMessage
from trmq.sim.world import World
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode

FLAG = 7
"""The flag of each message that the rig sends."""
FLAG_AT = 19
BODY_AT = 88
BITS = pytest.mark.parametrize("at", [FLAG_AT, BODY_AT], ids=["header", "body"])
UNSCRUBBED: dict[str, Any] = {"scrub_bytes_per_second": 0}
"""So that only the feature can find the damage."""


def flip(world: World, host: str, broker: Broker, topic: str, queue_id: int, offset: int, at: int) -> None:
    """Flip a bit in byte `at` of a queue's record. A negative `offset` counts from the queue's end."""
    log = broker.store.log
    queue = broker.store.queue(topic, queue_id)
    assert queue is not None
    phy = unit_at(queue, offset % queue.max_offset).phy + at
    world.host(host).disk.flip(f"commitlog/{segment_name(phy - phy % log.segment_size)}", phy % log.segment_size)
    log.blocks.clear()


async def damage_master(two, topic: str, queue_id: int, at: int, offset: int = -1) -> Broker:
    """Let the slave copy the log, and then damage a record of the master. Returns the master."""
    await trio.sleep(1)
    flip(two.lab.world, "broker-a", master := two.lab.brokers["a"], topic, queue_id, offset, at)
    return master


def is_repaired(broker: Broker) -> bool:
    return broker.damage.repaired == 1 and not broker.damage.findings


def content(found: list[StoredMessage]) -> list[tuple[bytes, int]]:
    """The two fields that the tests damage."""
    return [(message.body, message.flag) for message in found]


# --- with a slave


@BITS
async def test_a_delayed_message(autojump_clock, at):
    async with pair(**UNSCRUBBED, **QUICK) as two:
        assert (await put(await two.client(), b"later", DELAY="3")).code == OK
        master = await damage_master(two, SCHEDULE_TOPIC, 2, at)
        await trio.sleep(30)
        assert content(messages(master)) == [(b"later", FLAG)]
        assert is_repaired(master)


@BITS
async def test_a_timer(autojump_clock, at):
    async with pair(**UNSCRUBBED) as two:
        await later(await two.client(), 10, b"later")
        master = await damage_master(two, TIMER_TOPIC, 0, at)
        await trio.sleep(40)
        assert content(messages(master)) == [(b"later", FLAG)]
        assert is_repaired(master)


@BITS
async def test_the_check_of_a_half_message(autojump_clock, at):
    async with pair(**UNSCRUBBED) as two:
        client = await two.client()
        await client.heartbeat("", producer="p")
        assert (await transacting.begin(client)).code == OK
        master = await damage_master(two, HALF_TOPIC, 0, at)
        await trio.sleep(65)
        checks = [decode_record(told.body) for told in client.told if told.code == RequestCode.CHECK_TRANSACTION_STATE]
        assert set(content(checks)) == {(b"K", FLAG)}
        assert is_repaired(master)


@BITS
async def test_a_popped_message_that_comes_again(autojump_clock, at):
    async with pair(**UNSCRUBBED) as two:
        await popping.fill(client := await two.client(), 1, queue_id=0)
        assert len(await popping.pop(client, invisibleTime=3000)) == 1
        master = await damage_master(two, "T", 0, at)
        await trio.sleep(3)
        assert content([one.message for one in await popping.pop(client)]) == [(b"0", FLAG)]
        assert is_repaired(master)


@BITS
async def test_a_dead_letter(autojump_clock, at):
    async with pair(**UNSCRUBBED) as two:
        two.lab.brokers["a"].groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        await popping.fill(client := await two.client(), 1, queue_id=0)
        assert len(await popping.pop(client, invisibleTime=3000)) == 1
        master = await damage_master(two, "T", 0, at)
        await trio.sleep(10)
        assert content(list(decode_records((await client.pull("%DLQ%g")).body))) == [(b"0", FLAG)]
        assert is_repaired(master)


@BITS
async def test_an_ack_in_the_journal(autojump_clock, at):
    async with pair(**UNSCRUBBED) as two:
        await popping.fill(client := await two.client(), 2, queue_id=0)
        assert await popping.ack(client, (await popping.pop(client))[1]) == OK
        master = await damage_master(two, two.lab.brokers["a"].opened.pops.topic, QUEUE_ID, at)
        await master.change_role("SLAVE", 2)
        await master.change_role("SYNC_MASTER", 0)
        await trio.sleep(60)
        assert popping.seen(await popping.pop(await two.client(name="second"))) == [(0, 1)]
        assert is_repaired(master)


@BITS
async def test_a_message_of_a_lite_topic(autojump_clock, at):
    async with pair(**UNSCRUBBED) as two:
        client = await lite_helpers.prepared(await two.client())
        await lite_helpers.send(client, "a0", "a1", queue_id=0)
        master = await damage_master(two, "T", 0, at, offset=0)
        await lite_helpers.control(client, "a")
        assert await lite_helpers.drain(client) == ["a0", "a1"]
        assert is_repaired(master)


@BITS
async def test_a_chunk_of_a_snapshot(autojump_clock, at):
    async with pair(slave=compacting.SMALL, **UNSCRUBBED, **compacting.SMALL) as two:
        await compacting.create(client := await two.client())
        await compacting.send(client, "aab")
        await compacting.expire(client, two.lab.brokers["a"])
        master = await damage_master(two, COMPACTED_TOPIC, CHUNKS, at)
        assert await compacting.read(client) == "1a 2b"
        assert is_repaired(master)


# --- without a copy


async def test_a_pop_serves_the_other_queues(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await popping.fill(client, 1, queue_id=0)
        await popping.fill(client, 1, first=1, queue_id=1)
        flip(lab.world, "broker", lab.broker, "T", 0, 0, BODY_AT)
        assert popping.seen(await popping.pop(client)) == [(1, 0)]
        assert "is damaged at byte" in str((await popping.ask(client)).remark)


async def test_a_damaged_timer_waits_and_the_others_come(autojump_clock):
    async with running() as lab:
        await later(client := await lab.client(), 5, b"first")
        await later(client, 6, b"second")
        flip(lab.world, "broker", lab.broker, TIMER_TOPIC, 0, 0, BODY_AT)
        assert await after(lab.broker, 30) == [b"second"]
        flip(lab.world, "broker", lab.broker, TIMER_TOPIC, 0, 0, BODY_AT)
        assert await after(lab.broker, 30) == [b"second", b"first"]


async def test_a_damaged_delayed_message_holds_up_only_its_level(autojump_clock):
    async with running(**QUICK) as lab:
        await put(client := await lab.client(), b"first", DELAY="2")
        await put(client, b"second", DELAY="3")
        flip(lab.world, "broker", lab.broker, SCHEDULE_TOPIC, 1, 0, BODY_AT)
        assert await after(lab.broker, 30) == [b"second"]
        flip(lab.world, "broker", lab.broker, SCHEDULE_TOPIC, 1, 0, BODY_AT)
        assert await after(lab.broker, 5) == [b"second", b"first"]


async def test_a_damaged_half_message_stays_open_and_the_others_are_checked(autojump_clock):
    async with running() as lab:
        first = await transacting.begin(client := await transacting.producer(lab), "A")
        await transacting.begin(client, "B")
        flip(lab.world, "broker", lab.broker, HALF_TOPIC, 0, 0, BODY_AT)
        await trio.sleep(65)
        assert {decode_record(told.body).body for told in client.told} == {b"B"}
        flip(lab.world, "broker", lab.broker, HALF_TOPIC, 0, 0, BODY_AT)
        assert (await transacting.end(client, first)).code == OK
        assert transacting.bodies(lab) == [b"A"]


async def test_the_statistics_of_a_topic_do_not_fail(autojump_clock):
    async with running() as lab:
        await popping.fill(client := await lab.client(), 1, queue_id=0)
        flip(lab.world, "broker", lab.broker, "T", 0, 0, BODY_AT)
        assert (await client.ask(RequestCode.GET_TOPIC_STATS_INFO, {"topic": "T"})).code == OK
        assert (await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).code == OK


@BITS
async def test_a_truncation_brings_back_a_delayed_message_whose_copy_is_damaged(autojump_clock, at):
    async with running(**QUICK) as lab:
        await put(await lab.client(), b"later", DELAY="1")
        end = lab.broker.store.max_phy
        assert await after(lab.broker, 2) == [b"later"]
        await lab.broker.opened.delay.stopped()
        flip(lab.world, "broker", lab.broker, "T", 0, 0, at)
        await end_tables(lab.broker.opened, end)
        assert lab.broker.opened.delay.level(1).offset == 0
