"""The simulated cluster: each fault of its table reaches the servers, takes no acknowledged message, and ends."""

from collections import Counter

import pytest
import trio

from trmq.sim.determinism import run_seeded
from trmq_lab.group_clients.checkup import check_up, logs_agree, takes_a_send
from trmq_lab.group_clients.clients import Clients
from trmq_lab.testbed.cluster import running
from trmq_lab.testbed.faults import Faults
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.plan import DAMAGE, MODES, NEARLY_FULL, plan_of
from trmq_lab.testbed.table import FAULTS, possible
from trmq_specs.clause import Verdict
from trmq_specs.damage import FileDamaged
from trmq_specs.elections import HEALS_S
from trmq_specs.history import FaultBegan, FaultEnded, NodeStopped, QueueListed
from trmq_specs.history import faults as recorded

STOPS = ("kill", "stop", "power", "blackout", "disk", "away", "group-down", "rolling-restart")
SIGNS = {
    **dict.fromkeys(STOPS, lambda bed: [bed.world.hosts[node].incarnation + bed.world.hosts[node].crashed for node in bed.nodes]),
    **dict.fromkeys(("isolate", "cut", "one-way", "split", "client-cut", "no-names"), lambda bed: len(bed.world.net.cuts)),
    **dict.fromkeys(("pause", "busy"), lambda bed: any(host.paused for host in bed.world.hosts.values())),
    **dict.fromkeys(("jump", "wrong-clock"), lambda bed: any(host.clock.skew_ms for host in bed.world.hosts.values())),
    **dict.fromkeys(("unreadable", "write-fails"), lambda bed: bed.world.struck["io-error"]),
    **dict.fromkeys(("slow-disk", "hung-disk", "slow-work"), lambda bed: any(bed.disk_of(node).hold for node in bed.nodes)),
    **dict.fromkeys(("full", NEARLY_FULL), lambda bed: any(bed.disk_of(node).capacity for node in bed.nodes)),
    "reset": lambda bed: set(bed.world.hosts["client"].streams),
    "slow-link": lambda bed: len(bed.slow),
    "descriptors": lambda bed: any(host.sockets_exhausted for host in bed.world.hosts.values()),
    "transfer": lambda bed: bed.masters(),
    "new-address": lambda bed: [host.ip for host in bed.world.hosts.values()],
    DAMAGE: lambda bed: len(list(bed.history().all(FileDamaged))),
    "garbage": lambda bed: len(bed.world.hosts),
}
"""For each fault, something in the simulated world that it changes."""
UNDONE = ("cut", "pause", "slow-disk", "full", "slow-link", "descriptors", "jump")
"""The signs that are false while no fault is in force."""


def in_a_cluster(plan, story):
    async def main():
        async with running(plan) as bed:
            assert await bed.whole(HEALS_S)
            clients = Clients(bed.first)
            await clients.create_topic()
            await story(bed, clients, Faults(bed, clients))
            assert not bed.failures

    run_seeded(main, plan.seed, 2000)


async def strike_and_heal(bed, clients, faults, kind, tries=4):
    with trio.fail_after(HEALS_S):
        while not await clients.send(bed.masters()[0]):
            await trio.sleep(0.3)
    targets = faults.targets(kind)
    node = next((node for node in bed.masters() if node in targets), targets[0])
    before = SIGNS[kind](bed)
    assert await faults.strike(kind, node, 5.0 if kind == "unreadable" else 0.5), kind
    bed.nursery.start_soon(clients.read, node)
    has_struck = await until(lambda: SIGNS[kind](bed) != before, 5)
    assert await faults.make_whole(), kind
    if kind == "unreadable" and not has_struck and tries:  # it may draw only the queues' files, whose newest entries are in memory
        await strike_and_heal(bed, clients, faults, kind, tries - 1)
    else:
        assert has_struck, kind
    assert not [sign for sign in UNDONE if SIGNS[sign](bed)], kind


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_each_possible_fault_strikes_and_heals(mode):
    async def story(bed, clients, faults):
        for kind in possible(bed.plan):
            await strike_and_heal(bed, clients, faults, kind)
        await clients.list_queue(bed.masters()[0])
        history = bed.history()
        began, ended = (Counter((one.node, one.why) for one in history.all(kind)) for kind in (FaultBegan, FaultEnded))
        assert began == ended
        assert [span for span in recorded.Faults.of(history).spans if span.ended > trio.current_time()] == []
        assert clients.acknowledged <= {id for id, _ in next(history.all(QueueListed)).records}
        assert set(faults.struck) == {name for name, kind in FAULTS.items() if mode in kind.modes} - {NEARLY_FULL, DAMAGE}
        await check_up(bed.first, clients)

    in_a_cluster(plan_of(mode, 1, sync_flush=True, host_names=True), story)


