"""The consumer groups of `Pops`: their requests, and the events that these give."""

from __future__ import annotations

from collections import Counter
from itertools import count

import trio

from simulated.broker.popping import Popped, ack, pop, settle
from trmq.wire.codes import RequestCode
from trmq.wire.pop import OF_A_SLAVE
from trmq_specs.features.applications import HandlerBegan, HandlerEnded, WorkEnded
from trmq_specs.features.pop import JobAcked, JobDone, JobKept, JobReceived, JobsAwaited, JobsEnded

_ATTEMPTS = count()


class PopGroup:
    """One life of a group, from its start or from a move of its offsets. The clauses take each life for a group of its own."""

    def __init__(self, machine, name, life, *, is_orderly):
        self.machine = machine
        self.name = name
        self.label = f"{name}, life {life}"
        self.is_orderly = is_orderly
        self.kept = []
        """The messages that it has received and not acked, unless it is orderly."""
        self.done = set()
        self.dead = set()
        self.dead_from = 0
        """The offset of its first dead letter."""
        self.deliveries = Counter()
        """How often it has received a message since a master lost something."""
        self.unsure_acks = []
        """The ids of the messages whose ack the next master may not know."""

    def note(self, kind, *fields):
        self.machine.events.append(kind(trio.current_time(), self.label, *fields))

    def waive(self, ids):
        """An operator or retention has taken these messages from the group."""
        for id in sorted(set(ids) - self.done):
            self.done.add(id)
            self.note(JobDone, id)

    async def take(self, work, invisible_s, *, wait_s=0, loses_an_answer=False):
        """Pop messages, and do the `work` with each. An orderly consumer does not look at the messages behind one that it keeps."""
        machine = self.machine
        fields = {"consumerGroup": self.name, "maxMsgNums": len(work), "invisibleTime": invisible_s * 1000, **machine.pop_fields}
        if self.is_orderly:
            fields |= {"order": "true", "attemptId": f"attempt-{next(_ATTEMPTS)}"}
            if loses_an_answer:
                await pop(machine.client, **fields)
        since = trio.current_time()
        found = await pop(machine.client, pollTime=wait_s * 1000, **fields)
        if wait_s or (not found and machine.is_calm):
            self._note_answer(since, is_empty=not found)
        jobs = []
        blocked_queues = set()
        for popped, what in zip(found, work, strict=False):
            if popped.handle.queue_id not in blocked_queues:
                jobs.append((popped, what))
                if self.is_orderly and what != "ack":
                    blocked_queues.add(popped.handle.queue_id)
        lent_at = trio.current_time()
        for popped, what in jobs:
            self.receive(popped, lent_at, invisible_s)
            if what == "ack":
                await self.finish(popped)
            elif what == "give back" and not self.is_orderly and machine.is_calm:
                await self._give_back(popped)
            else:
                self._keep(popped)

    def _note_answer(self, since, *, is_empty):
        machine = self.machine
        now = trio.current_time()
        machine.events.append(JobsAwaited(now, since, self.label, self.is_orderly, machine.retries_max, machine.calm, is_empty))

    def receive(self, popped, lent_at, invisible_s):
        id = _id_of(popped)
        times = popped.message.reconsume_times
        known = self.deliveries[id]
        self.deliveries[id] = times + 1
        self.note(JobReceived, id, popped.handle.queue_id, times, self.machine.calm, popped.handle.revive_qid >= OF_A_SLAVE, known)
        self.machine.events.append(JobKept(lent_at, self.label, id, invisible_s))

    def _keep(self, popped):
        """The attempt has failed, unless a later step acks the message."""
        self._note_failure(popped)
        if not self.is_orderly:
            self.kept.append(popped)

    async def _give_back(self, popped):
        """The consumer has not tried the message, so this delivery is no attempt."""
        code = RequestCode.CHANGE_MESSAGE_INVISIBLETIME
        answer = await settle(self.machine.client, popped, code, consumerGroup=self.name, invisibleTime=1000, suspend="true")
        if answer.code or not self.machine.records_acks:
            self._note_failure(popped)  # for a master that lacks the change, this attempt has failed
        if not answer.code:
            self.deliveries[_id_of(popped)] -= 1
            self.note(JobKept, _id_of(popped), 1)

    def _note_failure(self, popped):
        began = HandlerBegan("member", self.label, self.is_orderly, _id_of(popped), ("a", popped.handle.queue_id), trio.current_time())
        self.machine.events.append(HandlerEnded(began, "failure", began.at))

    async def finish(self, popped):
        """Do the work, and ack the message. The ack counts as confirmed only if the next master will have it."""
        id = _id_of(popped)
        self.done.add(id)
        self.note(JobDone, id)
        if await ack(self.machine.client, popped, consumerGroup=self.name) == 0:
            if self.machine.records_acks:
                self.note(JobAcked, id)
            else:
                self.unsure_acks.append(id)
                self._note_failure(popped)  # for a master that lacks the ack, this attempt has failed

    async def extend(self, at, invisible_s):
        popped = self.kept[at]
        code = RequestCode.CHANGE_MESSAGE_INVISIBLETIME
        answer = await settle(self.machine.client, popped, code, consumerGroup=self.name, invisibleTime=invisible_s * 1000)
        if not answer.code:
            self.kept[at] = Popped(popped.message, popped.handle._replace(pop_ms=int(answer.ext["popTime"])))
            self.note(JobKept, _id_of(popped), invisible_s)

    def end(self):
        """The messages that it has neither finished nor given up are lost now."""
        retries_max = self.machine.retries_max
        self.note(JobsEnded, self.is_orderly, retries_max, frozenset(self.dead))
        if not self.is_orderly:  # an orderly message also uses up its attempts while it waits behind another one
            self.machine.events.append(WorkEnded(self.label, retries_max, frozenset(self.dead), trio.current_time()))


def _id_of(popped):
    return int(popped.message.body)
