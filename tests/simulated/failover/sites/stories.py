"""The stories for the page `sites`. After each, all faults end, and an operator sends the lost messages again."""

from __future__ import annotations

import zlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import trio

from simulated.failover.sites.two_sites import MAIN, SILENCE_S, STANDBY, TwoSites, two_sites
from trmq.sim.determinism import run_seeded
from trmq_lab.features.play import END_S
from trmq_specs.history import History

SCENARIOS: dict[str, Callable[[str, bool], Iterator[History]]] = {}
Told = Callable[[TwoSites], Awaitable[None]]


def story(told: Told) -> Told:
    async def play(seed: str, patient: bool) -> History:
        """A patient caller has seeded a bug, which may also stop a server."""
        async with two_sites(zlib.crc32(seed.encode())) as group:
            await told(group)
            await group.finish()
            assert patient or not group.bed.failures, group.bed.failures
        return History(tuple(group.bed.events), origin=told.__name__)

    SCENARIOS[told.__name__] = lambda seed, patient: iter([run_seeded(partial(play, seed, patient), seed, END_S)])
    return told


async def lose_the_main_site(group: TwoSites) -> None:
    group.crash(MAIN, "power")
    await trio.sleep(SILENCE_S)
    assert await group.force(STANDBY)
    await group.await_a_master(STANDBY)


@story
async def the_standbys_fail(group: TwoSites) -> None:
    group.faults.pause("b3")
    group.faults.cut("b4")
    group.crash(["b5"])
    for _ in range(3):
        await group.send(undisturbed=True)
        await trio.sleep(1)


@story
async def the_voters_fail(group: TwoSites) -> None:
    master = group.servers.masters()[0]
    group.faults.cut(master, *(node for node in MAIN if node != master))
    await group.send()
    group.crash(MAIN)
    await trio.sleep(2 * SILENCE_S)
    await group.look_at_the_route()


@story
async def the_power_fails_inside_a_switch(group: TwoSites) -> None:
    assert await group.switch(STANDBY)
    await group.send()
    group.crash(MAIN + STANDBY, "power")
    await trio.sleep(1)


@story
async def a_site_is_cut_off_and_then_lost(group: TwoSites) -> None:
    """The consumer has read the lost messages. It returns when others have taken their offsets."""
    await trio.sleep(61)  # a new group doubts all offsets
    group.split()
    await trio.sleep(0.5)
    await group.send(3)
    await trio.sleep(0.5)
    group.faults.cut(group.consumer.name)
    await lose_the_main_site(group)
    await group.send(6)


@story
async def the_best_standby_answers_late(group: TwoSites) -> None:
    for node in ("b3", "b4"):
        group.faults.cut(node, *MAIN)
    for _ in range(3):
        await group.send()
        await trio.sleep(1)
    group.faults.cut("b5", "b3", "b4", seconds=SILENCE_S + 3)
    await lose_the_main_site(group)


@story
async def the_old_site_returns_while_the_new_one_is_down(group: TwoSites) -> None:
    await lose_the_main_site(group)
    await group.send()
    await trio.sleep(1)
    await group.look_at_the_route()
    group.crash(STANDBY)
    await trio.sleep(1)
    group.bed.start(*MAIN)
    for _ in range(16):
        await trio.sleep(0.5)
        await group.look_at_the_route()


@story
async def two_operators_force_different_lists(group: TwoSites) -> None:
    await trio.sleep(1)
    group.split(without_names=MAIN)
    group.crash(["b1", "b2"])
    await trio.sleep(SILENCE_S)
    for voters in (["b0"], ["b3"]):
        assert await group.force(voters)
        await group.await_a_master(voters)
    await group.send(2)
    await group.look_at_the_route()


@story
async def two_voters_return_empty(group: TwoSites) -> None:
    assert await group.settle()
    await group.empty_the_voters(survivors=1)


@story
async def all_voters_return_empty(group: TwoSites) -> None:
    assert await group.settle()
    await group.empty_the_voters(survivors=0)
