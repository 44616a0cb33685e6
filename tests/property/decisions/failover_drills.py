"""The end of a run of `FailoverGroup`. First a majority must serve while the other brokers stay faulty. Then the whole group meets one
event that must change its master, or must not."""

from __future__ import annotations

import math

from trmq.broker.membership.failover.vote import PATH as VOTE
from trmq.replica.standing.replica_state import Condition
from trmq_lab.election_sim.play import RETRY_S, settle
from trmq_lab.election_sim.voting import Voting
from trmq_lab.election_sim.world import sleep
from trmq_specs.elections import HEALS_S, MajorityServed, MasterWatched, ServiceResumed
from trmq_specs.history import RecordRead, SendAcknowledged, SyncStateSetChanged

DRILLS = [
    *((whom, fault) for whom in ("the master", "a slave") for fault in ("kill", "pause", "cut")),
    ("a slave", "transfer"),
    ("a slave", "slow"),
    ("all slaves", "slow"),
    ("nobody", "none"),
]
LATE_S = 3.5
"""After this time, the late messages and the slow writes of earlier faults are over."""
WATCHED_S = 7.0
"""Longer than a master's quorum timeout, and than a slave's longest lag."""
FOR_EVER_S, BURST = 500.0, 6
SLOW_S = 0.4
"""The delay of a slow slave's reports. It is too short to count as a lag."""


def links_of(node, others):
    return {link for other in others if other is not node for link in ((node.name, other.name), (other.name, node.name))}


async def outlast_a_minority(group, faults):
    """End all faults, give a minority of the brokers one that stays, and send until a message is delivered.

    This begins in the state that the search has left, such as the middle of a failover. The minority mostly has the master."""
    world = group.world
    brokers = sorted(group.brokers.values(), key=lambda node: world.random() - 0.4 * (node in group.masters()))
    minority = brokers[: (len(brokers) - 1) // 2]
    fault = world.pick("kill", "pause", "cut", "slow")
    unready = frozenset() if group.controller else frozenset(node.name for node in brokers if _is_unready(node))
    faults.heal()
    for node in minority:
        if fault == "cut":
            faults.cut(node, links_of(node, group.servers), FOR_EVER_S)
        elif fault == "slow":
            faults.slow_down(node, links_of(node, group.servers), world.pick(0.1, SLOW_S, 2.0), FOR_EVER_S)
        else:
            await faults.strike(fault, node, FOR_EVER_S)
    began, first_event = world.seconds, len(world.history)
    while not (is_served := _has_served(world.history[first_event:], began)) and world.seconds <= began + HEALS_S:
        group.produce()
        await sleep(RETRY_S)
    seconds = world.seconds - began if is_served else math.inf
    world.note(MajorityServed(frozenset(node.name for node in minority), fault, began, seconds, unready))


def _is_unready(voter):
    return VOTE not in voter.files.now or voter.failover.replica.holds(Condition.REBOOTED)


def _has_served(events, since):
    acknowledged = {one.id for one in events if isinstance(one, SendAcknowledged) and one.began >= since}
    return any(isinstance(one, RecordRead) and one.id in acknowledged for one in events)


async def drill(group, faults):
    """It leaves the group settled, unless that fails. The world's dice choose it: Hypothesis would repeat a few drills, and miss others."""
    whom, fault = group.world.pick(*(DRILLS if group.controller else [*DRILLS, ("the master", "ha-port")]))
    await sleep(LATE_S)
    if not await settle(group, faults):
        return
    master = group.masters()[0]
    slave, *other_slaves = (node for node in group.brokers.values() if node is not master)
    if fault == "none":
        await _watch_a_healthy_group(group, master)
    elif fault == "slow":
        await _slow_down(group, faults, master, [slave] if whom == "a slave" else [slave, *other_slaves])
    elif fault == "transfer":
        await _transfer(group, faults, master, slave)
    else:
        await _strike(group, faults, fault, master if whom == "the master" else slave)
    await settle(group, faults)


def _epochs(group):
    return tuple(node.failover.assignment.epoch for node in group.masters())


def _dropped_since(group, time):
    sets = [one.members for one in group.world.history if isinstance(one, SyncStateSetChanged) and one.at >= time]
    return frozenset(name for name in group.brokers for members in sets if name not in members)


async def _await_a_send(group, why, master=None, within_s=2 * RETRY_S):
    """Send again and again, until one send gets SEND_OK `within_s`."""
    world, began, seconds = group.world, group.world.seconds, math.inf
    if master is not None:
        await group.until(lambda: group.masters() == [master], HEALS_S)
    while seconds == math.inf and world.seconds < began + HEALS_S:
        group.produce()
        if await group.until(lambda sent=world.seconds: group.last_send_ok >= sent, within_s):
            seconds = world.seconds - began
        else:
            await sleep(2 * RETRY_S - within_s)
    world.note(ServiceResumed(why, seconds))


async def _strike(group, faults, fault, node):
    world, is_master, before = group.world, node in group.masters(), _epochs(group)
    began = world.seconds
    if fault == "cut":
        faults.cut(node, links_of(node, group.servers), FOR_EVER_S)
    elif fault == "ha-port":
        faults.block_ha_port(node, FOR_EVER_S)
    else:
        await faults.strike(fault, node, FOR_EVER_S)
    await _await_a_send(group, f"{fault} of {'the master' if is_master else 'a slave'}")
    if not is_master:
        await sleep(max(0.0, began + WATCHED_S - world.seconds))
        world.note(MasterWatched(fault, (before, _epochs(group)), _dropped_since(group, began) - {node.name}))


async def _slow_down(group, faults, master, slaves):
    """A real master measures which slaves are slow. Here the drill tells it."""
    rule = master.role.rule
    for slave in slaves:
        faults.slow_down(slave, {(slave.name, master.name)}, SLOW_S, FOR_EVER_S)
    rule.slow = lambda: [slave.failover.own_id for slave in slaves]
    await sleep(LATE_S)
    await _await_a_send(group, f"{len(slaves)} slow slaves", within_s=SLOW_S if len(slaves) == 1 else 2 * RETRY_S)
    rule.slow = tuple


async def _transfer(group, faults, master, heir):
    """A voter that has just failed as the master declines, and the operator's command says so."""
    if isinstance(master.elector, Voting) and master.elector.declines(heir.name):
        return
    faults.transfer(heir)
    await _await_a_send(group, "a transfer", heir)


async def _watch_a_healthy_group(group, master):
    """In each burst of sends, the master looks at slaves that are a little behind."""
    world, began, before, failed_sends = group.world, group.world.seconds, _epochs(group), 0
    for pause_s in (WATCHED_S, 1.0):
        for _ in range(BURST):
            master.wake.set()
            await sleep(world.plan.network_s / 2)
            group.produce()
        last_send = world.seconds
        await sleep(pause_s)
        failed_sends += group.last_send_ok < last_send
    world.note(MasterWatched("none", (before, _epochs(group)), _dropped_since(group, began), failed_sends))
