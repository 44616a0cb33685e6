"""# Duplicates: when a message may arrive twice

If a master's answer is lost, the producer may send the message again to another master. The message is then stored twice. An article about
RocketMQ asks how to solve this (ref:articles#practice). The first step is to know all causes. A consumer group may handle a message twice
in these cases:

- The message is stored twice, because the producer retried after a missing or negative answer (P-DUP-1, P-DUP-2, P-DUP-R6).
- The message's queue moved to another consumer before the first consumer committed the offset (P-DUP-R1), or the consumer died before the
  commit (P-DUP-R2).
- A broker restarted with the consumer offsets that it had last saved, which are normally up to 5 s old (P-DUP-R3). Or the consumer switched
  to a slave, whose offsets are older than the master's (P-SLV-R1).
- A broker died after it delivered a delayed message or a retry, but before it recorded that delivery (P-DUP-R4). A master that stops
  cleanly while its slaves are connected tells them which of these messages it has delivered.
- The consumer returned a failed message to the broker for a retry (a *send-back*), and the broker's answer was lost (P-DUP-R5).
- While an orderly consumer was handling the message, the broker did not answer until the consumer's lock of the queue expired (30 s).
  Another consumer may then get the queue, and handle the message again.
- The consumer group went back to an earlier offset: the application did a seek, an operator ran `trmq group reset`, or a broker moved the
  consumer back after a loss of messages (P-OFF-7).
- The invisible time of a popped message ended before the broker got the consumer's ack (see the page `pop`).

A duplicate violates the specification if its cause is neither on this page nor on the page of a feature that the consumer group uses. The
clauses of this page are also based on the classes `RebalancePushImpl` and `ConsumerOffsetManager` in the source code of Apache RocketMQ
5.4.0, and on the description of Apache RocketMQ in ref:ha-semantics#P-DUP-1, #A.

**Not promised**:

- A consumer may get a message twice: each cause of a duplicate that this page lists can really occur. A handler must tolerate a duplicate,
  and can recognise it by its message id (UNIQ_KEY). The page `once` has remedies for the duplicate after a producer's retry.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from .clause import Witnesses, clause, reachable
from .delivery import RETRY, GroupQueue
from .features.delay import RECORDED_S, delivery_is_recorded
from .history import (
    LATE,
    AnswerReceived,
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    DelayRequested,
    Event,
    FinalRead,
    History,
    LogSnapshot,
    MessageDelivered,
    MessageHandled,
    NodeStopped,
    OffsetAnswered,
    OffsetCommitted,
    PullAnswered,
    QueuesAssigned,
    SendAnswered,
    SendAttempted,
    SendBackReceived,
    SlaveConnected,
    SlaveDisconnected,
)
from .history.faults import CRASHES, Faults
from .rebalance import ClusterHealth

LOST_ANSWER = "ref:articles#practice"
CAUSES = "ref:ha-semantics#P-DUP-1"
SETTLED_S = 5.0
"""A slave has caught up this long after it connected."""
MOMENT_S = 0.1
"""A master's clean stop ends within this time after it has closed the connections of its slaves."""
Place = tuple[GroupQueue, int]
"""A consumer group's queue, and an offset in it."""


