"""The fault that damages files. It strikes a whole group, and other faults may follow before the group has mended it."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Literal

import trio

from trmq_lab.testbed.harms import HARMS, can_harm, draw_file, files_of
from trmq_lab.testbed.mending import Mending
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.plan import DAMAGE
from trmq_lab.testbed.scripted import ScriptedFaults, Strike
from trmq_lab.testbed.servers import Servers
from trmq_lab.testbed.settings import SEGMENT
from trmq_specs.damage import FileDamaged
from trmq_specs.elections import HEALS_S, LogDamaged
from trmq_specs.history import FaultBegan

When = Literal["running", "stopped", "killed"]
WHENS: tuple[When, ...] = ("running", "stopped", "killed")


def has_copy(servers: Servers, node: str, path: str) -> bool:
    """Whether another broker of the group has all records in this file."""
    folder, _, name = path.partition("/")
    if folder != "commitlog":
        return True
    end = min(int(name) + SEGMENT, servers.log_end(node))
    own = servers.log(node).read(int(name), end - int(name))
    return any(servers.log(other).read(int(name), len(own)) == own for other in servers.brokers if other != node)


def harm_file(servers: Servers, node: str, path: str, harm: str, rng: Random) -> None:
    """Damage a file now, and record that."""
    now = trio.current_time()
    servers.events += FaultBegan(node, DAMAGE, now), FileDamaged(node, path, harm, now, has_copy(servers, node, path))
    if path.startswith("commitlog/"):
        servers.events.append(LogDamaged(node, now))
    HARMS[harm](servers.bed.disk_of(node), path, rng)
    servers.mending = Mending(node, lambda: servers.serving)


async def at_a_moment(servers: Servers, node: str, when: When, act: Callable[[], bool], down_s: float = 0.0) -> bool:
    """Call `act` while a serving broker runs, or between a stop or a kill and its next start. Returns the result of `act`."""
    if when == "running":
        return act()
    if when == "killed":
        servers.crash(node)
    else:
        servers.stop(node)
    is_down = await until(lambda: not servers.world.is_up(node), HEALS_S)
    has_acted = is_down and act()
    await trio.sleep(down_s)
    servers.start(node)
    return has_acted


async def damage_any_file(faults: ScriptedFaults, node: str, harm: str, when: When, down_s: float) -> bool:
    """Make the cluster whole, and damage a drawn file of this broker. Returns whether it did."""
    servers = faults.bed.group_of(node)
    rng = faults.rng

    def act() -> bool:
        disk = faults.bed.disk_of(node)
        paths = [path for path in files_of(disk) if can_harm(disk, path, harm) and has_copy(servers, node, path)]
        path = draw_file(paths, rng)
        servers.sometimes[f"damage to {path.partition('/')[0]}"] += 1
        harm_file(servers, node, path, harm, rng)
        return True

    if node not in servers.brokers or not await faults.make_whole():
        return False
    faults.clients.send_soon()
    await trio.sleep(rng.random() * rng.choice((0.004, 0.5)))
    if node not in servers.serving or not await at_a_moment(servers, node, when, act, down_s):
        return False
    # Until a master notices that its newest file is gone, it writes records that no file has. Only voters always have a second copy.
    if (harm, when) == ("remove", "running") and servers.plan.mode != "vote" and servers.log_end(node) < _end_in_memory(servers, node):
        await faults.mend()
    return True


def _end_in_memory(servers: Servers, node: str) -> int:
    return servers.serving[node].store.max_phy


async def damage(strike: Strike) -> bool:
    rng = strike.rng
    return await damage_any_file(strike.faults, strike.node, rng.choice(list(HARMS)), rng.choice(WHENS), min(strike.seconds, 2.5))
