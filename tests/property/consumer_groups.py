"""Consumer groups: every message is handled, while members come and go, handlers fail and brokers crash.

Two groups read one topic. The members of the first divide its queues, and send a failed message back for a retry. The second has one
worker, which pops messages and acks them, keeps them for longer, or forgets them. `trmq spec show P-ALO-1` prints a clause.
"""

from __future__ import annotations

from itertools import count

import trio
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, consumes, initialize, multiple, precondition, rule

from property.machine import SEEDS, SimulatedMachine, among
from property.settings import SETTINGS
from trmq_lab import members
from trmq_lab.cluster import running
from trmq_lab.manual_group import ManualGroup
from trmq_lab.pop_worker import pop_worker
from trmq_specs import CLUSTER
from trmq_specs.delivery import QUIET_S
from trmq_specs.rebalance import SILENT_S

DEPLOYMENTS = {"one master": {"a": 0}, "two masters": {"a": 0, "b": 0}, "a synchronous pair": {"a": 1}}
POP = ("P-POP-1", "P-POP-2", "P-POP-3", "P-POP-4", "P-POP-5")
MEMBERS_MAX = 3


def handler_succeeds(message):
    return message.reconsume_times > 0 if message.body == b"flaky" else message.body != b"poison"


class ConsumerGroups(SimulatedMachine):
    ALWAYS = {
        "No commit passes an unfinished message": ("P-OFF-2", "P-ALO-2"),
        "A broker keeps the group's offsets": ("P-OFF-1", "P-OFF-3"),
        "A message comes twice only for a known reason": ("P-DUP-3", "P-DUP-4", "P-DUP-5"),
        "A retry or a delayed message never comes early": ("P-RTY-1", "P-DLY-1"),
        "An orderly group handles one message of a queue at a time, in order": ("P-ORD-2", "P-LCK-1", "P-LCK-2"),
        "A popped message stays invisible, and its ack is final": ("P-POP-2", "P-POP-3"),
    }
    IN_THE_END = {
        "Each group handles each message, or has it as a dead letter": ("P-ALO-1", "P-POP-1"),
        "Each queue gets exactly one owner": ("P-REB-2",),
        "A failed message comes again, until its last try": ("P-RTY-3", "P-RTY-4", "P-POP-4"),
    }
    CLAUSES = (*CLUSTER, *POP)

    joined = Bundle("joined")
    popped = Bundle("popped")

    @initialize(
        seed=SEEDS, deployment=st.sampled_from(list(DEPLOYMENTS)), queues=st.integers(1, 3), orderly=st.booleans(), settings=SETTINGS
    )
    def start(self, seed, deployment, queues, orderly, settings=None):
        groups = DEPLOYMENTS[deployment]
        self.cluster = self.boot(seed, running(seed, groups, sync=groups["a"] > 0, flush="SYNC_FLUSH", **(settings or {})))
        self.broker_groups = [ManualGroup(self.cluster, name) for name in groups]
        self.orderly, self.members, self.numbers = orderly, [], count(1)
        self.a_member_went_silent = False
        self.run(members.make_topic, self.cluster, queues)
        self.worker = self.enter(pop_worker(self.cluster, orderly=orderly))

    @rule(kind=st.sampled_from(["fine", "flaky", "poison", "delayed"]), messages=st.integers(1, 4))
    def send(self, kind, messages):
        """The members fail once with a flaky message, and always with a poison."""
        for _ in range(messages):
            if kind == "delayed":
                self.run(self.cluster.send, kind, timeout=4, delay_level=2)
            else:
                self.worker.expect(self.run(self.cluster.send, kind, timeout=4))

    @rule(seconds=st.sampled_from([0.05, 1, 6, 25]))
    def let_time_pass(self, seconds):
        self.run(trio.sleep, seconds)

    # --- rebalance and retry

    @precondition(lambda self: len(self.members) < MEMBERS_MAX and not self.cluster.down)
    @rule(target=joined, handler_takes_s=st.sampled_from([0.0, 0.4]), handlers=st.sampled_from([1, 3]))
    def join(self, handler_takes_s, handlers):
        return self.run(self.add_member, takes_s=handler_takes_s, workers=handlers)

    @rule(member=consumes(joined), how=st.sampled_from(["cleanly", "killed", "power cut"]))
    def leave(self, member, how):
        self.members.remove(member)
        if how == "cleanly":
            self.run(member.leave)
        elif how == "killed":
            member.kill()
        else:
            member.power()
            self.a_member_went_silent = True

    # --- pop

    @rule(target=popped)
    def pop(self):
        """A message that no later step acks comes again when its invisible time is over."""
        return multiple(*self.run(self.worker.receive))

    @rule(message=consumes(popped))
    def ack(self, message):
        self.run(self.worker.ack, message)

    @rule(message=popped)
    def keep_for_longer(self, message):
        self.run(self.worker.keep, message, seconds=20)

    # --- brokers

    @precondition(lambda self: self.running_brokers())
    @rule(node=among(lambda self: self.running_brokers()), how=st.sampled_from(["killed", "power cut", "cleanly"]))
    def crash(self, node, how):
        if how == "cleanly":
            self.run(self.cluster.close, node)
        elif how == "killed":
            self.cluster.kill(node)
        else:
            self.cluster.power(node)

    @precondition(lambda self: self.cluster.down)
    @rule()
    def restart(self):
        self.run(self.start_all_brokers)

    @precondition(lambda self: self.broker_groups[0].may_promote())
    @rule()
    def promote(self):
        self.run(self.broker_groups[0].promote, self.broker_groups[0].longest_slave())

    async def recover(self):
        await self.start_all_brokers()
        await trio.sleep(2)
        await self.broker_groups[0].promote_a_slave_that_is_ahead()
        if not self.members:
            await self.add_member()
        began = trio.current_time()
        await self.worker.drain()
        await trio.sleep_until(began + 2 * QUIET_S + (SILENT_S if self.a_member_went_silent else 0))
        await members.end(self.cluster)

    # --- helpers

    async def add_member(self, **options):
        name = f"member{next(self.numbers)}"
        member = await members.join(self.cluster, name, good=handler_succeeds, orderly=self.orderly, max_reconsume_times=1, **options)
        self.members.append(member)
        return member

    async def start_all_brokers(self):
        for group in self.broker_groups:
            await group.start_all()
        await trio.sleep(0.05)  # a consumer cannot start before a name server knows its topic

    def running_brokers(self):
        return [node for group in self.broker_groups for node in group.running]

    def history(self):
        return self.cluster.history()
