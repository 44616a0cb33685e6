"""A broker's tables stay consistent with its log during a truncation."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import BrokerRig, bodies, running
from trmq.config import updates
from trmq.replica.slave_session import TruncationNeeded
from trmq.sim.disk import Call, Crash
from trmq.sim.world import World
from trmq_specs.clause import checks

pytestmark = pytest.mark.slow

OK = 0
FEW = [b"m%d" % number for number in range(3)]


async def cut(lab: BrokerRig, at: int, fatal: int, how: Crash) -> bool:
    """Truncate the log. The machine crashes in the `fatal`-th disk call that changes something. False if there are fewer calls."""
    calls, over = 0, trio.Event()

    def strike(_: Call) -> None:
        nonlocal calls
        calls += 1
        if calls == fatal:
            over.set()
            lab.world.host("broker").crash(how)

    await lab.broker.change_role("SLAVE", 1)
    await trio.sleep(0.1)
    lab.disk.on_call = strike
    lab.broker.rounds.truncate(TruncationNeeded(at, "its master has another log", diverged=True))
    with trio.move_on_after(0.5):
        await over.wait()
    lab.disk.on_call = None
    return calls == fatal


async def work(lab: BrokerRig) -> int:
    """Returns the truncation offset. Beyond it are the copies of delayed messages, and messages that a group has consumed."""
    client = await lab.client()
    for body in FEW:
        assert (await client.send("T", b"late " + body, {"DELAY": "1"})).code == OK
    await client.heartbeat()
    at = lab.broker.store.max_phy
    await trio.sleep(2)
    for body in FEW:
        assert (await client.send("T", body)).code == (await client.send("T", body, queue_id=1)).code == OK
    assert len(bodies(await client.pull("T"))) == 2 * len(FEW)
    await client.commit("g", "T", 0, 5)
    lab.broker.offsets.reset("g", "T", 1, len(FEW))
    await trio.sleep(20)
    assert lab.broker.opened.delay.levels[0].offset == len(FEW)
    return at


@checks("P-DLY-2", "P-OFF-5")
async def test_no_table_speaks_of_what_is_cut_off(autojump_clock: MockClock) -> None:
    """The machine crashes in any disk call of a truncation, or just after it, and restarts as the master. It must deliver the delayed
    messages and skip no new message."""
    fatal, died = 1, True
    while died:
        how: Crash = "kill" if fatal % 2 else "power"
        world = World(7)
        async with running(world) as lab:
            at = await work(lab)
            died = await cut(lab, at, fatal, how)
            if not died:
                world.host("broker").crash(how)
        for path in (updates.PATH, f"{updates.PATH}.bak"):  # it starts as the master
            world.host("broker").disk.remove(path)
        async with running(world) as lab:
            await trio.sleep(3)
            client, offsets = await lab.client(), lab.broker.offsets
            assert {b"late " + body for body in FEW} <= set(bodies(await client.pull("T"))), f"call {fatal}"
            for queue_id in (0, 1):
                queue = lab.broker.store.queue("T", queue_id)
                end = 0 if queue is None else queue.find(lab.broker.opened.phy_at_start)
                assert (offsets.query("g", "T", queue_id) or 0) <= end, f"call {fatal}"
        fatal += 1
    assert fatal > 20
