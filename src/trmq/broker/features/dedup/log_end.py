"""Reads the end of the log for the window (`recent_keys`) and for marked sends (`first_copies`).

Both go backwards in pieces, so their work depends on how far they must look, and not on the log's length. A piece may begin inside a
record. A body can imitate a record, so what is found here is only a candidate: `StoredSends` checks that a queue points at it.

The pieces are not checked, and only `record_at` decides. So damage can hide a candidate, and the send is then stored again.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator

from trmq.broker.base.reading_rule import unless_damaged
from trmq.common.record import FIXED_SIZE, MAGIC_V1, decode_record
from trmq.errors import CorruptRecord
from trmq.log import Store
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.results import FRONT_SIZE, record_front
from trmq.message import StoredMessage

# Both versions of a record have these three bytes.
MAGIC_AT = 4
MAGIC_START = MAGIC_V1.to_bytes(4)[:3]


def heads(data: bytes | memoryview, base: int, high: int, end: int, layout: struct.Struct) -> Iterator[tuple[int, ...] | None]:
    """Find the records in `data` that begin before `high` and end by `end`, and yield their heads. `data` begins at log offset `base`.

    `layout` has the fields that the caller wants, after the size and the log offset. None stands for a place that only looked like a
    record. There may be very many such places, so the caller must be able to count them as work.
    """
    # A record has the magic number, and its own offset 21 bytes later. The offset's first five bytes are equal for 16 MiB.
    prefixes = (re.escape(number.to_bytes(5)) for number in range(base >> 24, ((high - 1) >> 24) + 1))
    search = re.compile(re.escape(MAGIC_START) + b".{21}(?:%b)" % b"|".join(prefixes), re.DOTALL).search
    unpack = layout.unpack_from
    room = end - base
    at = 0
    stop = min(high - base, len(data) - FIXED_SIZE + 1)
    while at < stop and (found := search(data, at + MAGIC_AT)) is not None:
        # From this candidate on, go from record to record by their sizes. Search again only where that fails.
        last = at = found.start() - MAGIC_AT
        while at < stop:
            head = unpack(data, at)
            following = at + head[0]
            if head[1] != base + at or not at + FIXED_SIZE <= following <= room:
                yield None
                at = last + 1  # the size of the last record may be damaged
                break
            yield head
            last = at
            at = following


class Age:
    """The age of a record, as a reader goes back from the log's end: the sum of the pauses between the store times.

    The longest pause does not count, because it may be a jump of the clock. A step back counts as no time. So a jump makes the reader look
    further, and not less far."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._later_ms = self._longest_ms = self._sum_ms = 0

    def go_back_to(self, store_ms: int) -> float:
        """Take the store time of the next older record, and return its age in seconds."""
        if (pause := self._later_ms - store_ms) > 0:
            self._sum_ms += pause
            self._longest_ms = max(pause, self._longest_ms)
            self.seconds = (self._sum_ms - self._longest_ms) / 1000
        self._later_ms = store_ms
        return self.seconds


def unchecked(store: Store, phy: int, size: int) -> memoryview | None:
    """Bytes of the log in which to look for candidates. None if the log or its file lacks them: no send waits for that repair."""
    return unless_damaged(store.log.read, phy, size)


def record_at(store: Store, phy: int, size_max: int) -> StoredMessage | None:
    """The record that begins at `phy`. None if there is no sound one of at most `size_max` bytes. Raises `WouldBlock`.

    A record whose damage lasts counts as missing, so that its producer can store the message again.
    """

    def read() -> StoredMessage | None:
        front = store.log.read(phy, FRONT_SIZE)
        size = None if front is None else record_front(front, phy)
        view = None if size is None or size > size_max else store.log.checked.record(phy, size)
        return None if view is None else decode_record(view, check_crc=False)

    try:
        return read_nowait(store.disk, read)
    except (CorruptRecord, Damaged, *UNUSABLE):
        return None
