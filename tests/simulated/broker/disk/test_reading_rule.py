"""A broker stops when a read fails. Started on a sound disk, it has lost nothing and repeats nothing."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from simulated.broker import harness
from simulated.broker.harness import BrokerRig, running
from simulated.broker.popping import ack, fill, pop, seen
from simulated.broker.stopping import does_not_serve, stops
from simulated.broker.timed import after, later, recall
from simulated.broker.transacting import begin, bodies, end, producer, stored
from trmq.broker.base.transitions import RoleChange
from trmq.broker.membership.roles.truncation import end_tables
from trmq.broker.serving.switching.role_change import apply_change
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import ConfigError, ConnectionLost
from trmq.message import HALF_TOPIC, OP_HALF_TOPIC
from trmq.sim.world import World
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import QueryMessage
from trmq.wire.names import TRANSACTION_GROUP

LOG = f"commitlog/{0:020d}"


async def promote_with_a_bad_log(lab: BrokerRig) -> None:
    await lab.broker.change_role("SLAVE", 1)
    lab.disk.spoil(LOG, 0, lab.broker.store.max_phy)
    with suppress(ConfigError):
        await lab.broker.change_role("ASYNC_MASTER", 0)


async def test_a_committed_transaction_is_not_opened_again(autojump_clock: MockClock) -> None:
    async with stops(world := World(7), LOG) as lab:
        await begin(client := await producer(lab), "open")
        await end(client, sent := await begin(client))
        await promote_with_a_bad_log(lab)
    async with running(world) as lab:
        await end(await producer(lab, "second"), sent)
        assert bodies(lab) == [b"K"]


async def test_a_delivered_timer_does_not_come_again(autojump_clock: MockClock) -> None:
    async with stops(world := World(7), LOG) as lab:
        await later(await lab.client(), 1)
        assert await after(lab.broker, 2) == [b"x"]
        await promote_with_a_bad_log(lab)
    async with running(world) as lab:
        assert await after(lab.broker, 30) == [b"x"]


async def test_a_recall_holds_although_it_is_unreadable_when_its_timer_is_due(autojump_clock: MockClock) -> None:
    async with stops(world := World(7), LOG) as lab:
        handle = await later(client := await lab.client(), 2)
        recall_at = lab.broker.store.max_phy
        assert (await recall(client, handle)).code == 0
        lab.disk.spoil(LOG, recall_at)
    async with running(world) as lab:
        assert await after(lab.broker, 30) == []


async def test_an_ack_holds(autojump_clock: MockClock) -> None:
    async with stops(world := World(7), LOG) as lab:
        await fill(client := await lab.client(), 2, queue_id=0)
        assert await ack(client, (await pop(client, invisibleTime=1000))[1]) == 0
        await promote_with_a_bad_log(lab)
    async with running(world) as lab:
        await trio.sleep(2)
        assert seen(await pop(await lab.client("second"))) == [(0, 1)]


@pytest.mark.parametrize("folder", ["consumequeue", "index"])
async def test_the_remedy_for_an_index_works(autojump_clock: MockClock, folder: str) -> None:
    async def found(lab: BrokerRig) -> list[bytes]:
        client, query = await lab.client(), QueryMessage("T", "k", 10, 0, 1 << 62)
        return harness.bodies(await client.pull()) + harness.bodies(await client.ask(RequestCode.QUERY_MESSAGE, query))

    async with running(world := World(7)) as lab:
        await (await lab.client()).send("T", b"x", {"KEYS": "k"})
    async with stops(world, f"{folder}/.* forget STORE {folder}`") as lab:
        lab.disk.fail("read", path=f"{folder}/*")
        with suppress(ConnectionLost):
            await found(lab)
    disk = world.host("broker").disk

    def remove(path: str) -> None:
        for name in disk.names(path):
            remove(f"{path}/{name}")
        disk.remove(path)

    remove(folder)
    async with running(world) as lab:
        assert await found(lab) == [b"x", b"x"]


@pytest.mark.parametrize("path", ["config/consumerOffset.json", "config/topics.json"])
@pytest.mark.parametrize("fault", ["unreadable", "zeros", "empty"])
async def test_a_bad_table_is_taken_neither_for_a_missing_nor_for_a_torn_one(autojump_clock: MockClock, path: str, fault: str) -> None:
    world = World(7)
    for _ in range(2):
        async with running(world) as lab:
            await (await lab.client()).send("T")
    disk = world.host("broker").disk
    assert disk.exists(f"{path}.bak")
    if fault == "unreadable":
        disk.spoil(path, 0)
    else:
        disk.remove(f"{path}.bak")
        disk.remove(path)
        disk.open(path, 100 if fault == "zeros" else 0).close()
    await does_not_serve(world, f"{path}.* `trmq store forget STORE {path}")
    assert world.host("broker").disk.exists(path)


async def test_a_new_master_without_a_free_descriptor_waits(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def save_role_with_the_last_descriptor(opened: OpenStore, former_round: Round | None, change: RoleChange) -> None:
        await apply_change(opened, former_round, change)
        opened.store.indexes.files.close()
        lab.disk.handles = 0

    monkeypatch.setattr("trmq.sim.world.RESERVED_FILES", 0)  # it is used up
    async with running() as lab:
        await begin(client := await producer(lab), "open")
        await end(client, sent := await begin(client))
        await lab.broker.change_role("SLAVE", 1)
        await trio.sleep(20)
        monkeypatch.setattr("trmq.broker.round.apply_change", save_role_with_the_last_descriptor)
        with trio.fail_after(60):
            await lab.broker.change_role("ASYNC_MASTER", 0)
        await trio.sleep(30)
        assert lab.broker.opened.transactions.ledger is None
        lab.disk.handles = None
        await trio.sleep(2)
        await end(await producer(lab, "second"), sent)
        assert lab.broker.opened.transactions.ledger is not None
        assert bodies(lab) == [b"K"]


async def test_a_truncation_opens_a_transaction_whose_op_record_is_damaged(autojump_clock: MockClock) -> None:
    async with running() as lab:
        sent = await begin(client := await producer(lab))
        at = lab.broker.store.max_phy
        await end(client, sent)
        await trio.sleep(2)
        assert lab.broker.offsets.query(TRANSACTION_GROUP, HALF_TOPIC, 0) == 1
        lab.disk.flip(LOG, stored(lab, OP_HALF_TOPIC)[0].phy_offset + 8)
        await end_tables(lab.broker.opened, at)
        assert lab.broker.offsets.query(TRANSACTION_GROUP, HALF_TOPIC, 0) == 0
