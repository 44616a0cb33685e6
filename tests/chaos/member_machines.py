"""State machines of one consumer group whose brokers fail. Each fault ends within its rule, so only the members' state carries over."""

from __future__ import annotations

from itertools import count, product

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import SEEDS, SimulatedMachine, among
from trmq.client.consume.queue_locks import RENEWAL
from trmq.message import MessageQueue
from trmq_lab import members
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import running
from trmq_lab.verbs.lasting import LastingFaults
from trmq_specs import CLUSTER
from trmq_specs.checker import check
from trmq_specs.history import FaultBegan, FaultsHealed, QueuesLocked

MEMBERS_MAX = 3
OPTIONS = {"late1": {"delay_level": 1}, "late2": {"delay_level": 2}, "here": {"queue": MessageQueue(TOPIC, "a", 0)}}
"""How a message with this body is sent. Handlers fail at first with "bad", and take nearly a lock's time for "slow"."""
BODIES = st.runner().flatmap(lambda self: st.lists(st.sampled_from(self.KINDS), min_size=1, max_size=11).map(" ".join))
MEANWHILE = st.just("") | BODIES
HANDLERS = {"takes_s": st.sampled_from([0.0, 0.05, 0.4]), "failures": st.integers(1, 2), "workers": st.sampled_from([1, 3])}
FIRST_MEMBER = st.tuples(*HANDLERS.values())
MEMBER = among(lambda self: self.members)
LASTS_S = st.sampled_from([0.1, 3.0, 12.0, 40.0])
ROLES = st.sampled_from(["master", "slave"])


class Members(SimulatedMachine):
    """Members join and leave, and messages flow."""

    CLAUSES = CLUSTER
    KINDS = ("x", "x", "x", "bad", *OPTIONS)
    ENDINGS = ("leave", "kill", "power")
    QUIET_S = 330
    """Enough time to detect a silent machine and to deliver the latest retry."""

    check_clauses = None  # the teardown judges by all clauses

    def begin(self, seed, groups, queues, orderly, first, **config):
        self.cluster = self.boot(seed, running(seed, groups, **config))
        self.orderly = orderly
        self.members = {}
        self.numbers = count(1)
        self.run(members.make_topic, self.cluster, queues)
        self.join(*first)

    @precondition(lambda self: len(self.members) < MEMBERS_MAX)
    @rule(**HANDLERS)
    def join(self, takes_s, failures, workers):
        self.run(self.add_member, failures, takes_s=takes_s, workers=workers)

    @precondition(lambda self: len(self.members) > 1)
    @rule(member=MEMBER, how=among(lambda self: self.ENDINGS))
    def leave(self, member, how):
        leaving = self.members.pop(member)
        if how == "leave":
            self.run(leaving.leave)
        else:
            getattr(leaving, how)()

    @rule(bodies=BODIES)
    def send(self, bodies):
        for body in bodies.split():
            self.run(self.cluster.send, body.rstrip("12"), timeout=4, **OPTIONS.get(body, {}))

    @rule(seconds=st.sampled_from([0.05, 1.0, 4.0, 12.0, 25.0]))
    def let_time_pass(self, seconds):
        self.run(trio.sleep, seconds)

    async def recover(self):
        await trio.sleep(self.QUIET_S)
        await members.end(self.cluster)
        assert not check(self.history()).violations

    async def add_member(self, failures, **options):
        def succeeds(message):
            return not message.body.startswith(b"bad") or message.reconsume_times >= failures

        name = f"c{next(self.numbers)}"
        with trio.move_on_after(40):
            self.members[name] = await members.join(self.cluster, name, good=succeeds, orderly=self.orderly, **options)

    def stop_broker(self, node, how):
        if how == "close":
            self.run(self.cluster.close, node)
        else:
            getattr(self.cluster, how)(node)

    def history(self):
        return self.cluster.history()


class MembersOfMasters(Members):
    """Masters restart, and links are slow."""

    @initialize(
        seed=SEEDS,
        groups=st.sampled_from([{"a": 0}, {"a": 0, "b": 0}, {"a": 1}]),
        queues=st.integers(1, 3),
        orderly=st.booleans(),
        first=FIRST_MEMBER,
    )
    def start(self, seed, groups, queues, orderly, first):
        self.begin(seed, groups, queues, orderly, first, sync=groups["a"] > 0)

    @rule(
        node=among(lambda self: self.cluster.masters.values()),
        how=st.sampled_from(["close", "kill"]),
        seconds=st.sampled_from([0.1, 3.0, 20.0]),
    )
    def restart(self, node, how, seconds):
        self.stop_broker(node, how)
        self.let_time_pass(seconds)
        self.run(self.cluster.start_broker, node)
        self.let_time_pass(1)

    @rule(link=st.sampled_from(list(product(["a0", "c1", "c2"], repeat=2))), seconds=st.sampled_from([0.2, 1.5, 6.0]))
    def delay(self, link, seconds):
        self.cluster.slow[link] = seconds
        self.let_time_pass(3)
        self.cluster.slow.clear()


