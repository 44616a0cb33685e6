"""Lite topics over restarts, full disks, deletions, retention and failovers. The cache is tiny, so the key index must know everything."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import running
from simulated.broker.lite_helpers import ack, control, create_group, create_topic, drain, pop, prepared, send
from simulated.broker.stopping import stops
from simulated.failover.group import group
from trmq.broker.base.master_work import beyond_the_disk_limit
from trmq.broker.features.lite import index
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.errors import ConnectionLost, DiskFull, Unreadable
from trmq.message import LITE_TOPIC
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode

KINDS = pytest.mark.parametrize("kind", [{}, {"wildcard": "true"}], ids=["named", "wildcard"])


def full() -> int:
    raise DiskFull("full")


@pytest.fixture(autouse=True)
def tiny_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "CACHED_MAX", 12)


@pytest.mark.slow
@KINDS
async def test_each_message_comes_once_and_in_order_over_stops_kills_and_power_cuts(
    autojump_clock: MockClock, seed: int, kind: dict[str, str]
) -> None:
    world, dice, names = World(seed), random.Random(seed), [f"s{i}-" for i in range(20)]
    sent: list[str] = []
    seen: list[str] = []
    endings: list[Any] = ["kill", "power", None, "kill"]
    for ending in endings:
        async with running(world, flush_disk_type="SYNC_FLUSH", max_hash_slot_num=20, max_index_num=300) as lab:
            client = await lab.client() if sent else await prepared(await lab.client(), **kind)
            await control(client, *names)
            for _ in range(4):
                for name in dice.choices(names, k=10):
                    sent.append(f"{name}{chr(0x100 + len(sent))}")
                    await send(client, sent[-1], queue_id=dice.randrange(4))
                seen += await drain(client, dice.randrange(12))
            await pop(client, maxMsgNum=3)
            await trio.sleep(dice.choice([0, 11]))
            if ending is not None:
                world.host("broker").crash(ending)
    async with running(world, max_hash_slot_num=20, max_index_num=300) as lab:
        client = await lab.client()
        await control(client, *names)
        seen += await drain(client)
        assert sorted(seen, key=lambda body: body[:-1]) == sorted(sent)
        assert len(lab.broker.opened.lite.index._cache) <= 12
        assert len(lab.broker.store.queues()) == 5
        if kind:
            assert sum(lab.broker.offsets.queues_of("g", "T").values()) == len(sent)


async def test_senders_that_wait_for_the_disk_together_get_different_offsets(autojump_clock: MockClock, seed: int) -> None:
    world = World(seed)
    async with running(world) as lab:
        await send(await prepared(await lab.client()), "a0")
        await (await lab.client()).send("Filler", bytes(500_000))
    async with running(world) as lab:
        clients = [await lab.client(f"c{number}") for number in range(8)]
        await control(clients[0], "a")
        for path in lab.disk.paths():
            lab.disk.evict(path)
        async with trio.open_nursery() as nursery:
            for number, client in enumerate(clients, 1):
                nursery.start_soon(send, client, f"a{number}")
        lab.broker.opened.lite.index._cache.clear()
        for path in lab.disk.paths():
            lab.disk.evict(path)
        assert sorted(await drain(clients[0], pollTime=1_000)) == [f"a{number}" for number in range(9)]


async def test_a_refused_commit_uses_up_no_offset(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        client = await prepared(await lab.client())
        await send(client, "a0")
        with monkeypatch.context() as patch:
            patch.setattr(lab.broker.store.log, "commit", full)
            assert (await client.send("T", b"lost", {LITE_TOPIC: "a"})).code == ResponseCode.SERVICE_NOT_AVAILABLE
        await send(client, "b0", "a1")
        await control(client, "a")
        assert [got[1:3] for got in await pop(client)] == [(0, "a0"), (1, "a1")]


@KINDS
async def test_a_deleted_topic_or_group_leaves_no_position(autojump_clock: MockClock, kind: dict[str, str]) -> None:
    async with running() as lab:
        client = await prepared(await lab.client(), **kind)
        await send(client, "a0", "a1", "b0")
        await control(client, "a")
        assert await drain(client, 2) == ["a0", "a1"]
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await create_topic(client)
        await send(client, "a5")
        for _ in range(2):
            await control(client, "a", "b")
            assert await drain(client) == ["a5"]
            await control(client, action="COMPLETE_REMOVE")
            await client.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"})
            await create_group(client, **kind)


async def test_a_group_goes_on_at_the_first_message_that_retention_has_left(autojump_clock: MockClock) -> None:
    async with running(mapped_file_size_commit_log=1 << 16, max_message_size=1 << 15) as lab:
        client = await prepared(await lab.client())
        await send(client, "a0", "a1", "a2", "gone0")
        await control(client, "a", "gone")
        await pop(client, maxMsgNum=1, invisibleTime=1_000)
        for _ in range(4):
            await client.send("Filler", bytes(30_000))
        await send(client, "a3", "a4")
        await trio.sleep(11)
        await lab.broker.opened.store_service.cleaner.clean(lab.broker.now_ms() + 10**10, at_once=True)
        assert lab.broker.store.min_phy > 0
        assert await drain(client) == ["a3", "a4"]


async def test_a_damaged_lite_topic_is_refused_and_holds_up_no_other(autojump_clock: MockClock) -> None:
    world = World(3)
    async with running(world) as lab:
        await send(await prepared(await lab.client()), "a0", "b0")
    async with running(world) as lab:
        lab.disk.flip(f"commitlog/{0:020d}", 5)
        client = await lab.client()
        await control(client, "a", "b")
        assert "trmq store check" in str((await client.send("T", b"x", {LITE_TOPIC: "a"})).remark)
        assert [got.body for got in await pop(client)] == ["b0"]
        for _ in range(2):
            await trio.sleep(index.RETRY_S + 1)
            with pytest.raises(AssertionError, match="trmq store check"):
                await pop(client)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["vote", "controller"])
async def test_a_new_master_continues_and_a_truncated_one_forgets_its_tail(autojump_clock: MockClock, mode: str) -> None:
    async with group(mode) as brokers:
        first = await brokers.master()
        client = await prepared(await brokers.client(first))
        await send(client, "a0", "a1", "a2")
        await control(client, "a")
        assert await drain(client, 1) == ["a0"]
        brokers.cut(first)
        for name in "a", "a", "b":
            await client.send("T", b"lost", {LITE_TOPIC: name, "WAIT": "false"})
        second = await brokers.master(but=first, within=60)
        brokers.lab.world.net.heal()
        await brokers.settled()
        client = await brokers.client(second)
        await send(client, "a3", "b0")
        await control(client, "a")
        assert await drain(client, 1) == ["a1"]
        target = {"brokerId": str(brokers[first].config.broker_id)}
        assert (await client.ask(RequestCode.TRMQ_TRANSFER_MASTER, target)).code == 0
        assert await brokers.master(but=second) == first
        client = await brokers.client(first)
        await control(client, "a", "b")
        assert [got[1:3] for got in await pop(client)] == [(2, "a2"), (3, "a3"), (0, "b0")]


@KINDS
async def test_messages_come_again_after_their_ack_was_not_stored(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, kind: dict[str, str]
) -> None:
    async with running() as lab:
        client = await prepared(await lab.client(), **kind)
        await send(client, "a0", "a1")
        await control(client, "a")
        first, _ = await pop(client)
        with monkeypatch.context() as patch:
            patch.setattr(lab.broker.store.log, "commit", full)
            assert await ack(client, first) == ResponseCode.SERVICE_NOT_AVAILABLE
        assert await ack(client, first) == ResponseCode.NO_MESSAGE
        await trio.sleep(11)
        assert await drain(client) == ["a0", "a1"]


async def test_a_wildcard_group_reads_a_topic_that_is_created_again_from_its_start(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client(), wildcard="true")
        await send(client, "a0", "b0", queue_id=0)
        await control(client)
        assert len(await pop(client)) == 2
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await create_topic(client)
        await send(client, "c0", "d0", "e0", queue_id=0)
        assert await drain(client) == ["c0", "d0", "e0"]


@pytest.mark.parametrize("last", ["a0", "a1"], ids=["its head", "an older message"])
@pytest.mark.parametrize("count", [1, 32])
async def test_a_damaged_record_holds_up_a_wildcard_group_only_in_its_queue(autojump_clock: MockClock, last: str, count: int) -> None:
    world = World(3)
    async with running(world) as lab:
        client = await prepared(await lab.client(), wildcard="true")
        await send(client, *dict.fromkeys(["a0", last]), queue_id=0)
        await send(client, "b0", "b1", queue_id=1)
    async with running(world) as lab:
        lab.disk.flip(f"commitlog/{0:020d}", 5)
        client, seen = await lab.client(), []
        await control(client)
        for _ in range(12):
            with suppress(AssertionError):
                for got in await pop(client, maxMsgNum=count):
                    seen.append(got.body)
                    await ack(client, got)
        assert seen == ["b0", "b1"]
        assert not lab.broker.offsets.query("g", "T", 0)


async def test_the_messages_before_a_damaged_one_are_delivered(autojump_clock: MockClock) -> None:
    world = World(3)
    async with running(world) as lab:
        client = await prepared(await lab.client())
        await send(client, "a0")
        second = lab.broker.store.max_phy
        await send(client, "a1", "a2")
    async with running(world) as lab:
        lab.disk.flip(f"commitlog/{0:020d}", second + 5)
        client = await lab.client()
        await control(client, "a")
        assert [got.body for got in await pop(client)] == ["a0"]


@pytest.mark.parametrize("at", [5, 88], ids=["header", "body"])
async def test_a_damaged_position_skips_and_repeats_no_message(autojump_clock: MockClock, at: int) -> None:
    world = World(3)
    async with running(world) as lab:
        client = await prepared(await lab.client())
        await send(client, "a0", "a1", "a2", "a3")
        await control(client, "a")
        await drain(client, 1)
        position = lab.broker.store.max_phy
        await drain(client, 1)
        await client.send("Filler", bytes(500_000))
    async with running(world) as lab:
        lab.disk.flip(f"commitlog/{0:020d}", position + at)
        client = await lab.client()
        await control(client, "a")
        with pytest.raises(AssertionError, match="is damaged at byte"):
            await pop(client)
        lab.disk.flip(f"commitlog/{0:020d}", position + at)
        await trio.sleep(index.RETRY_S + 1)
        assert await drain(client) == ["a2", "a3"]


async def test_a_damaged_queue_does_not_stop_a_wildcard_group(autojump_clock: MockClock) -> None:
    world = World(3)
    async with running(world) as lab:
        client = await prepared(await lab.client(), wildcard="true")
        await send(client, "a0", "a1", "a2", queue_id=0)
        await send(client, *(sent := [f"b{number}" for number in range(10)]), queue_id=1)
    async with running(world) as lab:
        lab.disk.rot(f"consumequeue/T/0/{0:020d}", 20, bytes(20))
        client, seen = await lab.client(), []
        await control(client)
        for _ in range(30):
            with suppress(AssertionError):
                for got in await pop(client, maxMsgNum=2):
                    seen.append(got.body)
                    await ack(client, got)
        assert sorted(seen) == ["a0", "a1", "a2", *sent]


@KINDS
async def test_a_triggered_dispatch_resumes_a_lite_topic_after_a_read_error(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, kind: dict[str, str]
) -> None:
    def unreadable(*_: object) -> None:
        raise Unreadable("the disk cannot read it")

    async with running() as lab:
        client = await prepared(await lab.client(), **kind)
        await send(client, "a0")
        await control(client, "a")
        with monkeypatch.context() as patch:
            patch.setattr(index.LiteIndex, "record", unreadable)
            with pytest.raises(AssertionError, match="cannot read"):
                await pop(client)
        await control(client, "a")
        assert await pop(client) == []
        assert (await client.ask(RequestCode.TRIGGER_LITE_DISPATCH, {"group": "g"})).code == 0
        assert await drain(client) == ["a0"]


@KINDS
@pytest.mark.parametrize("folder", ["commitlog/", "index/"])
async def test_a_lite_topic_skips_nothing_after_a_failed_read(autojump_clock: MockClock, kind: dict[str, str], folder: str) -> None:
    world = World(3)
    async with running(world) as lab:
        await send(await prepared(await lab.client(), **kind), "a0", "a1")
    async with stops(world, folder) as lab:
        client = await lab.client()
        await control(client, "a")
        for path in lab.disk.paths():
            if path.startswith(folder):
                lab.disk.spoil(path, 0, 1 << 40)
        with suppress(AssertionError, ConnectionLost):
            await pop(client, pollTime=1000)
    async with running(world) as lab:
        await control(client := await lab.client(), "a")
        assert await drain(client) == ["a0", "a1"]
        await send(client, "a2")


async def test_an_unreadable_position_is_not_passed_over(autojump_clock: MockClock) -> None:
    world = World(3)
    async with running(world) as lab:
        client = await prepared(await lab.client())
        await send(client, "a0")
        await control(client, "a")
        position = lab.broker.store.max_phy
        await drain(client)
        await send(client, "a1")
    async with stops(world, "cannot read") as lab:
        lab.disk.spoil(f"commitlog/{0:020d}", position)
        with suppress(AssertionError, ConnectionLost):
            await control(client := await lab.client(), "a")
            await pop(client)
    async with running(world) as lab:
        await control(client := await lab.client(), "a")
        assert await drain(client) == ["a1"]


async def test_consumers_go_on_while_the_disk_is_too_full_for_sends(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client())
        await send(client, "a0", "a1")
        await control(client, "a")
        lab.broker.store.refuse_writes = "the disk is too full"
        assert await drain(client, 1) == ["a0"]
        assert await drain(client) == ["a1"]


async def test_no_send_passes_the_disk_limit_in_the_commit_of_an_ack(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client())
        await send(client, "a0", queue_id=0)
        await control(client, "a")
        await drain(client)
        lab.broker.store.refuse_writes = "the disk is too full"
        with beyond_the_disk_limit(lab.broker.store):
            lab.broker.opened.lite.index.move("g", "T", "a", 1)
        with pytest.raises(DiskFull):
            lab.broker.opened.appender.put(PutRequest("T", 0, b"x", {}))
        await lab.broker.opened.commit()


@pytest.mark.parametrize("first_pop", [1, 32])
async def test_an_ack_out_of_order_outlasts_a_restart(autojump_clock: MockClock, first_pop: int) -> None:
    async with running(world := World(1)) as lab:
        client = await prepared(await lab.client())
        await send(client, "a0", "a1", "a2", "a3", "a4")
        await control(client, "a")
        popped = await pop(client)
        assert [await ack(client, popped[at]) for at in (3, 1)] == [0, 0]
    async with running(world) as lab:
        await control(client := await lab.client(), "a")
        assert await ack(client, popped[1]) == 0
        assert await drain(client, first_pop) + await drain(client) == ["a0", "a2", "a4"]


async def test_a_move_to_the_present_position_repeats_the_messages_beyond_it(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client(), reset_offset_unsubscribe="true")
        await send(client, "a0", "a1")
        await control(client, "a")
        _, second = await pop(client)
        assert await ack(client, second) == 0
        await control(client, "a", action="PARTIAL_REMOVE")
        await control(client, "a")
        assert await drain(client) == ["a0", "a1"]
