"""Pop at one broker or a pair: consumers ack, extend and abandon their messages, an operator moves them, and masters change."""

from __future__ import annotations

import errno
from itertools import count
from unittest.mock import patch

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.broker_pair import STORES, BrokerPair
from property.decisions.feature_limits import POP_LIMITS, limited
from property.decisions.pop_groups import PopGroup
from property.machine import SEEDS
from trmq.broker.features.pop.journal import SPAN_LEASES
from trmq.broker.features.pop.service import HAND_BACK_S
from trmq.broker.features.pop.snapshots import SNAPSHOT_S
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pop import FROM_FIRST, FROM_LAST
from trmq.wire.headers.pull import UpdateConsumerOffset
from trmq.wire.names import dlq_topic
from trmq_specs.features.pop import BY_SLAVE_S, RESTATED_S, JobAcked, JobSent, MasterWasAway

PLAIN, ORDERLY = "g", "in-order"
GROUPS = st.sampled_from([PLAIN, ORDERLY])
QUEUE_IDS = (0, 1)
INVISIBLE_MAX_S = 12
INVISIBLE_S = st.sampled_from([5, 1, INVISIBLE_MAX_S])
PAUSES_S = st.sampled_from([0, 0.1, 2, 6, SNAPSHOT_S + 1])
WORK = st.lists(st.sampled_from(["ack", "ack", "ack", "keep", "keep", "give back"]), min_size=1, max_size=4)
"""What a consumer does with each message of a pop, in turn. A later step may ack or extend one that it keeps."""
POP_FIELDS = st.fixed_dictionaries(
    {"initMode": st.sampled_from([FROM_FIRST, FROM_LAST])}, optional={"exp": st.just("job"), "trmqHolder": st.just(7)}
)
"""A group that starts at the last offset of a young queue gets all its messages too. A holder stands for a push consumer of gRPC."""
RESTARTS = st.sampled_from(["kill", "close", "switch"])
DRAINS_S, POLL_S = 90, 15