class MemberProgress:
    """Model: the offset that each consumer last got from a broker for a queue, and the messages that it has finished since."""

    def __init__(self) -> None:
        self.members: set[str] = set()
        self.start: dict[tuple[str, GroupQueue], int] = {}
        self.given: dict[tuple[str, GroupQueue], set[int]] = {}
        self.finished: dict[tuple[str, GroupQueue], set[int]] = {}

    def step(self, event: Event) -> None:
        match event:
            case ConsumerJoined(consumer=consumer):
                self.members.add(consumer)
                self.start = {key: offset for key, offset in self.start.items() if key[0] != consumer}
                self.finished = {key: done for key, done in self.finished.items() if key[0] != consumer}
            case OffsetAnswered(client=client, consumer_group=of):
                key = (client, (of, event.group, event.queue))
                self.start[key] = max(event.offset, 0)
                self.given[key] = set()
                self.finished[key] = set()
            # A broker has moved the member. The member may now get any offset of this queue, also a finished one.
            case PullAnswered(code="MOVED", client=client):
                for key in [key for key in self.finished if key[0] == client and key[1][1:] == (event.group, event.queue)]:
                    self.finished[key] = set()
                    self.start[key] = 0
            case MessageDelivered(consumer=consumer):
                self.given.setdefault((consumer, line_of(event)), set()).add(event.queue_offset)
            case MessageHandled(consumer=consumer, good=True) if event.queue_offset in self.given.get((consumer, line_of(event)), ()):
                self.finished.setdefault((consumer, line_of(event)), set()).add(event.queue_offset)

    def reached(self, consumer: str, line: GroupQueue) -> int:
        """The end of the messages that this member has finished without a gap."""
        end = self.start.get((consumer, line), 0)
        while end in self.finished.get((consumer, line), ()):
            end += 1
        return end

    def allows(self, event: MessageDelivered) -> bool:
        """Whether the delivery is not below the member's start, and the member has not finished that offset since."""
        key = (event.consumer, (event.consumer_group, event.group, event.queue))
        return event.queue_offset >= self.start.get(key, 0) and event.queue_offset not in self.finished.get(key, ())


def line_of(event: MessageDelivered | MessageHandled) -> GroupQueue:
    return event.consumer_group, event.group, event.queue


@clause(
    "P-DUP-1",
    "Each attempt to send a message stores the message at most once. The producer makes another attempt only if it has received no "
    "success code (SEND_OK, FLUSH_DISK_TIMEOUT, FLUSH_SLAVE_TIMEOUT or SLAVE_NOT_AVAILABLE) for an earlier attempt. So a message can be "
    "stored twice if the broker stored it, but the broker's answer was lost. A delayed message can have further copies, as P-DUP-4 "
    "describes. Exception: a producer with the option `retry_other_broker_when_not_stored_ok` (off by default) also makes another attempt "
    "after FLUSH_DISK_TIMEOUT, FLUSH_SLAVE_TIMEOUT or SLAVE_NOT_AVAILABLE.",
    source="ref:ha-semantics#P-DUP-1, #P-SEND-1",
    mutants=("retries_after_success",),
    visible="client",
    faults=("cut", "link", "kill"),
)
def copies_have_a_reason(history: History) -> Witnesses:
    attempts: Counter[str] = Counter()
    good: set[str] = set()
    delayed: set[str] = set()
    for event in history.events:
        if isinstance(event, DelayRequested):
            delayed.add(event.id)
        elif isinstance(event, SendAttempted):
            attempts[event.id] += 1
            yield event, event.id not in good
        elif isinstance(event, AnswerReceived) and event.status in {"OK", *LATE}:
            good.add(event.id)
        elif isinstance(event, FinalRead):
            for id, count in Counter(event.ids).items():
                if count > 1 and id not in delayed:
                    yield id, count <= attempts[id]


@reachable(
    "P-DUP-2",
    "If a master's answer to a send is lost, the producer's retry can cause a duplicate. Two broker groups then store the same message, "
    "with the same message id (UNIQ_KEY).",
    source="ref:articles#sending",
    faults=("cut", "link", "kill"),
)
def in_two_groups(history: History) -> Iterator[object]:
    acked = {(told.id, told.node) for told in history.all(SendAnswered) if told.status == "OK"}
    lost = acked - {(heard.id, heard.node) for heard in history.all(AnswerReceived)}
    groups: dict[tuple[int, str], set[str]] = {}
    for seen in history.all(LogSnapshot):
        for record in seen.records:
            groups.setdefault((seen.moment, record.id), set()).add(seen.group)
    for (moment, id), where in groups.items():
        # One SEND_OK for this message was lost, and another one reached the producer.
        if len(where) > 1 and any(told == id for told, _ in lost) and any(told == id for told, _ in acked - lost):
            yield moment, id, sorted(where)


