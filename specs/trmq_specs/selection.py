"""# Queue selection: which broker gets a message

A topic has queues on several broker groups. If one master is down, the producer sends to the others (ref:articles#sending).

A producer uses the writable queues in turn. After a failure it takes another broker if there is one, and for a while it starts new sends at
other brokers. If all brokers are bad, it still tries one, because a send without an attempt certainly fails.

A producer therefore returns to a failed broker when the only other one is unreachable. Apache's client does the same: `TopicPublishInfo`
avoids only the broker that failed last, and `MQFaultStrategy` takes any broker when no other is available or reachable. The history does
not show a failed connect as an attempt, but it shows which brokers the producer knows to be bad.

Other sources: these two classes of Apache RocketMQ 5.4.0; ref:client#3.

**Not promised**:

- That the producer avoids a slow broker, unless the user enabled that.
- That a send to a machine that has just gone silent succeeds. It may wait until its timeout.
- Order across a change of broker.
- An equal number of messages in every queue.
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
    """Model: a message may go to any writable broker not yet tried for it, preferably to one that is not known to be bad."""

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
    """Model: until when a send may wait in vain at each master, because nothing has told the producer that its connection is dead."""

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
    "A producer uses the writable queues in turn. After a failure it takes another broker, if one is not known to be bad. That excludes a "
    "send to a named queue, and a retry that stays in its group (P-ONCE-3).",
    source=OTHERS,
    mutants=("stays_with_the_failed", "queue_beyond_writable"),
    visible="client",
)
def another_broker_after_a_failure(history: History) -> Witnesses:
    for event, choice in attempts(history):
        yield event, 0 <= event.queue_id < event.writable.get(event.group, 0) and event.group in choice.next(event)


@clause(
    "P-Q-2",
    "A broker known to be unreachable (or slow, if that is enabled) is not the first choice while another broker is good. That excludes a "
    "send that had to wait before its first attempt.",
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
    "If one master is stopped or killed and another group's master runs, a send without a fixed queue succeeds, unless meanwhile any "
    "node is paused or has a fault of a link or disk, or any master is silent. A master is silent after its machine fails, or if it stops "
    "within 35 s of its return from that: until it starts, and for at most 160 s. "
    "A producer that stays with its group may get an unknown outcome.",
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
    "While its timeout lasts, a send of trmq's producer without retry_in_group goes on until it is stored, is finally refused, or has had "
    "1 + retries tries. With retry_not_ok, only SEND_OK counts as stored. A send to a fixed queue has one try, or two if its queue was "
    "removed. A try does not count if it met a change of master, a rate limit or a moved queue. Connecting leaves each later try an equal "
    "share of the time. The outcome is called unknown exactly if a failed try may have stored the message.",
    source="org.apache.rocketmq.client.impl.producer.DefaultMQProducerImpl",
    mutants=("a_rate_limit_uses_up_a_try",),
    upstream="each try counts",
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
    "Each try of trmq's producer goes to a broker that this send has not tried, that is up, and that is not known to be slow. If there is "
    "none, it accepts first a slow broker, then one that is down, and last one that it has tried. A tried broker counts as new if it "
    "answers while all others are silent. That excludes a send to a fixed queue, a repeat that waits for its group's next master, a retry "
    "with retry_in_group, and a try that finds its broker's window full.",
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