class Pops(BrokerPair):
    ALWAYS = {}
    IN_THE_END = {
        "No popped message is lost": ("P-POP-1",),
        "A message stays invisible for its time, and no longer": ("P-POP-2", "P-POP-7"),
        "A confirmed ack is final": ("P-POP-3",),
        "A message gets all its attempts, and no more": ("P-POP-4", "P-APP-2"),
        "An orderly group keeps the order": ("P-POP-5",),
        "A slave stands in for a dead master": ("P-POP-6",),
    }
    CLAUSES = ("P-POP-1", "P-POP-2", "P-POP-3", "P-POP-4", "P-POP-5", "P-POP-6", "P-POP-7", "P-APP-2")

    @initialize(
        seed=SEEDS,
        has_slave=st.booleans(),
        store=STORES,
        retries_max=st.sampled_from([16, 2, 1]),
        pop_fields=POP_FIELDS,
        has_tiny_limits=st.booleans(),
    )
    def start(self, seed, has_slave, store, retries_max, pop_fields, has_tiny_limits=False):
        self.open(seed, has_slave=has_slave, **store)
        self._trio.stack.enter_context(limited(POP_LIMITS if has_tiny_limits else {}))
        self.is_calm = True
        """False while a write is blocked, the disk is full, or a slave stands in."""
        self.retries_max = retries_max
        self.pop_fields = pop_fields
        self.ids = count()
        self.lives = count()
        self.places = {}
        """Id -> its queue and offset, until the message has expired or was deleted."""
        self.sent = set()
        self.calm = 1
        self.records_acks = True
        self.groups = {}
        self.run(self.begin_term)
        for name in PLAIN, ORDERLY:
            self.run(self.create_group, name)
            self.groups[name] = self.run(self.begin_life, name)
        self.send([0, 0, 1, 0])

    @rule(queue_ids=st.lists(st.sampled_from(QUEUE_IDS), min_size=1, max_size=5))
    def send(self, queue_ids):
        self.run(self.send_jobs, queue_ids)

    # --- the consumers

    @rule(group=GROUPS, work=WORK, invisible_s=INVISIBLE_S, loses_an_answer=st.booleans(), pause_s=PAUSES_S)
    def take(self, group, work, invisible_s, loses_an_answer, pause_s):
        self.run(self.groups[group].take, work, invisible_s, loses_an_answer=loses_an_answer)
        self.run(trio.sleep, pause_s)

    @rule(group=GROUPS, works=st.lists(WORK, min_size=1, max_size=4), invisible_s=INVISIBLE_S, send_after_s=st.sampled_from([0.5, 7]))
    def keep_waiting(self, group, works, invisible_s, send_after_s):
        """The broker holds each pop until a message is visible. Meanwhile one more is sent."""

        async def send_later():
            await trio.sleep(send_after_s)
            await self.send_jobs([0])

        async def wait():
            await trio.sleep_until(self.serves_at)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_later)
                for work in works:
                    await self.groups[group].take(work, invisible_s, wait_s=POLL_S)

        self.run(wait)

    @precondition(lambda self: self.groups[PLAIN].kept)
    @rule(back=st.integers(0, 4))
    def ack_late(self, back):
        """Ack a kept message. It may have come again since, or another master may have lent it."""
        plain = self.groups[PLAIN]
        self.run(plain.finish, plain.kept.pop(-1 - back % len(plain.kept)))

    @precondition(lambda self: self.groups[PLAIN].kept)
    @rule(back=st.integers(0, 4), invisible_s=INVISIBLE_S, pause_s=PAUSES_S)
    def extend(self, back, invisible_s, pause_s):
        plain = self.groups[PLAIN]
        self.run(plain.extend, -1 - back % len(plain.kept), invisible_s)
        self.take(PLAIN, ["keep"] * 4, invisible_s, loses_an_answer=False, pause_s=pause_s)

    @precondition(lambda self: len(self.sent) < SPAN_LEASES)
    @rule(work=WORK, how=RESTARTS)
    def keep_more_than_a_span(self, work, how):
        """A snapshot needs two spans for the leases of one queue, and the next master reads them."""
        self.send([0] * (SPAN_LEASES + 6))
        self.run(self.groups[PLAIN].take, ["keep"] * SPAN_LEASES, INVISIBLE_MAX_S)
        self.take(PLAIN, ["keep", *work], INVISIBLE_MAX_S, loses_an_answer=False, pause_s=SNAPSHOT_S + 0.5)
        self.change_the_master(how)

    # --- the operator

    @rule(name=GROUPS, how=st.sampled_from(["a reset", "a lower commit", "a new group"]), share=st.sampled_from([0, 0.5, 1]))
    def move_a_group(self, name, how, share):
        """The group begins anew, behind that `share` of each queue. A consumer that pulls can lower the offsets too."""

        async def move():
            stored = self.stored_offsets(name)
            starts = dict.fromkeys(QUEUE_IDS, 0)
            if how == "a new group":
                await self.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": name, "cleanOffset": "true"})
                await self.create_group(name)
            else:
                for queue_id in QUEUE_IDS:
                    starts[queue_id] = start = self.offset_behind(queue_id, share)
                    takes_commits = not self.broker.offsets.reset_pending(name, "T", queue_id)
                    if how == "a lower commit" and takes_commits and start < stored[queue_id]:
                        await self.commit(name, queue_id, start)
                    else:
                        await self.reset(name, queue_id, start)
            await self.end_life(self.groups[name])
            self.groups[name] = group = await self.begin_life(name)
            group.waive(self.below(starts))

        self.run(move)

    @rule(name=GROUPS, queue_id=st.sampled_from(QUEUE_IDS))
    def commit_ahead(self, name, queue_id):
        """A consumer that pulls has finished the first half of a queue. The group's other leases stay."""

        async def commit():
            middle = self.offset_behind(queue_id, 0.5)
            if middle > self.stored_offsets(name)[queue_id]:
                await self.commit(name, queue_id, middle)
                self.groups[name].waive(self.below({queue_id: middle}))
                await self.groups[name].take(["keep"], invisible_s=1)

        self.run(commit)

    @rule(how=st.sampled_from(["the topic is deleted", "the log expires"]), queue_ids=st.permutations([0, 0, 0, 1, 1]))
    def remove_the_messages(self, how, queue_ids):
        async def remove():
            await self.read_dead_letters()
            for group in self.groups.values():
                group.waive(self.places)
            self.places.clear()
            if how == "the log expires":
                await self.expire_the_log()
                self.pop_fields = self.pop_fields | {"initMode": FROM_FIRST}  # the queues are not young any more
            else:
                await self.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
            self.calm += 1
            await self.send_jobs(queue_ids)

        self.run(remove)

    # --- faults

    @rule(how=RESTARTS)
    def change_the_master(self, how):
        """Switch the roles, or restart the master without a flush. The next master knows all leases and acks."""

        async def change():
            await trio.sleep(0.1)  # the record of a push consumer's pop may wait for its ack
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
            self.records_acks = not self.slave and how == "kill"
            await self.work_for(tail_s, work)
            await self.replace_master(how, kept)
            if returns and self.slave:
                await self.switch_roles()
            await self.begin_term_after_a_loss()

        self.run(lose)

    @rule(work=WORK, seconds=st.sampled_from([1, SNAPSHOT_S + 2]), how=st.sampled_from([None, "kill", "switch"]), gives_up=st.booleans())
    def fill_the_disk(self, work, seconds, how, gives_up):
        """Both groups work while the log takes no record. Then the master has time to record their acks.

        If a consumer `gives_up`, the last attempts of some messages end meanwhile, so the disk refuses their dead letters.
        """
        plain = self.groups[PLAIN]
        before = plain.deliveries.copy()
        if gives_up and self.retries_max <= 2:
            for pause_s in [1.1] * self.retries_max + [0.5]:
                self.take(PLAIN, ["keep"] * 8, invisible_s=1, loses_an_answer=False, pause_s=pause_s)
        exhausted = {id for id in plain.deliveries - before if plain.deliveries[id] > self.retries_max}

        async def fill():
            disk = self.host(self.master).disk
            disk.fail("write", errno.ENOSPC, path="commitlog/*", times=10_000)
            self.records_acks = False
            self.is_calm = False
            self.calm += 1
            await self.work_for(seconds, work)
            disk.stop_failing()
            await trio.sleep(RESTATED_S)
            await self.read_dead_letters()
            # The next master would write them too, so the end of the run seldom shows that this one has not.
            assert exhausted <= plain.done | plain.dead, f"not all of {exhausted} are dead letters"
            for group in self.groups.values():
                for id in group.unsure_acks:
                    group.note(JobAcked, id)
            await self.begin_term_after_a_loss()

        self.run(fill)
        if how is not None:
            self.change_the_master(how)

    @rule(work=WORK, how=st.sampled_from([None, "kill", "switch"]))
    def block_a_write(self, work, how):
        """The operating system holds one write of the log for 3 s. No record has room behind it, but both groups work."""

        async def block():
            disk = self.host(self.master).disk
            other = await self.connect("other")
            await trio.sleep_until(self.serves_at)
            self.is_calm = False
            self.calm += 1
            with patch("trmq.log.commitlog.commit_log.HELD_BYTES_MAX", 0):
                async with trio.open_nursery() as nursery:
                    disk.hold = lambda: 3.0
                    nursery.start_soon(other.send, "Other", b"")
                    await trio.sleep(0.1)
                    disk.hold = None
                    nursery.start_soon(trio.sleep, 3.0)  # if another write is the held one, that send is refused at once
                    await self.work_for(0, work)
            await trio.sleep(0.1)
            self.is_calm = True
            self.calm += 1

        self.run(block)
        if how is not None:
            self.change_the_master(how)

    @precondition(lambda self: self.slave)
    @rule(work=WORK)
    def let_the_slave_stand_in(self, work):
        """The master is killed, and returns. Meanwhile a new group starts."""

        async def stand_in():
            await self.secure()
            await trio.sleep(2)  # the slave copies the offsets
            await self.stop_broker(self.master, "kill")
            since = trio.current_time()
            await trio.sleep(BY_SLAVE_S - 1)
            await self.begin_term_after_a_loss(self.slave)
            self.records_acks = False
            late = PopGroup(self, f"late-{next(self.lives)}", 0, is_orderly=False)
            late.waive(self.sent - self.places.keys())
            await self.take_all(late)
            await trio.sleep_until(since + BY_SLAVE_S)
            may_lack_older = any(self.lab.brokers[self.slave].store.queue("T", queue_id).min_offset for queue_id in QUEUE_IDS)
            self.events.append(MasterWasAway(trio.current_time(), since, late.label, may_lack_older))
            await self.groups[PLAIN].take(work, invisible_s=5)
            await self.start_broker(self.master)
            await self.begin_term_after_a_loss()
            await trio.sleep_until(self.serves_at)
            await self.take_all(late)
            late.end()

        self.run(stand_in)

    async def recover(self):
        """The consumers ack all that they get, until the last invisible time has ended."""
        await self.catch_up()
        await trio.sleep_until(self.serves_at)
        ends_at = trio.current_time() + DRAINS_S
        for group in self.groups.values():
            while not self.sent <= group.done | group.dead and trio.current_time() < ends_at:
                await group.take(["ack"] * 32, invisible_s=5, wait_s=POLL_S)
                await self.read_dead_letters()
        await trio.sleep(INVISIBLE_MAX_S + 1)
        await self.read_dead_letters()
        for group in self.groups.values():
            group.end()
            await group.take(["ack"] * 32, invisible_s=5)  # a lease that an ack has not ended shows only now

    # --- helpers

    async def ask(self, code, fields, body=b""):
        answer = await self.client.ask(code, fields, body)
        assert not answer.code, answer.remark

    async def commit(self, name, queue_id, offset):
        """After a loss, the broker refuses the first commit of an offset that may be of the lost messages."""
        header = UpdateConsumerOffset(name, "T", queue_id, offset)
        if (await self.client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, header)).code:
            await self.ask(RequestCode.UPDATE_CONSUMER_OFFSET, header)

    async def reset(self, name, queue_id, offset):
        fields = {"topic": "T", "group": name, "timestamp": "-1", "isForce": "true", "queueId": str(queue_id), "offset": str(offset)}
        await self.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)

    async def create_group(self, name):
        settings = encode_body(SubscriptionGroupConfig(name, retry_max_times=self.retries_max))
        await self.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, settings)

    async def send_jobs(self, queue_ids):
        """All have one key. If the groups filter, a message that they reject follows most jobs."""
        for queue_id in queue_ids:
            id = next(self.ids)
            answer = await self.client.send("T", b"%d" % id, {"UNIQ_KEY": "K", "TAGS": "job"}, queue_id=queue_id)
            assert not answer.code, answer.remark
            self.sent.add(id)
            self.places[id] = queue_id, int(answer.ext["queueOffset"])
            self.events.append(JobSent(trio.current_time(), id, queue_id))
            if "exp" in self.pop_fields and id % 3 != 1:
                await self.client.send("T", b"no job", {"TAGS": "other"}, queue_id=queue_id)
        await self.secure()

    async def take_all(self, group):
        for _ in range(len(self.sent) // 32 + 2):
            await group.take(["ack"] * 32, INVISIBLE_MAX_S)

    async def work_for(self, seconds, work):
        for group in self.groups.values():
            await group.take(work, invisible_s=5)
        await trio.sleep(seconds)

    async def begin_term(self, node=None):
        self.client = await self.connect(node=node)
        self.serves_at = trio.current_time() + HAND_BACK_S + 1

    async def begin_term_after_a_loss(self, node=None):
        """The broker may not know the last pops and acks."""
        await self.begin_term(node)
        self.records_acks = True
        self.is_calm = node is None
        self.calm += 1
        for group in self.groups.values():
            group.deliveries.clear()
            group.unsure_acks.clear()

    async def begin_life(self, name):
        group = PopGroup(self, name, next(self.lives), is_orderly=name == ORDERLY)
        dead_letters = self.broker.store.queue(dlq_topic(name), 0)
        group.dead_from = 0 if dead_letters is None else dead_letters.max_offset
        group.waive(self.sent - self.places.keys())
        return group

    async def end_life(self, group):
        await self.read_dead_letters()
        group.waive(self.sent)
        group.end()

    async def read_dead_letters(self):
        await self.secure()
        for group in self.groups.values():
            letters = await self.read_queue(self.client, dlq_topic(group.name))
            group.dead.update(int(letter.body) for letter in letters if letter.queue_offset >= group.dead_from)

    def stored_offsets(self, name):
        return {queue_id: self.broker.offsets.query(name, "T", queue_id) or 0 for queue_id in QUEUE_IDS}

    def offset_behind(self, queue_id, share):
        queue = self.broker.store.queue("T", queue_id)
        return queue.min_offset + int((queue.max_offset - queue.min_offset) * share)

    def below(self, offsets):
        """The ids of the messages before these offsets, which are given by queue."""
        return [id for id, (queue_id, offset) in self.places.items() if offset < offsets.get(queue_id, 0)]
