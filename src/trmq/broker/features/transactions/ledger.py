"""`Ledger`: the state of each half message, and when to look at it again. No Trio; times are seconds of a clock that does not jump.

A half message costs one byte, at its queue offset. Only one that stays open for long gets more: see `Agenda`.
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

from .agenda import Agenda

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
    """The open copy of a half message. `first` is the queue offset of the original, as far as this master has seen it.

    `first_phy` is the log offset by which producers name the transaction. That record may be gone.
    """

    offset: int
    first: int
    checks: int
    first_phy: int


class _Change(msgspec.Struct, gc=False):
    """What `undo` needs to take back a change whose records end at `log_end`."""

    log_end: int
    offset: int | None
    identity: int
    copy_before: Copy | None


class Ledger:
    """The states of the half messages from queue offset `start` on.

    A change counts as soon as its records are appended, so that no second request can repeat it. If the log refuses the records, `undo`
    takes it back.
    """

    def __init__(self, start: int) -> None:
        self.copies: dict[int, Copy] = {}
        """The open copy of each transaction that has one, by `half.identity`."""
        self.by_first_phy: dict[int, Copy] = {}
        """The same copies, by their `first_phy`."""
        self.agenda = Agenda()
        self.lacking: dict[int, float] = {}
        """The half messages whose result got no op record of its own.

        Each offset maps to the log end of a later op record that names it, or to `inf` while there is none.
        """
        self.end = start
        """The end of the half queue."""
        # Three queue offsets: `_states` begins at `_base`, nothing below `_low` is open, and `take_due` has passed all below `_seen`.
        self._base = self._low = self._seen = start
        self._states = bytearray()
        self._ended = 0
        """How many of `_states` are not OPEN."""
        self._arrivals: deque[tuple[int, float]] = deque()  # an end of the queue, and when it was reached
        self._later: list[tuple[float, int, float]] = []  # a heap of: due, offset, since
        self._unsettled: deque[_Change] = deque()

    def __len__(self) -> int:
        """The number of open transactions."""
        return len(self._states) - self._ended

    def state(self, offset: int) -> int:
        """The `State` of a half message. One that is too old to be remembered is ENDED, and one that has not arrived yet is OPEN."""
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
        """Note that the half queue has reached the offset `end` at the time `now`."""
        self._reach(end)
        self.end = end
        since = self._arrivals.pop()[1] if self._arrivals and self._arrivals[-1][1] >= now else now + GRAIN_S
        self._arrivals.append((end, since))

    def _reach(self, end: int) -> None:
        """Extend `_states` with OPEN up to the queue offset `end`."""
        self._states += bytes(max(0, end - self._base - len(self._states)))

    def mark(self, offset: int, state: State) -> None:
        """Set a state that the log has already. Unlike `change`, this leaves nothing for `undo`."""
        if (at := offset - self._base) >= 0:
            if at >= len(self._states):
                self._reach(offset + 1)
            if self._states[at]:  # only OPEN is 0
                self._ended -= 1
            if state:
                self._ended += 1
            self._states[at] = state
            if state and self.agenda.counts:
                self.agenda.drop(offset)

    def set_copy(self, identity: int, copy: Copy | None) -> Copy | None:
        """Set or remove the open copy of a transaction. Returns the former one."""
        before = self.copies.pop(identity, None)
        if before is not None:
            self.by_first_phy.pop(before.first_phy, None)
        if copy is not None:
            self.copies[identity] = copy
            self.by_first_phy[copy.first_phy] = copy
        return before

    # --- changes

    def change(self, identity: int, offset: int | None, state: State, copy: Copy | None, log_end: int) -> None:
        """Note a change of a transaction, whose appended records end at `log_end`.

        The half message at `offset`, if any, gets `state`. With `copy`, the transaction stays open in that copy. Without it, the original
        of an earlier copy gets `state` too.
        """
        before = self.set_copy(identity, copy) if copy is not None or identity in self.copies else None
        self._unsettled.append(_Change(log_end, offset, identity, before))
        if offset is not None:
            self.mark(offset, state)
        if copy is None and before is not None:
            self.mark(before.first, state)

    def has_changed(self, identity: int, log_end: int) -> bool:
        """Whether a record beyond `log_end` has changed this transaction. `settle` must not have passed that offset."""
        later = takewhile(lambda change: change.log_end > log_end, reversed(self._unsettled))
        return any(change.identity == identity for change in later)

    def unnamed(self, written: int) -> list[int]:
        """The offsets in `lacking` that the next op record must name.

        The log can refuse no record below `written` any more. So the entries that such a record names are forgotten.
        """
        self.lacking = {offset: end for offset, end in self.lacking.items() if end > written}
        return list(islice((offset for offset, end in self.lacking.items() if end == inf), NAMED_MAX))

    def undo(self, log_end: int, now: float) -> None:
        """Take back the changes whose records are beyond `log_end`."""
        while self._unsettled and self._unsettled[-1].log_end > log_end:
            _, offset, identity, before = astuple(self._unsettled.pop())
            if (refused := self.set_copy(identity, before)) is not None:
                self.agenda.drop(refused.offset)
            if before is not None:
                self.mark(before.first, State.ENDED)
            if offset is not None:
                self.mark(offset, State.OPEN)
                # `take_due` has passed this offset, and would never return it again.
                if offset < self._seen:
                    self.look_again(now, offset, now)
        self.lacking = {offset: inf for offset, end in self.lacking.items() if end > log_end and self.state(offset) != State.OPEN}

    def settle(self, log_end: int) -> int:
        """Make the changes up to `log_end` final, because the log is safe up to there.

        Returns the queue offset before which that part of the log has ended all half messages.
        """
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
        """Have `take_due` return `offset` and `since` at the time `due`."""
        heappush(self._later, (due, offset, since))

    def next_due(self, first_s: float) -> float:
        """The earliest time at which `take_due` may find something."""
        return min(self._later[0][0] if self._later else inf, self._arrivals[0][1] + first_s if self._arrivals else inf)

    def take_due(self, now: float, first_s: float) -> tuple[int, float] | None:
        """Take the next half message that is due. Returns its offset and the time since which it waits, or None.

        Each open one comes `first_s` after its arrival, and again after each `look_again`. In the second case it may have ended meanwhile.
        """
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
