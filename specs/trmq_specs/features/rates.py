"""# Rate limits and pauses

An operator can limit how many messages per second a consumer group receives (`trmq group limit`), or how many a topic accepts
(`trmq topic limit`). An operator can also pause a consumer group (`trmq group pause`). Each broker group counts the messages separately. A
consumer of a limited or paused consumer group waits for its messages, and gets no error. If a send exceeds a topic's limit, the broker
refuses the send and does not store the message.

Apache RocketMQ has nothing like trmq's rate limits for a consumer group or a topic, or its pause of a consumer group. A limited or paused
consumer waits in the same way as in Apache's long polling, which is described in ref:client#4, and in ref:features#3.5.

**Not promised**:

- A rate limit does not set the rate at which the application's message handlers run. A consumer still processes the messages that it has
  already fetched.
- A consumer group may exceed its rate limit while some of its consumers read from the master and others from a slave, if that slave cannot
  reach the master, or if one of these brokers is Apache's or runs trmq 0.4.0. With any brokers, a consumer group that reads from both the
  master and slaves may also exceed a very low limit: one that allows fewer messages in five seconds than the number of brokers from which
  the group reads.
- A slave may not know the rate limits of the consumer groups before it has copied the list of consumer groups from its master.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import History, MasterBegan, NodeRestarted
from trmq_specs.history.event import FeatureEvent, event
from trmq_specs.history.faults import Faults

SOURCE = "ref:client#4"
SLACK = 0.1
"""The fraction by which a measured rate may differ from its limit."""
BURST_S = 2.0
"""A burst may have the messages of this many seconds, on top of the rate."""
LATE_S = 45.0
"""For so long after a fault, clients may still see what a broker has allowed earlier."""


@event
class RateSet(FeatureEvent):
    """The operator's request to set a rate limit has returned. `name` is a group or a topic, and nothing has used it before."""

    at: float
    name: str
    rate: int
    brokers: tuple[str, ...]
    """The brokers of the broker group that counts the messages."""


@event
class PauseSet(FeatureEvent):
    """The operator's request to pause the group has returned."""

    at: float
    group: str


@event
class PauseLifted(FeatureEvent):
    """The operator is about to resume the group."""

    at: float
    group: str


@event
class LimitedReceived(FeatureEvent):
    """A consumer of a limited or paused group has got one message."""

    at: float
    group: str


@event
class LimitedSent(FeatureEvent):
    """A batch of `count` messages got SEND_OK."""

    at: float
    topic: str
    count: int


@event
class RateMeasured(FeatureEvent):
    """From `since` until now there was no fault and no pause, and the group had a backlog."""

    at: float
    group: str
    since: float


class Budgets:
    """Model: how many messages each rate limit has allowed since it was set, and how many of them were used."""

    def __init__(self, history: History) -> None:
        self.limits = {each.name: each for each in history.events if isinstance(each, RateSet)}
        self.used = dict.fromkeys(self.limits, 0.0)  # name → the messages counted so far, plus the credit that has expired
        self.faults = Faults.of(history)
        self.starts = [each for each in history.events if isinstance(each, NodeRestarted | MasterBegan)]
        self.used_at = {name: limit.at for name, limit in self.limits.items()}  # name → the time of the last `take`

    def take(self, name: str, at: float, count: int = 1) -> bool:
        """Count messages against a limit, and return whether any credit was left before them. A batch may take more than is left."""
        limit = self.limits[name]
        before = self.used[name]
        starts = [each.at for each in self.starts if each.node in limit.brokers]
        earned = limit.rate * (1 + SLACK) * (at - limit.at)
        before -= limit.rate * BURST_S * sum(self.used_at[name] < start <= at for start in starts)  # each start allows another burst
        self.used_at[name] = at
        follows_a_start = any(limit.at < start <= at <= start + LATE_S for start in starts)
        if not follows_a_start and not any(span.began <= at <= span.ended + LATE_S for span in self.faults.spans):
            before = max(before, earned)  # unused credit expires
        self.used[name] = before + count
        return before < earned + limit.rate * BURST_S


def received(history: History) -> Iterator[LimitedReceived]:
    return (each for each in history.events if isinstance(each, LimitedReceived))