class OrderlyMembers(Members):
    """Queues change hands while a handler has their message, and brokers fall silent: all but one, or the only one."""

    KINDS = ("x", "x", "x", "x", "slow")
    ENDINGS = ("leave",)
    QUIET_S = 600

    @initialize(seed=SEEDS, masters=st.sampled_from([1, 2, 5]), queues=st.integers(1, 2), first=FIRST_MEMBER)
    def start(self, seed, masters, queues, first):
        self.begin(seed, dict.fromkeys("abcde"[:masters], 0), queues, orderly=True, first=first)
        self.slow_messages = 0

    @rule(bodies=BODIES)
    def send(self, bodies):
        self.slow_messages += bodies.count("slow")
        super().send(bodies)

    @rule(busy=among(lambda self: self.cluster.groups), before_a_renewal=st.booleans(), seconds=st.sampled_from([3.0, 6.0, 20.0]))
    def silence(self, busy, before_a_renewal, seconds):
        """Meanwhile one queue of the group `busy` gets messages."""
        cluster = self.cluster
        if before_a_renewal:
            renewed = next((event.at for event in reversed(cluster.events) if isinstance(event, QueuesLocked)), 0.0)
            self.let_time_pass(max(0.0, renewed + RENEWAL - 1 - trio.current_time()))
        for group in [one for one in cluster.groups if one != busy] or [busy]:
            cluster.world.net.clog(f"{group}0")
            cluster.note(FaultBegan(f"{group}0", "clog", trio.current_time()))
        over = trio.current_time() + seconds
        while trio.current_time() < over:
            self.run(cluster.send, queue=MessageQueue(TOPIC, busy, 0), timeout=1)
            self.let_time_pass(0.3)
        cluster.heal()
        cluster.note(FaultsHealed(trio.current_time()))

    async def recover(self):
        self.QUIET_S = max(self.QUIET_S, 120 + self.slow_messages * members.SLOW_S)  # all may wait in one queue
        await super().recover()


class MembersOfAPair(Members):
    """The master or its slave dies, is paused or is cut off, or they change places. `meanwhile` is sent before the fault ends."""

    @initialize(
        seed=SEEDS,
        sync=st.booleans(),
        flush=st.sampled_from(["ASYNC_FLUSH", "SYNC_FLUSH"]),
        queues=st.integers(1, 3),
        orderly=st.booleans(),
        first=FIRST_MEMBER,
    )
    def start(self, seed, sync, flush, queues, orderly, first):
        self.begin(seed, {"a": 1}, queues, orderly, first, sync=sync, flush=flush)
        self.lasting = LastingFaults(self.cluster)

    @rule(role=ROLES, how=st.sampled_from(["close", "kill", "os_crash", "power"]), seconds=LASTS_S, meanwhile=MEANWHILE)
    def restart(self, role, how, seconds, meanwhile):
        node = self.node(role)
        self.stop_broker(node, how)
        self.linger(seconds, meanwhile)
        self.run(self.cluster.start_broker, node, broker_id=0 if role == "master" else 1)
        copy = self.cluster.logs[self.node("slave")]
        if role == "master" and copy.common(self.cluster.logs[node]) < copy.end:  # the slave has the lost records: an operator promotes it
            self.stop_broker(node, "close")
            self.change_places(seconds, meanwhile)
        self.let_time_pass(1)

    @rule(how=st.sampled_from(["close", "kill", "power", "disk"]), after_s=LASTS_S, seconds=LASTS_S, meanwhile=MEANWHILE)
    def replace_the_master(self, how, after_s, seconds, meanwhile):
        self.stop_broker(self.node("master"), how)
        self.let_time_pass(after_s)
        self.change_places(seconds, meanwhile)
        self.let_time_pass(1)

    @rule(role=ROLES, seconds=LASTS_S, meanwhile=MEANWHILE)
    def pause(self, role, seconds, meanwhile):
        self.cluster.pause(self.node(role))
        self.linger(seconds, meanwhile)
        self.cluster.resume(self.node(role))

    @rule(peer=among(lambda self: ["slave", *self.members]), how=st.sampled_from(["cut", "one-way"]), seconds=LASTS_S, meanwhile=MEANWHILE)
    def cut_from_the_master(self, peer, how, seconds, meanwhile):
        fault = self.lasting.partition(self.node(peer) if peer == "slave" else peer, self.node("master"), how)
        self.linger(seconds, meanwhile)
        self.lasting.mend(fault)

    def node(self, role):
        master = self.cluster.masters["a"]
        (slave,) = {"a0", "a1"} - {master}
        return master if role == "master" else slave

    def linger(self, seconds, meanwhile):
        self.let_time_pass(seconds)
        self.send(meanwhile)

    def change_places(self, seconds, meanwhile):
        """The master is down. It returns as the slave after `seconds`."""
        self.stop_broker(self.node("slave"), "close")
        self.run(self.cluster.start_broker, self.node("slave"), broker_id=0)
        self.linger(seconds, meanwhile)
        self.run(self.cluster.start_broker, self.node("slave"), broker_id=1)
