"""# Failed messages: retries and dead letters

No message is lost (ref:articles#reliability), not even one that the application failed to handle. The consumer sends it back to the broker.
The broker stores a copy in the group's retry topic, with a delay that grows with each try (10 s, 30 s, 1 min ... 2 h). After the maximum
number of retries (16), the copy becomes a dead letter and is not tried again.

The copy keeps body, keys and UNIQ_KEY, and names the original message. If the broker does not accept the send-back, the consumer sends the
message to the retry topic itself. If that also fails, it handles the message again locally after 5 s.

Other sources: `AbstractSendMessageProcessor#consumerSendMsgBack` and `ConsumeMessageConcurrentlyService` of Apache RocketMQ 5.4.0;
ref:ha-semantics#P-RTY-1, #P-RTY-2; ref:client#6.

**Not promised**:

- The order of retried messages.
- That a message is not handled twice when the answer to a send-back is lost (P-DUP-R5).
- That the handler gets a message no more often than its retries allow, while no broker takes it back.
- Anything for orderly consumers (they retry locally) or broadcasting consumers (they drop a failed message).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from .clause import Witnesses, clause
from .delivery import DEAD, RETRY, GroupQueue, RetryCopies, memberships
from .features.delay import CLOCK_S, PUNCTUAL_S, due_at
from .history import (
    ConsumerJoined,
    ConsumerLeft,
    CopyDropped,
    CopyStored,
    FinalRead,
    History,
    MessageDelivered,
    MessageHandled,
    NodeStopped,
    OffsetAnswered,
    OffsetCommitted,
    QueuesAssigned,
    SendBackAnswered,
    SendBackReceived,
)

NOT_LOST = "ref:articles#reliability"
SEND_BACK = "org.apache.rocketmq.broker.processor.AbstractSendMessageProcessor#consumerSendMsgBack"
CONCURRENTLY = "org.apache.rocketmq.client.impl.consumer.ConsumeMessageConcurrentlyService"
SETTLED_S, LOCALLY_S = 30.0, 25.0


class Tries:
    """Model: the send-backs of each message, and how often it can have been tried before."""

    def __init__(self) -> None:
        self.back: dict[tuple[str, str, int], list[SendBackReceived]] = {}  # (group, message, which try comes next)

    def step(self, event: object) -> None:
        if isinstance(event, SendBackReceived):
            self.back.setdefault((event.consumer_group, event.id, event.times + 1), []).append(event)

    def before(self, event: MessageDelivered) -> list[SendBackReceived]:
        return self.back.get((event.consumer_group, event.id, event.times), [])

    def due(self, event: MessageDelivered) -> float | None:
        """The earliest allowed time of this delivery. None: the message was not sent back, or only as a dead letter."""
        return min((due_at(back) for back in self.before(event) if back.level >= 0 and back.times < back.limit), default=None)


def comebacks(history: History) -> Iterator[tuple[MessageDelivered, float | None]]:
    """Yields the first delivery of each record in a retry topic, with its due time."""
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
    "A message that was sent back after k tries arrives as try k+1, and not before the delay of level 3+k (or the requested level).",
    source=SEND_BACK,
    mutants=("retry_level_off_by_one", "retry_keeps_the_count"),
)
def never_before_its_delay(history: History) -> Witnesses:
    for event, due in comebacks(history):
        yield event, due is not None and event.at >= due - CLOCK_S


@clause(
    "P-RTY-2",
    "If no broker accepts a send-back, the consumer handles the message again within 25 s. No commit passes it before that.",
    source=CONCURRENTLY,
    kind="eventually",
    mutants=("sendback_failure_passes_offset", "sendback_failure_is_forgotten"),
)
def again_from_here(history: History) -> Witnesses:
    open_: dict[tuple[str, str, str], tuple[GroupQueue, int, float]] = {}  # (consumer, group, message)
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
                mine = {key: value for key, value in open_.items() if key[0] == client and value[1] >= event.offset}  # the rest is finished
                open_ = {key: value for key, value in open_.items() if value[0] != line or key in mine}
            case MessageHandled(consumer_group=of, good=True):
                open_.pop((event.consumer, of, event.id), None)
            case MessageHandled(consumer_group=of) if of in concurrent:
                topic, queue_id = event.queue
                client, start = holder.get((of, event.group, event.queue), ("", 0))
                if client != event.consumer or event.queue_offset < start:  # an old delivery; another member has finished it
                    continue
                if (event.group, queue_id) not in held.get((event.consumer, topic), ((event.group, queue_id),)):
                    continue
                open_[event.consumer, of, event.id] = ((of, event.group, event.queue), event.queue_offset, event.at)
            case SendBackAnswered(good=True):
                open_.pop((event.client, event.consumer_group, event.id), None)
            case MessageDelivered() if (event.consumer, event.consumer_group, event.id) in open_:
                key = (event.consumer, event.consumer_group, event.id)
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
    "After an accepted send-back the message arrives within 2 s of its due time or is a dead letter, if brokers are up and the group is "
    "stable.",
    source=f"{SEND_BACK}; {NOT_LOST}",
    kind="eventually",
    mutants=("retry_waits_a_level_more", "taken_back_and_dropped"),
)
def comes_again(history: History) -> Witnesses:
    waits: dict[tuple[str, str, int], float] = {}
    asked: dict[tuple[str, str, str], SendBackReceived] = {}
    returned = RetryCopies()
    for event, membership in memberships(history):
        returned.step(event)
        waits = {key: due for key, due in waits.items() if key[:2] not in returned.gone} if returned.gone else waits
        match event:
            case SendBackReceived():
                asked[event.client, event.node, event.id] = event
            case SendBackAnswered(good=True) if (event.client, event.node, event.id) in asked:
                back = asked[event.client, event.node, event.id]
                if back.level >= 0 and back.times < back.limit:
                    waits[event.consumer_group, event.id, back.times + 1] = due_at(back)
            case MessageDelivered(consumer_group=of) | CopyDropped(consumer_group=of) if (of, event.id, event.times) in waits:
                due = max(waits.pop((of, event.id, event.times)), membership.since(of) + SETTLED_S)
                yield event, event.at - due <= PUNCTUAL_S
            case FinalRead():
                for (of, id, times), due in waits.items():
                    if membership.members.get(of) and event.at - max(due, membership.since(of) + SETTLED_S) > PUNCTUAL_S:
                        yield (of, id, times), False


@clause(
    "P-RTY-4",
    "After its last try a message is stored as a dead letter, with body, UNIQ_KEY and origin: at most once for each final send-back, "
    "and perhaps not for an unconfirmed one. No later try follows, except that a member may repeat its own copy after an unconfirmed "
    "send-back, or after any node has stopped.",
    source=SEND_BACK,
    mutants=("dlq_loses_key", "dlq_loses_origin", "retries_beyond_the_limit"),
)
def dead_letters(history: History) -> Witnesses:
    dead: dict[tuple[str, str], int] = {}
    lying: dict[tuple[str, str], int] = {}
    unconfirmed = Counter[tuple[str, str]]()  # the send-backs of a message that no broker has answered with success
    firsts = {copy.own: copy for copy in history.all(CopyStored)}  # a dead letter may be in another broker group than its origin
    tries = Tries()
    last: dict[tuple[str, str], int] = {}
    waited: dict[tuple[str, str], int] = {}
    handed_out: dict[tuple[str, GroupQueue, int], tuple[str, int]] = {}  # a copy -> the member that had it last, and as which try
    crashes = 0
    for event in history.events:
        tries.step(event)
        match event:
            case NodeStopped():
                crashes += 1
            case SendBackReceived(consumer_group=of):
                waited.setdefault((of, event.id), crashes)
                unconfirmed[of, event.id] += 1
                if event.level < 0 or event.times >= event.limit:
                    dead[of, event.id] = dead.get((of, event.id), 0) + 1
                    last[of, event.id] = event.times
            case SendBackAnswered(consumer_group=of, good=True, late=False):
                unconfirmed[of, event.id] -= 1
            case MessageDelivered(consumer_group=of, id=id) if event.queue[0] == RETRY + of:
                place = (id, (of, event.group, event.queue), event.queue_offset)
                # After a nack without a confirmation, the member hands its copy out again and counts each time (P-RTY-2). The broker may
                # have stored a further copy all the same (P-DUP-R5). A stop may also keep a nack from reaching any broker.
                nack_in_doubt = unconfirmed[of, id] > 0 or crashes > waited.get((of, id), crashes)
                repeats_locally = nack_in_doubt and handed_out.get(place) == (event.consumer, event.times - 1)
                if (of, id) in dead and not repeats_locally:
                    # An earlier try may repeat if its offset (P-DUP-R3, P-SLV-R1) or its delivery (P-DUP-R4) was lost. It has two copies
                    # if a member sent the message back and died before its commit, and the next member sent it back too (P-DUP-R2).
                    may_repeat = place in handed_out or nack_in_doubt or len(tries.before(event)) > 1
                    yield event, event.times <= last[of, id] and may_repeat
                handed_out[place] = event.consumer, event.times
            case CopyStored(queue=(topic, _)) if topic.startswith(DEAD):
                key = (topic.removeprefix(DEAD), event.id)
                lying[key] = lying.get(key, 0) + 1
                first = firsts.get(event.origin)
                yield event, first is not None and (first.id, first.body, first.queue[0]) == (event.id, event.body, event.first_topic)
            case FinalRead():
                # A send-back that was refused, or cut short by a stop, may have stored nothing. Its member tries again (P-RTY-2).
                yield from ((key, count - unconfirmed[key] <= lying.get(key, 0) <= count) for key, count in dead.items())