@clause(
    "P-RATE-1",
    "A consumer group with a rate limit (set with `trmq group limit`) receives at most 110% of that rate from one broker group. This "
    "holds for pull and pop consumption, and also after a restart or a failover. Exception: a consumer group may receive one burst on "
    "top of its rate limit, with as many messages as the limit allows in 2 s. It may receive one more burst of this size each time a "
    "broker of the broker group restarts or becomes the master. Exception: a consumer group may exceed its limit by as many messages as "
    "it had stayed below the limit earlier, but only during a fault, for 45 s after a fault, and for 45 s after a broker of the broker "
    "group restarts or becomes the master. Exception: a consumer group may exceed its rate limit while some of its consumers read from "
    "the master and others from a slave, in three cases: that slave cannot reach the master; one of these brokers is Apache's or runs "
    "trmq 0.4.0; or the limit allows fewer messages in five seconds than the number of brokers from which the group reads. Exception: a "
    "slave applies a consumer group's rate limit only after it has copied that limit from its master, and a slave that is Apache's "
    "broker applies no limit.",
    source=SOURCE,
    mutants=("a_start_forgets_the_limits",),
    upstream="has no rate limits for a topic or a consumer group",
    modes=FEATURE_MODES,
    visible="client",
)
def at_most_the_rate(history: History) -> Witnesses:
    model = Budgets(history)
    for each in received(history):
        yield each, model.take(each.group, each.at)


@clause(
    "P-RATE-2",
    "No broker delivers a message to a consumer group that an operator has paused with `trmq group pause`, not even after a restart or a "
    "failover. Exception: a slave may deliver messages to a paused consumer group until it has copied the pause from its master, and a "
    "slave that is Apache's broker ignores the pause.",
    source=SOURCE,
    mutants=("a_start_forgets_the_limits",),
    upstream="cannot pause a consumer group",
    modes=FEATURE_MODES,
    visible="client",
)
def nothing_while_paused(history: History) -> Witnesses:
    for pause in (each for each in history.events if isinstance(each, PauseSet)):
        ends = [each.at for each in history.events if isinstance(each, PauseLifted) and each.group == pause.group]
        end = min((at for at in ends if at >= pause.at), default=math.inf)
        yield pause, not any(each.group == pause.group and pause.at <= each.at < end for each in received(history))


@clause(
    "P-RATE-3",
    "A broker group accepts no send to a topic with a rate limit (set with `trmq topic limit`) while the topic's sends at that broker "
    "group exceed 110% of that rate. Each message of a batch counts. Exception: a topic may accept a burst on top of its rate limit, and "
    "another burst each time a broker of the broker group restarts or becomes the master. During a fault, and shortly after a fault, a "
    "restart or a failover, the topic may also exceed its limit by as many messages as it had stayed below the limit earlier. P-RATE-1 "
    "gives the sizes and times. Exception: after a batch with more messages than the topic's rate limit allows in one second, the broker "
    "still accepts single messages at half the rate until enough time has passed to make up for the batch. These single messages count "
    "against the limit too, and so extend that time. Exception: a topic's rate limit does not apply to replies in request-reply, to "
    "sends to a retry topic, or to the messages that a drain of a broker group moves.",
    source=SOURCE,
    mutants=("a_batch_counts_as_one",),
    upstream="has no rate limits for a topic or a consumer group",
    modes=FEATURE_MODES,
    visible="client",
)
def sends_within_the_rate(history: History) -> Witnesses:
    model = Budgets(history)
    next_single_at = dict[str, float]()  # topic → when a single message may pass, while a large batch is being paid for
    for each in (each for each in history.events if isinstance(each, LimitedSent)):
        rate = model.limits[each.topic].rate
        due = next_single_at.pop(each.topic, float("inf"))
        is_within = model.take(each.topic, each.at, each.count)
        yield each, is_within or (each.count == 1 and each.at >= due)
        if each.count > rate:
            next_single_at[each.topic] = each.at
        elif not is_within:
            next_single_at[each.topic] = due + 2 / rate


@clause(
    "P-RATE-4",
    "A consumer group that has a rate limit and a backlog receives at least 90% of that rate, while the cluster has no fault (such as a "
    "crash or a cut network link), and no operator has paused the group with `trmq group pause`.",
    source=SOURCE,
    kind="eventually",
    mutants=("a_turn_waits_for_the_deadline",),
    upstream="has no rate limits for a topic or a consumer group",
    modes=FEATURE_MODES,
    visible="client",
)
def nearly_the_rate(history: History) -> Witnesses:
    for span in (each for each in history.events if isinstance(each, RateMeasured)):
        count = sum(each.group == span.group and span.since <= each.at <= span.at for each in received(history))
        yield span, count >= (1 - SLACK) * Budgets(history).limits[span.group].rate * (span.at - span.since)
