"""# Once: three remedies for the duplicate after a lost answer

If a master stores a message and dies before it answers, the producer sends the message again. An article about RocketMQ asks how to avoid
this duplicate (ref:articles#practice). P-DUP-2 shows the duplicate. Three remedies prevent such a duplicate, and each is off by default:

- A broker can have a *duplicate window*: a list of the message ids (UNIQ_KEY) of its latest messages. The window follows the replicated
  log, so a new master has it too. If the broker recognises a retry, it answers with the position of the first copy. That answer is SEND_OK
  under the same conditions as for a new record (P-ACK-1, P-FLUSH-1).
- If a producer does not know whether a message was stored, it can repeat the send at the same broker group, and wait there for the next
  master (`retry_in_group`).
- A consumer can have a duplicate window of the messages that it has acknowledged. This window also catches copies that different broker
  groups have stored.

If a broker group elects its master, trmq's producer needs no duplicate window (a list of recent message ids) at the brokers to avoid a
duplicate in a failover. The producer marks each send that it repeats, and the next master looks for the first copy in its log.

The reasons for trmq's design of the three remedies against duplicates (the broker's window of recent message ids, the consumer's window of
such ids, and the producer's option `retry_in_group`) are in ref:design#D6. Apache RocketMQ 5.4.0 has none of the three remedies.

**Not promised**:

- A broker may fail to recognise a retry if the broker has no duplicate window (a list of recent message ids), or if the first copy has left
  that window. A message id leaves the window after `duplicateWindowKeys` later messages, or after `duplicateWindowMs`. If a broker group
  elects its master, trmq's producer marks each send that it repeats there, and the broker recognises such a send without a window.
- In a broker group without elections, a failover may cut a batch, so that only its first part is stored. Once the batch's queue has later
  messages, the broker may never store the rest of the batch.
- A broker may fail to recognise the retry of a send after it has received another message with the same topic and message id (UNIQ_KEY).
- A consumer's duplicate window (a list of recently acknowledged message ids) may fail to recognise a message that another consumer of the
  same group, or an earlier process, has acknowledged.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import field

from .clause import ELECTED, PAIRS, Witnesses, clause
from .history import (
    LATE,
    AnswerReceived,
    BrokerRegistered,
    BrokerRemembers,
    BrokerStarted,
    ConsumerLeft,
    ConsumerRemembers,
    CopyDropped,
    DelayRequested,
    History,
    LogSnapshot,
    MessageDelivered,
    MessageHandled,
    NodeStopped,
    ProducerStays,
    SendAnswered,
    SendAttempted,
    SendFinished,
    SendReceived,
)
from .history.event import FeatureEvent
from .history.event import event as recorded
from .rebalance import ClusterHealth

SOURCE = "ref:articles#practice; ref:design#D6"
NO_WINDOW = "has no duplicate window"
NOTICE_S = 0.1
"""The time in which a waiting send must reach a new master (P-ONCE-5)."""


@recorded
class CallMade(FeatureEvent):
    """A program has given trmq's producer a message for one queue. If it gives the same message twice, both calls have its `id`.

    `under_way`: so many earlier sends to that broker have not ended, those that wait included. The client's window takes `sends_max`.
    """

    id: str
    under_way: int = 0
    sends_max: int = 1024


@recorded
class CallEnded(FeatureEvent):
    """The call of a `CallMade` has ended. `offset` is the queue offset of the answer, or None after an `error`.

    `is_one_failover`: the group was whole, and has met at most one fault, which struck its master. `is_unknown`: the error says
    that the message may be stored. `overtime_s`: the call has lasted this much longer than its timeout, without a wait for the window.
    """

    id: str
    offset: int | None
    is_one_failover: bool
    error: str = ""
    is_unknown: bool = True
    overtime_s: float = 0.0


@recorded
class CallCounted(FeatureEvent):
    """A send that named no queue, or a transaction, has met one failover of its topic's only group. The topic has these `copies` of it."""

    id: str
    error: str
    copies: int