@clause(
    "P-DUP-3",
    "After a queue was assigned to a consumer, the consumer gets no message below its start offset: the consumer group's offset in that "
    "queue, as the broker returned it. The consumer also gets no message again that it has finished since that assignment. If a broker or "
    "a seek moves the consumer to another offset, both rules begin anew.",
    source=CAUSES,
    mutants=("redelivers_consumed", "starts_from_the_beginning"),
)
def not_without_a_cause(history: History) -> Witnesses:
    progress = MemberProgress()
    for event in history.events:
        if isinstance(event, MessageDelivered) and event.consumer in progress.members:
            yield event, progress.allows(event)
        progress.step(event)


class UncleanStops:
    """Model: the stops of a broker after which a delayed message may be delivered twice, because a slave that may become the master does
    not know that the message was delivered. Within 70 s after a fault in the broker group, every stop can cause such a duplicate. At other
    times, a master's clean stop can cause it if one of the slaves was not connected, or had been connected for less than 5 s."""

    def __init__(self) -> None:
        self.stops: list[NodeStopped] = []
        self.faults = Faults()
        self.masters: set[str] = set()
        self.attached: dict[int, SlaveConnected] = {}
        self.ended: dict[int, float] = {}  # session → when its master closed it

    def step(self, event: Event) -> None:
        self.faults.step(event)
        match event:
            case BrokerStarted(node=node):
                (self.masters.add if event.broker_id == 0 else self.masters.discard)(node)
            case SlaveConnected(session=session):
                self.attached[session] = event
            case SlaveDisconnected(session=session) if session in self.attached:
                if event.by == self.attached[session].master:
                    self.ended[session] = event.at  # the master is stopping
                else:
                    del self.attached[session]
            case NodeStopped(node=node, at=at):
                recent = self.faults.during(self.faults.group_of(node), at, at, after_s=RECORDED_S)
                after_a_fault = any(span.hinders or span.why in CRASHES for span in recent)
                if after_a_fault or (node in self.masters and not self._handed_over(node, at)):
                    self.stops.append(event)

    def _handed_over(self, master: str, at: float) -> bool:
        """Whether all other brokers of the group, but destroyed ones, had been connected for `SETTLED_S` when this master stopped."""
        told = {
            one.slave
            for session, one in self.attached.items()
            if one.master == master and one.at + SETTLED_S <= at <= self.ended.get(session, at) + MOMENT_S
        }
        return self.faults.group_of(master) <= {master, *told, *self.faults.destroyed}


def extra_copies(request: DelayRequested | SendBackReceived, unclean: UncleanStops) -> int:
    """How often a broker may repeat the delivery of the copy that this request has stored (P-DUP-R4)."""
    group = unclean.faults.group_of(request.node)
    later = [stop for stop in unclean.stops if stop.node in group and stop.at >= request.at]
    return sum(not delivery_is_recorded(request, unclean.faults, stop.at) for stop in later)


@clause(
    "P-DUP-4",
    "A consumer group finds at most one stored copy of a message for each attempt to send the message, and one for each time that a "
    "consumer returns it for a retry. Exception: a delayed message or a retry may have one more copy for each crash in its broker group "
    "after the message was stored, also for a crash before the due time. Once that broker group has run for 70 s without a fault after "
    "the due time, later crashes add no copy. A clean stop counts as a crash if it comes within 70 s after a fault in the broker group, "
    "or if a master stops whose slaves have not all been connected for 5 s. A destroyed machine counts as a fault until its broker group "
    "has a master, and enough brokers for SEND_OK.",
    source=f"{CAUSES}; {LOST_ANSWER}",
    mutants=("delayed_comes_twice", "taken_back_twice", "a_stop_leaves_slaves_behind"),
)
def copies_are_counted(history: History) -> Witnesses:
    tried = Counter[str]()
    unclean = UncleanStops()
    members: set[str] = set()
    waiting: dict[tuple[str, str], list[DelayRequested | SendBackReceived]] = {}  # by (group, or "" for the original; message)
    places: dict[tuple[str, str, bool], set[Place]] = {}  # (consumer group, message, is a retry) → where the group found it
    for event in history.events:
        unclean.step(event)
        match event:
            case ConsumerJoined(consumer=consumer):
                members.add(consumer)
            case SendAttempted(id=id):
                tried[id] += 1
            case DelayRequested(id=id):
                waiting.setdefault(("", id), []).append(event)
            case SendBackReceived(id=id, consumer_group=of):
                waiting.setdefault((of, id), []).append(event)
            case MessageDelivered(id=id, consumer=consumer, consumer_group=of) if consumer in members:
                retry = event.queue[0] == RETRY + of
                found = places.setdefault((of, id, retry), set())
                found.add((line_of(event), event.queue_offset))
                requests = waiting.get((of if retry else "", id), [])
                stored = len(requests) if retry else tried[id]
                yield event, len(found) <= stored + sum(extra_copies(request, unclean) for request in requests)


