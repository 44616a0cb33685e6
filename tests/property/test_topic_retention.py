"""Three topics with rules of their own, in each deployment: what a rule keeps stays, and what it hides never returns.

The brokers' own time is 0, so each full file goes unless a rule holds it. `trmq spec show topic_retention` has the clauses.
"""

from __future__ import annotations

from contextlib import asynccontextmanager

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import SEEDS, SimulatedMachine, among
from trmq_lab.elections.servers import Servers
from trmq_lab.features.manual import ManualServers
from trmq_lab.features.plan import Plan
from trmq_lab.features.play import Run
from trmq_lab.features.topic_retention import CONFIG, FEATURE, PURGED, TOPICS, UNREAD, Keeper
from trmq_specs.clause import checks
from trmq_specs.elections import HEALS_S
from trmq_specs.history import History

DEPLOYMENTS = {
    "single": {"brokers": 1, "manual": True},
    "sync-pair": {"brokers": 2, "manual": True},
    "vote": {"brokers": 3},
    "controller": {"brokers": 2, "controllers": 1},
}
DURATIONS = st.sampled_from([0.3, 2.5])
SLOW_STEPS_MAX = 2
"""A step that waits for a whole group costs as much as ten others."""


@asynccontextmanager
async def running(plan):
    async with trio.open_nursery() as nursery:
        servers = (ManualServers if plan.manual else Servers)(plan, nursery, **CONFIG)
        assert await servers.whole(plan.patience_s), "the group did not start"
        run = Run(plan, servers, nursery)
        await run.clients.create_topic()
        yield run
        for name in servers.nodes:
            servers.world.hosts[name].crash()
        nursery.cancel_scope.cancel()


class TopicRetention(SimulatedMachine):
    ALWAYS = {
        "What a rule keeps stays readable": ("P-KEEP-1", "P-KEEP-2"),
        "What is purged or has expired never returns": ("P-KEEP-3", "P-KEEP-4"),
    }
    IN_THE_END = {"Old messages are hidden": ("P-KEEP-5",)}
    CLAUSES = FEATURE.clauses

    @initialize(seed=SEEDS, deployment=st.sampled_from(list(DEPLOYMENTS)), sync_flush=st.booleans())
    def start(self, seed, deployment, sync_flush):
        self.world = self.boot(seed, running(Plan(seed, **{"controllers": 0, **DEPLOYMENTS[deployment]}, sync_flush=sync_flush)))
        self.servers, self.keeper, self.slow_steps = self.world.servers, Keeper(self.world), 0
        self.run(self.keeper.create)
        for topic in TOPICS:
            self.send(topic, 1)

    # --- the application and its operator

    @rule(topic=st.sampled_from(TOPICS), count=st.sampled_from([1, 4]))
    def send(self, topic, count):
        for _ in range(count):
            self.run(self.keeper.send, topic, 1500)

    @rule(topic=st.sampled_from([PURGED, UNREAD]), lasts_s=st.sampled_from([1.0, 0.005]))
    def purge(self, topic, lasts_s):
        """The next step may come in its middle."""
        self.servers.nursery.start_soon(self.keeper.purge, topic)
        self.run(trio.sleep, lasts_s)

    @rule(count=st.sampled_from([1, 32]))
    def read(self, count):
        self.run(self.keeper.read, count)

    @rule(seconds=DURATIONS)
    def wait_and_look(self, seconds):
        self.run(trio.sleep, seconds)
        for topic in TOPICS:
            self.run(self.keeper.look, topic)

    @precondition(lambda self: self.slow_steps < SLOW_STEPS_MAX)
    @rule()
    def let_messages_expire(self):
        self.slow_steps += 1
        self.run(self.recover)

    # --- faults

    @rule(node=among(lambda self: self.servers.brokers), seconds=DURATIONS)
    def kill(self, node, seconds):
        self.servers.crash(node, "kill", seconds)

    @rule(node=among(lambda self: self.servers.brokers), seconds=DURATIONS)
    def isolate(self, node, seconds):
        self.world.faults.cut(node, seconds=seconds)

    @precondition(lambda self: len(self.servers.brokers) > 1 and self.slow_steps < SLOW_STEPS_MAX)
    @rule(node=among(lambda self: self.servers.brokers), kind=st.sampled_from(["power", "disk", "transfer"]))
    def fail_over(self, node, kind):
        """In a pair an operator promotes the slave."""
        self.slow_steps += 1
        self.run(self.world.faults._strike, kind, node, 0.3)

    # --- judging

    def history(self):
        assert not self.servers.failures, self.servers.failures
        return History(tuple(self.servers.events))

    async def recover(self):
        self.world.faults.heal()
        assert await self.servers.whole(4 * HEALS_S), "the group did not heal"
        await self.keeper.settle()


@checks(*FEATURE.clauses)
def test_a_topic_keeps_and_hides_what_its_rule_says(check_machine):
    check_machine(TopicRetention)
