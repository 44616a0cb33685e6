"""A store in which Apache's broker has left check points and acks of popped messages."""

from __future__ import annotations

import json
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import BrokerRig, running
from simulated.broker.popping import ack, fill, misdirect, pop, seen
from simulated.broker.stopping import stops
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.sim.world import World

REVIVE = "rmq_sys_REVIVE_LOG_C"


async def leave(lab: BrokerRig, tag: str, in_ms: int, **fields: Any) -> None:
    body = json.dumps({"bn": "b", "c": "g", "q": 0, "so": 0, "pt": 7, "t": "T"} | fields).encode()
    lab.broker.opened.appender.put(PutRequest(REVIVE, 3, body, {"TAGS": tag, "TIMER_DELIVER_MS": str(lab.broker.now_ms() + in_ms)}))
    await lab.broker.opened.commit()


async def popped_at_apache(lab: BrokerRig) -> None:
    """Of 8 messages, 1, 5 and 7 have no ack."""
    await fill(await lab.client(), 8)
    lab.broker.offsets.commit("g", "T", 0, 8)
    await leave(lab, "ck", 19_000, n=6, d=[0, 1, 2, 3, 5, 6], bm=32)
    await leave(lab, "ack", 20_000, ao=0)
    await leave(lab, "ack", 20_000, ao=1, pt=8)
    await leave(lab, "bAck", 20_000, ao=-1, aol=[2, 3])
    await leave(lab, "ck", 19_000, n=1, so=7, sp=True)
    await leave(lab, "ck", 19_000, n=1, t="deleted")
    await leave(lab, "ck", 19_000, n=1, c=None)
    await lab.broker.opened.store_service.flush()


async def test_messages_without_an_ack_come_again_once(autojump_clock: MockClock) -> None:
    world = World(3)
    async with running(world) as lab:
        await popped_at_apache(lab)
    async with running(world) as lab:
        client = await lab.client()
        assert await pop(client, pollTime=15_000) == []
        began, popped = trio.current_time(), await pop(client, pollTime=15_000)
        assert trio.current_time() < began + 10
        await trio.sleep(1)
        popped += await pop(client)
        assert seen(popped) == [(1, 1), (5, 1), (7, 0)]
        assert [await ack(client, one) for one in popped] == [0, 0, 0]
        await trio.sleep(5)
        assert lab.broker.offsets.query("CID_RMQ_SYS_REVIVE_GROUP", REVIVE, 3) == 6, "Apache's broker would go on after this record"
    async with running(world) as lab:
        assert await pop(await lab.client(), pollTime=15_000) == []


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [20.5, 22.2, 27])
@pytest.mark.parametrize("full", [False, True])
async def test_a_full_disk_and_a_power_cut_skip_none(autojump_clock: MockClock, after_s: float, full: bool) -> None:
    world = World(3)
    async with running(world) as lab:
        await popped_at_apache(lab)
        await trio.sleep(20.4)
        lab.broker.store.refuse_writes = "full" if full else None
        await trio.sleep(after_s - 20.4)
        world.host("broker").crash("power")
    async with running(world) as lab:
        await trio.sleep(10)
        assert {1, 5, 7} <= {number for number, _ in seen(await pop(await lab.client()))}


async def test_a_unit_that_points_behind_the_log_skips_no_copy(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with stops(world := World(3), "queue") as lab:
        await popped_at_apache(lab)
        misdirect(lab, monkeypatch, "T", 0)
    monkeypatch.undo()
    async with running(world) as lab:
        await trio.sleep(10)
        assert seen(await pop(await lab.client())) == [(1, 1), (5, 1), (7, 0)]


async def test_a_client_cannot_write_a_check_point(autojump_clock: MockClock) -> None:
    """It would have the broker copy the messages of any topic."""
    async with running() as lab:
        assert (await (await lab.client()).send(REVIVE)).code == 16
