"""Each workload meets each fault: an example has a mode, one to three broker groups, some workloads and some kinds of fault.

The workloads are the stories of `trmq_lab.features`, and run all the time. Each step is a fault of `trmq_lab.testbed.table`. In the end
each workload is judged by its own clauses. `python -m trmq_lab.mixed` draws such examples from fresh seeds.
"""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from property.machine import SimulatedMachine
from trmq_lab.mixed.example import THEN_S, Choices, Setup, Step, draw_setup, draw_step
from trmq_lab.mixed.play import mixing

DICE = st.randoms(use_true_random=False)
"""Hypothesis makes each choice of such a generator, so it can shrink them."""


class MixedCluster(SimulatedMachine):
    ALWAYS = {}  # many clauses need the answers that are still on their way
    CHOICES = Choices()

    @initialize(setup=st.runner().flatmap(lambda self: DICE.map(lambda rng: draw_setup(rng, self.CHOICES))))
    def start(self, setup):
        self.mix = self.boot(setup.seed, mixing(setup))

    @rule(step=st.runner().flatmap(lambda self: DICE.map(lambda rng: draw_step(rng, self.mix.setup, self.CHOICES))))
    def strike(self, step):
        self.run(self.mix.strike, step)

    async def recover(self):
        await self.mix.finish()

    def history(self):
        assert not self.mix.bed.failures, self.mix.bed.failures
        return self.mix.history

    def final_verdict(self):
        self.check_clauses()
        return self.mix.verdict()


def paste(program):
    """Run the lines that a failure has printed."""
    exec("\n".join(program), {"MixedCluster": MixedCluster, "Setup": Setup, "Step": Step})


def narrowed(workloads, faults, modes, groups, waits=THEN_S):
    """The machine with only some workloads, faults, modes, numbers of groups, or waits between the faults."""
    return type("MixedCluster", (MixedCluster,), {"CHOICES": Choices(workloads, faults, modes, groups, waits)})
