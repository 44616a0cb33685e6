"""# Queue selection: which broker gets a message

A topic has queues on several broker groups. If one master is down, the producer sends to the other masters (ref:articles#sending).

A producer uses the writable queues in turn. After a failed attempt it tries another broker if there is one, and for a while it also starts
new sends at other brokers. A broker is *bad* if the producer knows that it is unreachable (or slow, if the producer has the option
`avoid_slow`). If all brokers are bad, the producer still tries one of them, because a send without an attempt certainly fails.

A producer may return to a broker at which an attempt has failed, if all other brokers are unreachable. Apache's Java client does the same:
`TopicPublishInfo` avoids only the broker that failed last, and `MQFaultStrategy` chooses any broker when no other is available or
reachable. The tests of this page do not count a failure to connect as an attempt. They record instead which brokers the producer knows to
be unreachable or slow.

The clauses of this page are also based on the classes `TopicPublishInfo` and `MQFaultStrategy` in the source code of Apache RocketMQ 5.4.0,
and on the description of Apache's clients in ref:client#3.

**Not promised**:

- A producer may keep sending to a slow broker, unless the producer has the option `avoid_slow` (in Java, `sendLatencyFaultEnable`).
- A send to a machine that has just gone silent may fail, and may first wait until its timeout.
- Messages may get out of order when the producer changes to another broker.
- The queues of a topic may get different numbers of messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from math import inf, isclose
from typing import NamedTuple

from .clause import Witnesses, clause
from .history import BrokerStarted, History, NodeStopped, ProducerStays, SendAttempted, SendFinished
from .history.event import FeatureEvent
from .history.event import event as recorded
from .history.faults import Faults

OTHERS = "ref:articles#sending"
UNLISTED_S = 160.0
"""The time until a producer stops using a silent master.

A name server drops a silent broker within 125 s, and a producer asks for its route every 30 s.
"""
HEARTBEAT_S = 35.0
"""The time until a producer's next heartbeat, which shows that a connection has not survived a power cut."""


UNCOUNTED = ("master changed", "rate limit", "queue moved")
"""The outcomes of a try that P-Q-4 does not count."""


class Try(NamedTuple):
    """One try of a send. `connect_share` is the part of the send's remaining time that it could use to connect.

    `outcome` is one of `UNCOUNTED`, "stored", "stored late" (another status than SEND_OK), "illegal" (a final refusal), "queue removed",
    "busy", "unreachable" or "no route". After "error" and "silent", the message may be stored.
    """

    outcome: str
    connect_share: float


@recorded
class SendTried(FeatureEvent):
    """trmq's producer has made these tries of a send, with time to spare. `unknown`: it says that a failed try may have stored it."""

    retries: int
    fixed_queue: bool
    retry_not_ok: bool
    tries: tuple[Try, ...]
    unknown: bool
    is_over: bool


@recorded
class QueueChosen(FeatureEvent):
    """trmq's producer has chosen `group` among the `writable` ones. The other fields have what it knew of them."""

    group: str
    writable: frozenset[str]
    tried: frozenset[str]
    down: frozenset[str]
    slow: frozenset[str]


class Choice:
    """Model: a message may go to any writable broker that was not yet tried for it, preferably to a broker that is not known to be bad."""

    def __init__(self) -> None:
        self.tried: dict[str, set[str]] = {}  # message → the broker groups of its attempts

    def fresh(self, event: SendAttempted) -> Set[str]:
        """The brokers not yet tried, or all brokers if all were tried."""
        return event.writable.keys() - self.tried.get(event.id, set()) or event.writable.keys()

    def next(self, event: SendAttempted) -> Set[str]:
        """The brokers that this attempt may use: those not yet tried, or all brokers if each untried one is known to be bad."""
        fresh = self.fresh(event)
        return event.writable.keys() if fresh <= event.bad else fresh

    def good(self, event: SendAttempted) -> Set[str]:
        """The brokers not known to be bad, or all brokers if all are bad."""
        return event.writable.keys() - event.bad or event.writable.keys()

    def step(self, event: SendAttempted) -> None:
        self.tried.setdefault(event.id, set()).add(event.group)


