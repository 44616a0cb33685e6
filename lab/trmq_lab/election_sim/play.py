"""One run: start the group, strike it, heal all faults, and read everything."""

from __future__ import annotations

import random
from functools import partial

from trmq_lab.election_sim.faults import DEPOSING, KINDS, Faults
from trmq_lab.election_sim.group import Group
from trmq_lab.election_sim.window import without_trio
from trmq_lab.election_sim.world import Task, World
from trmq_lab.event_sim.world import Machine, S
from trmq_lab.testbed.plan import Plan

END_S = 1000
EVENTS_MAX = 50_000
RETRY_S = 0.6


def draw(seed: int) -> Plan:
    """A run has only some kinds of fault. Its first fault has the first kind."""
    rng = random.Random(seed)
    sync_flush = rng.random() < 0.55
    kinds = (rng.choice(DEPOSING), *rng.choices(KINDS, k=2))
    return Plan(
        seed,
        brokers=rng.choice((2, 2, *(3,) * 17, 5)),
        controllers=rng.randrange(2),
        sync_flush=sync_flush,
        network_s=rng.choice((0.0002, 0.002, 0.02)),
        disk_s=rng.choice((0.0005, 0.005, 0.04)),
        kinds=kinds,
        faults=rng.choice((1, 1, 2, 2, 3, 4)),
        reckless=rng.random() < 0.3 and not sync_flush and "disk" not in kinds,
        preferred=rng.random() < 0.1,
    )


def play(plan: Plan) -> World:
    """Returns the world at its end. It has the history and the counts. Raises `TimeoutError` for a run that does not end."""
    world = World(plan)
    host = Machine("faults", 10)
    group = Group(world)
    with without_trio(world.clock):
        for server in group.servers:
            server.start()
        Task(world, host, _story(group, Faults(group, host)))
        world.run(END_S * S, lambda: world.events > EVENTS_MAX)
    if not world.simulated_s:
        raise TimeoutError(f"the run has not ended after {world.events} events and {world.seconds:.0f} s")
    return world


async def _story(group: Group, faults: Faults) -> None:
    world = group.world
    await faults.run()
    await settle(group, faults)
    group.look()
    group.list_queues()
    world.simulated_s = world.seconds
    world.queue.clear()


async def settle(group: Group, faults: Faults) -> bool:
    """Heal all faults. Returns whether, in time, a send has succeeded and every broker serves its whole log."""
    world = group.world
    faults.heal()
    healed = world.seconds
    while await faults.whole(healed + world.plan.patience_s - world.seconds):
        if group.last_success < healed:
            group.produce()
        if await group.until(partial(group.is_settled, healed), RETRY_S):
            return True
    return False
