"""The cluster simulator (level "shell"): the shipped servers and clients play a scenario under Trio, in simulated time.

    assert not judge(draw(seed=7), play).broken()

One producer and one consumer run all the time. Each step takes effect at its time, if the state of its node allows that. Starts, stops
and promotions run in the background, so the next fault can interrupt them. At the end the player heals all faults, restarts the nodes,
promotes a slave that alone holds acknowledged messages, and reads all logs. A busy scenario has the load of `verbs.busy` instead.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import product
from types import MappingProxyType
from typing import Any

import trio

from trmq.errors import TrmqError
from trmq.sim.determinism import run_seeded
from trmq.sim.world import World
from trmq_lab.atlas import KIND
from trmq_lab.cluster import Cluster, Interrupted, running
from trmq_lab.coverage_goals import goals_reached, in_flight
from trmq_lab.hindrances import Hindrances
from trmq_lab.run import ScenarioRun, Strikes
from trmq_lab.scenario import Mode, Scenario, Step
from trmq_lab.verbs.busy import Busy, cluster_options
from trmq_lab.verbs.injector import Injector
from trmq_lab.verbs.switching import can_switch, switch
from trmq_specs.history import Event, FaultBegan, FaultsHealed, StepApplied

GROUPS: Mapping[Mode, Mapping[str, int]] = MappingProxyType(
    {"single": {"a": 0}, "masters": {"a": 0, "b": 0}, "async-pair": {"a": 1}, "sync-pair": {"a": 1}}
)
AT_MOST_S = 900.0
BUSY_AT_MOST_S = 3000.0


class Player:
    """Plays the steps of a scenario. `replaced`: former masters; records that only they hold are given up."""

    def __init__(self, lab: Cluster, scenario: Scenario) -> None:
        self.lab = lab
        self.scenario = scenario
        self.nodes = scenario.nodes
        self.rng = lab.world.rng("player")
        self.hits: Counter[str] = Counter()
        self.sometimes: Counter[str] = Counter()
        self.injector = Injector(lab, self.sometimes)
        self.hindrances = Hindrances(self.nodes, self.injector.place)
        self.replaced: set[str] = set()
        self.load = Busy(lab, scenario, self.sometimes)
        self.listen()

    def listen(self) -> None:
        """Have the world call `struck` each time a program meets a fault."""
        world = self.lab.world
        strikes = world.struck = world.net.struck = Strikes(world.struck)
        strikes.on = self.struck
        for host in world.hosts.values():
            host.clock.struck = host.disk.struck = host.next_disk.struck = strikes

    async def run(self) -> None:
        lab = self.lab
        await lab.create_topic(2)
        await lab.nursery.start(lab.clients.consume, "consumer")
        began = trio.current_time()
        for step in self.scenario.steps:
            await trio.sleep_until(max(began + step.at, trio.current_time()))
            await self.take(step)
        await self.end()

    async def run_busy(self) -> None:
        await self.load.begin()
        last_at = 0.0
        for step in self.scenario.steps:
            await trio.sleep(step.at - last_at)
            last_at = step.at
            for args in product(*map(self.load.hosts, step.args)):
                if step.verb == "promote" and self._shares_nothing(args[0]):  # the old master would refuse to follow it
                    continue
                if step.verb == "jump":  # the clauses about delayed messages must know of it
                    self.lab.note(FaultBegan(args[0], "jump", trio.current_time()))
                    self.sometimes["a clock was wrong for a while"] += 1
                await self.take(Step(step.at, step.verb, args))
        self.mend()
        await self._all_start("a")
        await self.load.end()

    async def take(self, step: Step) -> None:
        """Take one step. A start, stop or promotion gets its own task, unless the scenario is busy."""
        self.lab.note(StepApplied(" ".join((step.verb, *step.args)), trio.current_time()))
        if step.verb in ("start", "promote", "close") and not self.scenario.is_busy:
            node = step.args[0]
            if node not in self.injector.busy:
                self.injector.busy.add(node)
                self.lab.nursery.start_soon(self._in_background, node, getattr(self, step.verb))
            return
        for event in self.hindrances.events(step, trio.current_time()):
            self.lab.note(event)
        verb = step.verb.replace("-", "_")
        actor = next(actor for actor in (self, self.injector, self.load) if hasattr(actor, verb))
        struck = getattr(actor, verb)(*step.args)
        if not isinstance(struck, bool | None):
            struck = await struck
        if struck and step.verb in KIND:
            self.hit(KIND[step.verb])

    def hit(self, kind: str) -> None:
        self.hits[kind] += 1
        self.struck(kind)

    def struck(self, kind: str) -> None:
        """Count a fault that hits during a send. A cut link or a full disk hits when a program meets it."""
        if self.lab.clients.sending:
            self.sometimes[in_flight(KIND.get(kind, kind))] += 1
            self.sometimes["a fault struck while a send was in flight"] += 1

    async def _in_background(self, node: str, verb: Any) -> None:
        try:
            await verb(node)
        finally:
            self.injector.busy.discard(node)

    # --- work, starts and stops

    def send(self, count: str) -> None:
        for _ in range(int(count)):
            size = self.rng.choice((1, 1, 40, 200, 900))
            self.lab.nursery.start_soon(partial(self.lab.send, "x" * size, timeout=6))

    async def start(self, node: str) -> None:
        if self.injector.up(node) or node in self.injector.dead:
            return
        taken = {self.lab.roles[other] for other in self.nodes if other != node and other[0] == node[0]}
        id = 0 if node == self.injector.master(node) else next(id for id in range(1, 9) if id not in taken)
        try:
            broker = await self.lab.start_broker(node, broker_id=id)
            self.sometimes["recovery cut a torn record"] += broker.opened.store_service.report.cut is not None
        except Interrupted:
            self.sometimes["killed while it started"] += 1
        except (TrmqError, OSError):
            self.sometimes["start refused"] += 1

    async def promote(self, node: str) -> None:
        old = self.injector.master(node)
        if old == node or self.injector.up(old) or old in self.injector.busy or node in self.injector.dead or node not in self.lab.logs:
            return
        self.injector.resume(node)
        await self.close(node, counts=False)
        if not self.injector.up(old) and not self.injector.up(node):
            await self.replace(node)

    def _shares_nothing(self, node: str) -> bool:
        own = self.lab.logs.get(node)
        masters = self.lab.logs.get(self.injector.master(node))
        return own is not None and masters is not None and own.common(masters) <= masters.start

    async def recover(self) -> None:
        await self._all_start("a")
        await self._promote_longest_log("a")
        self.replaced.clear()  # they follow now, so the next fault may leave one of them with the only copy

    def mend(self) -> None:
        for node in self.nodes:
            self.lab.world.hosts[node].clock.skew_ms = 0
            disk = self.lab.disk_of(node)
            disk.inodes = disk.handles = None
        self._heal_all()

    def switch(self) -> None:
        old = self.injector.master(self.nodes[0])
        (new,) = set(self.nodes) - {old}
        if can_switch(self.injector, old, new):
            self.injector.busy.update(self.nodes)
            self.lab.nursery.start_soon(self._switch, old, new)

    async def _switch(self, old: str, new: str) -> None:
        await switch(self.injector, old, new)
        self.injector.busy.difference_update(self.nodes)
        if self.injector.master(old) == new:
            self.replaced.add(old)

    async def replace(self, node: str) -> None:
        """Start `node` as the master. The node and the old master must both be down."""
        self.replaced.add(self.injector.master(node))
        self.lab.masters[self.lab.group_of(node)] = node
        await self.start(node)
        self.sometimes["a slave was promoted"] += 1

    async def close(self, node: str, *, counts: bool = True) -> None:
        if not self.injector.acts(node):
            return
        if counts:
            self.hit("close")
        with trio.move_on_after(300) as limit:
            await self.lab.close(node)
        assert not limit.cancelled_caught or node in self.injector.paused, f"{node} does not stop"

    # --- the end

    def _heal_all(self) -> None:
        lab = self.lab
        for node in self.nodes:
            self.injector.resume(node)
        self.injector.heal()
        lab.world.net.split = False
        lab.world.net._drops.clear()
        for node in self.nodes:
            lab.world.hosts[node].clock.rate = 1.0
            for disk in (lab.world.hosts[node].disk, lab.world.hosts[node].next_disk):
                disk.latency = 0.0
                disk.capacity = None
                disk.hold = None
                disk._faults.clear()
        lab.note(FaultsHealed(trio.current_time()))

    async def end(self) -> None:
        lab = self.lab
        self._heal_all()
        await trio.sleep(8)  # pending sends end, and failing nodes stop
        while self.injector.busy:  # noqa: ASYNC110 (simulated time)
            await trio.sleep(0.5)
        for group in lab.groups:
            await self._all_start(group)
        await trio.sleep(10)
        for group in lab.groups:
            await self._promote_longest_log(group)
        await lab.settle(40)  # a consumer that lost a broker asks for its route again after 30 s
        await lab.finish()

    async def _all_start(self, group: str) -> None:
        """Start a group, master first. Promote a slave if the master cannot start or has lost its disk."""
        lab = self.lab
        old = self.lab.masters[group]
        members = [node for node in self.nodes if node[0] == group and node not in self.injector.dead]
        if old in members and old in lab.logs:
            await self.start(old)
        if not self.injector.up(old):
            for node in members:
                if node != old and node in lab.logs:
                    await self.promote(node)
                    break
        for node in members:
            await self.start(node)

    async def _promote_longest_log(self, group: str) -> None:
        lab = self.lab
        old = self.lab.masters[group]
        for node in self.nodes:
            if node == old or node[0] != group or node in self.replaced or not self.injector.up(node) or not self.injector.up(old):
                continue
            if lab.logs[node].common(lab.logs[old]) < lab.logs[node].end:
                await lab.close(old)
                await self.promote(node)
                await self.start(old)
                return


def play(scenario: Scenario) -> ScenarioRun:
    """Play a scenario. An unexpected error of a broker or client propagates, with the scenario in a note."""
    made: list[Player] = []
    length: list[float] = []

    async def main() -> None:
        with trio.move_on_after(BUSY_AT_MOST_S if scenario.is_busy else AT_MOST_S) as limit:
            sync = scenario.mode == "sync-pair"
            flush = "SYNC_FLUSH" if scenario.flush == "sync" else "ASYNC_FLUSH"
            keeps = {"clean_file_forcibly_enable": False}  # a full disk may cost messages by configuration; here it must not
            options = keeps | (cluster_options(scenario) if scenario.is_busy else {})
            async with running(scenario.seed, GROUPS[scenario.mode], sync=sync, flush=flush, **options) as lab:
                made.append(Player(lab, scenario))
                await (made[0].run_busy() if scenario.is_busy else made[0].run())
                length.append(trio.current_time())
        assert not limit.cancelled_caught, "the run does not end"

    try:
        run_seeded(main, scenario.seed)
    except BaseException as error:
        error.add_note(scenario.render())
        raise
    player = made[0]
    world = player.lab.world
    history = player.lab.history(scenario.render())
    for kind, count in world.struck.items():
        player.hits[KIND.get(kind, kind)] += count
    player.sometimes["a damaged record was not delivered"] += player.lab.probe.passed_over
    player.sometimes += goals_reached(history)
    same = fingerprint(world, history.events)
    return ScenarioRun(scenario, history, world.net.steps, length[0], player.hits, player.sometimes, same)


def fingerprint(world: World, events: Iterable[Event]) -> str:
    """A hash of the world's trace and the history. Equal runs have equal fingerprints."""
    digest = hashlib.sha256(world.fingerprint.encode())
    for event in events:
        members = [sorted(value) if isinstance(value, frozenset) else value for value in vars(event).values()]  # sets have no fixed order
        digest.update(f"{type(event).__name__}{members}".encode())
    return digest.hexdigest()
