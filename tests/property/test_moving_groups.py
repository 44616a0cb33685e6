"""Two broker groups that vote: the applications move from one to the other and back, whenever the commands are interrupted.

Hypothesis plays the operator and the faults. "a" has the topics at first. `trmq_lab.moving_shop` has the applications.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial
from math import inf
from random import Random

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

import trmq
import trmq.testing
from property.machine import SEEDS, SimulatedMachine, among, search
from trmq.moving import DrainOptions, Ordered, add_group, drain_groups, undo_drain
from trmq_lab.moving_shop import Shop
from trmq_specs.clause import checks
from trmq_specs.history import History

GROUPS = st.sampled_from("ab")
RUNS_S = st.sampled_from([0.002, 0.01, 0.05, 5, 45, 100])
"""How long a command runs until it is interrupted. Its first steps take milliseconds."""
EXAMPLES, LONG_EXAMPLES = 3, 200
"""An example has a quarter of an hour of traffic."""


class MovingGroups(SimulatedMachine):
    ALWAYS = {"No send is refused": ("P-MOV-3",), "A new queue has offsets": ("P-MOV-1",)}
    IN_THE_END = {"A drained group holds nothing": ("P-MOV-2",), "A pause keeps the order": ("P-MOV-4",)}
    CLAUSES = ("P-MOV-1", "P-MOV-2", "P-MOV-3", "P-MOV-4")

    @initialize(seed=SEEDS, first_try_s=RUNS_S)
    def start(self, seed, first_try_s):
        self.events, self.down, self.homes = [], set(), {"a"}
        self.cluster, self.shop = self.boot(seed, self.world(seed))
        self.run(self.shop.open, self.cluster.address(self.run(self.cluster.master, "a")))
        self.run(self.shop.repeat, partial(add_group, name="b", ordered=Ordered.pause), partial(next, iter([first_try_s]), inf))
        self.run(self.shop.note_added, self.cluster.address(self.run(self.cluster.master, "b")))
        self.homes.add("b")

    @asynccontextmanager
    async def world(self, seed):
        async with (
            trmq.testing.cluster(groups=2, mode="raft", seed=seed, autoCreateTopicEnable=False) as cluster,
            trmq.connect(cluster.namesrv) as mq,
            trio.open_nursery() as nursery,
        ):
            yield cluster, Shop(mq, nursery, Random(seed), self.events.append, lambda: self.homes)
            nursery.cancel_scope.cancel()

    async def command(self, command, seconds):
        with trio.move_on_after(seconds):
            await self.shop.repeat(command, lambda: inf)

    @rule(name=GROUPS, seconds=RUNS_S)
    def drain(self, name, seconds):
        """The command refuses to drain the only open group."""
        self.run(self.command, partial(drain_groups, drained=[name], options=DrainOptions(Ordered.pause)), seconds)

    @rule(name=GROUPS, seconds=RUNS_S)
    def undo(self, name, seconds):
        self.run(self.command, partial(undo_drain, names=[name], ordered=Ordered.pause), seconds)

    @rule(seconds=st.sampled_from([1, 20]))
    def let_time_pass(self, seconds):
        self.run(trio.sleep, seconds)

    @rule()
    def start_the_stopped_consumer_group(self):
        self.shop.start_late_group()

    @precondition(lambda self: not self.down)
    @rule(name=GROUPS)
    def kill_a_master(self, name):
        master = self.run(self.cluster.master, name)
        self.down.add(master)
        self.run(self.cluster.kill, master)

    @precondition(lambda self: self.down)
    @rule(node=among(lambda self: sorted(self.down)))
    def restart(self, node):
        self.down.remove(node)
        self.run(self.cluster.restart, node)

    def history(self):
        return History(tuple(self.events))

    async def recover(self):
        self.shop.start_late_group()
        await self.shop.repeat(partial(undo_drain, names=["b"], ordered=Ordered.pause), lambda: inf)
        await self.shop.repeat(partial(drain_groups, drained=["a"], options=DrainOptions(Ordered.pause)), lambda: inf)
        self.homes.remove("a")
        for node in sorted({"a-0", "a-1", "a-2"} - self.down):
            await self.cluster.kill(node)
        await self.shop.settle()


@checks(*MovingGroups.CLAUSES)
def test_a_drained_group_holds_nothing_whatever_interrupts_the_commands(seed, profile):
    witnesses = search(MovingGroups, seed, LONG_EXAMPLES if profile == "long" else EXAMPLES, steps=10)
    assert set(+witnesses) == set(MovingGroups.CLAUSES)
