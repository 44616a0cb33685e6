"""# Adding and draining broker groups

An operator adds a broker group to a running cluster with `trmq cluster add`. To remove a broker group, the operator drains it with `trmq
cluster drain` and then stops it. During a drain, producers stop sending to the broker group, and consumers finish its messages. The
operator may interrupt and repeat these commands at any moment, and masters may fail while the commands run. Producers use a cached route
for up to 30 s.

The clauses of this page are based on the description of Apache RocketMQ and its clients in ref:client#3, #5, and in ref:features#2.4.

**Not promised**:

- The clauses of this page promise nothing for a producer that uses a cached route for longer than `trmq cluster add` and `trmq cluster
  drain` wait for new routes to spread (35 s by default).
- After a drain (`trmq cluster drain`) has moved a scheduled message to another broker group, it may be impossible to recall (cancel) that
  message. After an interrupted drain, a scheduled message may be delivered more than once.
- A topic's messages may get out of order if adding or draining a broker group changes the topic's queues while the sends are not paused.
  The option `--ordered pause` of `trmq cluster add` and `trmq cluster drain` pauses the sends.
- A broadcasting consumer may miss the messages that were sent to a new queue while that consumer was stopped. Other stopped consumers may
  miss these messages too if two things are true. First, the new queue's broker group was added without `trmq cluster add`. Second, that
  broker group cannot ask the broker groups that had the topic before since when the consumers read it, because these run Apache's brokers,
  were removed with `trmq ha retire`, or belong to another cluster.
- A drain (`trmq cluster drain`) does not move messages that were already consumed. These messages stay in the drained broker group.
"""

from __future__ import annotations

from dataclasses import dataclass

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import History
from trmq_specs.history.event import FeatureEvent
from trmq_specs.history.faults import Faults

ROUTES = "ref:client#3"
STARTS = "ref:client#5"
RECALL = "ref:features#2.4"
NO_PERMISSION = 16
"""The response code of a refused send."""
CLOCK_S = 0.002
"""The tolerance for a due time, because wall clocks count milliseconds."""


@dataclass(frozen=True)
class GroupAdded(FeatureEvent):
    """The command `add` has added a broker group.

    `offsets` has (consumer group, queue id, offset) for each consumer group of the topic and each new queue; None for no offset. `stopped`
    has the consumer groups that were not running.
    """

    offsets: tuple[tuple[str, int, int | None], ...]
    stopped: tuple[str, ...]


@dataclass(frozen=True)
class MoveAnswered(FeatureEvent):
    """A broker has answered a send to a topic that is not paused. `due` is the earliest time for a consumer to get the message."""

    id: str
    code: int
    due: float
    sent_at: float = 0.0


@dataclass(frozen=True)
class MoveHandled(FeatureEvent):
    """A consumer has finished a message."""

    id: str
    group: str
    at: float


@dataclass(frozen=True)
class MoveSettled(FeatureEvent):
    """The run has ended. The drained broker groups were stopped for good right after their drain, and all messages are due.

    `groups` are the consumer groups. `dead_letters` has the consumer group and the id of each dead letter in the other broker groups.
    """

    groups: tuple[str, ...]
    dead_letters: frozenset[tuple[str, str]]


@dataclass(frozen=True)
class KeyedAccepted(FeatureEvent):
    """The next message of a sharding key was answered SEND_OK. Its producer sends one at a time."""

    id: str
    key: int
    queue: tuple[str, int]


@dataclass(frozen=True)
class KeyedReceived(FeatureEvent):
    """The orderly consumer has received a message that has a sharding key."""

    id: str


@dataclass(frozen=True)
class KeyedHandled(FeatureEvent):
    """The orderly consumer has finished a message that has a sharding key."""

    id: str


@dataclass(frozen=True)
class BacklogHandled(FeatureEvent):
    """A consumer group that starts at the last offset has handled this message."""

    group: str
    id: int


@dataclass(frozen=True)
class BacklogSettled(FeatureEvent):
    """The consumer groups have had time to handle the messages of the `backlog`.

    The `stopped` groups had subscribed before the backlog was sent, and run again. The `new` ones have run after it was sent.
    """

    backlog: tuple[int, ...]
    stopped: tuple[str, ...]
    new: tuple[str, ...]


class Debts:
    """Model: every consumer group must receive each acknowledged message, but not before the message is due. It does not matter which
    broker group stores the message."""

    def __init__(self, history: History) -> None:
        self.due = {event.id: event.due for event in history.events if isinstance(event, MoveAnswered) and event.code == 0}
        self._paid: set[tuple[str, str]] = set()

    def pay(self, group: str, id: str) -> None:
        """Record that this consumer group has handled the message."""
        self._paid.add((group, id))

    def is_paid(self, group: str, id: str) -> bool:
        return (group, id) in self._paid


@clause(
    "P-MOV-1",
    "When an operator's command `trmq cluster add` has finished adding a broker group, each consumer group of a topic has a committed "
    "offset in each new queue of that topic. For a consumer group that had no running consumer during the command, this offset is the "
    "beginning of the queue. A running group may already have moved on from there. Exception: `trmq cluster add` need not create an "
    "offset for a consumer group that has no committed offset in the topic yet, such as a broadcasting group. Exception: `trmq cluster "
    "add` creates no offset in a queue that already has messages.",
    source=STARTS,
    modes=FEATURE_MODES,
    mutants=("add_gives_no_offsets",),
    upstream="has no equivalent of `trmq cluster add` and `trmq cluster drain`",
)
def no_group_skips_a_new_queue(history: History) -> Witnesses:
    for event in history.events:
        if isinstance(event, GroupAdded):
            for group, queue_id, offset in event.offsets:
                yield (group, queue_id, offset), offset == 0 if group in event.stopped else offset is not None


