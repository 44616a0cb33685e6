"""`Trail`: by which messages a consumer shows what it has read of a queue.

A queue offset means something only in the log that gave it out. After a change of masters, a power cut, a lost disk or a deletion other
messages take the same places, and an offset alone does not tell. So a consumer remembers of some messages where they lay in the log and
when they were stored. A broker that has the same message at the same place has all before it, too; and the last one that it has tells where
the two histories part. The last message is always remembered, and for each doubling of the way back two more.

As text, the newest first: `queue offset:log offset:store time,...`
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from .headers.pull import LAST_READ

MARKS_MAX = 128
"""Enough for as many answers as there can be."""
DIGITS_MAX = 18


class Mark(NamedTuple):
    """One message that was read."""

    offset: int
    phy: int
    store_ms: int


class Trail:
    """What one consumer has read of one queue. `shown_to`: whoever gave it its last messages, and need not be shown anything.
    `former`: the text of what it had read before it was started; that is shown until it reads more."""

    __slots__ = ("_count", "_former", "_marks", "shown_to")

    def __init__(self, former: str = "") -> None:
        self._former = former
        self.shown_to: object = None
        self._count = 0
        self._marks: dict[int, Mark] = {}

    def add(self, offset: int, phy: int, store_ms: int) -> None:
        """The last message of an answer."""
        self._count += 1
        step = self._count & -self._count
        self._marks[step << 1 | (self._count // step >> 1 & 1)] = Mark(offset, phy, store_ms)

    def fields(self, conn: object = None) -> Mapping[str, str]:
        """What is said of it on a connection."""
        return {} if conn is not None and conn is self.shown_to else {LAST_READ: self.text()}

    def text(self, most: int = MARKS_MAX) -> str:
        marks = sorted(self._marks.values(), reverse=True)[:most]
        return ",".join(f"{mark.offset}:{mark.phy}:{mark.store_ms}" for mark in marks) or self._former


def newest_ms(text: str) -> int:
    """When the last message of a trail was stored; 0 if it has none."""
    return next((mark.store_ms for mark in read_trail(text.partition(",")[0])), 0)


def read_trail(text: str) -> list[Mark]:
    """The oldest first. What is no trail says nothing."""
    found: list[Mark] = []
    for part in text.split(",", MARKS_MAX)[:MARKS_MAX] if text.isascii() else ():
        numbers = part.split(":")
        if len(numbers) != 3 or not all(number.isdecimal() and len(number) <= DIGITS_MAX for number in numbers):
            break
        found.append(Mark(*map(int, numbers)))
    return sorted(found)
