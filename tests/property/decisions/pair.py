"""A master and its slave on the event queue of `trmq_lab.event_sim`: real logs, real frames, and a crash between any two events.

"a0" is the first master. A link that is held keeps its frames and reports until Hypothesis delivers or drops them.
"""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import SEEDS, Machine, among
from trmq_lab.event_sim.ending import SETTLE
from trmq_lab.event_sim.observer import common_prefix
from trmq_lab.event_sim.play import Player
from trmq_lab.event_sim.store import visible, walk
from trmq_lab.event_sim.world import MS, S
from trmq_lab.judging import CORES
from trmq_lab.scenario import Scenario, Step
from trmq_specs.ha_transfer import TailCompared
from trmq_specs.history import History, ReplicasIdle, TailTruncated

NODES = st.sampled_from(["a0", "a1"])
STOPS = st.sampled_from(["kill", "power", "close"])
EVENTS = st.integers(0, 12)
"""A send takes about ten events from the producer to its answer."""


class Pair(Machine):
    ALWAYS = {
        "No ack before the slave's write": ("P-ACK-1", "P-ACK-8"),
        "No consumer reads ahead of the slave": ("P-ACK-11",),
        "A slave's log is a copy of its master's": ("P-HA-1", "P-HA-2", "P-HA-3"),
        "A former master truncates only its own tail, and saves it": ("P-HA-9", "P-HA-11"),
    }
    IN_THE_END = {
        "No acknowledged message is lost while one promised copy is left": ("P-LOSS-1",),
        "Each send is answered in time": ("P-ACK-4",),
        "The slave catches up, also if it was the master": ("P-HA-5",),
    }
    CLAUSES = (*CORES, "P-HA-11")

    player = None

    @initialize(seed=SEEDS, mode=st.sampled_from(["sync-pair", "sync-pair", "async-pair"]), flush=st.sampled_from(["async", "sync"]))
    def start(self, seed, mode, flush):
        """The seed also decides the quorum and the sizes of the messages."""
        self.player = Player(Scenario(mode=mode, flush=flush, seed=seed, steps=()))
        self.world, self.group = self.player.world, self.player.groups["a"]
        self.world.masters_too, self.world.note = True, self.note
        for node in self.group.nodes:
            node.start()
        self.let_time_pass(20)
        self.send_and_wait(1)

    # --- the producer and the clock

    @rule(count=st.integers(1, 4), events=EVENTS)
    def send(self, count, events):
        self.do("send", count)
        self.run_events(events)

    @rule(count=st.integers(1, 10))
    def send_and_wait(self, count):
        self.do("send", count)
        self.let_time_pass(count + 10)

    @rule(events=EVENTS)
    def run_events(self, events):
        """A frame arrives, a sync ends, or a timer fires."""
        for _ in range(events):
            self.world.run(self.world.now + 5 * MS, stop=lambda: True)

    @rule(ms=st.sampled_from([5, 600, 3100]))
    def let_time_pass(self, ms):
        self.world.run(self.world.now + ms * MS)

    # --- the link

    @rule(source=NODES, sends=st.integers(0, 3))
    def hold(self, source, sends):
        self.do("cut-one-way", source, "a1" if source == "a0" else "a0")
        self.send_and_wait(sends)

    @precondition(lambda self: self.holding())
    @rule(pipe=among(lambda self: range(len(self.holding()))))
    def deliver_one(self, pipe):
        self.world.let_one_through(self.holding()[pipe])

    @precondition(lambda self: self.world.blocked)
    @rule()
    def release(self):
        self.do("heal")

    @rule()
    def drop_what_is_on_its_way(self):
        self.do("reset", "a0", "a1")

    # --- the brokers

    @rule(node=NODES, how=STOPS, events=EVENTS, restarts=st.booleans())
    def stop_during_a_send(self, node, how, events, restarts):
        self.send(2, events)
        self.do(how, node)
        if restarts:
            self.restart()

    @precondition(lambda self: not all(node.up for node in self.group.nodes))
    @rule()
    def restart(self):
        for node in self.group.nodes:
            self.do("start", node.name)

    @rule(shared=st.integers(0, 8), own=st.integers(0, 8), how=STOPS, newer=st.integers(0, 8), events=EVENTS)
    def fail_over(self, shared, own, how, newer, events):
        """The master stores messages that its slave never gets. It returns as a slave, after the new master has stored others."""
        former, (successor,) = self.group.master.name, (node.name for node in self.group.slaves())
        self.send_and_wait(shared)
        self.do("part", former, successor)
        self.send_and_wait(own)
        self.do(how, former)
        self.do("promote", successor)
        self.do("heal")
        self.send_and_wait(newer)
        self.restart()
        self.run_events(events)

    # --- helpers

    def do(self, verb, *args):
        self.player.do(Step(self.world.seconds, verb, tuple(map(str, args))))

    def note(self, event):
        self.world.history.append(event)
        if isinstance(event, TailTruncated):
            common = event.start + common_prefix(event.dropped, self.group.master.observer.raw(event.start, event.end))
            shared = sum(phy + size <= min(common, self.group.master.end) for phy, size, *_ in walk(event.dropped, event.start))
            self.world.history.append(TailCompared(event.node, shared, event.at))

    def holding(self):
        return [pipe for conn in self.world.conns for pipe in (conn.there, conn.back) if pipe.held]

    def heal(self):
        """The player's ending leaves out a slave that does not follow. A former master must follow if it shares a record."""
        if self.player is None:
            return
        self.player.end()
        master, (slave,) = self.group.master, self.group.slaves()
        if master.up and slave.up and slave.observer.own_tail and self.shares_a_record(slave):
            ends = {"the master": master.end, "the former master": slave.end, "their common part": slave.observe()}
            self.world.note(ReplicasIdle(SETTLE / S, self.group.name, ends, True, self.world.seconds))

    def shares_a_record(self, slave):
        start, data = visible(slave.disk)
        return any(phy + size <= slave.observe() for phy, size, *_ in walk(data, start)[:1])

    def history(self):
        return History(() if self.player is None else tuple(self.world.history))