@recorded
class CallsListed(FeatureEvent):
    """The messages that are in the queue of the calls at the end of the run, from offset 0 on."""

    ids: tuple[str, ...] = field(repr=False)


class Window:
    """Model: a duplicate window, with the ids of the last `keys` messages. Each id stays for `seconds` after it was first added."""

    def __init__(self, keys: int, seconds: float) -> None:
        self.keys = keys
        self.seconds = seconds
        self.count = 0  # the number of entries so far; a repeated id counts again
        self.entered: dict[str, tuple[int, float]] = {}  # id → (count, time) at its first entry

    def add(self, id: str, now: float) -> None:
        self.entered.setdefault(id, (self.count, now))
        self.count += 1

    def add_again(self, id: str, now: float) -> None:
        """Like `add`, but an id that has left the window enters it as a new id."""
        if not self.has(id, now):
            self.entered.pop(id, None)
        self.add(id, now)

    def has(self, id: str, now: float) -> bool:
        return id in self.entered and self.count - self.entered[id][0] <= self.keys and now - self.entered[id][1] < self.seconds


def group_windows(history: History) -> dict[str, Window]:
    """An empty window for each broker group whose members had one at every start. It has the smallest limits of the members."""
    group_of = {broker.node: broker.group for broker in history.all(BrokerStarted)}
    starts = Counter(broker.group for broker in history.all(BrokerStarted))
    windows = {}
    for group, count in starts.items():
        own = [window for window in history.all(BrokerRemembers) if group_of[window.node] == group]
        if len(own) == count:
            windows[group] = Window(min(window.keys for window in own), min(window.seconds for window in own))
    return windows


@clause(
    "P-ONCE-1",
    "If all brokers of a broker group have a duplicate window (a list of recent message ids), a producer's retry adds no second copy to "
    "the group's log while the id of the first copy is in that window. This is also true after a restart or a failover. For delayed "
    "messages, see P-DUP-4. Exception: a duplicate window does not recognise the retry of a message without a message id (UNIQ_KEY). It "
    "may also fail to recognise a retry if the broker has meanwhile stored another message with the same topic and id, or if the record of "
    "the first copy is damaged. Exception: if a failover has left only the first part of a batch in the log, and the broker cannot append "
    "the rest to that part, a retry stores the whole batch again.",
    source=SOURCE,
    mutants=("window_is_not_read_from_the_log", "window_forgets_at_once"),
    upstream=NO_WINDOW,
)
def stored_once(history: History) -> Witnesses:
    """The delivered copy of a delayed message is a second record on purpose, and so is a message that a consumer sent back."""
    windows = group_windows(history)
    group_of = {broker.node: broker.group for broker in history.all(BrokerStarted)}
    topic_of = {attempt.id: attempt.topic for attempt in history.all(SendAttempted)}
    delayed = {event.id for event in history.all(DelayRequested)}
    in_time: dict[tuple[str, str], bool] = {}  # (group, id) of each retry → all its retries came within the window
    for event in history.all(SendReceived) if windows else ():
        if (window := windows.get(group := group_of[event.node])) is not None:
            if event.id in window.entered and event.id not in delayed:
                in_time[group, event.id] = window.has(event.id, event.at)
            window.add(event.id, event.at)
    for log in history.all(LogSnapshot) if in_time else ():
        # Only the records in the topic of the send count. A copy in a retry topic is no duplicate.
        copies = Counter(record.id for record in log.records if record.queue[0] == topic_of.get(record.id))
        for id, count in copies.items():
            if in_time.get((log.group, id)):
                yield (log.node, id, count), count == 1


