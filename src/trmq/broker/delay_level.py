"""What delayed delivery (`delay`) knows of one level."""

from __future__ import annotations

from collections import deque
from contextlib import suppress

import trio

from trmq.errors import CorruptRecord, Unreadable
from trmq.log.queue_index import QueueIndex
from trmq.record import decode_record

SEEN_STEPS = 64
"""How finely, in parts of its delay, a level remembers when its messages came."""


def unit_at(queue: QueueIndex, offset: int) -> tuple[int, int, int]:
    """(log offset, size, time of delivery) of a message within the queue's range. Raises `Unreadable`."""
    unit = queue.unit(offset)
    if unit is None:
        raise Unreadable(f"queue {queue.folder}: the file of unit {offset} was cut while in use")
    return unit


class Level:
    """One delay level: what is delivered, and when its messages were first seen.

    `offset` is the next queue offset to deliver. `seen` holds (end, at): the messages below queue offset `end` had all come
    at Trio time `at` (seconds).
    """

    __slots__ = ("delay_s", "index", "known", "longer", "number", "offset", "seen", "stored", "unread")

    def __init__(self, number: int, delay_ms: int) -> None:
        self.number = number
        self.delay_s = delay_ms / 1000
        self.index: QueueIndex | None = None
        self.known = True
        """False while its queue cannot be read."""
        self.offset = 0
        self.stored = 0
        """What was written into the file last."""
        self.seen: deque[tuple[int, float]] = deque()
        self.unread: tuple[int, float] | None = None
        """The queue offset of a message that the disk cannot read, and since when (Trio time)."""
        self.longer = -1, 0.0
        """The queue offset of a message, and by how much (s) its own delay is longer than the level's."""

    @property
    def queue_id(self) -> int:
        return self.number - 1

    def note(self, end: int, now: float) -> None:
        """Messages up to queue offset `end` (exclusive) are there."""
        self._forget_delivered()  # a slave never asks for `latest`
        step = self.delay_s / SEEN_STEPS
        if len(self.seen) > 1 and now - self.seen[-2][1] < step:
            self.seen[-1] = (end, now)
        elif not self.seen or end > self.seen[-1][0]:
            self.seen.append((end, now))

    def _forget_delivered(self) -> None:
        while self.seen and self.seen[0][0] <= self.offset:
            self.seen.popleft()

    def unread_s(self, offset: int, now: float) -> float:
        """The disk could not read the message at `offset`: for how long that has been so."""
        if self.unread is None or self.unread[0] != offset:
            self.unread = offset, now
        return now - self.unread[1]

    def longer_s(self, view: memoryview, due_ms: int) -> float:
        """How much longer than its level's delay is now this record has to wait: the configuration may have changed since."""
        with suppress(CorruptRecord):
            return max(0.0, (due_ms - decode_record(view, check_crc=False).store_ms) / 1000 - self.delay_s)
        return 0.0

    def latest(self) -> float:
        """Trio time at which the head has waited its full delay since it was seen."""
        self._forget_delivered()
        longer_s = self.longer[1] if self.longer[0] == self.offset else 0.0
        return (self.seen[0][1] if self.seen else trio.current_time()) + self.delay_s + longer_s
