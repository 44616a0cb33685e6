"""Seeded bugs of retention, the key index and the search by time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import attrs
from msgspec.structs import replace

from support.patching import wrap
from support.seeded import Patch, bug
from trmq import kernel
from trmq.log import reader, store
from trmq.log.base.config import HOUR_MS, StoreConfig
from trmq.log.base.results import Pull, PullStatus
from trmq.log.base.retention import DiskVerdict, Pressure
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.durability import cleaner
from trmq.log.durability.cleaner import Cleaner
from trmq.log.index import key_search
from trmq.log.index.key_index import KeyIndex
from trmq.log.reader import StoreReader

# --- retention


@bug("P-CLEAN-1", stories=("days_go_by",))
def deletes_the_last_segment(patch: Patch) -> None:
    """When all segments have expired, none is kept; the log begins again at the next boundary."""

    async def clean(original: Any, self: Cleaner, *args: Any) -> int:
        gone: int = await original(self, *args)
        log = self._store.log
        if gone and len(log.segments) > 1:
            while len(log.segments) > 1:
                log.drop_first()
                gone += 1
            self._host.disk.remove(log.segments[0].file.path)
        return gone

    wrap(patch, Cleaner, "_clean", clean)


@bug("P-CLEAN-1", stories=("days_go_by",))
def newest_go_first(patch: Patch) -> None:
    """The second segment is deleted instead of the first."""

    def drop_first(original: Any, self: CommitLog) -> None:
        if len(self.segments) > 2:
            self.segments[0], self.segments[1] = self.segments[1], self.segments[0]
        original(self)

    wrap(patch, CommitLog, "drop_first", drop_first)


@bug("P-CLEAN-1", stories=("days_go_by", "disk_fills_up"))
def min_not_moved(patch: Patch) -> None:
    """A queue's min offset still points to deleted messages."""
    patch.setattr(QueueIndex, "correct_min", lambda self, min_phy: None)


@bug("P-CLEAN-1", stories=("days_go_by",))
def below_the_beginning_is_empty(patch: Patch) -> None:
    """A pull of deleted messages is told to try again."""

    def pull(original: Any, self: StoreReader, topic: str, queue_id: int, offset: int, *args: Any) -> Pull:
        found: Pull = original(self, topic, queue_id, offset, *args)
        return replace(found, status=PullStatus.OFFSET_FOUND_NULL, next_offset=offset) if offset < found.min_offset else found

    wrap(patch, StoreReader, "pull", pull)


@bug("P-CLEAN-2", stories=("disk_fills_up",))
def full_disk_ignored(patch: Patch) -> None:
    wrap(patch, cleaner, "pressure", lambda original, *args: attrs.evolve(original(*args), refuse=None))


@bug("P-CLEAN-2", stories=("disk_fills_up",))
def full_for_good(patch: Patch) -> None:
    """After the disk was full once, puts are refused until a restart."""
    said: list[str] = []

    def pressure(original: Any, config: StoreConfig, usage: float, *more: Any) -> DiskVerdict:
        found: DiskVerdict = original(config, usage, *more)
        said.extend([found.refuse] if found.refuse else [])
        return attrs.evolve(found, refuse=said[0] if said else None)

    wrap(patch, cleaner, "pressure", pressure)


@bug("P-CLEAN-2", stories=("disk_fills_up",))
def full_disk_stops_readers(patch: Patch) -> None:
    def pull(original: Any, self: store.Store, *args: Any) -> Pull:
        found: Pull = original(self, *args)
        return found if self.refuse_writes is None else replace(found, status=PullStatus.OFFSET_FOUND_NULL, slices=[])

    wrap(patch, StoreReader, "pull", pull)


@bug("P-CLEAN-3", stories=("days_go_by",))
def goes_an_hour_early(patch: Patch) -> None:
    def count_expired(original: Any, config: StoreConfig, ages: Sequence[int | None]) -> int:
        return int(original(attrs.evolve(config, reserve_ms=config.reserve_ms - 30 * HOUR_MS), ages))

    wrap(patch, cleaner, "count_expired", count_expired)


@bug("P-CLEAN-3", stories=("disk_fills_up",))
def any_pressure_takes_the_oldest(patch: Patch) -> None:
    def pressure(original: Any, config: StoreConfig, usage: float, *more: Any) -> DiskVerdict:
        found: DiskVerdict = original(config, usage, *more)
        return attrs.evolve(found, level=Pressure.FORCE) if found.level is Pressure.EXPIRED else found

    wrap(patch, cleaner, "pressure", pressure)


@bug("P-CLEAN-4", stories=("days_go_by",))
def nothing_expires(patch: Patch) -> None:
    """The age of a segment is that of its file, which was written a moment ago (ref:store#S23)."""
    wrap(patch, store.Store, "segment_ages", lambda original, self, now_ms: [0 for _ in original(self, now_ms)])


