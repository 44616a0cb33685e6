"""# Retries and order with any client

Apache's clients use a cached route for 30 s, and some of them misinterpret a broker's refusal of a request (ref:refusals#4, #6). In spite
of that, an application receives a message again after it has failed to process it, and receives the messages with the same sharding key in
order. The checks on this page need only what producers and message handlers see. The tests run them with trmq's client, and with simulated
clients that behave like Apache's clients Java 5, Java 4 and Go 2.1.2, while consumers join, leave and crash.

The clauses of this page are based on the description of Apache's clients in ref:client#3, #6. Pop consumption has its own rules for retries
and for order, which are described in ref:features#3.

**Not promised**:

- The clauses of this page promise nothing for a message whose send was not answered with SEND_OK, or that a fault has removed from the
  commit log of every broker.
- A message handler may receive a message more than once.
- Messages with the same sharding key may go to another queue while a broker group is missing from the producer's route. Two kinds of client
  (for example Java and Go) may also choose different queues for the same sharding key.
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
    """Model: the acknowledged messages of each queue, and which of them each consumer group has processed successfully."""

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
    "Each consumer group processes each message whose send got SEND_OK (a handler of the group reports success for it), or the message "
    "becomes a dead letter of that group. If the consumer group's settings allow at most one retry, each message is processed or is a "
    "dead letter within 300 s after the faults have ended. Exception: the promise does not apply to a message that a fault has removed "
    "from the commit log of every broker. Exception: a consumer group need not get a message that its filter excludes, or that retention, "
    "compaction or an operator has deleted. Exception: a consumer group need not get the messages before the offset at which it starts as "
    "a new group, or to which a seek or `trmq group reset` has moved it. Exception: a broadcasting consumer gets no retries and makes no "
    "dead letters, so it skips a message that it fails to process.",
    source="ref:refusals#4, #6",
    kind="eventually",
    mutants=("a_former_master_refuses_gos_send_back",),
    upstream="Apache's Go consumer drops a failed message if the broker refuses to take it back for a retry (ref:refusals#4)",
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
    "A message becomes a dead letter only after the consumer group's handlers have failed to process it on the first delivery and on each "
    "allowed retry. For example, with 2 allowed retries, the handlers must have failed 3 times. Exception: a message becomes a dead "
    "letter at once if a handler asks for that (in trmq's client, with `nack(delay_level=-1)`), or if trmq's consumer cannot decode the "
    "message. Exception: a consumer that has failed to process a message may itself send a copy of it to the group's retry topic. The "
    "broker makes that copy a dead letter at once if any orderly consumer of the group, be it the sender or another one, has locked a "
    "queue at that broker.",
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
    "Producers that use the same kind of client (for example, Apache's Java client) send all messages with the same sharding key to the "
    "same queue, whenever the topic's route contains the same queues.",
    source="ref:client#3",
    mutants=("a_route_lists_groups_as_they_registered",),
    upstream="with the Go client, a restart can move sharding keys to other queues, if the names of two broker groups share a bucket of a "
    "`HashMap`",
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
    "An orderly consumer group with unlimited retries begins to process a message only after its handlers have reported success for all "
    "earlier messages of that queue. The earlier messages are those that got SEND_OK before this message was sent. Exception: the group "
    "continues after a message that has become a dead letter. Despite unlimited retries, a message becomes a dead letter if a handler "
    "asks for that (in trmq's client, with `nack(delay_level=-1)`), or if trmq's consumer cannot decode the message.",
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
    "During the first 30 s in which a handler of an orderly consumer group processes a message, the group does not begin to process "
    "another message of the same queue. Exception: in a broker group without elections, the queue locks (which reserve each queue for one "
    "orderly consumer) may be lost when the master is replaced or restarts. If the master was replaced or has restarted while a handler "
    "processes a message, or in the 30 s before the handler began, a different consumer may begin another message of the same queue.",
    source="ref:client#6",
    mutants=("each_member_gets_the_lock",),
    upstream="the queue locks are lost also when masters are elected",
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
