"""Damages a file in a manual group whose disks the observer reads.

The history gets no `LogCorrupted`, which would excuse a loss. The observer sees the log as it was written, so all clauses judge on.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from trmq.broker.service import Broker
from trmq.sim.pages import Pages
from trmq_lab.manual_group import ManualGroup
from trmq_lab.testbed.damage import When
from trmq_lab.testbed.harms import HARMS, can_harm, draw_file, files_of
from trmq_lab.testbed.mending import Mending
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.settings import SEGMENT
from trmq_specs.damage import FileDamaged
from trmq_specs.elections import LogDamaged
from trmq_specs.history import FaultBegan, FaultEnded, FaultsHealed

CATCH_UP_S = 5.0


async def damage_and_wait(group: ManualGroup, node: str, harm: str, when: When, begin_sends: Callable[[], None]) -> None:
    """Damage a drawn file of this broker, and wait until the group has mended it. It does nothing unless the group is whole."""
    cluster = group.cluster

    def serving() -> dict[str, Broker]:
        return {one: cluster.brokers[one] for one in group.running}

    async def is_whole() -> bool:
        await trio.lowlevel.checkpoint()
        return group.is_whole() and all(serving()[slave].round.replication.link_is_up for slave in group.slaves)

    if not await until(group.is_whole, CATCH_UP_S):
        return
    if when == "stopped":
        await cluster.close(node)
    elif when == "killed":
        cluster.kill(node)
    _harm_a_file(group, node, harm)
    mending = Mending(node, serving)
    begin_sends()
    if when != "running":
        await group.start(node)
    cluster.note(await mending.wait(is_whole))
    cluster.logs[node].originals.clear()
    cluster.logs[node].corruptions.clear()
    cluster.note(FaultEnded(node, "damage", trio.current_time()))
    cluster.note(FaultsHealed(trio.current_time()))


def _harm_a_file(group: ManualGroup, node: str, harm: str) -> None:
    """The observer cannot follow a growing segment that has shrunk or vanished, so that one is only flipped or zeroed."""
    cluster = group.cluster
    disk = cluster.disk_of(node)
    log = cluster.logs[node]
    copied = max(log.common(cluster.logs[other]) for other in group.nodes if other != node)

    def may_harm(path: str) -> bool:
        base = _base_of(path)
        return base is None or base + SEGMENT <= copied or (copied == log.end and harm in ("flip", "zero"))

    path = draw_file(filter(may_harm, filter(partial(can_harm, disk, harm=harm), files_of(disk))), cluster.random)
    before = disk.peek(path)
    base = _base_of(path)
    size = 0 if base is None else log.end - base
    HARMS[harm](disk, path, cluster.random)
    if size >= SEGMENT:
        log.originals[path] = Pages()
        log.originals[path].write(0, before)
    elif base is not None:
        log.corruptions[base] = disk.peek(path)[:size], before[:size]
    cluster.note(FaultBegan(node, "damage", trio.current_time()))
    if base is not None:
        cluster.note(LogDamaged(node, trio.current_time()))
    cluster.note(FileDamaged(node, path, harm, trio.current_time()))


def _base_of(path: str) -> int | None:
    """The log offset at which a segment begins. None for another file."""
    folder, _, name = path.partition("/")
    return int(name) if folder == "commitlog" else None