@clause(
    "P-ONCE-2",
    "A broker's duplicate window (a list of recent message ids, with which it recognises retries) never causes the loss of a message. Each "
    "answer that reports a message as stored names a record of that same message in the broker's log. This stays true until that broker "
    "stops.",
    source=SOURCE,
    mutants=("window_trusts_its_hash",),
    upstream=NO_WINDOW,
)
def answers_name_the_message(history: History) -> Witnesses:
    told: dict[str, list[SendAnswered]] = {window.node: [] for window in history.all(BrokerRemembers)}
    for event in history.of(SendAnswered, NodeStopped, LogSnapshot) if told else ():
        match event:
            case SendAnswered(node=node) if node in told and event.status in {"OK", *LATE}:
                told[node].append(event)
            case NodeStopped(node=node) if node in told:
                told[node] = []  # the log may lose its tail in this stop, so the earlier answers no longer bind it
            case LogSnapshot(node=node) if node in told:
                ids = {record.end: record.id for record in event.records}
                yield from ((answer, ids[answer.end] == answer.id) for answer in told[node] if answer.end in ids)


@clause(
    "P-ONCE-3",
    "If trmq's producer has the option retry_in_group, and does not know whether a broker group has stored a message, the producer retries "
    "only at that broker group. The producer sends the message to no other broker group until the number of seconds that retry_in_group "
    "gives has passed.",
    source=SOURCE,
    mutants=("leaves_the_group_at_once",),
    upstream="a producer retries at another broker group",
    visible="client",
)
def stays_in_the_group(history: History) -> Witnesses:
    seconds = {event.producer: event.seconds for event in history.all(ProducerStays)}
    unknown: dict[str, list[SendAttempted]] = {}  # message → its attempts without a definite answer
    for event in history.of(SendAttempted, AnswerReceived) if seconds else ():
        if isinstance(event, SendAttempted) and event.producer in seconds:
            earlier = unknown.setdefault(event.id, [])
            if earlier:
                yield event, event.group == earlier[0].group or event.at >= earlier[0].at + seconds[event.producer]
            earlier.append(event)
        # An answer settles the latest attempt. Only the code 1 (SYSTEM_ERROR) leaves its outcome unknown.
        elif isinstance(event, AnswerReceived) and unknown.get(event.id) and event.status != "REFUSED 1":
            unknown[event.id].pop()


@clause(
    "P-ONCE-4",
    "If a consumer has a duplicate window (a list of recently acknowledged message ids), it does not give the application a copy of a "
    "message that is in this window. The duplicate window makes the consumer drop only copies of messages that this consumer has "
    "acknowledged before.",
    source=SOURCE,
    mutants=("consumer_forgets_its_acks", "failed_counts_as_handled"),
    upstream=NO_WINDOW,
    visible="client",
)
def handled_once(history: History) -> Witnesses:
    windows: dict[str, Window] = {}
    for event in history.of(ConsumerRemembers, ConsumerLeft, MessageDelivered, MessageHandled, CopyDropped):
        match event:
            case ConsumerRemembers():
                windows[event.consumer] = Window(event.keys, event.seconds)
            case ConsumerLeft():
                windows.pop(event.consumer, None)
            case MessageDelivered(consumer=consumer) if consumer in windows:
                yield event, not windows[consumer].has(event.id, event.at)
            case MessageHandled(consumer=consumer, good=True) if consumer in windows:
                windows[consumer].add_again(event.id, event.at)
            case CopyDropped(consumer=consumer):
                yield event, consumer in windows and event.id in windows[consumer].entered


@clause(
    "P-ONCE-5",
    "If a send of trmq's producer waits for the next master of its broker group, because of the option retry_in_group (P-ONCE-3), the send "
    "reaches the new master within 100 ms after that master has registered with the name server. This requires that no process is paused "
    "and no fault of a network link, a disk or a clock is active, except in other broker groups.",
    source=SOURCE,
    kind="eventually",
    mutants=("new_masters_are_not_announced",),
    upstream="a client finds the new master when it next asks for the route, within 30 s",
    modes=PAIRS,
)
def finds_the_new_master(history: History) -> Witnesses:
    staying = {event.producer for event in history.all(ProducerStays)}
    health = ClusterHealth()
    masters = dict[str, str]()  # broker group → its master's address
    waiting = dict[str, str]()  # unfinished send → the broker group of its last attempt
    for event in history.events if staying else ():
        health.step(event)
        match event:
            case SendAttempted() if event.producer in staying:
                waiting[event.id] = event.group
            case SendFinished():
                waiting.pop(event.id, None)
            case BrokerRegistered(broker_id=0, group=group):
                is_new = masters.get(group, event.address) != event.address
                masters[group] = event.address
                if not is_new or health.troubled(health.faults.other_brokers(group)):
                    continue
                for id in [id for id, at in waiting.items() if at == group]:
                    steps: list[SendReceived | SendFinished] = [*history.all(SendReceived), *history.all(SendFinished)]
                    yield (id, event), any(step.id == id and event.at <= step.at <= event.at + NOTICE_S for step in steps)


