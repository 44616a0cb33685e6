"""# Filters

A consumer group can subscribe with a filter: a condition on the properties of a message, written in SQL92. For each message, the condition
is true, false or unknown. A comparison is unknown if the property is missing, or if the comparison needs a number and the property is not a
number. For example, `price > 5` is unknown for a message without the property `price`. The consumer group receives exactly the messages for
which its condition is true. A broker serves a pull with an SQL92 filter only with `enablePropertyFilter=true`, which is off by default.

The consumers of one consumer group may use different filters, by tags or in SQL92, as they do during a rollout. A message then waits for a
consumer that wants it (P-FIL-4).

The clauses of this page are based on `ExpressionMessageFilter` and `SelectorParser.jj` in Apache RocketMQ's source code, and on the
description of Apache RocketMQ in ref:features#4.

**Not promised**:

- While the consumers of a consumer group use different filters, a queue may wait, and with it the later messages of any consumer.
- After a consumer group has changed its filter, it might still receive a message that the new filter rejects, if that message was already
  waiting for a retry.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Any

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import Event, History
from trmq_specs.history.event import FeatureEvent, event

SQL = "ref:features#4"
RESTART_S = 15.0
"""A consumer may be away for this long during a rollout."""
Condition = tuple[Any, ...]
"""(">", name, number), ("IN", name, texts), ("IS NULL", name), ("NOT", condition), ("AND", *conditions) or ("OR", *conditions)."""


@event
class FilterChosen(FeatureEvent):
    """A consumer group subscribes with this condition."""

    at: float
    group: str
    condition: Condition


@event
class CandidateSent(FeatureEvent):
    """A send has ended. `acked`: with SEND_OK."""

    at: float
    id: int
    properties: tuple[tuple[str, str], ...]
    acked: bool


@event
class MatchReceived(FeatureEvent):
    """A consumer of this group has got the message."""

    at: float
    group: str
    id: int


@event
class BadFilterAnswered(FeatureEvent):
    """The answer to a pull whose expression cannot be read. `size` is that of its messages."""

    at: float
    expression: str
    size: int


@event
class FilteringEnded(FeatureEvent):
    """The faults are healed, and the consumers have had 60 s."""

    at: float


@event
class FilterPresent(FeatureEvent):
    """A consumer of the group has started, and the broker knows that it wants the messages with these tags."""

    at: float
    member: str
    tags: tuple[str, ...]


@event
class FilterGone(FeatureEvent):
    """That consumer stops, or is killed."""

    at: float
    member: str


@event
class TaggedSent(FeatureEvent):
    """A send has got SEND_OK. No consumer has started during it."""

    at: float
    id: int
    tag: str


@event
class TaggedHandled(FeatureEvent):
    """A consumer that wants the message has handled it."""

    at: float
    id: int


@event
class RolloutEnded(FeatureEvent):
    """The faults are healed, and the consumers have had the same filter for 180 s."""

    at: float


class Rollout:
    """Model: the consumers of one group, and for each tag the messages since the group has wanted it without a break."""

    def __init__(self) -> None:
        self.members: dict[str, tuple[str, ...]] = {}
        self.sent: dict[str, list[TaggedSent]] = {}
        self.wanted_until: dict[str, float] = {}  # `inf` while a consumer wants the tag

    def step(self, event: object) -> None:
        if isinstance(event, FilterPresent):
            self.members[event.member] = event.tags
            for tag in event.tags:
                if self.wanted_until.get(tag, -inf) < event.at:
                    self.sent[tag] = []
                self.wanted_until[tag] = inf
        elif isinstance(event, TaggedSent):
            self.sent.setdefault(event.tag, []).append(event)
        elif isinstance(event, FilterGone):
            for tag in self.members.pop(event.member):
                # Each consumer that stays has another filter then. If none stays, the next one may have any filter.
                if not any(tag in tags for tags in self.members.values()):
                    self.wanted_until[tag] = event.at + RESTART_S if self.members else -inf

    def owed(self) -> list[TaggedSent]:
        return [one for tag, until in self.wanted_until.items() if until == inf for one in self.sent[tag]]


class Filters:
    """Model: the consumer groups' conditions and the messages. The result of a condition is a number: 0 is false, 0.5 is unknown, and 1 is
    true."""

    def __init__(self, events: tuple[Event, ...]) -> None:
        self.conditions = {each.group: each.condition for each in events if isinstance(each, FilterChosen)}
        self.sent = {each.id: each for each in events if isinstance(each, CandidateSent)}

    def selects(self, group: str, id: int) -> bool:
        """Whether the group's condition is true for this message."""
        return self.truth(self.conditions[group], dict(self.sent[id].properties)) == 1

    def truth(self, condition: Condition, properties: dict[str, str]) -> float:
        """Evaluate a condition in SQL's logic of three values."""
        match condition:
            case ("AND", *parts):
                return min(self.truth(part, properties) for part in parts)
            case ("OR", *parts):
                return max(self.truth(part, properties) for part in parts)
            case ("NOT", part):
                return 1 - self.truth(part, properties)
            case ("IS NULL", name):
                return name not in properties
            case ("IN", name, texts) if name in properties:
                return properties[name] in texts
            case (">", name, number) if properties.get(name, "").replace(".", "").isdigit():
                return bool(float(properties[name]) > number)
        return 0.5