@bug("P-CLEAN-4", stories=("disk_fills_up",))
def waits_for_the_hour(patch: Patch) -> None:
    """Retention waits for the deletion hour although the disk fills up."""
    wrap(patch, cleaner, "pressure", lambda original, *args: attrs.evolve(original(*args), level=Pressure.NONE))


@bug("P-CLEAN-4", stories=("days_go_by",))
def any_hour_will_do(patch: Patch) -> None:
    async def clean(original: Any, self: Cleaner, now_ms: int, at_once: bool, due: bool) -> int:
        return int(await original(self, now_ms, at_once, True))

    wrap(patch, Cleaner, "_clean", clean)


# --- the key index


@bug("P-IDX-1", stories=("asked_by_key",))
def index_wrong_topic(patch: Patch) -> None:
    """A query returns a message of another topic if topic and key together have the same hash."""

    def has_key(original: Any, record: memoryview, topic: str, key: str) -> bool:
        return any(original(record, name, key) for name in ("Aa", "BB", "C"))

    wrap(patch, key_search, "_has_key", has_key)


@bug("P-IDX-1", "P-IDX-3", stories=("asked_by_key",))
def collision_is_shown(patch: Patch) -> None:
    """A query returns the index's candidates without checking their records (ref:store#S10)."""
    patch.setattr(key_search, "_has_key", lambda record, topic, key: True)


@bug("P-IDX-3", stories=("asked_by_key",))
def collision_hides(patch: Patch) -> None:
    """A query applies its count limit before it compares the candidates (ref:store#S10)."""

    def query(original: Any, self: StoreReader, topic: str, key: str, most: int, begin_ms: int, end_ms: int) -> Any:
        assert self.index is not None
        named = self.index.query(topic, key, most, begin_ms, end_ms)
        found, *rest = original(self, topic, key, most, begin_ms, end_ms)
        return [view for view in found if int.from_bytes(view[28:36], "big") in named], *rest

    wrap(patch, StoreReader, "query", query)


@bug("P-IDX-1", stories=("asked_by_key",))
def time_is_ignored(patch: Patch) -> None:
    wrap(patch, StoreReader, "query", lambda original, self, topic, key, most, begin, end: original(self, topic, key, most, 0, 1 << 60))


@bug("P-IDX-1", stories=("asked_by_key",))
def gives_without_end(patch: Patch) -> None:
    patch.setattr(reader, "QUERY_MAX", 1 << 30)


@bug("P-IDX-1", stories=("asked_by_key",))
def oldest_come_first(patch: Patch) -> None:
    def candidates(original: Any, self: KeyIndex, *args: Any) -> Iterator[int]:
        return iter(sorted(original(self, *args)))

    wrap(patch, KeyIndex, "candidates", candidates)


@bug("P-IDX-2", stories=("asked_by_key",))
def index_is_not_rebuilt(patch: Patch) -> None:
    """After an unclean stop the files that may be incomplete are deleted but not rebuilt (ref:store#S11)."""

    def load(original: Any, self: KeyIndex, *, clean: bool, **known: Any) -> None:
        original(self, clean=clean, **known)
        if not clean and self._files:
            end = self._end
            self._remove(self._files.pop())
            self._end = end

    wrap(patch, KeyIndex, "load", load)


@bug("P-IDX-2", stories=("asked_by_key",))
def one_file_is_asked(patch: Patch) -> None:
    """A query searches only the newest index file."""

    def candidates(original: Any, self: KeyIndex, *args: Any) -> Iterator[int]:
        files, self._files = self._files, self._files[-1:]
        found = list(original(self, *args))
        self._files = files
        return iter(found)

    wrap(patch, KeyIndex, "candidates", candidates)


@bug("P-IDX-2", stories=("asked_by_key",))
def last_key_is_left_out(patch: Patch) -> None:
    """Only the first key in KEYS is indexed."""

    def put_all(original: Any, self: KeyIndex, records: Sequence[Any]) -> None:
        original(self, [(topic, [key for key in keys if key != "k"], phy, store_ms) for topic, keys, phy, store_ms in records])

    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    wrap(patch, KeyIndex, "put_all", put_all)


# --- times


@bug("P-TIME-1", stories=("asked_by_key",))
def time_search_off_by_one(patch: Patch) -> None:
    """A search by time skips the messages that were stored exactly at that time."""

    def offset_by_time(original: Any, self: StoreReader, topic: str, queue_id: int, ms: int, boundary: Any = "LOWER") -> int:
        return int(original(self, topic, queue_id, ms + (boundary == "LOWER"), boundary))

    wrap(patch, StoreReader, "offset_by_time", offset_by_time)


@bug("P-TIME-1", stories=("asked_by_key",))
def upper_is_lower(patch: Patch) -> None:
    wrap(
        patch,
        StoreReader,
        "offset_by_time",
        lambda original, self, topic, queue_id, ms, boundary="LOWER": original(self, topic, queue_id, ms),
    )