class Silences:
    """Model: for each master whose machine has failed, the time until which a producer may still send on its dead connection to that
    master, and wait for an answer that never comes."""

    def __init__(self) -> None:
        self.until: dict[str, float] = {}  # node → the end of its silence
        self.noticed: dict[str, float] = {}  # node → when producers have replaced their dead connections to it

    def stopped(self, event: NodeStopped) -> None:
        # A failed machine closes no connection. And if the broker stops again soon after its return, producers still have the dead
        # connections from before that failure.
        if event.how not in ("close", "kill") or event.at < self.noticed.get(event.node, -inf):
            self.until[event.node] = event.at + UNLISTED_S
            self.noticed[event.node] = inf

    def started(self, event: BrokerStarted) -> None:
        if event.node in self.until:
            self.until[event.node] = min(self.until[event.node], event.at)
            self.noticed[event.node] = min(self.noticed[event.node], event.at + HEARTBEAT_S)


def attempts(history: History) -> Iterator[tuple[SendAttempted, Choice]]:
    """Yields each attempt for which the producer chose the queue, with the model of the earlier attempts.

    A producer that stays in its broker group (P-ONCE-3) chooses only for the first attempt, so its retries are left out.
    """
    choice = Choice()
    staying = {event.producer for event in history.all(ProducerStays)}
    for event in history.all(SendAttempted):
        if not event.chosen and not (event.producer in staying and event.id in choice.tried):
            yield event, choice
        choice.step(event)


@clause(
    "P-Q-1",
    "A producer uses the writable queues of a topic in turn. After a failed attempt, it sends the message to another broker, if there is "
    "one that it does not know to be unreachable (or slow, if the producer has the option avoid_slow). The tests of this promise verify "
    "that each queue that the producer chooses is writable, and that each retry goes to a broker that this rule allows. A separate test "
    "of the queue selection checks that the queues are used in turn. Exception: a producer need not change the queue or the broker if "
    "the application has chosen the queue, directly or with a sharding key. Exception: a producer need not change the queue or the "
    "broker if it is configured to retry in the same broker group (retry_in_group, P-ONCE-3). Exception: a producer need not change the "
    "broker group if it repeats a failed attempt at the next master of that broker group. Exception: after a failed attempt, a producer "
    "makes no further attempt if the broker's refusal is final, or if the send has used up its tries or its time (P-Q-4).",
    source=OTHERS,
    mutants=("stays_with_the_failed", "queue_beyond_writable"),
    visible="client",
)
def another_broker_after_a_failure(history: History) -> Witnesses:
    for event, choice in attempts(history):
        yield event, 0 <= event.queue_id < event.writable.get(event.group, 0) and event.group in choice.next(event)


@clause(
    "P-Q-2",
    "If a producer knows that a broker is unreachable, it does not make the first attempt of a send there while there is another broker "
    "that it does not know to be unreachable. If the producer has the option avoid_slow, it treats a slow broker like an unreachable one. "
    "Exception: a send that had to wait before its first attempt, for example for a connection that then failed, may go to a broker that "
    "is known to be unreachable or slow. Exception: a producer does not avoid an unreachable or slow broker if the application has chosen "
    "the queue, directly or with a sharding key.",
    source="org.apache.rocketmq.client.latency.MQFaultStrategy",
    mutants=("bad_ones_first",),
    modes=("masters",),
    visible="client",
    upstream="by default a first attempt avoids no broker",
)
def bad_ones_wait(history: History) -> Witnesses:
    """Checks only immediate first attempts. A later one may follow a failed connect to another broker."""
    began = {outcome.id: outcome.began for outcome in history.all(SendFinished)}
    for event, choice in attempts(history):
        if event.id not in choice.tried and event.bad and event.at <= began.get(event.id, event.at):
            yield event, event.group in choice.good(event)