def test_a_power_cut_waits_until_damage_is_mended():
    async def story(bed, clients, faults):
        await strike_and_heal(bed, clients, faults, DAMAGE)
        assert await faults.strike(DAMAGE, "b0", 0.5)
        assert bed.first.mending
        assert await faults.strike("power", "b1", 0.5)
        assert Verdict().judge(bed.history(), ["P-DMG-3"]).witnesses["P-DMG-3"] == 2

    in_a_cluster(plan_of("vote", 1, sync_flush=True, kinds=(DAMAGE,)), story)


def test_no_fault_takes_the_only_copy():
    async def story(bed, clients, faults):
        for kind in ("power", "blackout", "disk", "full"):
            assert not await faults.strike(kind, "b0", 1.0), kind
        assert not list(bed.history().all(NodeStopped))
        await strike_and_heal(bed, clients, faults, NEARLY_FULL)

    in_a_cluster(plan_of("async-pair", 1, kinds=(NEARLY_FULL,)), story)


@pytest.mark.parametrize("kind", ["descriptors", "hung-disk"])
def test_a_stalled_broker_answers_as_soon_as_it_is_healed(kind):
    async def story(bed, clients, faults):
        newcomer = Clients(bed.first)
        assert await faults.strike(kind, "b0", 60.0)
        bed.nursery.start_soon(newcomer.send, "b0")
        assert not await until(lambda: newcomer.acknowledged, 0.5)
        faults.heal()
        assert await until(lambda: newcomer.acknowledged, 0.5)

    in_a_cluster(plan_of("single", 1, sync_flush=True), story)


def test_the_check_up_notices_a_whole_group_that_refuses_sends():
    async def story(bed, clients, faults):
        bed.writes_fail("b0")
        assert await bed.whole(HEALS_S)
        assert not await takes_a_send(bed.first, clients)

    in_a_cluster(plan_of("single", 1), story)


def test_the_check_up_notices_logs_that_differ():
    async def story(bed, clients, faults):
        assert await takes_a_send(bed.first, clients)
        bed.disk_of("b1").flip(f"commitlog/{0:020d}", 40)
        assert not logs_agree(bed.first)

    in_a_cluster(plan_of("sync-pair", 1, sync_flush=True), story)


def test_the_observer_lets_the_clauses_of_replication_judge_a_run():
    async def story(bed, clients, faults):
        for kind in ("power", "write-fails", "kill"):
            await strike_and_heal(bed, clients, faults, kind)
        bed.first.look()
        clauses = ("P-ACK-1", "P-HA-2", "P-HA-3")
        verdict = Verdict().judge(bed.history(), clauses)
        assert not verdict.violations
        assert not [id for id in clauses if not verdict.witnesses[id]]

    in_a_cluster(plan_of("sync-pair", 1, tapped=True), story)


def test_groups_come_and_go_and_each_has_its_own_history():
    async def story(bed, clients, faults):
        late = bed.add_group()
        bed.remove_group("a")
        assert await faults.make_whole()
        assert [bed.group_of(node).name for node in bed.masters()] == ["b", "c"]
        assert not bed.world.is_up("b0")
        for node in ("b-b0", "c-b1", "names"):
            bed.crash(node)
        assert [one.node for one in late.history().all(NodeStopped)] == ["c-b1", "names"]
        assert [one.node for one in bed.history().all(NodeStopped)] == ["b0", "b1", "b-b0", "c-b1", "names"]

    in_a_cluster(plan_of("controller", 1, groups=2, proxy=True), story)
