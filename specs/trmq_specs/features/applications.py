"""# Retries and order with any client

Apache's clients keep a route for 30 s, and some of them misread a refusal (ref:refusals#4, #6). An application still gets its failed
messages again, and gets the messages of a key in order. These clauses need only what producers and handlers see. They are judged with
trmq's client and with the habits of Java 5, Java 4 and Go 2.1.2, while members join, leave and crash.

Sources: ref:client#3, #6. Pops have their own retries and their own order (ref:features#3).

**Not promised**:

- Anything for a message that was not answered SEND_OK, or that a fault has removed from every log.
- That a handler gets a message only once.
- That a key keeps its queue while a broker group is missing from the producer's route, or with another kind of client.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import FeatureEvent, History
from trmq_specs.history.event import event

Queue = tuple[str, int]
"""A broker group and a queue id."""
FINISH_S = 300.0
"""The time limit of P-APP-1."""
LEASE_S = 30.0
"""For this long, the lock of a queue protects an orderly handler (P-APP-5)."""


@event
class WorkAccepted(FeatureEvent):
    """A send got SEND_OK. The messages have ascending numbers, and each send begins after the one before has ended."""

    number: int
    at: float


@event
class KeyPlaced(FeatureEvent):
    """A message with the sharding key `key` got SEND_OK in `queue`.

    A selector chose that queue by the key, from the queues `among`. Only one kind of client sends a given key.
    """

    number: int
    key: int
    queue: Queue
    among: frozenset[Queue]
    at: float


@event
class HandlerBegan(FeatureEvent):
    """A member's handler was called with the message `number`."""

    member: str
    consumer_group: str
    orderly: bool
    number: int
    queue: Queue
    at: float


@event
class HandlerEnded(FeatureEvent):
    """The call that `began` describes has ended. `outcome` is success, failure, or crash."""

    began: HandlerBegan
    outcome: str
    at: float


@event
class LocksForgotten(FeatureEvent):
    """A master of a broker group without elections has ended or begun, so the group's queue locks are lost."""

    broker_group: str
    at: float


@event
class WorkEnded(FeatureEvent):
    """All faults are healed, and the consumer group has finished or has had `FINISH_S` since."""

    consumer_group: str
    retries_max: int
    dead_letters: frozenset[int]
    at: float


class Backlog:
    """Model: each queue has its acknowledged messages, and each consumer group works them off."""

    def __init__(self) -> None:
        self._accepted: defaultdict[Queue, set[int]] = defaultdict(set)
        self._handled: defaultdict[str, set[int]] = defaultdict(set)

    def step(self, one: object) -> None:
        if isinstance(one, KeyPlaced):
            self._accepted[one.queue].add(one.number)
        elif isinstance(one, HandlerEnded) and one.outcome == "success":
            self._handled[one.began.consumer_group].add(one.began.number)

    def unfinished(self, consumer_group: str, queue: Queue) -> set[int]:
        """The numbers of the queue's acknowledged messages that this group has not yet handled with success."""
        return self._accepted[queue] - self._handled[consumer_group]


def outcomes(history: History, outcome: str) -> Counter[tuple[str, int]]:
    """How often the handlers had this outcome, by consumer group and message."""
    return Counter((one.began.consumer_group, one.began.number) for one in history.all(HandlerEnded) if one.outcome == outcome)


@clause(
    "P-APP-1",
    "Each consumer group handles each message that got SEND_OK with success, or has it as a dead letter. With at most one retry from the "
    "broker, that is so within 300 s after the faults have ended.",
    source="ref:refusals#4, #6",
    kind="eventually",
    mutants=("a_former_master_refuses_gos_send_back",),
    upstream="Go's consumer drops a message whose send-back is refused (ref:refusals#4)",
    modes=FEATURE_MODES,
    visible="client",
)
def handled_or_dead(history: History) -> Witnesses:
    successes = outcomes(history, "success")
    for end in history.all(WorkEnded):
        for work in history.all(WorkAccepted):
            yield (end.consumer_group, work), (end.consumer_group, work.number) in successes or work.number in end.dead_letters


@clause(
    "P-APP-2",
    "A message becomes a dead letter only after the group's handlers have failed it once, and once more for each allowed retry.",
    source="ref:client#6",
    mutants=("the_last_retry_is_left_out",),
    modes=FEATURE_MODES,
    visible="client",
)
def dead_only_after_its_tries(history: History) -> Witnesses:
    failures = outcomes(history, "failure")
    for end in history.all(WorkEnded):
        for number in sorted(end.dead_letters):
            yield (end.consumer_group, number), failures[end.consumer_group, number] > end.retries_max


@clause(
    "P-APP-3",
    "A kind of client sends a key to the same queue whenever its route has the same queues.",
    source="ref:client#3",
    mutants=("a_route_lists_groups_as_they_registered",),
    upstream="a restart can move Go's keys, if the names of two broker groups share a bucket of a `HashMap`",
    modes=FEATURE_MODES,
    visible="client",
)
def a_key_keeps_its_queue(history: History) -> Witnesses:
    firsts: dict[tuple[int, frozenset[Queue]], KeyPlaced] = {}
    for placed in history.all(KeyPlaced):
        first = firsts.setdefault((placed.key, placed.among), placed)
        if first is not placed:
            yield (first, placed), placed.queue == first.queue


@clause(
    "P-APP-4",
    "An orderly group without a limit of retries begins a message only when it has handled with success all messages that got SEND_OK "
    "in that queue before this one was sent.",
    source="ref:client#6",
    mutants=("a_member_starts_one_message_late",),
    modes=FEATURE_MODES,
    visible="client",
)
def in_the_order_of_the_sends(history: History) -> Witnesses:
    backlog = Backlog()
    for one in history.of(KeyPlaced, HandlerBegan, HandlerEnded):
        backlog.step(one)
        if isinstance(one, HandlerBegan) and one.orderly:
            oldest_open = min(backlog.unfinished(one.consumer_group, one.queue), default=one.number)
            yield (one, oldest_open), one.number <= oldest_open


@clause(
    "P-APP-5",
    "An orderly group begins no message of a queue during the first 30 s of its handler for another one. Exception: without elections a "
    "master forgets its locks, so another member may do that if the master has changed or restarted since 30 s before that handler "
    "began.",
    source="ref:client#6",
    mutants=("each_member_gets_the_lock",),
    upstream="an elected master forgets the locks too",
    modes=FEATURE_MODES,
    visible="client",
)
def one_handler_at_a_time(history: History) -> Witnesses:
    running: defaultdict[tuple[str, Queue], list[HandlerBegan]] = defaultdict(list)
    forgotten_at: dict[str, float] = {}

    def may_overlap(first: HandlerBegan, second: HandlerBegan) -> bool:
        """Whether `second` may begin while `first` runs: its lock may have expired, or a master may have forgotten it."""
        was_forgotten = forgotten_at.get(first.queue[0], float("-inf")) >= first.at - LEASE_S
        return second.at - first.at > LEASE_S or (was_forgotten and first.member != second.member)

    for one in history.of(HandlerBegan, HandlerEnded, LocksForgotten):
        if isinstance(one, LocksForgotten):
            forgotten_at[one.broker_group] = one.at
        elif isinstance(one, HandlerEnded) and one.began.orderly:
            running[one.began.consumer_group, one.began.queue].remove(one.began)
        elif isinstance(one, HandlerBegan) and one.orderly:
            others = running[one.consumer_group, one.queue]
            yield (one, *others), all(may_overlap(other, one) for other in others)
            others.append(one)
