"""# Filters

A group subscribes with a condition on the properties of a message, in SQL92. A condition is true, false or unknown. A comparison with a
property that is missing, or that is no number, is unknown. The group gets exactly the messages for which its condition is true.

Sources: ref:features#4; `ExpressionMessageFilter`, `SelectorParser.jj`.

**Not promised**:

- Anything for a group whose members have different filters.
- That a retry is filtered again after the group's filter has changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import Event, History
from trmq_specs.history.event import FeatureEvent, event

SQL = "ref:features#4"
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


class Filters:
    """Model: the conditions and the messages. Truth is a number: 0 is false, 0.5 unknown, and 1 true."""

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
    "A group gets only messages for which its condition is true: from a master or a slave, by pull or by pop.",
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
    "A group gets every acknowledged message for which its condition is true, within 60 s after the last fault.",
    source=SQL,
    kind="eventually",
    mutants=("a_fraction_is_no_number", "a_pull_skips_the_record_at_its_limit"),
    upstream="it drops a message whose number does not fit the type of the literal (Q2)",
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
    "A pull with an expression that cannot be read gets no message.",
    source=SQL,
    mutants=("a_bad_expression_selects_all",),
    upstream="it delivers every message (Q5)",
    modes=FEATURE_MODES,
    visible="client",
)
def nothing_for_a_bad_filter(history: History) -> Witnesses:
    return ((each, not each.size) for each in history.events if isinstance(each, BadFilterAnswered))