@clause(
    "P-Q-3",
    "If one master is stopped or killed, and the master of another broker group with queues of the topic is running, the producer's send "
    "ends without an error, provided that the application does not choose the queue. Exception: a send may fail if, during the send, any "
    "node is paused, or has a fault of a link or a disk. Exception: a send may fail while any master is silent, which means that "
    "producers may not know that their connections to it are dead. That is so if the master's machine has failed. It is also so if the "
    "master has started again after such a failure, and its process stops within 35 s, before the producers' next heartbeat. A master "
    "counts as silent until it starts again, and for at most 160 s. Exception: if a producer is configured to retry in the same broker "
    "group (retry_in_group, P-ONCE-3), its send may end with an unknown outcome: the producer cannot tell whether the message is stored.",
    source=OTHERS,
    kind="eventually",
    modes=("masters",),
    faults=("close", "kill"),
    visible="client",
    mutants=("sends_once", "gives_up_without_trying"),
)
def sends_get_through(history: History) -> Witnesses:
    staying = {event.producer for event in history.all(ProducerStays)}
    stays = {attempt.id for attempt in history.all(SendAttempted) if attempt.producer in staying}  # P-ONCE-3
    masters: dict[str, str] = {}  # node → broker group, for each running master
    down: set[str] = set()  # the broker groups whose master has stopped
    without = 0.0  # the end of the last time without any master
    faults = Faults()
    silences = Silences()
    for event in history.events:
        faults.step(event)
        if isinstance(event, BrokerStarted):
            silences.started(event)
            if event.broker_id == 0:
                without = without if masters else event.at
                masters[event.node] = event.group
                down.discard(event.group)
        elif isinstance(event, NodeStopped) and event.node in masters:
            silences.stopped(event)
            down.add(masters.pop(event.node))
        elif isinstance(event, SendFinished) and not event.chosen and down and masters:
            undisturbed = event.began > max(without, faults.unhindered_since(), *silences.until.values())
            if undisturbed:
                yield event, event.status not in ("FAILED", "UNKNOWN") or (event.status == "UNKNOWN" and event.id in stays)


@clause(
    "P-Q-4",
    "By default (without the option retry_in_group, which keeps retries at one broker group), trmq's producer tries a send until the "
    "message is stored, a broker gives a final refusal (one that no retry can change), the producer has made one try more than its "
    "option retries says, or the timeout ends. With the option retry_not_ok, only SEND_OK counts as stored. If the application chose the "
    "queue, the send has one try, or two tries if that queue was removed. A try does not count if it failed because of a change of "
    "master, a rate limit, or a static topic's queue that has moved to another broker group. The producer divides the send's remaining "
    "time equally among the remaining tries, and a try may use only its own share to connect. The producer reports the outcome as "
    "unknown if and only if a failed try may have stored the message.",
    source="org.apache.rocketmq.client.impl.producer.DefaultMQProducerImpl",
    mutants=("a_rate_limit_uses_up_a_try",),
    upstream="each try of a send counts against the limit of retries",
    visible="client",
)
def a_send_has_its_tries(history: History) -> Witnesses:
    for send in history.all(SendTried):
        allowed = 1 if send.fixed_queue else 1 + send.retries
        final = ("stored", "illegal") if send.retry_not_ok else ("stored", "illegal", "stored late")
        used = 0
        is_decided = False
        for one in send.tries:
            yield send, not is_decided and isclose(one.connect_share * (allowed - used), 1)
            if one.outcome not in UNCOUNTED:
                used += 1
            if one.outcome == "queue removed":
                allowed = max(allowed, 2)
            is_decided = one.outcome in final or used == allowed
        yield send, send.is_over == is_decided
        yield send, send.unknown == any(one.outcome in ("error", "silent") for one in send.tries)


@clause(
    "P-Q-5",
    "For each try of a send, trmq's producer chooses a broker that this send has not tried, that is up, and that is not known to be "
    "slow. If there is no such broker, the producer's next choice is a slow broker, then a broker that is down, and last a broker that "
    "this send has already tried. A broker that this send has tried counts as untried again if the producer can still reach it, while "
    "all other brokers are silent at that moment (they neither answer nor refuse connections). The tests of this promise verify the "
    "order of preference, given what the producer knows about each broker. Separate tests of sends to silent masters check when a tried "
    "broker counts as untried. Exception: the producer's order of preference among brokers does not apply if the application has chosen "
    "the queue. Exception: the producer's order of preference among brokers does not apply to a retry that stays at the same broker "
    "group, either to wait for that group's next master, or because the producer has the option retry_in_group (which keeps a send with "
    "an unknown outcome at its broker group). Exception: the producer's order of preference among brokers does not apply if the client's "
    "send window (its limit of sends in flight) for the chosen broker is full.",
    source="org.apache.rocketmq.client.latency.MQFaultStrategy",
    mutants=("a_timeout_is_forgotten",),
    upstream="avoids only the broker that failed last",
    modes=("masters",),
    visible="client",
)
def the_best_broker_is_tried(history: History) -> Witnesses:
    for choice in history.all(QueueChosen):
        untried = choice.writable - choice.tried
        yield choice, choice.group in (untried - choice.down - choice.slow or untried - choice.down or untried or choice.writable)