def received(history: History) -> Iterator[MatchReceived]:
    return (each for each in history.events if isinstance(each, MatchReceived))


@clause(
    "P-FIL-1",
    "A consumer group receives only messages for which its SQL92 filter (a condition on a message's properties) is true. This holds for a "
    "master and for a slave, and for pull and pop consumption. This requires that all consumers of the consumer group use the same "
    "filter. Exception: after the consumer group has changed its filter, it may still receive a message that already waited for a retry.",
    source=SQL,
    mutants=("unknown_counts_as_false",),
    modes=FEATURE_MODES,
    visible="client",
)
def only_matches(history: History) -> Witnesses:
    model = Filters(history.events)
    for each in received(history):
        yield each, model.selects(each.group, each.id)


@clause(
    "P-FIL-2",
    "A consumer group receives every message whose send got SEND_OK and for which the group's SQL92 filter (a condition on a message's "
    "properties) is true, within 60 s after the last fault. This requires that all consumers of the consumer group use the same filter. "
    "This requires also that the brokers have enablePropertyFilter=true, if the consumers pull. Exception: the promise does not apply to a "
    "message that faults have destroyed (P-LOSS-1), or that retention, compaction or an operator has deleted. Exception: a consumer group "
    "need not get the messages before the offset at which it starts as a new group, or to which a seek or `trmq group reset` has moved it.",
    source=SQL,
    kind="eventually",
    mutants=("a_fraction_is_no_number", "a_pull_skips_the_record_at_its_limit"),
    upstream="drops a message if the number in its property does not fit the type of the number in the filter (ref:features#Q2)",
    modes=FEATURE_MODES,
    visible="client",
)
def every_match(history: History) -> Witnesses:
    model = Filters(history.events)
    got = {(each.group, each.id) for each in received(history)}
    if any(isinstance(each, FilteringEnded) for each in history.events):
        for group in model.conditions:
            yield from (((group, id), (group, id) in got) for id, sent in model.sent.items() if sent.acked and model.selects(group, id))


@clause(
    "P-FIL-3",
    "If the broker cannot parse the filter expression of a pull, that pull returns no message.",
    source=SQL,
    mutants=("a_bad_expression_selects_all",),
    upstream="delivers every message to such a pull (ref:features#Q5)",
    modes=FEATURE_MODES,
    visible="client",
)
def nothing_for_a_bad_filter(history: History) -> Witnesses:
    return ((each, not each.size) for each in history.events if isinstance(each, BadFilterAnswered))


@clause(
    "P-FIL-4",
    "No consumer passes over a message that another consumer of its consumer group wants, by pull or by pop. So if, from a message's send "
    "on, the group always has a consumer whose filter selects that message, such a consumer receives it, at the latest 180 s after all "
    "consumers have the same filter and the faults have ended. This also holds across a restart or a failover of the broker, and if that "
    "consumer is away for up to 15 s while the others run. Exception: if the consumer that has started last leaves, and no other starts, "
    "the group waits up to 10 minutes for it, and later messages may be late by that time. Exception: a consumer counts only from the "
    "moment at which its heartbeat has reached the master. Exception: after a restart or a failover, the broker knows only the filters "
    "that have differed before; in a group that agreed until then, each consumer counts again from its next heartbeat. Exception: the "
    "promise does not apply to a message that faults have destroyed (P-LOSS-1), or that compaction or an operator has deleted or skipped.",
    source=SQL,
    kind="eventually",
    mutants=("a_pull_skips_anothers_message", "a_pop_finishes_anothers_message", "no_claim_lingers", "a_new_master_inherits_no_claim"),
    upstream="loses the messages that the filter of a queue's consumer rejects",
    modes=FEATURE_MODES,
    visible="client",
)
def none_is_passed_over(history: History) -> Witnesses:
    model = Rollout()
    for one in history.of(FilterPresent, FilterGone, TaggedSent, RolloutEnded):
        model.step(one)
        if isinstance(one, RolloutEnded):
            handled = {each.id for each in history.events if isinstance(each, TaggedHandled)}
            yield from ((sent, sent.id in handled) for sent in model.owed())
