"""The verb `switch`: master and slave change their roles while they run, as with `trmq ha demote` and `trmq ha promote`."""

from __future__ import annotations

import trio

from trmq.broker.base.transitions import RoleChange
from trmq_lab.verbs.injector import Injector
from trmq_specs.history import RoleChangeRequested

DISK_CALL_S = 0.001
"""A disk without latency gets this one during a change. Otherwise the change would take no time, and no fault could hit it."""
LOOK_S = 0.01


def can_switch(injector: Injector, old: str, new: str) -> bool:
    """The slave must run, and the master must run or be down. A paused master cannot be demoted."""
    return injector.acts(new) and old not in injector.paused and injector.busy.isdisjoint((old, new))


async def switch(injector: Injector, old: str, new: str) -> None:
    """Demote the master if it runs, then promote the slave. If the slave stops before that, the old master is promoted again."""
    lab = injector.lab
    await _change_role(injector, old, 2 if lab.roles[new] == 1 else 1)
    if injector.up(old) and not lab.brokers[old].is_slave:  # its disk has refused the demotion, so `trmq ha promote` would refuse too
        return
    await _change_role(injector, new, 0)
    if injector.master(old) == old:
        await _change_role(injector, old, 0)


async def _change_role(injector: Injector, node: str, broker_id: int) -> None:
    """Returns when the node serves in the new role, or is down."""
    lab = injector.lab
    if not injector.up(node):
        return
    rounds = lab.brokers[node].rounds
    disk = lab.world.host(node).disk
    change = RoleChange(lab.role_of(broker_id), broker_id)
    if not rounds.stopping.is_set():
        lab.note(RoleChangeRequested(node, trio.current_time()))
        rounds.change_role(change)
    disk.latency = disk.latency or DISK_CALL_S
    while injector.up(node) and not change.done.is_set():  # noqa: ASYNC110 (simulated time)
        await trio.sleep(LOOK_S)
    if disk.latency == DISK_CALL_S:
        disk.latency = 0.0
    injector.sometimes["a running broker changed its role" if change.done.is_set() else "a broker stopped during a role change"] += 1