@clause(
    "P-ONCE-6",
    "In Raft mode and controller mode, each send of trmq's producer to a chosen queue is stored at most once, even if no broker has a "
    "duplicate window (a list of recent message ids). If the send returns a result to the application and raises no error, the message "
    "has a record of its own at the offset in the answer. The queue has the messages in the order in which the application called send. "
    "If a send fails, the message is not stored, unless the error says that it may be stored. A send that fails does so within its "
    "timeout plus 0.1 s. The producer's option retry_in_group (off by default) gives the seconds for which a send with an unknown "
    "outcome is repeated at the same broker group; these seconds come on top of that timeout. The timeout also does not include three "
    "waits in the client: for room among the limited number of sends in flight, for a route, and for the answer whether a broker "
    "supports a requested delay. This requires trmq's brokers, and that the broker group survives its faults (the page `elections` lists "
    "the faults that a group survives). This requires also that the first copy of a repeated send lies in the part of the log that the "
    "master searches, which covers the last clientSendTimeoutMs plus 1 s. Exception: concurrent sends can overtake each other if they "
    "wait in the client: for a route, for the compression of a large body, or because 1,024 sends or 4 MiB are in flight to their "
    "broker.",
    source=SOURCE,
    mutants=("the_producer_marks_no_repeat", "the_producer_repeats_backwards"),
    upstream="a retry can store a second copy",
    modes=ELECTED,
    visible="client",
)
def a_repeat_is_stored_once(history: History) -> Witnesses:
    """A message has no place in the order if one of its calls may have waited for the window. All else is judged for every call."""
    calls = Counter(call.id for call in history.all(CallMade))
    may_have_waited = {call.id for call in history.all(CallMade) if call.under_way >= call.sends_max}
    for queue in history.all(CallsListed):
        for id, copies in Counter(queue.ids).items():
            yield f"{copies} copies of {id}", copies <= calls[id]
        later_calls = (call.id for call in history.all(CallMade))
        for offset, id in enumerate(queue.ids):
            if id not in may_have_waited:
                yield f"{id} at offset {offset}", id in later_calls  # this consumes the calls up to the match
        # Each success takes its record out of this table, so two calls cannot share one record.
        unclaimed = dict(enumerate(queue.ids))
        for call in history.all(CallEnded):
            if call.offset is not None:
                yield call, unclaimed.pop(call.offset, None) == call.id
            elif call.error:
                yield call, call.overtime_s <= NOTICE_S and (call.is_unknown or call.id not in queue.ids)


@clause(
    "P-ONCE-7",
    "With its default settings, no send of trmq's producer fails if a broker group of three voters loses its master, or if the "
    "producer's connection to that master is reset. The broker group must have been whole before: no fault was active, and all brokers "
    "had caught up. If a topic has only this broker group, a send to any of the topic's queues during that fault is stored exactly once. "
    "A transaction that is being committed in such a topic during that fault also succeeds, and its message is stored exactly once. This "
    "requires that the broker group has answered a heartbeat of the producer's client before the fault, and that the election of the "
    "next master ends within the send's timeout.",
    source=SOURCE,
    kind="eventually",
    mutants=("the_producer_repeats_nothing",),
    upstream="a send with a queue selector fails",
    modes=("vote",),
    visible="client",
)
def one_failover_fails_no_send(history: History) -> Witnesses:
    yield from ((call, not call.error) for call in history.all(CallEnded) if call.is_one_failover)
    yield from ((call, not call.error and call.copies == 1) for call in history.all(CallCounted))
