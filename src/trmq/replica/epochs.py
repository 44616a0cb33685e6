"""Epochs: an epoch is the part of the log that one master wrote. It has a number and a start offset, and it ends where the next starts.

Numbers and starts both grow along the list. The text format is that of Apache's `epochFileCheckpoint`:

    2                 number of entries
    1234567890        CRC-32 of the lines below, 31 bits; 0 means "do not check"
    1-0               number-start
    3-4096

Two differences from Apache are on purpose. A new epoch replaces an empty last epoch; Apache drops the new one, and two masters then write
under one number (ref:ha#H15). An end is computed and never stored, so a truncation cannot leave a stale one (ref:ha#H16).

Source: ref:ha#4.3; `EpochFileCache`, `CheckpointFile`.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from trmq.common.generations import generation_of

from .quorum import EVERYTHING

EPOCHS_MAX = 100_000
"""The most epochs that a peer may list."""


class Epoch(NamedTuple):
    """The part of the log that the winner of election `number` wrote. It begins at the log offset `start`."""

    number: int
    start: int


NO_EPOCH = Epoch(0, 0)
"""Stands for the part of a log that was written before the first election."""


class EpochList:
    """The epochs of one log, oldest first. Offsets are log offsets, and ends are exclusive.

    Invariant: numbers and starts both grow strictly along `entries`. So only the last epoch can be empty.
    """

    def __init__(self, entries: Iterable[Epoch] = ()) -> None:
        self.entries: list[Epoch] = []
        for epoch in entries:
            self.append(epoch)

    @classmethod
    def listed(cls, entries: Iterable[Epoch]) -> EpochList:
        """Make a list from entries that Apache's broker may have written.

        That broker also lists `NO_EPOCH`, which is left out here. Raises `ValueError` if the order is wrong.
        """
        return cls(epoch for epoch in entries if epoch != NO_EPOCH)

    @property
    def last_number(self) -> int:
        """The number of the newest epoch, 0 for an empty list."""
        return self.entries[-1].number if self.entries else 0

    def at(self, offset: int) -> Epoch:
        """The epoch of the byte at `offset`."""
        count = self._begun(offset)
        return self.entries[count - 1] if count else NO_EPOCH

    def end_of(self, offset: int) -> int:
        """The end of the epoch of the byte at `offset`. The last epoch is open, so its end is `EVERYTHING`."""
        count = self._begun(offset)
        return self.entries[count].start if count < len(self.entries) else EVERYTHING

    def _begun(self, offset: int) -> int:
        """The number of epochs that start at or before `offset`."""
        entries = self.entries
        return len(entries) if not entries or entries[-1].start <= offset else bisect_right(entries, offset, key=lambda epoch: epoch.start)

    def append(self, epoch: Epoch) -> None:
        """Open an epoch. Raises `ValueError` if it is not newer than the last one, or starts before it."""
        last = self.entries[-1] if self.entries else NO_EPOCH
        if epoch.number <= last.number or epoch.start < last.start:
            raise ValueError(f"epoch {epoch.number} at offset {epoch.start} cannot follow epoch {last.number} at offset {last.start}")
        # The last epoch has no records, so the new one replaces it.
        if self.entries and epoch.start == last.start:
            self.entries.pop()
        self.entries.append(epoch)

    def truncate_suffix(self, end: int) -> None:
        """Drop the epochs that start at `end` or later, because the log was truncated to `end`."""
        while self.entries and self.entries[-1].start >= end:
            self.entries.pop()

    def truncate_prefix(self, start: int) -> None:
        """Drop the epochs that end at `start` or earlier, because the log begins there. The last epoch is open, so it stays."""
        del self.entries[: sum(following.start <= start for following in self.entries[1:])]

    def ends(self, log_end: int) -> dict[Epoch, int]:
        """The end of each epoch in a log that ends at `log_end`."""
        following = [epoch.start for epoch in self.entries[1:]] + [log_end]
        return {epoch: min(end, log_end) for epoch, end in zip(self.entries, following, strict=False)}

    def forced_switches(self) -> list[int]:
        """The offsets at which a new generation begins."""
        # The winner of a forced switch may have had an empty log. Then the first epoch starts at 0, and begins a generation too.
        entries = [NO_EPOCH, *self.entries] if self._begun(0) else self.entries
        return [later.start for former, later in pairwise(entries) if generation_of(later.number) > generation_of(former.number)]

    def encode(self) -> bytes:
        lines = b"".join(b"%d-%d\n" % epoch for epoch in self.entries)
        return b"%d\n%d\n%s" % (len(self.entries), _checksum(lines), lines)

    @classmethod
    def decode(cls, text: bytes) -> EpochList:
        """Parse the text of `encode`, or Apache's file. Raises `ValueError` if the text is damaged."""
        count, checksum, lines = text.split(b"\n", 2)
        fields = [line.split(b"-") for line in lines.splitlines()]
        if int(count) != len(fields) or int(checksum) not in (0, _checksum(lines)):
            raise ValueError("the entries do not match their count or their checksum")
        return cls.listed(Epoch(int(number), int(start)) for number, start in fields)


def _checksum(lines: bytes) -> int:
    return zlib.crc32(lines) & 0x7FFFFFFF


def consistent_point(mine: EpochList, my_end: int, theirs: EpochList, their_end: int) -> int | None:
    """The largest offset up to which two logs are certainly equal, or None if they share no epoch.

    The newest epoch that both lists have with the same start decides, and its smaller end is the answer.
    """
    their_ends = theirs.ends(their_end)
    for epoch, end in reversed(mine.ends(my_end).items()):
        if epoch in their_ends:
            return min(end, their_ends[epoch])
    return None
