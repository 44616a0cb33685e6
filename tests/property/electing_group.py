"""A group that elects its master, by a vote or through a controller: a failover loses nothing that was acknowledged.

A bare client sends to any broker that takes itself for the master, also a deposed one. A reader follows each broker's queue. The brokers
are "b0" to "b2", and the controller is "c0". `trmq spec show elections` says which faults a group survives.
"""

from __future__ import annotations

from itertools import permutations
from math import inf

import attrs
import trio
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, consumes, initialize, multiple, precondition, rule

from property.machine import SEEDS, SimulatedMachine, among, held
from property.settings import HARMS, LASTING, SCRUBS, SETTINGS, WHENS
from simulated.broker.secured import PROTECTED, ROOT, SECURED
from trmq.replica.standing.replica_state import Condition
from trmq_lab.coverage_goals import SHELL_MOMENTS
from trmq_lab.elections import story
from trmq_lab.features.play import Feature, Run, started
from trmq_lab.group_clients.clients import id_of
from trmq_lab.group_clients.locks import Members
from trmq_lab.group_clients.tables import Operator
from trmq_lab.testbed.damage import damage_any_file
from trmq_lab.testbed.plan import DAMAGE, REBOOT_S, Plan
from trmq_specs.clause import Verdict
from trmq_specs.elections import HEALS_S, MajorityServed, WholeAwaited
from trmq_specs.history import History, RecordRead

CLUSTER_INIT = SECURED | PROTECTED | {"bind_replies_to_user": True}
"""The keys about users that `trmq cluster init` writes."""
DURATIONS = st.sampled_from([0.3, 2.5, 6.0])
SOLE_FAULTS_MAX = 2
"""A fault that must be the only one waits for a whole failover, which costs as much as ten other steps."""


