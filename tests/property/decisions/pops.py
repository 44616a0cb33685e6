"""Pop at one broker or a pair: consumers ack, extend and abandon their messages, while masters restart, change and lose their tails."""

from __future__ import annotations

from collections import Counter
from itertools import count

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import STORES, BrokerPair
from property.machine import SEEDS
from simulated.broker.popping import Popped, ack, pop, settle
from trmq.broker.features.pop.service import SNAPSHOT_S
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.names import dlq_topic
from trmq_specs.features.pop import JobAcked, JobDone, JobKept, JobReceived, JobsEnded, JobSent

PLAIN, ORDERLY = "g", "in-order"
INVISIBLE_MAX_S = 12
INVISIBLE_S = st.sampled_from([5, 1, INVISIBLE_MAX_S])
PAUSES_S = st.sampled_from([0, 0.1, 2, 6, SNAPSHOT_S + 1])
WORK = st.lists(st.sampled_from(["ack", "ack", "keep"]), min_size=1, max_size=4)
"""What a consumer does with each message of a pop, in turn. A later step may ack or extend one that it keeps."""
DRAINS_S, POLL_S = 90, 2


class Pops(BrokerPair):
    ALWAYS = {"A message stays invisible for its time": ("P-POP-2",), "A confirmed ack is final": ("P-POP-3",)}
    IN_THE_END = {
        "No popped message is lost": ("P-POP-1",),
        "The attempts are limited": ("P-POP-4",),
        "An orderly group keeps the order": ("P-POP-5",),
    }
    CLAUSES = ("P-POP-1", "P-POP-2", "P-POP-3", "P-POP-4", "P-POP-5")

    @initialize(seed=SEEDS, has_slave=st.booleans(), store=STORES, retries_max=st.sampled_from([16, 2, 1]))
    def start(self, seed, has_slave, store, retries_max):
        self.open(seed, has_slave=has_slave, **store)
        self.retries_max = retries_max
        self.ids = count()
        self.kept = []
        """The messages that the plain group has received and not acked."""
        self.deliveries = Counter()
        """How often a group has received a message since the last fault."""
        self.calm = 1
        self.is_in_tail = False
        self.client = self.run(self.connect)
        for group in PLAIN, ORDERLY:
            settings = encode_body(SubscriptionGroupConfig(group, retry_max_times=retries_max))
            self.run(self.client.ask, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, settings)
        self.send([0, 0, 1, 0])

    @rule(queue_ids=st.lists(st.integers(0, 1), min_size=1, max_size=5))
    def send(self, queue_ids):
        async def send_all():
            for queue_id in queue_ids:
                id = next(self.ids)
                answer = await self.client.send("T", b"%d" % id, queue_id=queue_id)
                assert not answer.code, answer.remark
                self.events.append(JobSent(trio.current_time(), id, queue_id))
            await self.secure()

        self.run(send_all)

    # --- the consumers

    @rule(group=st.sampled_from([PLAIN, ORDERLY]), work=WORK, invisible_s=INVISIBLE_S, pause_s=PAUSES_S)
    def take(self, group, work, invisible_s, pause_s):
        self.run(self.take_some, group, work, invisible_s)
        self.run(trio.sleep, pause_s)

    @precondition(lambda self: self.kept)
    @rule(back=st.integers(0, 4))
    def ack_late(self, back):
        """Ack a kept message. It may have come again since, or another master may have lent it."""
        self.run(self.finish, PLAIN, self.kept.pop(-1 - back % len(self.kept)))

    @precondition(lambda self: self.kept)
    @rule(back=st.integers(0, 4), invisible_s=INVISIBLE_S, pause_s=PAUSES_S)
    def extend(self, back, invisible_s, pause_s):
        async def extend():
            at = -1 - back % len(self.kept)
            popped = self.kept[at]
            began = trio.current_time()
            answer = await settle(self.client, popped, RequestCode.CHANGE_MESSAGE_INVISIBLETIME, invisibleTime=invisible_s * 1000)
            if not answer.code:
                self.kept[at] = Popped(popped.message, popped.handle._replace(pop_ms=int(answer.ext["popTime"])))
                self.events.append(JobKept(began, PLAIN, _id_of(popped), invisible_s))
            await trio.sleep(pause_s)
            await self.take_some(PLAIN, ["keep"] * 4, invisible_s)

        self.run(extend)

    # --- faults

    @rule(how=st.sampled_from(["kill", "close", "switch"]))
    def change_the_master(self, how):
        """Switch the roles, or restart the master without a flush. A process that ends loses nothing that it has confirmed."""

        async def change():
            if how == "switch":
                await self.change_master(how)
            else:
                await self.restart(self.master, how)
            await self.begin_term()

        self.run(change)

    @rule(how=st.sampled_from(["power", "kill"]), kept=st.sampled_from(["none", None]), work=WORK, tail_s=PAUSES_S, returns=st.booleans())
    def lose_a_tail(self, how, kept, work, tail_s, returns):
        """Both groups work, but the next master may not know it. If the former master `returns`, it takes over again."""

        async def lose():
            await self.begin_a_tail()
            self.is_in_tail = bool(self.slave) or how == "power"  # a single broker that is killed loses nothing
            for group in PLAIN, ORDERLY:
                await self.take_some(group, work, invisible_s=5)
            await trio.sleep(tail_s)
            self.is_in_tail = False
            await self.replace_master(how, kept)
            if returns and self.slave:
                await self.switch_roles()
            await self.begin_term()

        self.run(lose)

    async def recover(self):
        """The consumers ack all that they get, until the last invisible time has ended."""
        await self.catch_up()
        sent = {one.id for one in self.events if isinstance(one, JobSent)}
        ends_at = trio.current_time() + DRAINS_S
        for group in PLAIN, ORDERLY:
            while True:
                await self.take_some(group, ["ack"] * 32, invisible_s=5)
                dead = await self.dead_letters(group)
                done = {one.id for one in self.events if isinstance(one, JobDone) and one.group == group}
                if sent <= done | dead or trio.current_time() >= ends_at:
                    break
                await trio.sleep(POLL_S)
            self.events.append(JobsEnded(trio.current_time(), group, group == ORDERLY, self.retries_max, dead))
        await trio.sleep(INVISIBLE_MAX_S + 1)
        for group in PLAIN, ORDERLY:  # a lease that an ack has not ended shows only now
            await self.take_some(group, ["ack"] * 32, invisible_s=5)

    # --- helpers

    async def begin_term(self):
        self.client = await self.connect()
        self.calm += 1
        self.deliveries.clear()

    async def take_some(self, group, work, invisible_s):
        """Pop messages, and do the `work` with each. An orderly consumer does not look at the messages behind one that it keeps."""
        began = trio.current_time()
        is_orderly = str(group == ORDERLY).lower()
        found = await pop(self.client, consumerGroup=group, maxMsgNums=len(work), invisibleTime=invisible_s * 1000, order=is_orderly)
        blocked_queues = set()
        for popped, what in zip(found, work, strict=False):
            id = _id_of(popped)
            queue_id = popped.handle.queue_id
            if queue_id in blocked_queues:
                continue
            times = max(popped.message.reconsume_times, self.deliveries[group, id])
            self.deliveries[group, id] = times + 1
            self.events.append(JobReceived(trio.current_time(), group, id, queue_id, times, self.calm))
            self.events.append(JobKept(began, group, id, invisible_s))
            if what == "ack":
                await self.finish(group, popped)
            elif group == ORDERLY:
                blocked_queues.add(queue_id)
            else:
                self.kept.append(popped)

    async def finish(self, group, popped):
        """Do the work, and ack the message. The ack counts as confirmed only if the next master will have it."""
        self.events.append(JobDone(trio.current_time(), group, _id_of(popped)))
        if await ack(self.client, popped, consumerGroup=group) == 0 and not self.is_in_tail:
            self.events.append(JobAcked(trio.current_time(), group, _id_of(popped)))

    async def dead_letters(self, group):
        return frozenset(int(message.body) for message in await self.read_queue(self.client, dlq_topic(group)))


def _id_of(popped):
    return int(popped.message.body)
