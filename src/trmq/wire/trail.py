"""`Trail`: a sample of the messages that a consumer has read from a queue.

A queue offset is valid only in the log that assigned it. After a change of masters, a power cut, a lost disk or a deletion, other messages
get the same offsets. So a consumer remembers the log offset and store time of some messages. A broker that has one of these messages also
has all earlier ones. The newest match shows where the two logs diverge. The trail always has the last message, and two more for each
doubling of the distance from it.

As text, the newest first: `queue offset:log offset:store time,...`
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from .headers.pull import LAST_READ

MARKS_MAX = 128
"""Enough for 2⁶⁴ pull answers."""
DIGITS_MAX = 18


class Mark(NamedTuple):
    """One message that was read."""

    offset: int
    phy: int
    store_ms: int


class Trail:
    """One consumer's trail in one queue.

    `former` is the trail's text from an earlier run of the consumer. It is sent until the consumer reads a message.
    """

    __slots__ = ("_count", "_former", "_marks", "shown_to")

    def __init__(self, former: str = "") -> None:
        self._former = former
        self.shown_to: object = None
        """The connection that delivered the last messages. Requests on it need no trail."""
        self._count = 0
        self._marks: dict[int, Mark] = {}

    def add(self, offset: int, phy: int, store_ms: int) -> None:
        """Record the last message of a pull answer."""
        self._count += 1
        # `step` is the largest power of two that divides the count. Each step has two slots, which are overwritten in turn. A large step
        # comes rarely, so its marks stay long. That leaves two marks for each doubling of the distance.
        step = self._count & -self._count
        self._marks[step << 1 | (self._count // step >> 1 & 1)] = Mark(offset, phy, store_ms)

    def fields(self, conn: object = None) -> Mapping[str, str]:
        """The header fields that carry the trail in a request on `conn`."""
        return {} if conn is not None and conn is self.shown_to else {LAST_READ: self.text()}

    def text(self, most: int = MARKS_MAX) -> str:
        """The newest `most` marks as text, or `former` if no message was read yet."""
        marks = sorted(self._marks.values(), reverse=True)[:most]
        return ",".join(f"{mark.offset}:{mark.phy}:{mark.store_ms}" for mark in marks) or self._former


def newest_ms(text: str) -> int:
    """When the last message of a trail was stored; 0 if it has none."""
    return next((mark.store_ms for mark in read_trail(text.partition(",")[0])), 0)


def trail_from(text: str, first: int, end: float = inf) -> str:
    """The trail within a part of a static topic's queue, in physical offsets. The part has the logical offsets from `first` to `end`."""
    marks = [mark for mark in reversed(read_trail(text)) if first <= mark.offset < end]
    return ",".join(f"{mark.offset - first}:{mark.phy}:{mark.store_ms}" for mark in marks)


def read_trail(text: str) -> list[Mark]:
    """Parse a trail's text, up to its first invalid mark. Returns the oldest mark first."""
    found: list[Mark] = []
    for part in text.split(",", MARKS_MAX)[:MARKS_MAX] if text.isascii() else ():
        numbers = part.split(":")
        if len(numbers) != 3 or not all(number.isdecimal() and len(number) <= DIGITS_MAX for number in numbers):
            break
        found.append(Mark(*map(int, numbers)))
    return sorted(found)
