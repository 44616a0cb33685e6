"""The judge of `soak.py`. It reads the client's journal and the samples of the processes.

It keeps one record for each message. At the end it makes short histories of them for the simulator's clauses, because one history of
hours would take gigabytes. They have no faults, so nothing is excused.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import Any, NamedTuple

from trmq_specs.clause import Verdict
from trmq_specs.features.applications import HandlerBegan, HandlerEnded, KeyPlaced, WorkAccepted, WorkEnded
from trmq_specs.features.timer import RecallAccepted, TimerConsumed, TimerSent, TimersSettled
from trmq_specs.features.transactions import TransactionDelivered, WorkDone
from trmq_specs.history import Event, History

GROWTH_MAX = 0.10
CREEPING = ("rss_mb", "series_of_codes")
"""These may grow by at most `GROWTH_MAX`. A rare pair of request code and answer code gets its series whenever it first occurs."""
LEVEL = {
    "rss_mb": "memory",
    "series_of_codes": "series",
    "tasks": "tasks",
    "descriptors": "descriptors",
    "files": "files",
    "series": "series",
}
"""The figures that must not grow -> the name of the violation."""
HISTORY_MESSAGES = 500
RULES = {"P-APP-1": "lost", "P-APP-4": "out of order", "P-TMR-1": "early", "P-TMR-4": "recalled", "P-TXN-1": "rolled back"}
"""Clause -> the name of its violation in the report."""
QUEUE = "broker-a", -1
"""The journal names no queues. A lane counts as one."""
Sample = dict[str, dict[str, float]]
"""Process -> figure -> value."""


@dataclass(slots=True)
class Sent:
    kind: str
    group: str
    """The group that must handle the message after an acknowledgement."""
    due: float = 0.0
    lane: str = ""
    """The messages of one lane are sent one after the other, and must arrive in that order."""
    banned: str = ""
    """Why no consumer may get it."""
    acked: bool = False
    arrived: int = 0
    """The position of its first delivery among all deliveries."""
    arrived_at: float = inf
    done: bool = False


def events_of(number: int, sent: Sent) -> Iterator[Event]:
    """The life of one message. Only the times of its deliveries are known."""
    id = f"{sent.kind} {number}"
    if sent.acked and not sent.banned:
        yield WorkAccepted(number, 0.0)
    if sent.due or sent.banned == "recalled":
        yield TimerSent(id, sent.due, term=0, calm=False)
        if sent.banned == "recalled":
            yield RecallAccepted(id)
        if sent.arrived:
            yield TimerConsumed(id, sent.arrived_at, term=0)
    if sent.kind.endswith("commit") or sent.banned == "rolled back":
        yield WorkDone(id, not sent.banned, 0.0, 0.0)
        if sent.arrived:
            yield TransactionDelivered(id, -1, (-1, -1), sent.arrived_at)
    if sent.done:
        yield from handling(number, sent, orderly=False)


def handling(number: int, sent: Sent, *, orderly: bool) -> tuple[Event, Event]:
    began = HandlerBegan(sent.group, sent.group, orderly, number, QUEUE, sent.arrived_at)
    return began, HandlerEnded(began, "success", sent.arrived_at)


class Judge:
    """Each public method without a result is an event of the journal. Message numbers rise in the order of the sends."""

    def __init__(self) -> None:
        self.messages: dict[int, Sent] = {}
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self._seen: list[tuple[str, str]] = []

    def send(self, number: int, facts: dict[str, Any]) -> None:
        self.messages[number] = Sent(**facts)
        self.counts["sent"] += 1

    def ack(self, number: int) -> None:
        self.messages[number].acked = True
        self.counts["acknowledged"] += 1

    def ban(self, number: int, why: str) -> None:
        self.messages[number].banned = why

    def got(self, number: int, group: str, at: float, done: bool) -> None:
        self.counts["delivered"] += 1
        if (sent := self.messages.get(number)) is None:
            self.wrong("never sent", f"{group} got message {number}")
            return
        sent.arrived_at = min(sent.arrived_at, at)
        sent.arrived = sent.arrived or self.counts["delivered"]
        if done and group == sent.group:
            self.counts["duplicates"] += sent.done
            sent.done = True

    def deleted(self) -> None:
        self.counts["deleted topics"] += 1

    def error(self, text: str) -> None:
        """A call has failed. That is normal during a fault."""
        self.errors[text] += 1

    def wrong(self, rule: str, text: str) -> None:
        self._seen.append((rule, text))

    def missing(self) -> list[int]:
        return [number for number, sent in self.messages.items() if sent.acked and not sent.banned and not sent.done]

    def by_kind(self) -> dict[str, Counter[str]]:
        found: dict[str, Counter[str]] = defaultdict(Counter)
        for sent in self.messages.values():
            found[sent.kind].update(sent=1, acknowledged=int(sent.acked), handled=int(sent.done))
        return dict(found)

    def violations(self, kinds: Iterable[str]) -> Iterator[tuple[str, str]]:
        """(rule, text), after the consumers have had time for the rest. Most sends of each of `kinds` must have worked."""
        yield from self._seen
        verdict = Verdict()
        for history in chain(self._histories_of_groups(), self._histories_of_lanes()):
            verdict.judge(history, RULES)
        for clause, witness, origin in verdict.violations:
            yield RULES[clause], f"{clause} in {origin}: {witness}"
        for number, sent in self.messages.items():
            if sent.banned and sent.arrived and sent.banned not in RULES.values():
                yield sent.banned, f"{sent.kind} {number} was delivered"
        counted = self.by_kind()
        for kind in kinds:
            counts = counted.get(kind, Counter())
            if 2 * counts["acknowledged"] <= counts["sent"]:
                yield "not working", f"{kind}: {counts['acknowledged']} of {counts['sent']} were acknowledged"

    def _histories_of_groups(self) -> Iterator[History]:
        groups: defaultdict[str, list[int]] = defaultdict(list)
        for number, sent in self.messages.items():
            groups[sent.group].append(number)
        for group, numbers in groups.items():
            ends = WorkEnded(group, 0, frozenset(), inf), TimersSettled((), 1)  # dead letters are owed to the group "dead"
            for first in range(0, len(numbers), HISTORY_MESSAGES):
                part = numbers[first : first + HISTORY_MESSAGES]
                events = [event for number in part for event in events_of(number, self.messages[number])]
                yield History((*events, *ends), origin=f"group {group}")

    def _histories_of_lanes(self) -> Iterator[History]:
        """The first deliveries of acknowledged messages. Each history shares a message with the next, so no overtaking is hidden."""
        lanes: defaultdict[str, list[int]] = defaultdict(list)
        for number, sent in self.messages.items():
            if sent.lane and sent.acked and sent.arrived:
                lanes[sent.lane].append(number)
        among = frozenset([QUEUE])
        for lane, numbers in lanes.items():
            for first in range(0, len(numbers), HISTORY_MESSAGES):
                part = numbers[first : first + HISTORY_MESSAGES + 1]
                events: list[Event] = [KeyPlaced(number, 0, QUEUE, among, 0.0) for number in part]
                for number in sorted(part, key=lambda number: self.messages[number].arrived):
                    events += handling(number, self.messages[number], orderly=True)
                yield History(tuple(events), origin=f"lane {lane}")


class Course(NamedTuple):
    """One figure of one process, in the warm-up and after it."""

    process: str
    figure: str
    warm: list[float]
    later: list[float]

    @property
    def grows(self) -> bool:
        """`CREEPING` is compared with the end of the warm-up. Counts vary with the work in flight, so the lowest of the last three is
        compared with the highest of the warm-up."""
        if self.figure in CREEPING:
            return max(self.later) > self.warm[-1] * (1 + GROWTH_MAX)
        return min(self.later[-3:]) > max(self.warm)

    def __str__(self) -> str:
        before, after = (f"{min(values):g} to {max(values):g}, at last {values[-1]:g}" for values in (self.warm, self.later))
        return f"{self.process}, {self.figure}: {before}; then {after}"


def courses(warm: list[Sample], later: list[Sample]) -> Iterator[Course]:
    for name, figures in warm[-1].items():
        for figure in LEVEL:
            if figure in figures:
                yield Course(name, figure, [sample[name][figure] for sample in warm], [sample[name][figure] for sample in later])


def growth(warm: list[Sample], later: list[Sample]) -> Iterator[tuple[str, str]]:
    return ((LEVEL[course.figure], str(course)) for course in courses(warm, later) if course.grows)


def levels(warm: list[Sample], later: list[Sample]) -> Iterator[str]:
    return (f"{'GROWS' if course.grows else 'level'} {course}" for course in courses(warm, later))
