"""The decisions of a broker group that elects its master, by a vote or through a controller, on the event queue of `election_sim`.

Each step ends with `then`, which says how far the group runs on: some single events, some seconds, or to a moment such as "a vote".
So the next fault can strike just after that vote, and at the broker that gave it. Each fault ends by itself, or at `mend`.
"""

from __future__ import annotations

from contextlib import ExitStack
from itertools import count

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.failover_drills import drill, links_of, outlast_a_minority
from property.machine import SEEDS, Machine
from trmq_lab.coverage_goals import FAILOVER_MOMENTS
from trmq_lab.election_sim import retries
from trmq_lab.election_sim.faults import Faults
from trmq_lab.election_sim.group import Group
from trmq_lab.election_sim.play import END_S, EVENTS_MAX, settle
from trmq_lab.election_sim.window import without_trio
from trmq_lab.election_sim.world import Task, World
from trmq_lab.event_sim import world as events
from trmq_lab.testbed.plan import Plan
from trmq_specs import ELECTIONS
from trmq_specs.history import History

SERVERS = st.sampled_from(["the master", "the last to act", "n0", "n1", "n2", "the last server", "the master"])
"""The last server is the controller, if there is one."""
THEN = st.sampled_from([0.1, 0, 2, 6, *FAILOVER_MOMENTS, "a join", "a new master", 1.5, 4.0])
"""An integer counts events, and a float seconds."""
DURATIONS = st.sampled_from([0.05, 0.3, 1.2, 3.0, 8.0])
FATES = {"lost": (), "held": (0.3,), "held for long": (2.5,), "repeated": (0.0, 0.05, 1.5)}
CLAUSES = tuple(id for id in ELECTIONS if id not in ("P-EL-12", "P-LCK-4"))
"""The simulator has no tables and no locks."""


