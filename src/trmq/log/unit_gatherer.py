"""Parses copied records for a `Follower` and gathers their queue units, keys and checksums. This is a slave's hot loop."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import NamedTuple

from trmq.errors import CorruptRecord, Unreadable
from trmq.inner_batch import inner_count
from trmq.log.dispatch import INNER_TAGS, TIMED_TOPICS, UNCOMMON, UNINDEXED, UNQUEUED, index_keys, tags_and_other_keys, unit_tags
from trmq.log.index_files import UNIT, CorruptIndex
from trmq.log.key_index import Indexed
from trmq.log.scan import HEAD_SIZE, INDEXED_HEAD, Scanned, parse_record
from trmq.log.segment import BLANK, Segment
from trmq.log.store import Queue, Store
from trmq.message import TRANSACTION_MASK, UNIQ_KEY, decode_properties, split_unique
from trmq.record import CRC_MASK, MAGIC_BLANK, MAGIC_V1

TIMED = frozenset(topic.encode() for topic in TIMED_TOPICS)
UNIQUE_MARK = f"{UNIQ_KEY}\x01".encode()
SEPARATOR = 2
PATTERNS_MAX = 64
_crc32 = zlib.crc32


class _TailPattern(NamedTuple):
    """The bytes after a record's body without the UNIQ_KEY, and their decoded values. One producer's records usually differ only in that
    key, so two comparisons replace the decoding."""

    front: bytes  # topic length, topic, properties length, properties up to the unique key
    key_at: int
    back: bytes  # the properties after the unique key
    back_at: int
    topic: bytes
    tags: int
    keys: tuple[str, ...]  # without the unique key


_NOTHING = _TailPattern(b"", 0, b"", 0, b"", 0, ())


class UnitRun:
    """Consecutive units of one queue, gathered during one dispatch."""

    __slots__ = ("end", "first", "next", "phy", "queue", "topic", "units")

    def __init__(self, topic: str, queue: Queue | None, first: int, phy: int) -> None:
        self.topic = topic
        self.queue = queue
        """None for messages that belong to no queue any more."""
        self.first = self.next = first
        self.phy = phy
        self.end = phy
        self.units: list[bytes] = []


class UnitGatherer:
    """Checks records and groups their units into runs, by queue. It adds nothing to an index."""

    def __init__(self, store: Store, former: Callable[[str, int], bool]) -> None:
        self.store = store
        self._former = former
        self.checked_from = 1 << 63
        """The body CRCs from this log offset on were checked before the records were written."""
        self._runs: dict[tuple[bytes, int], UnitRun] = {}
        self._done: list[UnitRun] = []
        self._topics: dict[bytes, str] = {}
        self._patterns: dict[int, _TailPattern] = {}  # by their size

    def take_runs(self) -> list[UnitRun]:
        """The runs gathered since the last call. The runs of one queue are in log order."""
        runs = [*self._done, *self._runs.values()]
        self._done, self._runs = [], {}
        return runs

    def walk(
        self, view: memoryview, base: int, segment: Segment, stop: int, keyed: list[Indexed], checks: list[int], *, whole: bool
    ) -> int:
        """Gather the records of `view` up to `stop`, and return the next log offset. `view` starts at `base` and lies in one segment.
        Unless it is `whole`, its last record may be incomplete and is left for the next call."""
        unpack, pack_unit, runs, patterns, crc32 = INDEXED_HEAD.unpack_from, UNIT.pack, self._runs, self._patterns, _crc32
        size, at, left = len(view), 0, stop - base
        last_ms = 0
        sound = self.checked_from - base
        while at < left and at < size:
            if size - at < HEAD_SIZE:
                if not whole:
                    break
                at = self._blank(view, at, base, segment)
                break
            total, magic, crc, queue_id, queue_offset, own, sys_flag, store_ms, body_size = unpack(view, at)
            phy = base + at
            if magic == MAGIC_BLANK:
                at = self._blank(view, at, base, segment)
                break
            body_at = at + HEAD_SIZE
            topic_at = body_at + body_size
            end = at + total
            if end > size and not whole:
                break
            if magic != MAGIC_V1 or sys_flag & UNCOMMON or own != phy or body_size < 0 or end > size or topic_at + 3 > end:
                at += self._any(view, at, phy, segment, checks, keyed)  # another layout, or damage
                continue
            tail = bytes(view[topic_at:end])  # topic length 1, topic, properties length 2, properties
            if at < sound and crc32(view[body_at:topic_at]) & CRC_MASK != crc:
                at += self._any(view, at, phy, segment, checks, keyed)
                continue
            front, key_at, back, back_at, topic, tags, keys = patterns.get(len(tail), _NOTHING)
            if key_at and tail.startswith(front) and tail.endswith(back) and SEPARATOR not in (middle := tail[key_at:back_at]):
                unique = middle.decode("utf-8", "replace")
            else:
                cut = tail[0] + 1
                if cut + 2 > len(tail) or (tail[cut] << 8 | tail[cut + 1]) != len(tail) - cut - 2:
                    at += self._any(view, at, phy, segment, checks, keyed)
                    continue
                topic, tags, keys, unique = self._read_tail(tail, cut, store_ms)
            checks.append(crc32(tail, crc32(view[at:body_at])))
            run = runs.get((topic, queue_id))
            if run is None or queue_offset != run.next:
                run = self._begin_run(topic, queue_id, queue_offset, phy)
            run.units.append(pack_unit(phy, total, tags))
            run.next = queue_offset + 1
            run.end = base + end
            if unique:
                keyed.append((run.topic, (unique, *keys) if keys else (unique,), phy, store_ms))
            elif keys:
                keyed.append((run.topic, keys, phy, store_ms))
            last_ms = store_ms
            at = end
        if last_ms:
            self.store.last_store_ms = last_ms
        return base + at

    def _read_tail(self, tail: bytes, cut: int, store_ms: int) -> tuple[bytes, int, tuple[str, ...], str]:
        """(topic, tags code, other keys, unique key) of a `tail` whose topic ends at `cut`. A tail with a unique key is cached as a
        pattern, except in a timed topic, where each unit has its own time."""
        topic, properties = tail[1:cut], tail[cut + 2 :]
        unique, rest = split_unique(str(properties, "utf-8", "replace"))
        tags, keys = tags_and_other_keys(rest)
        if topic in TIMED:
            tags = unit_tags(topic.decode(), decode_properties(properties), store_ms, self.store.config.delay_levels_ms)
        elif unique:
            key_at = tail.index(UNIQUE_MARK, cut + 2) + len(UNIQUE_MARK)
            back_at = tail.find(SEPARATOR, key_at)
            if back_at < 0:
                back_at = len(tail)
            if len(self._patterns) >= PATTERNS_MAX:
                self._patterns.clear()
            self._patterns[len(tail)] = _TailPattern(tail[:key_at], key_at, tail[back_at:], back_at, topic, tags, keys)
        return topic, tags, keys, unique

    def _begin_run(self, topic: bytes, queue_id: int, queue_offset: int, phy: int) -> UnitRun:
        name = self._topics.get(topic)
        if name is None:
            try:
                name = self._topics[topic] = topic.decode()
            except UnicodeDecodeError:
                raise CorruptRecord(f"the topic of the record at log offset {phy} is not UTF-8") from None
        done = self._runs.get((topic, queue_id))
        if done is not None:
            self._done.append(done)
        try:  # a topic that is created again restarts at offset 0, so no run spans a deletion
            queue = None if self._former(name, phy) else self.store.open_queue_nowait(name, queue_id)
        except Unreadable as error:  # the queue's file is unreadable, not the log
            raise CorruptIndex(str(error)) from error
        run = self._runs[topic, queue_id] = UnitRun(name, queue, queue_offset, phy)
        return run

    @staticmethod
    def _blank(view: memoryview, at: int, base: int, segment: Segment) -> int:
        """Check the blank at `view[at:]`, which closes the segment, and return the position after it."""
        room = segment.end - base - at
        if len(view) - at < BLANK.size or BLANK.unpack_from(view, at) != (room, MAGIC_BLANK):
            raise CorruptRecord(f"{segment.path}: neither a record nor the blank that closes the segment at log offset {base + at}")
        return segment.end - base

    def _any(self, view: memoryview, at: int, phy: int, segment: Segment, checks: list[int], keyed: list[Indexed]) -> int:
        """The general path of `walk`, for one record of any layout. Returns its size. Raises `CorruptRecord`."""
        found = parse_record(view, at, segment.end - phy, phy)
        if isinstance(found, str):
            raise CorruptRecord(f"{segment.path}: the data copied to log offset {phy} is no record: {found}")
        checks.append(found.head_check)
        self.store.last_store_ms = found.store_ms
        self._gather(found, keyed)
        return found.size

    def _gather(self, record: Scanned, keyed: list[Indexed]) -> None:
        transaction = record.sys_flag & TRANSACTION_MASK
        properties = decode_properties(record.properties)
        topic = record.topic.encode()
        if transaction not in UNQUEUED:
            run = self._runs.get((topic, record.queue_id))
            if run is None or record.queue_offset != run.next:
                run = self._begin_run(topic, record.queue_id, record.queue_offset, record.phy)
            tags = unit_tags(record.topic, properties, record.store_ms, self.store.config.delay_levels_ms)
            inner = inner_count(record.sys_flag, record.queue_offset, record.properties)
            run.units.append(UNIT.pack(record.phy, record.size, INNER_TAGS if inner else tags) * (inner or 1))
            run.next = record.queue_offset + (inner or 1)
            run.end = record.phy + record.size
        keys = index_keys(properties)
        if keys and transaction not in UNINDEXED:
            keyed.append((record.topic, keys, record.phy, record.store_ms))
