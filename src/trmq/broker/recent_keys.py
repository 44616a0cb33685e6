"""Reads the UNIQ_KEYs of the latest records from the log, for the window of `duplicates`.

The log is read backwards in pieces, so the work depends on the window and not on the log's length. A piece may begin inside a record. The
next record is then found by its magic number, and checked by its lengths and its own offset.

A record's age is the sum of the pauses between the store times from it to the log's end. The longest pause does not count, because it may
be a jump of the clock. A step back counts as no time. So a jump makes the window longer, not shorter.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from functools import partial

import trio

from trmq.errors import Unreadable
from trmq.key_window import KeyWindow
from trmq.log import Store
from trmq.log.cold_reads import loaded
from trmq.log.scan import Scanned, parse_record
from trmq.message import REAL_TOPIC, SCHEDULE_TOPIC, UNIQ_KEY, decode_properties, split_unique
from trmq.record import BLANK_SIZE_MIN, MAGIC_V1, decode_record
from trmq.wire.fastjson import Steps

from .turns import finished

PIECE_BYTES = 128 << 10
RECORDS_A_STEP = 500
MAGIC_AT, MAGIC_START = 4, MAGIC_V1.to_bytes(4)[:3]
"""Both versions of a record have these three bytes."""
REAL_MARK = REAL_TOPIC.encode()
key_hash = hash
"""Of (topic, UNIQ_KEY). Each process has a secret seed, so no peer can fill one chain of the window."""


def has_window(topic: str) -> bool:
    """Retries and dead letters keep the UNIQ_KEY of their original on purpose."""
    return not topic.startswith("%")


class RecentKeys:
    """Collects entries for `window`, the newest first, until they fill its count or its time."""

    def __init__(self, window: KeyWindow) -> None:
        self._window = window
        self._hashes, self._offsets = array("q"), array("q")
        self._later_ms = self._age_ms = self._longest_ms = 0
        self.full = False

    def take(self, piece: list[tuple[int, int, int]]) -> Steps[None]:
        """Take the (hash, log offset, store time) of the records before those so far, in the order of the log."""
        for hashed, phy, store_ms in reversed(piece):
            if (pause := self._later_ms - store_ms) > 0:
                self._age_ms += min(pause, self._longest_ms)
                self._longest_ms = max(pause, self._longest_ms)
            self._later_ms = store_ms
            if len(self._hashes) == self._window.size or self._age_ms > self._window.seconds * 1000:
                self.full = True
                return
            self._hashes.append(hashed)
            self._offsets.append(phy)
            if not len(self._hashes) % (4 * RECORDS_A_STEP):
                yield

    def enter(self) -> Steps[None]:
        """Add the entries to the window, the oldest first."""
        remove, add = self._window.remove, self._window.add
        for count, (hashed, phy) in enumerate(zip(reversed(self._hashes), reversed(self._offsets), strict=True), 1):
            remove(hashed)
            add(hashed, phy)
            if not count % RECORDS_A_STEP:
                yield


async def read_keys(store: Store, window: KeyWindow, start: int, end: int) -> None:
    """Add the keys of the records in [start, end) to `window`, as far as they belong into it. Damaged records are left out."""
    log, found, size = store.log, RecentKeys(window), PIECE_BYTES
    while end > max(start, log.min_phy) and not found.full:
        await trio.lowlevel.checkpoint()
        lowest = max(start, end - 1 - (end - 1) % log.segment_size)
        low = max(lowest, end - size)
        try:
            view = await loaded(store.disk, partial(log.read, low, end - low))
        except Unreadable:
            view = None
        first, piece = await finished(_keys(bytes(view or b""), low))
        if first is None and view is not None and low > lowest and size <= store.config.record_bytes_max:
            size *= 2  # the piece lies within one record, or within the blank at a segment's end
            continue
        await finished(found.take(piece))
        end, size = low if first is None else first, PIECE_BYTES
    await finished(found.enter())


def _keys(data: bytes, base: int) -> Steps[tuple[int | None, list[tuple[int, int, int]]]]:
    """The log offset of the first record in `data`, and the entries for `RecentKeys.take`. `data` begins at log offset `base`."""
    view, first, piece = memoryview(data), None, []
    for count, record in enumerate(_records(data, base), 1):
        if not count % RECORDS_A_STEP:
            yield
        if record is not None:
            first = record.phy if first is None else first
            topic, unique = _key_of(record, view, base)
            if unique and has_window(topic):
                piece.append((key_hash((topic, unique)), record.phy, record.store_ms))
    return first, piece


def _records(data: bytes, base: int) -> Iterator[Scanned | None]:
    """The whole records in `data`, and None for each place that only looked like one."""
    view, at, room = memoryview(data), 0, len(data) + BLANK_SIZE_MIN
    while (at := data.find(MAGIC_START, at + MAGIC_AT) - MAGIC_AT) >= 0:
        record = parse_record(view, at, room - at, base + at, check_body=False)
        if isinstance(record, str):
            at += 1
            yield None
        else:
            at += record.size
            yield record


def _key_of(record: Scanned, view: memoryview, base: int) -> tuple[str, str]:
    """The topic that the producer named, and the UNIQ_KEY. The delivered copy of a delayed message has none: its original counts."""
    text = record.properties.decode("utf-8", "replace")
    if REAL_MARK not in record.properties:
        return record.topic, split_unique(text)[0] or decode_properties(text).get(UNIQ_KEY, "")
    properties = decode_properties(text)
    if record.topic == SCHEDULE_TOPIC:
        return properties.get(REAL_TOPIC, ""), properties.get(UNIQ_KEY, "")
    delivered = decode_record(view, record.phy - base, check_crc=False).prepared_offset
    return record.topic, "" if delivered else properties.get(UNIQ_KEY, "")