@clause(
    "P-MOV-2",
    "After an operator has drained a broker group with `trmq cluster drain`, the operator can stop that broker group permanently. Each "
    "consumer group still receives every acknowledged message, scheduled message and committed transaction, or has it as a dead letter in "
    "another broker group. No message arrives before it is due. Exception: a scheduled message may arrive early after the faults of a "
    "broker's clock that P-TMR-1 lists. Exception: `trmq cluster drain --force` does not wait for broadcasting consumers, and does not "
    "make sure that consumers have got the messages of static, compaction or lite topics, or the messages that an Apache broker keeps in "
    "RocksDB.",
    source=RECALL,
    modes=FEATURE_MODES,
    mutants=(
        *("drain_ignores_the_lag", "drain_ignores_open_transactions", "drain_recalls_without_a_copy"),
        *("drain_leaves_the_dead_letters", "a_moved_timer_is_early"),
    ),
    upstream="has no equivalent of `trmq cluster add` and `trmq cluster drain`",
)
def nothing_stays_behind(history: History) -> Witnesses:
    debts = Debts(history)
    faults = Faults.of(history)
    sent_at = {event.id: event.sent_at for event in history.all(MoveAnswered)}
    for event in history.events:
        if isinstance(event, MoveHandled) and event.id in debts.due:
            debts.pay(event.group, event.id)
            yield event, event.at >= debts.due[event.id] - CLOCK_S or faults.may_be_early(sent_at[event.id], event.at)
        elif isinstance(event, MoveSettled):
            for place in ((group, id) for group in event.groups for id in debts.due):
                yield place, debts.is_paid(*place) or place in event.dead_letters


@clause(
    "P-MOV-3",
    "No broker refuses a send because an operator adds a broker group (`trmq cluster add`), drains a broker group (`trmq cluster drain`) "
    "or undoes a drain (`trmq cluster drain --undo`), except a send to a topic that the command has paused (`--ordered pause`). This "
    "also holds for a producer whose cached route is 30 s old. The tests of this promise look only for the refusal NO_PERMISSION, with "
    "which a broker refuses sends to a read-only topic. They accept other errors, because the faults of the same test run cause errors "
    "too.",
    source=ROUTES,
    modes=FEATURE_MODES,
    mutants=("drain_refuses_sends_at_once",),
    upstream="a broker that is set to read-only refuses the sends to ordered topics at once",
)
def no_send_is_refused(history: History) -> Witnesses:
    for event in history.events:
        if isinstance(event, MoveAnswered):
            yield event, event.code != NO_PERMISSION


@clause(
    "P-MOV-4",
    "If an operator runs `trmq cluster add` or `trmq cluster drain` with `--ordered pause`, which pauses the sends to ordered topics, an "
    "orderly consumer finishes a message before it receives the next message with the same sharding key from another queue. The tests "
    "verify this promise only for messages whose send was answered with SEND_OK, and that come from a producer that sends one message at "
    "a time. Exception: if a broker group has no master and is therefore missing from a producer's route, that producer moves sharding "
    "keys to other queues. Nothing pauses the sends in that case, so messages with the same sharding key may get out of order.",
    source=ROUTES,
    modes=FEATURE_MODES,
    mutants=("a_pause_waits_for_no_consumer",),
    upstream="has no equivalent of `trmq cluster add` and `trmq cluster drain`",
)
def a_pause_keeps_the_order(history: History) -> Witnesses:
    handled: dict[str, int] = {}  # message → the index of the event that first finished it
    received: dict[str, int] = {}  # message → the index of the first event that shows it at the consumer
    for at, event in enumerate(history.events):
        if isinstance(event, KeyedReceived | KeyedHandled):
            received.setdefault(event.id, at)
        if isinstance(event, KeyedHandled):
            handled.setdefault(event.id, at)
    last: dict[int, KeyedAccepted] = {}
    for event in history.events:
        if isinstance(event, KeyedAccepted):
            before = last.get(event.key)
            last[event.key] = event
            if before is not None and before.queue != event.queue and event.id in received:
                yield (before, event), handled.get(before.id, len(history.events)) < received[event.id]


@clause(
    "P-MOV-5",
    "If a topic gets new queues while a consumer group is stopped, that group later receives the messages stored in the new queues, even "
    "if it is set to start at the last offset (CONSUME_FROM_LAST_OFFSET). This also holds for new queues in another broker group. A new "
    "consumer group with that setting is treated differently: if there is no fault, its push consumer receives none of the stored "
    "messages of a queue whose first message is already deleted. Exception: if a broker group was added without `trmq cluster add` while "
    "a consumer group was stopped, that consumer group may skip the new broker group's messages if the new broker group has never "
    "reached the topic's older broker groups: for example, if these refuse its secret, or belong to another cluster. Exception: a stopped "
    "broadcasting consumer may skip the messages in new queues.",
    source=STARTS,
    kind="eventually",
    modes=FEATURE_MODES,
    mutants=("a_new_broker_group_asks_no_other", "each_group_counts_as_old"),
    upstream="broken: the consumer group that was stopped starts at the end of a new queue",
)
def a_stopped_group_gets_its_backlog(history: History) -> Witnesses:
    handled = {(event.group, event.id) for event in history.all(BacklogHandled)}
    for end in history.all(BacklogSettled):
        for group in (*end.stopped, *end.new):
            for id in end.backlog:
                yield (group, id), ((group, id) in handled) == (group in end.stopped)
