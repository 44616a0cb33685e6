"""Reads the UNIQ_KEYs of the latest records from the log, for the window of `duplicates`. `log_end` finds the records.

The log is read backwards, in pieces. A piece may begin inside a body that is full of magic numbers, and the search for its first record
could then take seconds. So such a piece is extended back to the start of a record, which the log's checksums help to find.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Callable
from functools import partial
from itertools import compress, groupby, islice, repeat
from operator import is_not
from typing import NamedTuple

import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.base.turns import finished
from trmq.common.key_window import KeyWindow
from trmq.common.record import FIXED_SIZE, HEADS, MAGIC_V1, decode_record
from trmq.errors import CorruptRecord
from trmq.log import Store
from trmq.log.base.results import FRONT_SIZE, record_front
from trmq.log.commitlog.checksums import group_before
from trmq.log.commitlog.parse import HEAD_SIZE
from trmq.message import (
    BORN_HOST_V6,
    HOSTS_V6,
    REAL_TOPIC,
    STORE_HOST_V6,
    TIMER_OUT_MS,
    TIMER_ROLL_TIMES,
    TIMER_TOPIC,
    TRANSACTION_MASK,
    UNIQ_KEY,
    property_of,
)
from trmq.wire.fastjson import Steps
from trmq.wire.same_message import WAITING_TOPICS, is_copy, sent_to

from .log_end import MAGIC_AT, MAGIC_START, Age, heads, unchecked

PIECE_BYTES = 128 << 10
RECORDS_A_STEP = 500
key_hash = hash
"""Hashes a pair (topic, UNIQ_KEY). Each process has a secret seed, so no peer can fill one chain of the window."""
_HEAD = struct.Struct(">I24xqi16xq20xI")
"""Size, log offset, sysFlag, store time and body size. The last two are right only if both hosts are IPv4."""
assert _HEAD.size == HEAD_SIZE
V1_AT = MAGIC_AT + 3
V1_BYTE = MAGIC_V1 & 0xFF


class Piece(NamedTuple):
    """The hash (None without a key), log offset and store time of records, in the order of the log."""

    hashes: list[int | None]
    offsets: list[int]
    times: list[int]


def has_window(topic: str) -> bool:
    """Whether the window takes the keys of this topic.

    Retries and dead letters keep the UNIQ_KEY of their original on purpose.
    """
    return not topic.startswith("%")


class RecentKeys:
    """Collects entries for `window`, the newest first, until they fill its count or its time."""

    def __init__(self, window: KeyWindow) -> None:
        self._window = window
        self._hashes = array("q")
        self._offsets = array("q")
        self._age = Age()
        self.full = False

    def take(self, piece: Piece) -> Steps[None]:
        """Collect the entries of a piece that lies before all pieces so far. Sets `full` if no older piece is needed.

        A record without a key counts for the age too. Otherwise a log of such records would be read whole.
        """
        # The index of the oldest record that is young enough for the window.
        young = len(piece.times)
        for count, (store_ms, same) in enumerate(groupby(reversed(piece.times)), 1):
            if self._age.go_back_to(store_ms) > self._window.seconds:
                self.full = True
                break
            young -= len(list(same))
            if not count % (4 * RECORDS_A_STEP):
                yield
        keyed = list(map(is_not, piece.hashes[young:], repeat(None)))[::-1]
        room = self._window.size - len(self._hashes)
        self._hashes.extend(islice(compress(reversed(piece.hashes), keyed), room))  # type: ignore[arg-type]  # None is left out
        self._offsets.extend(islice(compress(reversed(piece.offsets), keyed), room))
        self.full = self.full or len(self._hashes) == self._window.size

    def enter(self) -> Steps[None]:
        """Add the entries to the window, the oldest first."""
        add = self._window.add
        entries = zip(reversed(self._hashes), reversed(self._offsets), strict=True)
        for _ in range(0, len(self._hashes), 2 * RECORDS_A_STEP):
            for hashed, phy in islice(entries, 2 * RECORDS_A_STEP):
                # The window has an older record with this hash. It must name the latest one.
                if not add(hashed, phy):
                    self._window.remove(hashed)
                    add(hashed, phy)
            yield


async def read_keys(store: Store, window: KeyWindow, start: int, end: int, on_piece: Callable[[int], None]) -> None:
    """Add the keys of the records in [start, end) to `window`, as far as they belong into it. Damaged records are left out.
    `on_piece` gets the log offset of each piece that was read."""
    log = store.log
    found = RecentKeys(window)
    size = PIECE_BYTES
    while end > max(start, log.min_phy) and not found.full:
        await trio.lowlevel.checkpoint()
        lowest = max(start, end - 1 - (end - 1) % log.segment_size)
        low = max(lowest, end - size)
        low, data = await _read_piece(store, lowest, low, end)
        piece = await finished(_keys(data, low))
        on_piece(low)
        if not piece.offsets and data and low > lowest and size <= store.config.record_bytes_max:
            size *= 2  # the piece lies within one record, or within the blank at a segment's end
            continue
        await finished(found.take(piece))
        end = piece.offsets[0] if piece.offsets else low
        size = PIECE_BYTES
    await finished(found.enter())


async def _read_piece(store: Store, lowest: int, low: int, end: int) -> tuple[int, bytes]:
    """Read the log from `low` to `end`. Returns the log offset of the first byte, and the bytes.

    If they have more magic numbers than records could have, the piece begins at an earlier record instead, but not before `lowest`.
    """
    data = bytes(await must_read(store.disk, partial(unchecked, store, low, end - low)) or b"")
    if low > lowest and data.count(MAGIC_START) > 1 + len(data) // FIXED_SIZE:
        start = await must_read(store.disk, partial(_record_before, store, lowest, low))
        if start is not None:
            return start, bytes(await must_read(store.disk, partial(unchecked, store, start, end - start)) or b"")
    return low, data


def _record_before(store: Store, lowest: int, phy: int) -> int | None:
    """Find the start of a record between `lowest` and `phy`, not far before `phy`. None if one step cannot find it."""
    if (segment := store.log.segment_at(phy)) is None:
        return None
    at = max(lowest, group_before(store.disk, segment, phy)[1])
    for _ in range(RECORDS_A_STEP):
        front = unchecked(store, at, FRONT_SIZE)
        if front is None or (size := record_front(front, at)) is None:
            break
        if phy - at < max(size, store.config.batch_bytes_max):
            return at
        at += size
    return None


def _keys(data: bytes, base: int) -> Steps[Piece]:
    """Read the key, log offset and store time of each whole record in `data`, which begins at log offset `base`.

    The usual records are not decoded, because a promotion may wait for this work.
    """
    text = data.decode("latin-1")  # one character for each byte
    hashes, offsets, times = piece = Piece([], [], [])
    work = 0
    for head in heads(data, base, base + len(data), base + len(data), _HEAD):
        if (work := work + 1) == RECORDS_A_STEP:
            work = 0
            yield
        if head is None:
            continue
        size, phy, sys_flag, store_ms, body_size = head
        at = phy - base
        topic_at = at + HEAD_SIZE + 1 + body_size
        # An IPv6 host is longer, so the store time and the body size are not where `_HEAD` has read them.
        if sys_flag & HOSTS_V6:
            fields = HEADS[bool(sys_flag & BORN_HOST_V6), bool(sys_flag & STORE_HOST_V6)]
            if size <= fields.size:
                continue
            *_, store_ms, _, _, _, body_size = fields.unpack_from(data, at)
            topic_at = at + fields.size + 1 + body_size
        if not at < topic_at < (end := at + size):
            continue
        cut = topic_at + data[topic_at - 1]
        topic = text[topic_at:cut]
        properties = text[cut + 2 : end]
        unique = property_of(properties, UNIQ_KEY)
        is_usual = data[at + V1_AT] == V1_BYTE and not sys_flag & TRANSACTION_MASK
        if REAL_TOPIC in properties:
            is_new_timer = topic == TIMER_TOPIC and TIMER_ROLL_TIMES not in properties
            is_usual = is_usual and is_new_timer
            topic = property_of(properties, REAL_TOPIC)
        if not (is_usual and unique.isascii() and topic.isascii()):
            topic, unique = _key_of(data, at)
        hashes.append(key_hash((topic, unique)) if unique and has_window(topic) else None)
        offsets.append(phy)
        times.append(store_ms)
    return piece


def _key_of(data: bytes, at: int) -> tuple[str, str]:
    """Decode the record at `at`. Returns the topic that the producer named, and the UNIQ_KEY.

    The key is empty for a copy that the broker has made, because its original counts. A recall has the topic and key of its timer, and so
    takes the timer's place in the window: the message may be sent again.
    """
    try:
        stored = decode_record(data, at, check_crc=False)
    except CorruptRecord:  # it is damaged, or a part of a body that only looks like a record
        return "", ""
    properties = stored.properties
    timer_has_delivered_it = stored.topic not in WAITING_TOPICS and REAL_TOPIC in properties and TIMER_OUT_MS in properties
    return sent_to(stored)[0], "" if timer_has_delivered_it or is_copy(stored) else properties.get(UNIQ_KEY, "")
