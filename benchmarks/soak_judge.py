"""The judge of `soak.py`: plain code that reads the client's journal and the samples of the processes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

GROWTH_MAX = 0.10
ROUNDING_S = 0.002
"""Clients and brokers cut times to whole milliseconds."""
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
    done: bool = False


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
        if at < sent.due - ROUNDING_S:
            self.wrong("early", f"{sent.kind} {number} came {sent.due - at:.3f} s before its time")
        sent.arrived = sent.arrived or self.counts["delivered"]
        if done and group == sent.group:
            self.counts["duplicates"] += sent.done
            sent.done = True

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
        for number in self.missing():
            yield "lost", f"{number}: {self.messages[number]}"
        latest: dict[str, int] = {}
        for number, sent in self.messages.items():
            if sent.banned and sent.arrived:
                yield sent.banned, f"{sent.kind} {number} was delivered"
            if sent.lane and sent.acked and sent.arrived:
                if sent.arrived < latest.get(sent.lane, 0):
                    yield "out of order", f"{sent.kind} {number} overtook an earlier message of {sent.lane}"
                latest[sent.lane] = sent.arrived
        counted = self.by_kind()
        for kind in kinds:
            counts = counted.get(kind, Counter())
            if 2 * counts["acknowledged"] <= counts["sent"]:
                yield "not working", f"{kind}: {counts['acknowledged']} of {counts['sent']} were acknowledged"


def growth(warm: list[Sample], later: list[Sample]) -> Iterator[tuple[str, str]]:
    """Memory is compared with the end of the warm-up. Counts vary with the work in flight, so the lowest of the last three is compared
    with the highest of the warm-up."""
    for name, base in warm[-1].items() if warm and later else ():
        peak = max(sample[name]["rss_mb"] for sample in later)
        if peak >= base["rss_mb"] * (1 + GROWTH_MAX):
            yield "memory", f"{name}: from {base['rss_mb']:.1f} to {peak:.1f} MB"
        for figure in ("tasks", "descriptors"):
            before, after = max(sample[name][figure] for sample in warm), min(sample[name][figure] for sample in later[-3:])
            if after > before:
                yield figure, f"{name}: from at most {before} to at least {after}"