class ElectingGroup(SimulatedMachine):
    ALWAYS = {
        "An epoch has one master": ("P-EL-1", "P-EL-2"),
        "A deposed master acknowledges nothing": ("P-EL-9",),
        "No ack before every possible next master has the message": ("P-EL-6", "P-EL-7"),
        "A new master comes from the SyncStateSet": ("P-EL-8",),
        "Logs with the same epoch are equal": ("P-EL-3",),
    }
    IN_THE_END = {
        "What was acknowledged or read survives the failovers, unaltered": ("P-EL-4", "P-EL-5", "P-DMG-1"),
        "Topics, offsets and locks survive them too": ("P-EL-12", "P-LCK-4"),
        "With the broker's window, a retry is stored once, also at the next master": ("P-ONCE-1",),
        "The group heals without an operator, and mends damaged files": ("P-EL-10", "P-DMG-3"),
        "Consumers get every message": ("P-EL-11", "P-HEAL-1", "P-HEAL-2"),
        "Two brokers serve while the third stays dead, cut off, paused or slow": ("P-EL-18",),
    }
    CLAUSES = story.CLAUSES  # all clauses about elections judge the whole run too

    unanswered = Bundle("unanswered")

    @initialize(
        seed=SEEDS,
        mode=st.sampled_from(["vote", "controller"]),
        brokers=st.sampled_from([3, 2]),
        sync_flush=st.booleans(),
        window=st.booleans(),
        applications=st.booleans(),
        settings=SETTINGS,
        as_cluster_init=st.sampled_from([False, False, True]),
        lasting=LASTING,
        scrubs=SCRUBS,
    )
    def start(
        self, seed, mode, brokers, sync_flush, window, applications, settings=None, as_cluster_init=False, lasting=None, scrubs=False
    ):
        if as_cluster_init:
            mode = "vote"
            brokers = 3
            sync_flush = True
        plan = Plan(seed, brokers, controllers=int(mode == "controller"), sync_flush=sync_flush, window=window, applications=applications)
        plan = attrs.evolve(plan, kinds=(DAMAGE,) * scrubs)
        keys = (settings or {}) | (CLUSTER_INIT if as_cluster_init else {})
        feature = Feature(story.finish, page=None, config=keys, credentials=ROOT if as_cluster_init else None)
        stage = self.boot(seed, started({"machine": feature}, plan))
        self.has_users = as_cluster_init
        self.lasting = lasting
        self.group = Run(stage, "machine", [], stage.bed.nursery)
        self.servers, self.clients, self.faults = self.group.servers, self.group.clients, self.group.faults
        self.sole_faults = 0
        self.has_joined = False
        self.last_body = None
        self.in_background = self.servers.nursery.start_soon
        for node in self.servers.brokers:
            self.in_background(self.clients.keep_reading, node)
        if applications:  # trmq's own producer and consumer, which find the master through the name server
            self.run(self.servers.nursery.start, self.clients.run_applications)

    # --- the application

    @precondition(lambda self: self.servers.serving)
    @rule(node=among(lambda self: self.servers.masters() or self.servers.serving), size=st.sampled_from([0, 1500]))
    def send(self, node, size):
        self.last_body = self.clients.new_body(size)
        self.in_background(self.clients.send, node, self.last_body)
        self.run(trio.sleep, 0.02)

    @precondition(lambda self: self.servers.masters())
    @rule(target=unanswered)
    def lose_an_ack(self):
        """The master stores a message and answers, but the connection breaks."""
        master, body = self.servers.masters()[0], self.clients.new_body()
        self.servers.world.net.drop_after(master, "client", 1)
        return multiple() if self.run(self.clients.send, master, body) else body

    @precondition(lambda self: self.servers.masters())
    @rule(body=consumes(unanswered))
    def send_again(self, body):
        self.run(self.clients.send, self.servers.masters()[0], body)

    @precondition(lambda self: not self.has_joined)
    @rule()
    def join(self):
        """A consumer like Java's, two rivals for each lock of an orderly group, and an operator who changes topics and offsets."""
        self.has_joined = True
        if not self.has_users:  # that consumer cannot sign
            self.group.start_consumer(poll_s=3.0, handle_s=0.5)
        self.in_background(Members(self.servers, self.clients).keep_competing)
        self.in_background(Operator(self.servers, self.clients).keep_changing)

    @rule(seconds=st.sampled_from([0.1, 1, 3]))
    def let_time_pass(self, seconds):
        self.run(trio.sleep, seconds)

    # --- faults: each strikes during a send, and ends by itself. Of two on one link or node, the shorter ends both.

    @precondition(lambda self: self.running_nodes())
    @rule(node=among(lambda self: self.running_nodes()), down_s=DURATIONS)
    def crash(self, node, down_s):
        self.await_a_send()
        self.servers.crash(node, "kill", down_s)

    @precondition(lambda self: self.servers.masters())
    @rule(event=st.sampled_from(SHELL_MOMENTS), down_s=DURATIONS)
    def crash_in_a_failover(self, event, down_s):
        """The master is cut off and returns with a tail. Whoever has just taken this step of the failover is killed."""
        self.isolate(self.servers.masters()[0], 2.5)
        if (node := self.run(self.faults.wait_for, [event], 5.0)) in self.running_nodes():
            self.servers.crash(node, "kill", down_s)

    @precondition(lambda self: self.running_nodes() and self.sole_faults < SOLE_FAULTS_MAX)
    @rule(node=among(lambda self: self.running_nodes()))
    def cut_the_power(self, node):
        """Under ASYNC_FLUSH a broker's power cut must be the only fault. So the step waits until the group is whole, before and after."""
        if node in self.servers.brokers and not self.servers.plan.sync_flush:
            self.strike_alone(node, "power")
        else:
            if self.servers.mending:
                self.run(self.faults.mend)
            self.await_a_send()
            self.servers.crash(node, "power", REBOOT_S)

    @precondition(lambda self: self.sole_faults < SOLE_FAULTS_MAX)
    @rule(node=among(lambda self: self.servers.brokers))
    def lose_a_disk(self, node):
        """The broker returns empty. Under a controller this must be the only fault too, so the step waits in the same way."""
        self.strike_alone(node, "disk")

    @precondition(lambda self: DAMAGE in self.servers.plan.kinds and self.sole_faults < SOLE_FAULTS_MAX)
    @rule(node=among(lambda self: self.servers.brokers), harm=HARMS, when=WHENS)
    def damage_a_file(self, node, harm, when):
        """It strikes a whole group. Other faults may come before the repair, but a power cut or a lost disk waits for it."""
        self.sole_faults += 1
        self.run(damage_any_file, self.faults, node, harm, when, 0.3)

    @precondition(lambda self: self.running_nodes())
    @rule(node=among(lambda self: self.running_nodes()), seconds=DURATIONS)
    def pause(self, node, seconds):
        self.await_a_send()
        self.faults.pause(node, seconds)

    @rule(node=among(lambda self: self.servers.masters() or self.servers.brokers), seconds=DURATIONS)
    def isolate(self, node, seconds):
        """The client still reaches it."""
        self.await_a_send()
        self.faults.cut(node, seconds=seconds)

    @rule(link=among(lambda self: permutations(self.servers.nodes, 2)), seconds=DURATIONS, one_way=st.booleans())
    def partition(self, link, seconds, one_way):
        self.await_a_send()
        self.faults.cut(*link, seconds=seconds, one_way=one_way)

    @precondition(lambda self: self.servers.serving)
    @rule(node=among(lambda self: self.servers.serving))
    def promote(self, node):
        """An operator asks for this broker as the master: `trmq ha transfer`."""
        self.await_a_send()
        self.in_background(self.faults.transfer, node)

    async def recover(self):
        if DAMAGE in self.servers.plan.kinds and not self.sole_faults:  # few examples draw `damage_a_file`
            await self.faults.strike(DAMAGE, self.faults.rng.choice(self.servers.brokers), 0.3)
        await self.faults.mend()
        if self.servers.plan.window and self.last_body:  # few examples draw both `lose_an_ack` and `send_again`
            for master in self.servers.masters()[:1]:
                await self.clients.send(master, self.last_body)
        if self.lasting and len(self.servers.brokers) > 2:
            await self.outlast_one_broker(self.lasting)
        await story.finish(self.group)

    async def outlast_one_broker(self, fault):
        """All faults end, but one broker gets a new one that stays. It is the master in two of three examples."""
        servers = self.servers
        rng = servers.world.rng("minority")
        node = rng.choice(servers.masters()[:1] * 3 + list(servers.brokers))
        self.faults.heal()
        await trio.sleep(0.1)  # a broker that was down starts
        voters = {} if servers.controllers else servers.serving
        unready = frozenset(name for name, voter in voters.items() if voter.replica.holds(Condition.REBOOTED))
        slow_links = {link: rng.choice((0.1, 2.0)) for link in permutations(servers.nodes, 2) if node in link and fault == "slow"}
        servers.bed.slow |= slow_links
        if fault == "dead":
            servers.crash(node, "kill", inf)
        elif fault == "cut off":
            self.faults.cut(node)
        elif fault == "paused":
            self.faults.pause(node)
        began = trio.current_time()
        with trio.move_on_after(HEALS_S) as patience:
            await self.send_until_delivered([other for other in servers.brokers if other != node or fault == "slow"])
        seconds = inf if patience.cancelled_caught else trio.current_time() - began
        servers.events.append(MajorityServed(frozenset({node}), fault, began, seconds, unready))
        for link in slow_links:
            del servers.bed.slow[link]

    async def send_until_delivered(self, nodes):
        """Send to the master among these nodes, until a reader in the background has got an acknowledged message."""
        first_event, acknowledged = len(self.servers.events), set()
        while not any(isinstance(one, RecordRead) and one.id in acknowledged for one in self.servers.events[first_event:]):
            for master in (node for node in self.servers.masters() if node in nodes):
                if await self.clients.send(master, body := self.clients.new_body()):
                    acknowledged.add(id_of(body))
            await trio.sleep(0.5)

    # --- helpers

    def await_a_send(self):
        self.clients.send_soon()
        self.run(trio.sleep, self.servers.world.rng(f"moment {trio.current_time()}").random() * 0.004)

    def strike_alone(self, node, how):
        self.sole_faults += 1
        down_s = REBOOT_S if how == "power" and self.servers.plan.mode == "vote" else 1.0  # only this case has a minimum
        awaited = WholeAwaited(self.run(self.faults.strike_alone, node, how, down_s))
        held(Verdict().judge(History((awaited,)), ["P-EL-10"]))

    def running_nodes(self):
        return [node for node in self.servers.nodes if self.servers.world.is_up(node)]

    def history(self):
        assert not self.servers.failures, f"a server has failed: {self.servers.failures[0]}"
        self.servers.look()
        return History(tuple(self.servers.events))
