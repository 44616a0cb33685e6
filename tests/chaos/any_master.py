"""The state machine `SyncMaster` with a wider choice: asynchronous masters, two producers, sends that do not wait, and odd peers."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import permutations

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import SEEDS, among
from property.sync_master import QUORUMS, SyncMaster
from trmq.errors import TrmqError
from trmq_lab.cluster import running
from trmq_lab.manual_group import ManualGroup
from trmq_lab.verbs.lasting import LastingFaults

DEPLOYMENTS = {
    "an asynchronous pair": {"groups": {"a": 1}, "sync": False},
    **{name: quorum | {"sync": True} for name, quorum in QUORUMS.items()},
    "two of three, never alone": {"groups": {"a": 2}, "sync": True, "enable_auto_in_sync_replicas": True, "min_in_sync_replicas": 2},
}
RUNNING = among(lambda self: self.group.running)
LINKS = among(lambda self: permutations(self.group.nodes, 2))


class AnyMaster(SyncMaster):
    check_clauses = None  # the teardown judges by all clauses
    lose_a_disk = None  # an asynchronous master has the only copy
    damage_a_file = None  # for the same reason

    @initialize(
        seed=SEEDS,
        deployment=st.sampled_from(list(DEPLOYMENTS)),
        flush=st.sampled_from(["ASYNC_FLUSH", "SYNC_FLUSH"]),
        consumer=st.booleans(),
    )
    def start(self, seed, deployment, flush, consumer):
        self.cluster = self.boot(seed, running(seed, flush=flush, **DEPLOYMENTS[deployment]))
        self.group = ManualGroup(self.cluster)
        self.lasting = LastingFaults(self.cluster)
        self.run(self.cluster.create_topic)
        if consumer:
            self.run(self.cluster.nursery.start, self.cluster.clients.consume, "consumer")

    # --- clients and strangers

    @rule(
        producer=st.sampled_from(["p0", "p1"]), count=st.integers(1, 6), size=st.integers(1, 201), wait=st.sampled_from([True, True, False])
    )
    def send_from(self, producer, count, size, wait):
        for _ in range(count):
            self.cluster.nursery.start_soon(partial(self.cluster.send, "x" * size, producer=producer, timeout=6, wait=wait))
            self.run(trio.sleep, 0.01)

    @precondition(lambda self: self.active_slaves())
    @rule(offset=st.integers(0, 10), queue_id=st.integers(0, 1))
    def pull_from_a_slave(self, offset, queue_id):
        self.run(self.ask_a_slave, self.cluster.probe.pull_from, offset, queue_id)

    @precondition(lambda self: self.active_slaves())
    @rule()
    def send_to_a_slave(self):
        self.run(self.ask_a_slave, self.cluster.probe.send_to)

    @precondition(lambda self: self.group.master in self.group.active)
    @rule()
    def report_beyond_the_log(self):
        async def lie(master):
            with suppress(OSError):  # the master may die during the connect
                stream = await self.cluster.dial_ha(master)
                await stream.send_all((self.cluster.logs[master].end + 200_000).to_bytes(8, "big"))

        self.run(lie, self.group.master)

    # --- faults

    @precondition(lambda self: self.group.running)
    @rule(node=RUNNING)
    def crash_the_system(self, node):
        self.cluster.os_crash(node)

    @precondition(lambda self: self.group.running)
    @rule(node=RUNNING, seconds=st.sampled_from([0.2, 4.0]))
    def stall_the_disk(self, node, seconds):
        """Each fsync takes so long, and so does one write in five."""
        self.lasting.hinder(node, "slow-disk")
        disk = self.cluster.world.host(node).disk
        disk.latency = lambda op, path: seconds if op == "sync" else 0.0
        disk.hold = lambda: seconds if disk.random.random() < 0.2 else 0.0

    @rule(link=LINKS, seconds=st.sampled_from([0.05, 0.5, 2.0]))
    def delay(self, link, seconds):
        self.lasting.partition(*link, "slow")
        self.cluster.slow[link] = seconds

    @rule(link=LINKS)
    def reset(self, link):
        self.cluster.world.net.reset(*link)

    @rule()
    def toggle_split_streams(self):
        self.cluster.world.net.split = not self.cluster.world.net.split

    async def recover(self):
        self.cluster.world.net.split = False
        for node in self.group.nodes:
            self.cluster.world.hosts[node].next_disk.hold = None
        await super().recover()

    # --- helpers

    def begin_sends(self, count):
        self.run(self.cluster.clients.producer)  # sends that begin together would each open one
        super().begin_sends(count)

    def active_slaves(self):
        return [node for node in self.group.active if node != self.group.master]

    async def ask_a_slave(self, ask, *arguments):
        with trio.move_on_after(1), suppress(TrmqError):
            await ask(self.active_slaves()[0], *arguments)