@clause(
    "P-DUP-5",
    "A consumer that stops cleanly commits its offsets first, so the messages that it has finished are not delivered again. This requires "
    "that the queue was still assigned to the stopping consumer, and that the queue's master was running. This requires also that no "
    "process was paused and no fault of a link, a disk or a clock was active, except in other broker groups and at the consumers of other "
    "consumer groups. Exception: finished messages may be delivered again once a broker of their queue stops, or once any other consumer "
    "of the group leaves without committing its offsets, for example because it crashes.",
    source=f"org.apache.rocketmq.client.impl.consumer.DefaultMQPushConsumerImpl#shutdown; {CAUSES}",
    mutants=("leaves_without_a_commit",),
)
def nothing_is_left_behind(history: History) -> Witnesses:
    progress = MemberProgress()
    owed: dict[GroupQueue, int] = {}  # the offset that a member must have committed when it left
    taken: dict[GroupQueue, str] = {}  # the member that last asked for the offset
    held: dict[tuple[str, str], frozenset[tuple[str, int]]] = {}  # member, topic → its queues
    masters: dict[str, str] = {}
    health = ClusterHealth()
    for event in history.events:
        progress.step(event)
        health.step(event)
        match event:
            case BrokerStarted(broker_id=0):
                if masters.get(event.group, event.node) != event.node:  # offsets of the other log mean nothing here
                    taken = {line: who for line, who in taken.items() if line[1] != event.group}
                masters[event.group] = event.node
            case ConsumerLeft(how="close", consumer=consumer, consumer_group=of):
                strangers = health.other_consumers(of)
                troubled = {group for group in masters if health.troubled(strangers | health.faults.other_brokers(group))}
                in_reach = health.groups(led=True) - troubled
                owed = {line: offset for line, offset in owed.items() if line[0] != of or line[1] not in troubled}
                owed |= {line: progress.reached(consumer, line) for line, who in taken.items() if who == consumer and line[1] in in_reach}
            case ConsumerLeft():
                owed = {line: offset for line, offset in owed.items() if line[0] != event.consumer_group}
            case NodeStopped():
                struck = health.faults.group_of(event.node)
                owed = {line: offset for line, offset in owed.items() if masters[line[1]] not in struck}
            # A member that gives up a queue owes no commit for it. Its messages in progress come again.
            case QueuesAssigned(consumer=consumer, topic=topic):
                for group, number in held.get((consumer, topic), frozenset()) - event.queues:
                    line = (event.consumer_group, group, (topic, number))
                    if taken.get(line) == consumer:
                        del taken[line]
                held[consumer, topic] = event.queues
            case OffsetAnswered(consumer_group=of):
                line = (of, event.group, event.queue)
                taken[line] = event.client
                if line in owed and masters.get(event.group) == event.node:  # a slave's offsets are older (P-SLV-R1)
                    yield event, max(event.offset, 0) >= owed[line]
                owed.pop(line, None)


def handled_before(history: History) -> Iterator[tuple[MessageDelivered, MessageHandled, list[Event]]]:
    """Yields each delivery of a finished message, with the event that finished it and the events in between."""
    done: dict[Place, tuple[int, MessageHandled]] = {}
    for number, event in enumerate(history.events):
        if isinstance(event, MessageHandled) and event.good:
            done[line_of(event), event.queue_offset] = (number, event)
        elif isinstance(event, MessageDelivered) and (line_of(event), event.queue_offset) in done:
            since, before = done[line_of(event), event.queue_offset]
            yield event, before, list(history.events[since:number])