class FailoverGroup(Machine):
    ALWAYS = {
        "An epoch has one master": ("P-EL-1", "P-EL-2"),
        "A deposed master acknowledges nothing": ("P-EL-9",),
        "No ack before every possible next master has the message": ("P-EL-6", "P-EL-7", "P-EL-16"),
        "A voting master commits only what no election can take back": ("P-EL-17",),
        "A new master comes from the SyncStateSet": ("P-EL-8",),
        "A slave truncates its diverged tail, and nothing else": ("P-EL-3", "P-EL-13"),
    }
    IN_THE_END = {
        "What was acknowledged or read survives the failovers": ("P-EL-4", "P-EL-5", "P-EL-11"),
        "The group heals without an operator": ("P-EL-10",),
        "It changes its master when it must, and only then": ("P-EL-14", "P-EL-15"),
        "A sound majority serves, whatever the others suffer": ("P-EL-18",),
    }
    CLAUSES = CLAUSES + retries.CLAUSES

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.patches = ExitStack()

    @initialize(
        seed=SEEDS,
        controllers=st.sampled_from([0, 1]),
        brokers=st.sampled_from([3, 3, 3, 3, 2, 5]),
        flush=st.sampled_from(["sync", "async", "sync", "async, reckless"]),
        delays=st.sampled_from([(0.002, 0.005), (0.0002, 0.04), (0.02, 0.0005)]),
        preferred=st.sampled_from([False] * 7 + [True]),
        then=st.sampled_from([1.0, "a join", "a new master", 6]),
    )
    def start(self, seed, controllers, brokers, flush, delays, preferred, then):
        """In a reckless run, power cuts come together with other faults. The group may then lose records, but it must heal."""
        self.world = World(Plan(seed, brokers, controllers, flush == "sync", *delays, reckless="reckless" in flush, preferred=preferred))
        self.world.unreliable = 0.0
        self.patches.enter_context(without_trio(self.world.clock))
        self.group, self.host = Group(self.world), events.Machine("faults", 10)
        self.faults = Faults(self.group, self.host)
        self.last_to_act = self.group.brokers["n0"]
        for server in self.group.servers:
            server.start()
        self.go_on(then)

    # --- the producer and the operator

    @rule(then=THEN)
    def send(self, then):
        """To each broker that takes itself for the master. Most faults send too, so that they find a record on its way."""
        self.group.produce()
        self.go_on(then)

    @rule(heir=st.sampled_from(["n0", "n1", "n2"]), then=THEN)
    def transfer(self, heir, then):
        self.faults.transfer(self.server(heir))
        self.send(then)

    # --- single messages

    @rule(fate=st.sampled_from(list(FATES)), then=THEN)
    def strike_the_next_message(self, fate, then):
        """One of the vote, or a notice of the controller. The others use connections, which `cut_a_link` holds up."""
        self.world.fate = FATES[fate]
        self.go_on(then)

    @rule(sender=SERVERS, to=SERVERS, seconds=DURATIONS, then=THEN)
    def cut_a_link(self, sender, to, seconds, then):
        self.faults.cut(self.server(sender), {(self.server(sender).name, self.server(to).name)}, seconds)
        self.send(then)

    # --- faults

    @rule(server=SERVERS, how=st.sampled_from(["kill", "power", "kill", "blackout"]), seconds=DURATIONS, then=THEN)
    def crash(self, server, how, seconds, then):
        """If the group survives a fault only alone, the step waits until the group is whole, before and after."""
        self.play(self.faults.strike(how, self.server(server), seconds))
        self.go_on(then)

    @precondition(lambda self: not self.world.plan.reckless)
    @rule(broker=st.sampled_from(["the master", "n0", "n1", "n2"]), master_dies=st.booleans(), then=THEN)
    def lose_a_disk(self, broker, master_dies, then):
        """If the master dies too, a wiped voter must vote before it has a log."""
        master = self.server("the master")
        self.last_to_act = self.broker(self.server(broker))
        self.play(self.faults.strike("disk", self.last_to_act, 0.05))
        if master_dies:
            self.play(self.faults.strike("kill", master, 0.3))
        self.go_on(then)

    @rule(server=SERVERS, how=st.sampled_from(["isolate", "pause", "reset", "slow"]), seconds=DURATIONS, then=THEN)
    def hinder(self, server, how, seconds, then):
        self.play(self.faults.strike(how, self.server(server), seconds))
        self.send(then)

    @rule(what=st.sampled_from(["the HA port", "all disks"]), seconds=DURATIONS, then=THEN)
    def hinder_commits(self, what, seconds, then):
        if what == "the HA port":
            self.faults.block_ha_port(self.broker(self.server("the master")), seconds)
        else:
            self.faults.slow_down_disks(2.0, seconds)
        self.send(then)

    @rule(then=THEN)
    def mend(self, then):
        self.faults.heal()
        self.go_on(then)

    # --- compound steps

    @rule(times=st.sampled_from([1, 2, 3]), dies=st.booleans(), serves=st.sampled_from([0, 6, 12, 0.1]), then=THEN)
    def depose(self, times, dies, serves, then):
        """Each master in turn is cut off with a record that only it has. So the logs get tails of different epochs."""
        for _ in range(times):
            master = self.server("the master")
            self.faults.heal()
            self.faults.cut(master, links_of(master, self.group.servers), 0.1 if dies else 4.0)
            self.group.produce()
            if dies:
                self.go_on(0.05)
                self.play(self.faults.strike("kill", master, 0.2))
            self.go_on("a new master")
            self.send(serves)
        self.go_on(then)

    @precondition(lambda self: self.group.controller)
    @rule(
        change=st.sampled_from(["leaves", "joins", "joins a lone master"]),
        holds=st.sampled_from(["the proposal", "the answer"]),
        seconds=DURATIONS,
        then=THEN,
    )
    def hold_up_a_change_of_the_set(self, change, holds, seconds, then):
        """A slave leaves the set, or joins it again. The master does not learn whether the controller agrees, and then loses the slave."""
        master = self.server("the master")
        slave, *others = (node for node in self.group.brokers.values() if node is not master)
        self.faults.heal()
        self.part(master, slave, seconds if change == "leaves" else 0.1)
        for other in others if change == "joins a lone master" else ():
            self.part(master, other, seconds)
        if change != "leaves":
            self.go_on("a join")
        if holds == "the answer":
            self.go_on("a change at the controller")
        self.faults.cut(master, {(master.name, "c") if holds == "the proposal" else ("c", master.name)}, seconds)
        self.send(0.1)
        self.part(master, slave, seconds)
        self.send(then)

    # --- the end

    def heal(self):
        self.world.fate = None
        self.play(self.recover())
        self.group.look()
        self.group.list_queues()

    async def recover(self):
        plan = self.world.plan
        if plan.brokers >= 3 and self.world.random() < 0.5:
            await outlast_a_minority(self.group, self.faults)
        if await settle(self.group, self.faults) and plan.brokers >= 3 and not plan.preferred:
            await drill(self.group, self.faults)

    def history(self):
        return History(tuple(self.world.history))

    def teardown(self):
        with self.patches:
            if hasattr(self, "world"):
                super().teardown()

    # --- helpers

    def play(self, coroutine):
        world, results = self.world, []

        async def to_its_end():
            results.append(await coroutine)

        Task(world, self.host, to_its_end())
        if not results:
            self.run(END_S, lambda: results)
        return results[0]

    def run(self, seconds, until=lambda: False):
        world = self.world
        world.run(world.now + int(seconds * events.S), lambda: until() or world.events > EVENTS_MAX)
        assert world.events <= EVENTS_MAX, "the servers are busy without end"

    def go_on(self, then):
        if isinstance(then, str):
            _, self.last_to_act = self.play(self.faults.until((then,))) or (then, self.last_to_act)
        elif isinstance(then, float):
            self.run(then)
        elif then:
            done = count(1)
            self.run(1.0, lambda: next(done) == then)

    def part(self, master, slave, seconds):
        """Both notice it at once."""
        self.faults.cut(slave, links_of(slave, [master]), seconds)
        for conn in self.world.between(master.name, slave.name):
            self.world.break_off(conn)

    def server(self, name):
        group = self.group
        if name == "the master":
            return next(iter(group.masters()), self.last_to_act)
        if name == "the last to act":
            return self.last_to_act
        return group.brokers.get(name) or (group.controller if name == "the last server" else None) or group.servers[-1]

    def broker(self, server):
        return self.group.brokers.get(server.name, self.group.brokers["n0"])
