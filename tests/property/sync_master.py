"""A SYNC_MASTER and its slaves: what SEND_OK promises, whatever fails.

Hypothesis plays the producer, the faults and the operator. The name server, the brokers and the clients are the shipped code, on simulated
hosts. "a0" is the first master, and "a1" and "a2" are its slaves.

The two tables of `SyncMaster` are the promises. Each names clauses of `specs/`; `trmq spec show P-ACK-8` prints one. The base class checks
`ALWAYS` after each step. Its teardown calls `recover`, and then checks `IN_THE_END`.
"""

from __future__ import annotations

from functools import partial
from itertools import permutations

import trio
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, consumes, initialize, precondition, rule

from property.machine import SEEDS, SimulatedMachine, among
from property.settings import HARMS, LASTING, SCRUBS, SETTINGS, WHENS
from trmq_lab.cluster import running
from trmq_lab.manual_group import ManualGroup
from trmq_lab.testbed.settings import scrubber_keys
from trmq_lab.verbs.damage import damage_and_wait
from trmq_lab.verbs.lasting import LastingFaults
from trmq_specs import CLUSTER

QUORUMS = {
    "a pair": {"groups": {"a": 1}},
    "a pair, never alone": {"groups": {"a": 1}, "min_in_sync_replicas": 2, "ha_max_gap_not_in_sync": 1500},
    "two of three": {"groups": {"a": 2}},
    "all three": {"groups": {"a": 2}, "in_sync_replicas": "all"},
    "three, else two": {"groups": {"a": 2}, "in_sync_replicas": "3", "enable_auto_in_sync_replicas": True, "min_in_sync_replicas": 2},
}
"""The copies that SEND_OK needs. "never alone" refuses sends without a slave in sync. "else two" asks for less while one slave is away."""
HAVE_A_SPARE_SLAVE = "two of three", "three, else two"
WINDOW = {"duplicate_window_keys": 1000, "duplicate_window_ms": 3_600_000}
"""A broker with a window remembers the keys of its latest messages, and answers a retry with the place of the first copy."""
PARTITIONS = st.sampled_from(["cut", "one-way", "reset", "slow"])
"""A cut holds bytes back until it is mended. A reset also breaks the connections."""
HINDRANCES = st.sampled_from(["pause", "slow-disk", "write-fails", "sync-fails"])
"""SIGSTOP; each fsync takes 4 s; the disk has no room; the next fsync fails, which stops the broker."""


