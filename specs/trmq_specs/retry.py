"""# Failed messages: retries and dead letters

A message is not lost (ref:articles#reliability) if the application fails to handle it. The consumer returns such a message to the broker,
with a request that is called a *send-back*. The broker stores a copy in the consumer group's retry topic, with a delay. By default, the
delay grows with each try (10 s, 30 s, 1 min ... 2 h). After the maximum number of retries (16 by default), the copy becomes a dead letter
and is not tried again.

The copy of a failed message in the retry topic has the same body, message keys and message id (UNIQ_KEY) as the original message, and
refers to it. If the broker does not accept the send-back (the request that returns a failed message), the consumer itself sends the message
to the retry topic (Apache's Go client skips this step). If that send also fails, the consumer handles the message again locally after 5 s.

A send-back (the request that returns a failed message) is *confirmed* when the broker has answered with success, and the stored copy is
flushed and replicated as the broker's settings require. A send-back is *in doubt* if it is not confirmed. Even a confirmed send-back is in
doubt if the consumer or the queue's master went down or had a fault while the send-back was under way, or was down or had a fault in the 40
s before.

The clauses of this page are also based on `AbstractSendMessageProcessor#consumerSendMsgBack` and `ConsumeMessageConcurrentlyService` in the
source code of Apache RocketMQ 5.4.0, and on the description of Apache RocketMQ in ref:ha-semantics#P-RTY-1, #P-RTY-2, and in ref:client#6.

**Not promised**:

- Retried messages may arrive in any order.
- A message may be handled twice if the broker's answer to a send-back (the request that returns a failed message) is lost (P-DUP-R5).
- While no broker accepts the send-back (the request that returns a failed message), the handler may get the message more often than the
  limit of retries allows.
- The clauses of this page promise nothing for orderly consumers, which retry locally, or for broadcasting consumers, which drop a failed
  message.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from math import inf

from .clause import Witnesses, clause
from .delivery import DEAD, QUIET_S, RETRY, GroupQueue, RetryCopies, memberships
from .duplicates import UncleanStops, extra_copies
from .features.delay import CLOCK_S, PUNCTUAL_S, due_at
from .history import (
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    CopyDropped,
    CopyStored,
    Event,
    FinalRead,
    History,
    MessageDelivered,
    MessageHandled,
    OffsetAnswered,
    OffsetCommitted,
    QueuesAssigned,
    SendBackAnswered,
    SendBackReceived,
)
from .history.faults import Faults
from .rebalance import RETURN_S

NOT_LOST = "ref:articles#reliability"
SEND_BACK = "org.apache.rocketmq.broker.processor.AbstractSendMessageProcessor#consumerSendMsgBack"
CONCURRENTLY = "org.apache.rocketmq.client.impl.consumer.ConsumeMessageConcurrentlyService"
SETTLED_S = 30.0
"""How long a consumer group must be stable before a retry has to be punctual (P-RTY-3)."""
REPEAT_S = 60.0
"""A member repeats an unconfirmed send-back within this time, and handles its own copy meanwhile."""
LOCALLY_S = 25.0
"""The time in which a consumer handles a message again if no broker accepts its send-back (P-RTY-2)."""


class Tries:
    """Model: the send-backs of each message (the requests that return it after a failure), and how many tries the message can have had
    before each delivery."""

    def __init__(self) -> None:
        self.back: dict[tuple[str, str, int], list[SendBackReceived]] = {}  # (group, message, which try comes next)

    def step(self, event: object) -> None:
        if isinstance(event, SendBackReceived):
            self.back.setdefault((event.consumer_group, event.id, event.times + 1), []).append(event)

    def before(self, event: MessageDelivered) -> list[SendBackReceived]:
        """The send-backs that can have caused this delivery: those of the try before it."""
        return self.back.get((event.consumer_group, event.id, event.times), [])

    def due(self, event: MessageDelivered) -> float | None:
        """The earliest allowed time of this delivery. None: the message was not sent back, or only as a dead letter."""
        return min((due_at(back) for back in self.before(event) if not is_final(back)), default=None)


class SendBacks:
    """Model: the send-backs (requests that return a failed message) that no broker has confirmed, and the faults that can prevent a
    send-back or its answer from arriving."""

    def __init__(self) -> None:
        self.unconfirmed: dict[tuple[str, str], list[SendBackReceived]] = {}  # by (consumer group, message)
        self.latest: dict[tuple[str, str, str], SendBackReceived] = {}  # by (consumer group, message, member)
        self.master: dict[str, str] = {}  # broker group → node
        self.replaced: dict[str, float] = {}  # broker group → when another node became its master
        self.faults = Faults()

    def step(self, event: Event) -> None:
        self.faults.step(event)
        match event:
            case BrokerStarted(broker_id=0, group=group, node=node):
                if self.master.get(group, node) != node:
                    self.replaced[group] = event.at
                self.master[group] = node
            case SendBackReceived():
                self.unconfirmed.setdefault((event.consumer_group, event.id), []).append(event)
                self.latest[event.consumer_group, event.id, event.client] = event
            # An answer does not name its request. It confirms this member's latest open send-back of the message at this broker.
            case SendBackAnswered(good=True, late=False):
                backs = self.unconfirmed.get((event.consumer_group, event.id), [])
                if asked := [back for back in backs if (back.client, back.node) == (event.client, event.node)]:
                    backs.remove(asked[-1])

    def in_doubt(self, member: str, copy: MessageDelivered, since: float, until: float) -> bool:
        """Whether a send-back of this message that the member made in the period is in doubt, as the page defines it."""
        backs = self.unconfirmed.get((copy.consumer_group, copy.id), ())
        unconfirmed = any(back.client == member and since <= back.at <= until for back in backs)
        struck = any(self.faults.during({member, self.master.get(copy.group, "")}, since, until, after_s=RETURN_S))
        return unconfirmed or struck or since <= self.replaced.get(copy.group, -inf) + RETURN_S

    def pauses(self, copy: MessageDelivered) -> bool:
        """Whether the member may still be waiting to repeat an unconfirmed send-back of this message."""
        last = self.latest.get((copy.consumer_group, copy.id, copy.consumer))
        return last is not None and last in self.unconfirmed[copy.consumer_group, copy.id] and copy.at <= last.at + REPEAT_S


def is_final(back: SendBackReceived) -> bool:
    """Whether this send-back makes a dead letter: the consumer asks for one, or the retries are used up."""
    return back.level < 0 or back.times >= back.limit


def comebacks(history: History) -> Iterator[tuple[MessageDelivered, float | None]]:
    """Yields the first delivery of each record in a retry topic, with its due time (see `Tries.due`)."""
    tries = Tries()
    seen: set[tuple[GroupQueue, int]] = set()
    for event in history.events:
        tries.step(event)
        if isinstance(event, MessageDelivered) and event.queue[0] == RETRY + event.consumer_group:
            place = ((event.consumer_group, event.group, event.queue), event.queue_offset)
            if place not in seen:
                yield event, tries.due(event)
            seen.add(place)


@clause(
    "P-RTY-1",
    "If a consumer returns a failed message to the broker after k retries (k is 0 for the first delivery), the message arrives again as "
    "retry k+1. It does not arrive before the delay of the delay level 3+k has elapsed (10 s for the first retry, by default), or the "
    "delay of the level that the consumer requested. Exception: if the consumer group has a retry policy of its own, and the consumer "
    "requests no delay level, that policy sets the delay of a retry. Exception: after its last allowed retry, a failed message does not "
    "arrive again, but becomes a dead letter (P-RTY-4). Exception: a retry may arrive early if the broker is the only broker of its "
    "broker group, and the broker's wall clock was set (P-TMR-1).",
    source=SEND_BACK,
    mutants=("retry_level_off_by_one", "retry_keeps_the_count"),
)
def never_before_its_delay(history: History) -> Witnesses:
    faults = Faults.of(history)
    tries = Tries()
    for event in history.events:
        tries.step(event)
    for event, due in comebacks(history):
        was_hurried = any(faults.may_have_seen_a_pause(back.at, event.at, back.node) for back in tries.before(event))
        yield event, due is not None and (was_hurried or event.at >= due - CLOCK_S)


@clause(
    "P-RTY-2",
    "If a consumer cannot return a failed message for a retry because no broker accepts it, the consumer itself handles the message again "
    "within 25 s. Until then, the consumer commits no offset beyond that message. This promise ends when the consumer leaves its consumer "
    "group or gives up the queue, or when another consumer takes over the queue. Exception: the promise does not apply to orderly "
    "consumers, which always retry a failed message locally, or to broadcasting consumers, which drop it.",
    source=CONCURRENTLY,
    kind="eventually",
    mutants=("sendback_failure_passes_offset", "sendback_failure_is_forgotten"),
)
def again_from_here(history: History) -> Witnesses:
    # The failed messages that their consumer must handle again: (consumer, group, message) → (queue, offset, time of the failure).
    open_: dict[tuple[str, str, str], tuple[GroupQueue, int, float]] = {}
    concurrent: set[str] = set()
    holder: dict[GroupQueue, tuple[str, int]] = {}  # the member that last got the group's offset, and that offset
    held: dict[tuple[str, str], frozenset[tuple[str, int]]] = {}  # (consumer, topic) -> its queues
    for event in history.events:
        match event:
            case ConsumerJoined(orderly=False, broadcasting=False, consumer_group=of):
                concurrent.add(of)
            case QueuesAssigned(consumer=consumer, topic=topic, queues=queues):  # another member handles the queues that it gave up
                held[consumer, topic] = queues
                open_ = {
                    key: value
                    for key, value in open_.items()
                    if key[0] != consumer or value[0][2][0] != topic or (value[0][1], value[0][2][1]) in queues
                }
            case OffsetAnswered(client=client, consumer_group=of):
                line = (of, event.group, event.queue)
                holder[line] = client, event.offset
                # A member has asked for the group's offset, so it takes the queue. Only its own failed messages from that offset on stay
                # open.
                mine = {key: value for key, value in open_.items() if key[0] == client and value[1] >= event.offset}
                open_ = {key: value for key, value in open_.items() if value[0] != line or key in mine}
            case MessageHandled(consumer_group=of, good=True):
                open_.pop((event.consumer, of, event.id), None)
            case MessageHandled(consumer_group=of) if of in concurrent:
                topic, queue_id = event.queue
                client, start = holder.get((of, event.group, event.queue), ("", 0))
                if client != event.consumer or event.queue_offset < start:  # an old delivery; another member has finished it
                    continue
                # The consumer has given up the queue while it handled the message.
                if (event.group, queue_id) not in held.get((event.consumer, topic), ((event.group, queue_id),)):
                    continue
                open_[event.consumer, of, event.id] = ((of, event.group, event.queue), event.queue_offset, event.at)
            case SendBackAnswered(good=True):
                open_.pop((event.client, event.consumer_group, event.id), None)
            case MessageDelivered() if (event.consumer, event.consumer_group, event.id) in open_:
                key = (event.consumer, event.consumer_group, event.id)
                # Only the same record counts, not another copy of the message.
                if (event.group, event.queue, event.queue_offset) == (*open_[key][0][1:], open_[key][1]):
                    yield event, event.at - open_.pop(key)[2] <= LOCALLY_S
            case OffsetCommitted(client=client, consumer_group=of):
                for key, (line, offset, _) in open_.items():
                    if key[0] == client and line == (of, event.group, event.queue):
                        yield (event, key), event.offset <= offset
            case ConsumerLeft(consumer=consumer):
                open_ = {key: value for key, value in open_.items() if key[0] != consumer}
            case FinalRead():
                for key, (_, _, at) in open_.items():
                    if event.at - at > LOCALLY_S:
                        yield key, False


@clause(
    "P-RTY-3",
    "After a broker has accepted a failed message for a retry, the message either becomes a dead letter or is delivered again on time. On "
    "time means within 2 s, once the retry is due and the consumer group has been stable for 30 s. Stable means that no consumer has "
    "joined or left, and that there was no recent fault; P-REB-2 has the exact definition. So a fault in any broker group can postpone "
    "the retry, but a fault at a consumer of another consumer group cannot. Exception: a retry may never arrive if faults destroyed every "
    "copy of it that the broker's answer promised (P-LOSS-1). Exception: the broker accepts a failed message but drops it, and stores "
    "neither a retry nor a dead letter, in two cases: an operator has deleted or purged the message's topic; "
    "or the consumer is Apache's Go client, and retention has already deleted the message.",
    source=f"{SEND_BACK}; {NOT_LOST}",
    kind="eventually",
    mutants=("retry_waits_a_level_more", "taken_back_and_dropped"),
)
def comes_again(history: History) -> Witnesses:
    waits: dict[tuple[str, str, int], float] = {}  # (consumer group, message, next try) → when that try is due
    asked: dict[tuple[str, str, str], SendBackReceived] = {}  # (consumer, node, message) → the latest send-back
    returned = RetryCopies()
    for event, membership in memberships(history):
        returned.step(event)
        # The exception of the clause: faults may have destroyed these copies.
        waits = {key: due for key, due in waits.items() if key[:2] not in returned.gone} if returned.gone else waits
        match event:
            case SendBackReceived():
                asked[event.client, event.node, event.id] = event
            case SendBackAnswered(good=True) if (event.client, event.node, event.id) in asked:
                back = asked[event.client, event.node, event.id]
                if not is_final(back):
                    waits[event.consumer_group, event.id, back.times + 1] = due_at(back)
            # A copy has also arrived if the consumer's window drops it as a duplicate (P-ONCE-4).
            case MessageDelivered(consumer_group=of) | CopyDropped(consumer_group=of) if (of, event.id, event.times) in waits:
                due = max(waits.pop((of, event.id, event.times)), membership.since(of) + SETTLED_S)
                yield event, event.at - due <= PUNCTUAL_S
            case FinalRead():
                for (of, id, times), due in waits.items():
                    if membership.members.get(of) and event.at - max(due, membership.since(of) + SETTLED_S) > PUNCTUAL_S:
                        yield (of, id, times), False


@clause(
    "P-RTY-4",
    "After its last try has failed, a message becomes a dead letter (a message in the consumer group's dead-letter topic), and no later "
    "try follows. The dead letter has the message's body, its message id (UNIQ_KEY) and a reference to the original. The consumer causes "
    "this with a final send-back, the request that returns a failed message to the broker. Each final send-back that the broker confirms "
    "stores exactly one dead letter, as safely as a send (P-LOSS-1). An unconfirmed final send-back stores at most one dead letter, and "
    "if it stores none, the consumer group returns the message to the broker again, so that the dead letter is stored within 60 s, once "
    "the group is stable (no consumer has joined or left, and there was no recent fault; see P-REB-2). Exception: after a send-back (the "
    "request that returns a failed message) that is in doubt, the consumer may handle its own copy until it repeats that, and the "
    "copy that the broker stored may still arrive. A send-back is in doubt if the broker has not confirmed it, or if the consumer or the "
    "master had a fault while it was under way or in the 40 s before. Exception: a duplicate of an earlier try of a failed message may "
    "still arrive after the last try (P-DUP-3, P-DUP-4). Exception: the broker accepts a failed message but drops it, and stores neither "
    "a retry nor a dead letter, in two cases: an operator has deleted or purged the message's topic; "
    "or the consumer is Apache's Go client, and retention has already deleted the message.",
    source=SEND_BACK,
    mutants=("dlq_loses_key", "dlq_loses_origin", "retries_beyond_the_limit"),
)
def dead_letters(history: History) -> Witnesses:
    firsts = {copy.own: copy for copy in history.all(CopyStored)}  # a dead letter may be in another broker group than its origin
    for letter in history.all(CopyStored):
        if letter.queue[0].startswith(DEAD):
            first = firsts.get(letter.origin)
            yield letter, first is not None and (first.id, first.body, first.queue[0]) == (letter.id, letter.body, letter.first_topic)
    if any(map(is_final, history.all(SendBackReceived))):
        yield from one_letter_for_each_final_send_back(history)
        yield from no_try_after_the_last(history)


def one_letter_for_each_final_send_back(history: History) -> Witnesses:
    """The part of P-RTY-4 that counts the dead letters of each message at the end of the run.

    There is at most one for each final send-back, and at least one for each confirmed one, unless faults may have destroyed the copies.
    """
    backs = SendBacks()
    returned = RetryCopies()
    finals: dict[tuple[str, str], list[SendBackReceived]] = {}  # by (consumer group, message)
    letters = Counter[tuple[str, str]]()
    handled = {(one.consumer_group, one.id) for one in history.all(MessageHandled) if one.good}
    for event, membership in memberships(history):
        backs.step(event)
        returned.step(event)
        match event:
            case SendBackReceived() if is_final(event):
                finals.setdefault((event.consumer_group, event.id), []).append(event)
            case CopyStored(queue=(topic, _)) if topic.startswith(DEAD):
                letters[topic.removeprefix(DEAD), event.id] += 1
            case FinalRead():
                for key, sent in finals.items():
                    of, id = key
                    confirmed = len(sent) - sum(map(is_final, backs.unconfirmed[key]))
                    can_work = bool(membership.members.get(of)) and membership.served(of)
                    had_time = can_work and event.at - max(sent[-1].at, membership.since(of)) >= QUIET_S
                    # Even if no send-back was confirmed, a stable group must have made a dead letter by now. That is not so if the message
                    # is lost, or if a handler has succeeded after all.
                    overdue = had_time and id in event.ids and key not in handled
                    least = 0 if key in returned.gone else max(confirmed, int(overdue))
                    yield key, least <= letters[key] <= len(sent)


def no_try_after_the_last(history: History) -> Witnesses:
    """The part of P-RTY-4 that judges the deliveries from a retry topic after a message's final send-back."""
    backs = SendBacks()
    tries = Tries()
    unclean = UncleanStops()
    last_try: dict[tuple[str, str], int] = {}  # (consumer group, message) → the `times` of its final send-back
    handed_out: dict[tuple[str, GroupQueue, int], dict[str, MessageDelivered]] = {}  # a copy → its last delivery to each member
    copies = Counter[tuple[str, str, int]]()  # (group, message, try) → the copies that have come
    for event in history.events:
        for model in (backs, tries, unclean):
            model.step(event)
        if isinstance(event, SendBackReceived) and is_final(event):
            last_try[event.consumer_group, event.id] = event.times
        if not isinstance(event, MessageDelivered) or event.queue[0] != RETRY + event.consumer_group:
            continue
        of = event.consumer_group
        id = event.id
        earlier = handed_out.setdefault((id, (of, event.group, event.queue), event.queue_offset), {})
        is_new_copy = not earlier
        copies[of, id, event.times] += is_new_copy
        before = earlier.get(event.consumer)
        earlier[event.consumer] = event
        if (of, id) not in last_try:
            continue
        # The member hands its copy out again, and counts each time (P-RTY-2).
        is_own_copy = before is not None and event.times == before.times + 1
        if before is not None and is_own_copy and (backs.in_doubt(event.consumer, event, before.at, event.at) or backs.pauses(event)):
            continue
        yield event, event.times <= last_try[of, id]
        if is_new_copy:  # P-DUP-3 judges the return of a known copy
            causes = tries.before(event)
            allowed = sum(1 + extra_copies(back, unclean) for back in causes)
            # An only copy comes after the dead letter if its member doubted the send-back, and went on with the tries itself.
            overtaken = any(backs.in_doubt(back.client, event, back.at, back.at + LOCALLY_S) for back in causes)
            yield event, copies[of, id, event.times] <= allowed and (allowed > 1 or overtaken)
