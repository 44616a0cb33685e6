"""Plays an example step by step, and judges each workload by its own clauses."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import trio

from trmq.sim.determinism import run_seeded
from trmq_lab.campaign import Campaign, Tally
from trmq_lab.features.play import staged
from trmq_lab.features.search import features
from trmq_lab.features.stage import Stage
from trmq_lab.group_clients.checkup import check_up
from trmq_lab.mixed.example import QUARTER_HOUR_S, THEN_S, Choices, Example, Setup, Step, draw
from trmq_lab.testbed.stops import AWAY_S
from trmq_specs import DAMAGE
from trmq_specs.clause import Verdict
from trmq_specs.history import History

END_S = 4000.0
WARM_UP_S = 1.0
EVENT_S = 2.5
"""How long after the end of a fault a step waits for its event."""
LONG_WAIT = "a quarter of an hour passed"
"""At most once in an example."""


class Mix:
    """`met` has each workload with each fault that struck while it ran."""

    def __init__(self, setup: Setup, stage: Stage) -> None:
        self.setup = setup
        self.stage = stage
        self.bed = stage.bed
        self.met: set[tuple[str, str]] = set()
        self.ended_at = 0.0
        self._rng = self.bed.world.rng("steps")
        self._last_node = ""
        self._faults_end_at = 0.0

    async def strike(self, step: Step) -> None:
        stage = self.stage
        if step.fault == "away" and stage.faults.struck["away"]:  # it costs as much as a whole example
            return
        if stage.is_quiet() or not self._last_node:
            stage.stir()
            await trio.sleep(WARM_UP_S)
        node = self._target(step)
        working = stage.running - stage.idle
        if node is None or not await stage.faults.strike(step.fault, node, step.seconds):
            if stage.faults.waited_in_vain:
                assert await stage.faults.wait_until_whole(3 * self.bed.plan.patience_s), f"the cluster did not heal at {step}"
            await trio.sleep(max(min(step.then_s, max(THEN_S)), step.seconds if node is None else 0))  # a node that is down can return
            return
        self.met |= {(workload, step.fault) for workload in working}
        self._last_node = node
        self._faults_end_at = max(self._faults_end_at, trio.current_time() + step.seconds)
        await self._wait(step)

    async def _wait(self, step: Step) -> None:
        if step.then_s >= QUARTER_HOUR_S:
            if not self.bed.sometimes[LONG_WAIT]:
                self.bed.sometimes[LONG_WAIT] += 1
                await trio.sleep(step.then_s)
        elif step.until and step.fault != "away":
            self._last_node = await self.stage.faults.wait_for([step.until], step.seconds + EVENT_S) or self._last_node
        else:
            await trio.sleep(step.then_s + (AWAY_S if step.fault == "away" else 0))

    def _target(self, step: Step) -> str | None:
        groups = list(self.bed.groups.values())
        servers = groups[step.group % len(groups)]
        masters = servers.masters()[:1]
        slaves = [node for node in servers.brokers if node not in masters]
        wanted = {"master": masters, "slave": slaves, "same": [self._last_node], "shared": list(self.bed.shared)}[step.at]
        targets = self.stage.faults.targets(step.fault)
        for nodes in wanted, masters, slaves, self.bed.brokers:
            if found := [node for node in nodes if node in targets]:
                return self._rng.choice(found)
        return None

    async def finish(self) -> None:
        """Let the faults last for their time, heal the cluster, and let the workloads end."""
        await trio.sleep_until(self._faults_end_at)
        await self.stage.end_faults()
        for name, clients in self.stage.clients.items():
            if name in self.bed.groups:
                await check_up(self.bed.groups[name], clients)
        self.ended_at = trio.current_time()

    @property
    def history(self) -> History:
        return self.bed.history()

    def verdict(self) -> Verdict:
        verdict = Verdict()
        for name in self.setup.workloads:
            feature = features()[name]
            witnesses_before = verdict.witnesses.total()
            if feature.judged_by_group:
                for group in self.stage.clients:
                    verdict.judge(self.bed.groups[group].history(), feature.clauses)
            else:
                verdict.judge(self.stage.history_of(name), feature.clauses)
            assert verdict.witnesses.total() > witnesses_before, f"no clause of {name} had anything to judge"
        for servers in self.bed.groups.values():
            verdict.judge(servers.history(), DAMAGE)
        return verdict


@asynccontextmanager
async def mixing(setup: Setup) -> AsyncIterator[Mix]:
    async with staged({name: features()[name] for name in setup.workloads}, setup.plan(), dict(setup.settings)) as stage:
        yield Mix(setup, stage)


@attrs.define
class Mixed(Campaign[Example, Mix]):
    """The cells of its tally are "workload|fault"."""

    choices: Choices = attrs.Factory(Choices)
    only: Example | None = None
    """Each seed gives this example."""
    level = "mixed"

    def draw(self, seed: int) -> Example:
        return self.only or draw(seed, self.choices)

    def play(self, plan: Example) -> Mix:
        async def main() -> Mix:
            async with mixing(plan.setup) as mix:
                for step in plan.steps:
                    await mix.strike(step)
                await mix.finish()
            return mix

        return run_seeded(main, plan.setup.seed, END_S)

    def judge(self, plan: Example, run: Mix) -> Tally:
        bed = run.bed
        tally = Tally.of(run.verdict(), events=len(bed.events), simulated_s=run.ended_at, sometimes=+bed.sometimes)
        tally.hits = run.stage.faults.struck
        tally.cells = {"|".join(cell): Counter(runs=1) for cell in sorted(run.met)}
        for failure in bed.failures:
            tally.broke("a server failed", failure)
        return tally

    def missed_goals(self, tally: Tally) -> list[str]:
        return []