@reachable(
    "P-DUP-R1",
    "A consumer group can handle a message twice because the message's queue moved from one running consumer to another.",
    source=CAUSES,
)
def changed_hands(history: History) -> Iterator[object]:
    for event, before, since in handled_before(history):
        left = any(isinstance(one, ConsumerLeft) and one.consumer == before.consumer for one in since)
        if event.consumer != before.consumer and not left and not any(isinstance(one, NodeStopped) for one in since):
            yield event


@reachable(
    "P-DUP-R2",
    "A consumer group can handle a message twice because the consumer that handled it died before it committed the offset.",
    source=CAUSES,
)
def died_before_it_committed(history: History) -> Iterator[object]:
    for event, before, since in handled_before(history):
        died = any(isinstance(one, ConsumerLeft) and one.consumer == before.consumer and one.how != "close" for one in since)
        if died and not any(isinstance(one, NodeStopped) for one in since):
            yield event


@reachable(
    "P-DUP-R3",
    "A consumer group can handle a message again although it has committed the offset, because the broker restarted with older offsets.",
    source=CAUSES,
)
def older_offsets(history: History) -> Iterator[object]:
    for event, _, since in handled_before(history):
        crash = next((number for number, one in enumerate(since) if isinstance(one, NodeStopped) and one.how != "close"), None)
        # The commits before the first crash. Without a crash the list is empty.
        commits = [one for one in since[: crash or 0] if isinstance(one, OffsetCommitted)]
        if any((one.consumer_group, one.group, one.queue) == line_of(event) and one.offset > event.queue_offset for one in commits):
            yield event


@reachable(
    "P-DUP-R4",
    "A delayed message can arrive twice because its broker died after it delivered the message, but before it recorded the delivery.",
    source=CAUSES,
)
def delivered_twice(history: History) -> Iterator[object]:
    places: dict[tuple[str, str], set[Place]] = {}
    tried = Counter(event.id for event in history.all(SendAttempted))
    delayed = {event.id for event in history.all(DelayRequested)}
    for event in history.all(MessageDelivered):
        found = places.setdefault((event.consumer_group, event.id), set())
        found.add((line_of(event), event.queue_offset))
        if event.id in delayed and tried[event.id] == 1 and len(found) > 1:
            yield event


@reachable(
    "P-DUP-R5",
    "The retry of a failed message can arrive twice. That happens if a consumer returns the message to the broker for a retry, the "
    "broker's answer is lost, and the consumer returns the message again.",
    source=CAUSES,
)
def given_back_twice(history: History) -> Iterator[object]:
    back: Counter[tuple[str, str, int]] = Counter()
    places: dict[tuple[str, str, int], set[Place]] = {}
    for event in history.events:
        if isinstance(event, SendBackReceived):
            # The retry copy is delivered with a `times` that is one higher.
            back[event.consumer_group, event.id, event.times + 1] += 1
        elif isinstance(event, MessageDelivered) and event.queue[0] == RETRY + event.consumer_group:
            key = (event.consumer_group, event.id, event.times)
            found = places.setdefault(key, set())
            found.add((line_of(event), event.queue_offset))
            if back[key] > 1 and len(found) > 1:
                yield event


@reachable(
    "P-DUP-R6",
    "If a master's answer to a send is lost, a duplicate is possible even within one broker group. Unless the brokers have a duplicate "
    "window (duplicateWindowKeys, P-ONCE-1), the producer's retry can become a second record in the commit log.",
    source=LOST_ANSWER,
    faults=("cut", "link", "kill"),
)
def twice_in_one_log(history: History) -> Iterator[object]:
    topic_of = {attempt.id: attempt.topic for attempt in history.all(SendAttempted)}
    delayed = {event.id for event in history.all(DelayRequested)}
    for log in history.all(LogSnapshot):
        copies = Counter(record.id for record in log.records if record.queue[0] == topic_of.get(record.id) and record.id not in delayed)
        yield from ((log.node, id, count) for id, count in copies.items() if count > 1)