class SyncMaster(SimulatedMachine):
    ALWAYS = {
        "No ack before the slave's write": ("P-ACK-1", "P-ACK-8"),
        "A master without enough slaves says so": ("P-ACK-5", "P-ACK-6", "P-ACK-9"),
        "No consumer reads ahead of the slaves": ("P-ACK-11",),
        "A slave's log is a copy of its master's": ("P-HA-1", "P-HA-2", "P-HA-3"),
        "With the broker's window, a retry is stored once": ("P-ONCE-1", "P-ONCE-2"),
    }
    IN_THE_END = {
        "No acknowledged message is lost while one promised copy is left": ("P-LOSS-1",),
        "Only a retry makes a duplicate": ("P-DUP-1",),
        "Each send is answered in time": ("P-ACK-4",),
        "The slaves catch up, and sends succeed again, also while a spare slave stays away": ("P-HA-5", "P-ACK-12", "P-ACK-17"),
        "The consumer gets every message": ("P-HIS-8",),
    }
    CLAUSES = (*CLUSTER, "P-DMG-3")  # the teardown also checks every other clause about clusters
    WINDOWS = (False, True)  # test_two_properties.py allows only one of them
    REPEATS = True
    """The producer marks what it sends again, as trmq's does. Otherwise it only retries, as Apache's do."""
    last_fault = None
    """The fault that one spare slave suffers at the end of the run, if any."""

    faults = Bundle("faults")

    @initialize(
        seed=SEEDS,
        quorum=st.sampled_from(list(QUORUMS)),
        flush=st.sampled_from(["ASYNC_FLUSH", "SYNC_FLUSH"]),
        window=among(lambda self: self.WINDOWS),
        consumer=st.booleans(),
        settings=SETTINGS,
        lasting=LASTING,
        scrubs=SCRUBS,
    )
    def start(self, seed, quorum, flush, window, consumer, settings=None, lasting=None, scrubs=False):
        keys = QUORUMS[quorum] | (WINDOW if window else {}) | (settings or {}) | (scrubber_keys(seed) if scrubs else {})
        self.damages_left = 2 if scrubs else 0
        self.cluster = self.boot(seed, running(seed, sync=True, flush=flush, **keys))
        self.group, self.lasting = ManualGroup(self.cluster), LastingFaults(self.cluster)
        self.has_lost_a_disk = False
        self.last_fault = lasting if quorum in HAVE_A_SPARE_SLAVE else None
        self.run(self.cluster.create_topic)
        self.run(partial(self.cluster.clients.producer, repeats=self.REPEATS))
        if consumer:
            self.run(self.cluster.nursery.start, self.cluster.clients.consume, "consumer")

    # --- the application

    @rule(count=st.integers(1, 4))
    def send(self, count):
        self.begin_sends(count)
        self.run(trio.sleep, 0.01)

    @precondition(lambda self: self.group.master in self.group.running)
    @rule(count=st.integers(1, 2), master_dies=st.booleans())
    def lose_an_ack(self, count, master_dies):
        """The master stores a message and answers, but the connection breaks. The producer cannot know, and sends the message again."""
        silence = self.lasting.partition(self.group.master, "producer", "one-way")
        self.send(count)
        if master_dies and self.group.master in self.group.running:
            self.cluster.kill(self.group.master)
        self.cluster.world.net.reset(self.group.master, "producer")
        self.lasting.mend(silence)
        self.run(trio.sleep, 0.01)

    @rule(seconds=st.sampled_from([0.05, 1, 4, 25]))
    def let_time_pass(self, seconds):
        self.run(trio.sleep, seconds)

    # --- faults

    @precondition(lambda self: self.group.running)
    @rule(node=among(lambda self: self.group.running), during_a_send=st.booleans())
    def crash(self, node, during_a_send):
        """kill -9: the page cache survives."""
        self.choose_moment(during_a_send)
        self.cluster.kill(node)

    @precondition(lambda self: self.group.running)
    @rule(node=among(lambda self: self.group.running), during_a_send=st.booleans())
    def cut_the_power(self, node, during_a_send):
        """Any part of the unflushed writes may be gone, and the peers notice nothing."""
        self.choose_moment(during_a_send)
        self.cluster.power(node)

    @precondition(lambda self: not self.has_lost_a_disk)
    @rule(node=among(lambda self: self.group.nodes), during_a_send=st.booleans())
    def lose_a_disk(self, node, during_a_send):
        self.has_lost_a_disk = True
        self.choose_moment(during_a_send)
        self.cluster.disk(node)

    @precondition(lambda self: self.damages_left and self.lasting.are_mended and self.group.is_whole())
    @rule(node=among(lambda self: self.group.nodes), harm=HARMS, when=WHENS)
    def damage_a_file(self, node, harm, when):
        """A file changes, shrinks or vanishes. The step lasts until the group has mended it, and sends go on meanwhile."""
        self.damages_left -= 1
        self.send(3)
        self.run(damage_and_wait, self.group, node, harm, when, partial(self.begin_sends, 2))

    @rule(target=faults, link=among(lambda self: permutations([*self.group.nodes, "producer"], 2)), how=PARTITIONS)
    def partition(self, link, how):
        return self.lasting.partition(*link, how)

    @precondition(lambda self: self.group.active)
    @rule(target=faults, node=among(lambda self: self.group.active), how=HINDRANCES)
    def hinder(self, node, how):
        return self.lasting.hinder(node, how)

    @rule(fault=consumes(faults))
    def mend(self, fault):
        self.lasting.mend(fault)

    # --- the operator

    @precondition(lambda self: self.group.active)
    @rule(node=among(lambda self: self.group.active))
    def stop(self, node):
        self.run(self.cluster.close, node)

    @precondition(lambda self: self.group.stopped)
    @rule(node=among(lambda self: self.group.stopped))
    def restart(self, node):
        self.run(self.group.start, node)

    @precondition(lambda self: self.group.master in self.group.stopped and not self.group.has_another_history(self.group.longest_slave()))
    @rule()
    def promote(self):
        self.run(self.group.promote, self.group.longest_slave())

    async def recover(self):
        self.lasting.mend_all()
        await trio.sleep(8)  # pending sends end, and a broker whose flush has failed stops
        await self.group.start_all()
        await trio.sleep(12)  # a former master truncates its log
        await self.group.promote_a_slave_that_is_ahead()
        if not self.group.needs_repair():
            await self.cluster.clients.send_until_ok()
            if self.last_fault:
                await self.cluster.settle(16)  # P-ACK-12 and P-HA-5 judge the faults so far
                await self.lasting.outlast(self.cluster.random.choice(self.group.slaves), self.last_fault)
                await self.group.start_all()
        await self.cluster.settle(16)
        await self.cluster.finish()

    # --- helpers

    def begin_sends(self, count):
        for size in self.cluster.random.choices([1, 900], k=count):
            self.cluster.nursery.start_soon(partial(self.cluster.send, "x" * size, timeout=6))

    def choose_moment(self, during_a_send):
        """Begin two sends, and stop time while they are on their way. From the producer to the slave and back takes about 0.5 ms."""
        if during_a_send:
            self.begin_sends(2)
            self.run(trio.sleep, self.cluster.random.random() * 0.0008)
            self.cluster.look(self.group.running)  # the fault may destroy records that a slave goes on serving

    def history(self):
        self.cluster.look(self.group.running)
        return self.cluster.history()
