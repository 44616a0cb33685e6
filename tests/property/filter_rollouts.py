"""Rollouts: the members of one group come and go with different filters, while brokers crash. None may pass another's messages.

In the end a member that wants all messages replaces the others. `trmq spec show P-FIL-4` prints the clause.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, consumes, initialize, precondition, rule

import trmq
from property.machine import SEEDS, SimulatedMachine
from trmq_lab.testbed.nodes import until
from trmq_specs.clause import Verdict
from trmq_specs.features.filters import FilterGone, FilterPresent, RolloutEnded, TaggedHandled, TaggedSent
from trmq_specs.history import History

TAGS = ("paid", "refunded", "Aa", "BB")
"""The last two have the same hash code."""
FILTERS = {
    "paid": ("paid",),
    "paid || refunded": ("paid", "refunded"),
    "refunded || Aa": ("refunded", "Aa"),
    "BB": ("BB",),
    "TAGS <> 'paid'": ("refunded", "Aa", "BB"),
    "*": TAGS,
}
"""Each filter with the tags that it selects."""
DEPLOYMENTS = {"one master": {"slaves": 0, "role": "async_master"}, "a pair": {}, "three voters": {"mode": "raft"}}
KINDS = ("pull", "orderly pull", "pop", "orderly pop")
MEMBERS_MAX = 3
DRAINS_S = 180


class Member:
    """One process of the application. Its handler fails once with each flaky message, and ignores a tag that it does not know."""

    def __init__(self, machine, name, text):
        self.name = name
        self.text = text
        self._machine = machine
        self._host = machine.cluster.world.host(name)
        self._ended = trio.Event()

    async def run(self, task_status):
        async def main(host):
            kind = self._machine.kind
            wanted = trmq.Sql(self.text) if "<>" in self.text else self.text
            options = {"group": "g", "filter": wanted, "from_where": "first", "orderly": kind.startswith("orderly")}
            async with trmq.connect(self._machine.cluster.namesrv, host=host) as mq:
                opened = mq.consumer if kind.endswith("pull") else mq.simple_consumer
                async with opened("T", **options) as self._consumer:
                    task_status.started()
                    async for message in self._consumer:
                        with suppress(trmq.TrmqError):
                            await self._handle(message)

        await self._host.run(main)
        self._ended.set()

    async def _handle(self, message):
        id = int(message.body)
        if message.tag in FILTERS[self.text]:
            if id in self._machine.flaky:
                self._machine.flaky.remove(id)
                await message.nack()
                return
            self._machine.note(TaggedHandled, id)
        await message.ack()

    async def leave(self, how):
        self._machine.note(FilterGone, self.name)
        if how == "cleanly":
            self._consumer.stop()
            await self._ended.wait()
        self._host.crash("kill")


class FilterRollouts(SimulatedMachine):
    ALWAYS = {}
    IN_THE_END = {"No member passes over a message that another member wants": ("P-FIL-4",)}
    CLAUSES = ("P-FIL-4",)

    joined = Bundle("joined")

    @initialize(
        target=joined,
        seed=SEEDS,
        deployment=st.sampled_from(list(DEPLOYMENTS)),
        kind=st.sampled_from(KINDS),
        old=st.sampled_from(list(FILTERS)),
        new=st.sampled_from(list(FILTERS)),
    )
    def start(self, seed, deployment, kind, old, new):
        """A rollout has begun. Returns the new member."""
        cluster = trmq.testing.cluster(seed=seed, topics={"T": 3}, enablePropertyFilter=True, **DEPLOYMENTS[deployment])
        self.cluster = self.boot(seed, cluster)
        self.deployment = deployment
        self.kind = kind
        self.events = []
        self.members = []
        self.flaky = set()
        self.numbers = count()
        self.down = None
        mq = self.enter(trmq.connect(self.cluster.namesrv, host=self.cluster.world.host("producer")))
        self.producer = self.enter(mq.producer())
        self.nursery = self.enter(trio.open_nursery())
        self._trio.stack.callback(self.nursery.cancel_scope.cancel)
        self.join(old)
        member = self.join(new)
        self.send(list(TAGS), are_flaky=False)
        return member

    @rule(tags=st.lists(st.sampled_from(TAGS), min_size=2, max_size=8), are_flaky=st.sampled_from([False, False, True]))
    def send(self, tags, are_flaky):
        for tag in tags:
            self.run(self.send_one, tag, are_flaky)

    @rule(seconds=st.sampled_from([0.05, 2, 8, 50]))
    def let_time_pass(self, seconds):
        self.run(trio.sleep, seconds)

    # --- members

    @precondition(lambda self: len(self.members) < MEMBERS_MAX and self.down is None)
    @rule(target=joined, text=st.sampled_from(list(FILTERS)))
    def join(self, text):
        return self.run(self.add_member, text)

    @rule(member=consumes(joined), how=st.sampled_from(["cleanly", "killed"]))
    def leave(self, member, how):
        self.members.remove(member)
        self.run(member.leave, how)

    @precondition(lambda self: self.down is None)
    @rule(target=joined, member=consumes(joined), how=st.sampled_from(["cleanly", "killed"]), away_s=st.sampled_from([1, 8]))
    def restart_a_member(self, member, how, away_s):
        self.leave(member, how)
        self.send(list(TAGS), are_flaky=False)
        self.let_time_pass(away_s)
        return self.join(member.text)

    # --- brokers

    @precondition(lambda self: self.down is None)
    @rule(is_replaced=st.booleans())
    def kill_the_master(self, is_replaced):
        """Three voters elect another one. The slave of a pair serves the consumers, unless an operator promotes it."""

        async def kill():
            await trio.sleep(1)  # the latest member's filter is on the disk and on the slaves
            await self.cluster.in_sync()
            self.down = await self.cluster.master()
            await self.cluster.kill(self.down)
            if is_replaced and self.deployment == "a pair":
                await self.cluster.promote(next(name for name in self.cluster.brokers if name != self.down))

        self.run(kill)

    @precondition(lambda self: self.down is not None)
    @rule()
    def restart_the_broker(self):
        self.run(self.start_the_broker)

    async def recover(self):
        await self.start_the_broker()
        others = list(self.members)
        await self.add_member("*")
        for member in others:
            await member.leave("cleanly")
        ended = RolloutEnded(trio.current_time())
        await until(lambda: not Verdict().judge(History((*self.events, ended)), self.CLAUSES).violations, DRAINS_S)
        self.note(RolloutEnded)

    # --- helpers

    def note(self, kind, *fields):
        self.events.append(kind(trio.current_time(), *fields))

    async def add_member(self, text):
        member = Member(self, f"member{next(self.numbers)}", text)
        await self.nursery.start(member.run)
        self.members.append(member)
        self.note(FilterPresent, member.name, FILTERS[text])
        return member

    async def send_one(self, tag, is_flaky):
        id = next(self.numbers)
        if is_flaky:
            self.flaky.add(id)
        with suppress(trmq.TrmqError):
            if (await self.producer.send("T", str(id), tag=tag)).status is trmq.SendStatus.SEND_OK:
                self.note(TaggedSent, id, tag)

    async def start_the_broker(self):
        if self.down is not None:
            await self.cluster.restart(self.down)
            self.down = None
            await self.cluster.in_sync()
            await trio.sleep(5)  # the members have connected again

    def history(self):
        return History(tuple(self.events))
