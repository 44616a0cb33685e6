"""`Ledger`: the state of each half message, and when to look at it again. No Trio; times are seconds of a clock that does not jump.

A half message costs one byte, at its queue offset. Only one that stays open for long gets more.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum
from heapq import heappop, heappush
from itertools import islice, takewhile
from math import inf
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple

REMEMBERED = 1 << 20
"""The outcomes of at least this many transactions before the oldest open one stay known."""
NAMED_MAX = 1000
"""An op record names at most this many further half messages."""
GRAIN_S = 0.05
"""Half messages that arrive within this time share one time of arrival, the end of that time."""


class State(IntEnum):
    OPEN = 0
    COMMITTED = 1
    ROLLED_BACK = 2
    DISCARDED = 3
    ENDED = 4
    """The outcome is unknown, or a copy has taken the place of this half message."""


class Copy(NamedTuple):
    """The open copy of a half message. `first` is the offset of the original, as far as it is known."""

    offset: int
    first: int
    checks: int


class _Change(msgspec.Struct, gc=False):
    log_end: int
    offset: int | None
    identity: int
    copy_before: Copy | None


class Ledger:
    """The half messages from queue offset `start` on.

    A change counts as soon as its records are appended, so that no second request can repeat it. If the log refuses the records, `undo`
    takes it back.
    """

    def __init__(self, start: int) -> None:
        self.copies: dict[int, Copy] = {}
        """By `half.identity`."""
        self.lacking: dict[int, float] = {}
        """The half messages whose result got no op record of its own. Each has the log end of a later one that names it, or `inf`."""
        self.end = start
        """The end of the half queue."""
        self._base = self._low = self._seen = start  # of `_states`; nothing before is open; `take_due` has passed everything before
        self._states = bytearray()
        self._ended = 0
        self._arrivals: deque[tuple[int, float]] = deque()  # an end of the queue, and when it was reached
        self._later: list[tuple[float, int, float]] = []  # a heap of: due, offset, since
        self._unsettled: deque[_Change] = deque()

    def __len__(self) -> int:
        """The number of open transactions."""
        return len(self._states) - self._ended

    def state(self, offset: int) -> int:
        at = offset - self._base
        return State.ENDED if at < 0 else self._states[at] if at < len(self._states) else State.OPEN

    def next_open(self, offset: int, end: int | None = None) -> int:
        """The first open half message from `offset` on, or `end`, which is the queue's end by default."""
        end = self.end if end is None else end
        at = self._states.find(State.OPEN, max(0, offset - self._base), max(0, end - self._base))
        return end if at < 0 else self._base + at

    def count_open(self, start: int, end: int) -> int:
        return self._states.count(State.OPEN, max(0, start - self._base), max(0, end - self._base))

    def open_offsets(self, start: int, end: int) -> list[int]:
        start = max(start, self._base)
        return [at for at, state in enumerate(self._states[start - self._base : max(0, end - self._base)], start) if not state]

    def arrived(self, end: int, now: float) -> None:
        self._reach(end)
        self.end = end
        since = self._arrivals.pop()[1] if self._arrivals and self._arrivals[-1][1] >= now else now + GRAIN_S
        self._arrivals.append((end, since))

    def _reach(self, end: int) -> None:
        self._states += bytes(max(0, end - self._base - len(self._states)))

    def mark(self, offset: int, state: State) -> None:
        """Set a state that the log has already."""
        if (at := offset - self._base) >= 0:
            if at >= len(self._states):
                self._reach(offset + 1)
            if self._states[at]:  # only OPEN is 0
                self._ended -= 1
            if state:
                self._ended += 1
            self._states[at] = state

    # --- changes

    def change(self, identity: int, offset: int | None, state: State, copy: Copy | None, log_end: int) -> None:
        """The records before `log_end` end the half message at `offset`, if any. With `copy`, its transaction stays open there."""
        before = self.copies.pop(identity, None)
        self._unsettled.append(_Change(log_end, offset, identity, before))
        if offset is not None:
            self.mark(offset, state)
        if copy is not None:
            self.copies[identity] = copy
        elif before is not None:
            self.mark(before.first, state)

    def has_changed(self, identity: int, log_end: int) -> bool:
        """Whether a record beyond `log_end` has changed this transaction. `settle` must not have passed that offset."""
        later = takewhile(lambda change: change.log_end > log_end, reversed(self._unsettled))
        return any(change.identity == identity for change in later)

    def unnamed(self, written: int) -> list[int]:
        """Those of `lacking` that the next op record must name. The log can refuse no record below `written` any more."""
        self.lacking = {offset: end for offset, end in self.lacking.items() if end > written}
        return list(islice((offset for offset, end in self.lacking.items() if end == inf), NAMED_MAX))

    def undo(self, log_end: int, now: float) -> None:
        """Take back the changes whose records are beyond `log_end`."""
        while self._unsettled and self._unsettled[-1].log_end > log_end:
            _, offset, identity, before = astuple(self._unsettled.pop())
            self.copies.pop(identity, None)
            if before is not None:
                self.copies[identity] = before
                self.mark(before.first, State.ENDED)
            if offset is not None:
                self.mark(offset, State.OPEN)
                if offset < self._seen:
                    self.look_again(now, offset, now)
        self.lacking = {offset: inf for offset, end in self.lacking.items() if end > log_end and self.state(offset) != State.OPEN}

    def settle(self, log_end: int) -> int:
        """The log is safe up to `log_end`. Returns the queue offset before which that part of the log has ended all half messages."""
        while self._unsettled and self._unsettled[0].log_end <= log_end:
            self._unsettled.popleft()
        self._low = min([self.next_open(self._low), *(one.offset for one in self._unsettled if one.offset is not None)])
        if self._low - self._base > 2 * REMEMBERED:
            del self._states[:REMEMBERED]
            self._base = self._base + REMEMBERED
            self._ended = self._ended - REMEMBERED
        return self._low

    @property
    def settled(self) -> bool:
        return not self._unsettled

    # --- times

    def look_again(self, due: float, offset: int, since: float) -> None:
        heappush(self._later, (due, offset, since))

    def next_due(self, first_s: float) -> float:
        """The earliest time at which `take_due` may find something."""
        return min(self._later[0][0] if self._later else inf, self._arrivals[0][1] + first_s if self._arrivals else inf)

    def take_due(self, now: float, first_s: float) -> tuple[int, float] | None:
        """The offset of a half message that may be open, and the time since which it waits. Each comes `first_s` after its arrival."""
        if self._later and self._later[0][0] <= now:
            return heappop(self._later)[1:]
        while self._arrivals and self._arrivals[0][1] + first_s <= now:
            end, since = self._arrivals[0]
            if (offset := self.next_open(self._seen, end)) < end:
                self._seen = offset + 1
                return offset, since
            self._seen = end
            self._arrivals.popleft()
        return None
