"""Reading a store: pull by queue offset, records by physical offset, search by time and by key. `Store` inherits it.

Readers see only dispatched records. Every read goes through a queue or the key index, except `record`, which stops at `confirm`. A pull
returns views of the log, with adjacent records merged.

Source: `DefaultMessageStore#getMessage`, `ConsumeQueue#binarySearchInQueueByTime`, `DefaultMessageStore#queryMessage`;
ref:store#2.4, #3, #14 and ref:client#4. Upholds P-CQ-5, P-IDX-1, P-IDX-3, P-TIME-1, P-CLEAN-1.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import accumulate, chain, compress
from math import ceil

from trmq import kernel
from trmq.common.message_filter import FILTER_COST_MAX, Filter
from trmq.common.record import store_time
from trmq.errors import CorruptRecord, Unreadable
from trmq.host import NotInMemory
from trmq.log.base.config import StoreConfig
from trmq.log.base.damage import Damaged
from trmq.log.base.dispatch import INNER_MARK
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.base.placeholder import GivenUp, is_placeholder
from trmq.log.base.results import Pull, PullStatus
from trmq.log.carried.table import CarriedTable
from trmq.log.commitlog.blocks import MANY
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import Segment
from trmq.log.consumequeue.queue_index import LostUnit, QueueIndex
from trmq.log.consumequeue.time_search import Boundary
from trmq.log.consumequeue.time_search import offset_by_time as search_time
from trmq.log.consumequeue.unpacking import Unpacker
from trmq.log.entries import Queue
from trmq.log.index.key_index import QUERY_MAX, KeyIndex
from trmq.log.index.key_search import STEP_BYTES, KeySearch

FILTER_SCAN_BYTES_MAX = 16_000
"""The bytes of units that one pull scans if it may skip some. It scans more only if it asks for more messages than that."""

PART_KIB = 256
"""A filter that reads records gets them in *parts*. A part ends after about this many KiB."""
PART_UNITS = 128
"""A part covers at most this many units."""

SPACINGS_MAX = 128
"""`StoreReader.spacings` is emptied when it has this many filters."""
ALL_AT_ONCE = 64
"""A pull without a filter decodes up to this many units with one call."""
TAGS_AT = 12
"""Where the tags code begins in a unit."""
NO_LIMIT = 1 << 62

Room = tuple[int, int, bool]
"""What a pull can still take: the number of messages, the bytes, and whether it has no message yet."""
Part = tuple[list[memoryview], int, int, int | None, int, int]
"""The result of filtering one part. In this order: the selected records as slices, their count, their bytes, the number of units after
which the pull is full (None if it is not), the units that were scanned, and the KiB that were read."""


@cache
def _offsets_and_sizes(count: int) -> struct.Struct:
    """Unpacks log offset and size, alternating, from `count` queue units."""
    return struct.Struct(">" + "qi8x" * count)


def _candidates(units: bytes, min_phy: int, tags: frozenset[int] | None) -> tuple[Sequence[int], Sequence[int], Sequence[int], int]:
    """Select the units that have one of `tags` and have not expired. No record is read.

    Returns their positions in `units`, their log offsets, their sizes, and the number of scanned units. The scan ends before a lost
    unit, which has size 0.
    """
    end = len(units) // UNIT_SIZE
    places = _offsets_and_sizes(end).unpack(units)
    starts = places[::2]
    sizes = places[1::2]
    if tags is None and min(starts) >= min_phy and all(sizes):
        return range(end), starts, sizes, end
    end = end if all(sizes) else sizes.index(0)
    part = enumerate(UNIT.iter_unpack(units[: end * UNIT_SIZE]))
    kept = [at for at, (phy, _, code) in part if phy >= min_phy and (tags is None or code in tags)]
    return kept, [starts[at] for at in kept], [sizes[at] for at in kept], end


def _part(log: CommitLog, units: bytes, kib_max: int, room: Room, wanted: Filter) -> Part:
    """Read the records of `units`, and select those that `wanted` accepts and that fit into `room`.

    Reading ends at a lost unit, or when the records reach `kib_max`. Each begun KiB of a record counts as a whole one.
    """
    messages, bytes_max, is_empty = room
    assert wanted.accepts is not None
    numbers, starts, sizes, passed = _candidates(units, log.min_phy, wanted.codes)
    if not numbers:
        return [], 0, 0, None, passed, 0
    spent = list(accumulate([1 + (size >> 10) for size in sizes]))
    if (most := bisect_left(spent, kib_max) + 1) < len(numbers):
        passed = numbers[most - 1] + 1
        starts = starts[:most]
        sizes = sizes[:most]
    records = log.blocks.records(starts, sizes, sum(sizes), log.max_phy, merged=False)
    found: list[memoryview] = []
    total = 0
    full_at = None
    for at in compress(range(len(records)), wanted.accepts(records)):
        # The first message of a pull may exceed the byte limit. Otherwise a consumer could never get past it.
        if total + sizes[at] > bytes_max and (found or not is_empty):
            full_at = numbers[at]
            break
        found.append(records[at])
        total += sizes[at]
        if len(found) >= messages:
            full_at = numbers[at] + 1
            break
    return found, len(found), total, full_at, passed, spent[len(records) - 1]


def _part_in_kernel(log: CommitLog, units: bytes, kib_max: int, room: Room, wanted: Filter) -> Part | None:
    """Do the work of `_part` in the kernel. None leaves it to `_part`: the filter, a unit, the log or a record is unusual."""
    if wanted.program is None or (walk := kernel.native.walk_units(units, log.min_phy, None, NO_LIMIT, NO_LIMIT, kib_max)) is None:
        return None
    starts, sizes, _, passed, kib = walk
    try:
        records = b"".join(log.blocks.records(starts, sizes, sum(sizes), log.max_phy))
    except (Unreadable, CorruptRecord):
        # Adjacent records were read as one. `_part` reads again, so that its error names the bad record.
        return None
    sifted = kernel.native.sift_records(wanted.program(), units[: passed * UNIT_SIZE], records, room)
    if sifted is None:
        return None
    found, count, full_at = sifted
    return [memoryview(found)] if count else [], count, len(found), full_at, passed, kib


class StoreReader:
    """Reads a log through its indexes. It appends nothing, and calls nothing of the `Store` that extends it.

    `find_queue` returns a queue by topic and id, or None if it has never held a message.
    """

    def __init__(
        self,
        config: StoreConfig,
        log: CommitLog,
        index: KeyIndex | None,
        find_queue: Callable[[str, int], Queue | None],
        carried: CarriedTable,
    ) -> None:
        self.config = config
        self.log = log
        self.index = index
        self.find_queue = find_queue
        self.carried = carried
        self.unpacker = Unpacker(log, carried)
        self.spacings: dict[object, float] = {}
        """For some filters that read records: how many units their last pull has scanned for each selected message."""
        self.confirm = log.max_phy
        """Consumers may see the records below this log offset. Whoever dispatches moves it."""
        self.last_store_ms = 0
        """The store time of the newest record. Whoever writes the log sets it."""

    def queue(self, topic: str, queue_id: int) -> QueueIndex | None:
        """The queue's index (`min_offset`, `max_offset`), None if it never held a message."""
        found = self.find_queue(topic, queue_id)
        return None if found is None else found.index

    # --- by queue offset

    def pull(
        self, topic: str, queue_id: int, offset: int, max_messages: int, max_bytes: int, wanted: Filter | None = None, unpacks: bool = False
    ) -> Pull:
        """Read the messages that `wanted` selects, from queue offset `offset` on.

        The result has at most `max_messages` and `max_bytes`, but its first message may be larger. Its `next_offset` is where to go on,
        also when nothing was found. If the consumer `unpacks` inner batches, the first record may hold more than `max_messages`.

        Raises `Damaged` if the first message is damaged. It passes over messages that were given up, as over expired ones.
        """
        try:
            return self._pull(topic, queue_id, offset, max_messages, max_bytes, wanted, unpacks)
        except (Damaged, GivenUp):
            # No member may have a sound copy. The consumer must still get the messages before the damaged one.
            try:
                return self._pull(topic, queue_id, offset, 1, max_bytes, wanted, unpacks)
            except GivenUp as given_up:
                return self._pass_over(topic, queue_id, given_up.phy)

    def _pass_over(self, topic: str, queue_id: int, phy: int) -> Pull:
        """The empty result of a pull that goes on after the placeholder at `phy`, and after some that follow it in the queue."""
        index = self.queue(topic, queue_id)
        assert index is not None
        offset = index.find(phy + 1)
        read = 0
        with suppress(NotInMemory):  # the next pull waits for that
            for later_phy, size, _ in UNIT.iter_unpack(index.units(offset, PART_UNITS)):
                if (read := read + size) > STEP_BYTES or not self.is_given_up(later_phy):
                    break
                offset += 1
                phy = later_phy
        return Pull(PullStatus.MESSAGE_WAS_REMOVING, offset, index.min_offset, index.max_offset, [], 0, 0, phy)

    def _pull(
        self, topic: str, queue_id: int, offset: int, max_messages: int, max_bytes: int, wanted: Filter | None, unpacks: bool
    ) -> Pull:
        queue = self.find_queue(topic, queue_id)
        if queue is None:
            return Pull(PullStatus.NO_MATCHED_LOGIC_QUEUE, 0, 0, 0, [], 0, 0, -1)
        index = queue.index
        low = index.min_offset
        high = index.max_offset
        if high == 0:
            return Pull(PullStatus.NO_MESSAGE_IN_QUEUE, 0, low, high, [], 0, 0, -1)
        if offset < low:
            return Pull(PullStatus.OFFSET_TOO_SMALL, low, low, high, [], 0, 0, -1)
        if offset == high:
            return Pull(PullStatus.OFFSET_OVERFLOW_ONE, offset, low, high, [], 0, 0, -1)
        if offset > high:
            return Pull(PullStatus.OFFSET_OVERFLOW_BADLY, high, low, high, [], 0, 0, -1)
        if index.carried is not None and offset < index.stored_from:
            following = index.carried.offset_from(offset, index.stored_from)
            if following > offset:  # a gap, which may have millions of offsets
                return Pull(PullStatus.MESSAGE_WAS_REMOVING, following, low, high, [], 0, 0, -1)
        units = index.units(offset, max_messages) if wanted is None else None
        # A filter may skip units, or the first record has expired. Then `max_messages` units may be too few.
        if units is None or int.from_bytes(units[:8]) < self.log.min_phy:
            units = index.units(offset, max(FILTER_SCAN_BYTES_MAX // UNIT_SIZE, max_messages))
        if not units:
            return Pull(PullStatus.OFFSET_FOUND_NULL, offset, low, high, [], 0, 0, -1)
        units = bytes(units)
        # A unit may belong to an inner batch, which is one record with several messages, or to a carried message.
        if INNER_MARK in units[TAGS_AT::UNIT_SIZE] or (index.carried is not None and int.from_bytes(units[:8]) < self.log.min_phy):
            return self.unpacker.pull(index, units, offset, max_messages, max_bytes, wanted, unpacks)
        if wanted is not None and wanted.accepts is not None:
            return self._sift(index, units, offset, max_messages, max_bytes, wanted)
        # The kernel joins adjacent records. A few are better taken one by one, because each may lie in another of the newest writes.
        if not kernel.compiled or (wanted is None and len(units) < MANY * UNIT_SIZE):
            return self._gather(index, units, offset, max_messages, max_bytes, wanted)
        found = self._gather_in_kernel(index, units, offset, max_messages, max_bytes, wanted)
        return found or self._gather(index, units, offset, max_messages, max_bytes, wanted)

    def _gather_in_kernel(
        self, index: QueueIndex, units: bytes, offset: int, max_messages: int, max_bytes: int, wanted: Filter | None
    ) -> Pull | None:
        """Do the work of `_gather` in the kernel. None leaves it to `_gather`: a unit or the log is unusual."""
        log = self.log
        walk = kernel.native.walk_units(units, log.min_phy, None if wanted is None else wanted.codes, max_messages, max_bytes, NO_LIMIT)
        if walk is None:
            return None
        starts, sizes, count, passed, _ = walk
        total = sum(sizes)
        try:
            slices = log.blocks.records(starts, sizes, total, log.max_phy) if count else []
        except (Unreadable, CorruptRecord):
            # Adjacent records were read as one. `_gather` reads again, so that its error names the bad record.
            return None
        status = PullStatus.FOUND if count else PullStatus.NO_MATCHED_MESSAGE
        last_phy = UNIT.unpack_from(units, (passed - 1) * UNIT_SIZE)[0]
        return Pull(status, offset + passed, index.min_offset, index.max_offset, slices, total, count, last_phy)

    def _gather(self, index: QueueIndex, units: bytes, offset: int, max_messages: int, max_bytes: int, wanted: Filter | None) -> Pull:
        """Collect the records of `units` (which start at queue offset `offset`) by the rules of `pull`."""
        count = len(units) // UNIT_SIZE
        low = index.min_offset
        high = index.max_offset
        # The fast path: no filter, and all units are valid and fit into the pull.
        if wanted is None and count <= ALL_AT_ONCE:
            places = _offsets_and_sizes(count).unpack(units)
            total = sum(lengths := places[1::2])
            if places[0] >= self.log.min_phy and total <= max_bytes and count <= max_messages and all(lengths):
                slices = self.log.blocks.records(places[::2], lengths, total, self.log.max_phy)
                return Pull(PullStatus.FOUND, offset + count, low, high, slices, total, count, places[-2])
        min_phy = self.log.min_phy
        tags = None if wanted is None else wanted.codes
        starts: list[int] = []
        sizes: list[int] = []
        total = 0
        last_phy = -1
        status = PullStatus.NO_MATCHED_MESSAGE
        for phy, size, code in UNIT.iter_unpack(units):
            if starts and (len(starts) >= max_messages or total + size > max_bytes):
                break
            if not size:
                raise LostUnit(index.folder, offset)
            last_phy = phy
            offset += 1
            if tags is not None and code not in tags:
                continue
            # Retention has deleted the record, but the queue still has its unit.
            if phy < min_phy:
                if not starts:
                    status = PullStatus.MESSAGE_WAS_REMOVING
                continue
            starts.append(phy)
            sizes.append(size)
            total += size
        if not starts:
            return Pull(status, offset, low, high, [], 0, 0, last_phy)
        slices = self.log.blocks.records(starts, sizes, total, self.log.max_phy)
        return Pull(PullStatus.FOUND, offset, low, high, slices, total, len(starts), last_phy)

    def _sift(self, index: QueueIndex, units: bytes, offset: int, max_messages: int, max_bytes: int, wanted: Filter) -> Pull:
        """Like `_gather`, for a filter that reads the records.

        The filter gets them in parts, and the last part may have more than the pull needs. The overhead of a part equals the cost of 15
        records. So a part should just fill the pull, and its size follows from the share that the filter has selected before
        (`spacings`). The pull ends early when it has spent `FILTER_COST_MAX`.
        """
        found: list[memoryview] = []
        taken = 0
        total = 0
        cost = 0
        done = 0
        count = len(units) // UNIT_SIZE
        spacing = self.spacings.get(wanted.accepts, 1.0)
        while done < count and cost < FILTER_COST_MAX:
            end = done + min(ceil(max(max_messages - taken, 1) * spacing), PART_UNITS)
            its = units[done * UNIT_SIZE : end * UNIT_SIZE]
            if not UNIT.unpack_from(its)[1]:
                raise LostUnit(index.folder, offset + done)
            kib_max = min(PART_KIB, ceil((FILTER_COST_MAX - cost) / wanted.cost))
            room = max_messages - taken, max_bytes - total, not found
            try:
                part = _part_in_kernel(self.log, its, kib_max, room, wanted) if kernel.compiled else None
                slices, selected, size, full_at, passed, kib = part or _part(self.log, its, kib_max, room, wanted)
            # A record is cold or damaged. The pull must wait or fail for no more records than one without a filter does. So it returns the
            # result of the earlier parts. If there is none, it tries again with as many units as it wants messages.
            except (NotInMemory, Unreadable, CorruptRecord):
                if done:
                    break
                if spacing == 1:
                    raise
                spacing = 1
                continue
            found += slices
            taken = taken + selected
            total = total + size
            cost = cost + wanted.cost * kib
            if full_at is None:
                done += passed
            else:
                # The pull is full. Lowering `count` ends the loop.
                done = count = done + full_at
            spacing = done / taken if taken else done + 1
        if len(self.spacings) == SPACINGS_MAX:
            self.spacings.clear()
        self.spacings[wanted.accepts] = spacing
        status = PullStatus.FOUND if found else PullStatus.NO_MATCHED_MESSAGE
        last_phy = UNIT.unpack_from(units, (done - 1) * UNIT_SIZE)[0]
        return Pull(status, offset + done, index.min_offset, index.max_offset, found, total, taken, last_phy, cost / FILTER_COST_MAX)

    # --- by physical offset

    def record(self, phy_offset: int, size: int | None = None) -> memoryview | None:
        """The dispatched record that starts at `phy_offset` (and has `size` bytes, if given), or None. Raises `Damaged`.

        An offset into the middle of a record gives None, because the bytes there do not name that offset as their own. So does a
        record that was given up.
        """
        if phy_offset >= self.confirm:
            return None
        if phy_offset < self.log.min_phy:
            return self.carried.record(phy_offset, size)
        view = self.log.checked.record(phy_offset, size)
        return None if view is None or phy_offset + len(view) > self.confirm or is_placeholder(view) else view

    stored = record

    def is_given_up(self, phy: int) -> bool:
        """Whether a placeholder begins at this log offset. Raises `Damaged`."""
        view = self.log.checked.record(phy)
        return view is not None and is_placeholder(view)

    def is_damaged(self, phy: int) -> bool:
        """Whether the log is damaged at this offset."""
        try:
            self.log.checked.record(phy)
        except Damaged:
            return True
        return False

    def time_at(self, phy: int) -> int | None:
        """Store time (ms since the epoch) of the record at log offset `phy`, None if there is none. Raises `Damaged`."""
        view = self.log.checked.record(phy) if phy >= self.log.min_phy else self.carried.record(phy)
        return None if view is None else store_time(view)

    def stored_before_ms(self, mark: int) -> int:
        """A time (ms since the epoch) before the store time of all records from log offset `mark` on. 0 if it is unknown."""
        if mark >= self.log.max_phy:
            return self.last_store_ms
        with suppress(Unreadable, Damaged):
            return max(0, (self.time_at(mark) or 0) - 1)
        return 0

    def stored_from_ms(self, phy: int) -> int:
        """Like `time_at`, for any offset. If no record begins there, as in the filler of a segment, the time is a later record's."""
        size = self.log.segment_size
        return self.time_at(phy) or self.stored_before_ms(phy - phy % size + size)

    def begun_ms(self, segment: Segment, now_ms: int) -> int | None:
        """The store time of a segment's first record, which is then cached in the segment.

        If that record is unreadable or damaged, the result is a future time. `ages` then uses the time of the next segment.
        """
        try:
            segment.begun_ms = segment.begun_ms or self.time_at(segment.base)
        except (Unreadable, Damaged):
            return 2 * now_ms  # beyond any correction of the clock
        return segment.begun_ms

    def earliest_ms(self) -> int:
        """Store time (ms since the epoch) of the oldest record kept, -1 if there is none or it is damaged."""
        try:
            found = self.time_at(self.log.min_phy)
        except Damaged:
            return -1
        return -1 if found is None else found

    # --- by time

    def store_time(self, topic: str, queue_id: int, queue_offset: int) -> int | None:
        """Store time (ms since the epoch) of one message, None if the queue doesn't hold it."""
        index = self.queue(topic, queue_id)
        return None if index is None else self._unit_ms(index, queue_offset)

    def _unit_ms(self, index: QueueIndex, queue_offset: int) -> int | None:
        # A gap gets the time of the message before it, so that the times ascend.
        if index.carried is not None and queue_offset < index.stored_from and (row := index.carried.row_up_to(queue_offset)) >= 0:
            return index.carried.store_times[row]
        unit = index.unit(queue_offset)
        return None if unit is None else self.time_at(unit[0])

    def offset_by_time(self, topic: str, queue_id: int, ms: int, boundary: Boundary = "LOWER") -> int:
        """Find the queue offset of a store time. Returns 0 for an unknown queue.

        LOWER gives the first message stored at or after `ms`, or the max offset if there is none. UPPER gives the last one at or before
        `ms`, or the min offset.
        """
        index = self.queue(topic, queue_id)
        if index is None:
            return 0
        return search_time(index, ms, boundary, partial(self._unit_ms, index))

    # --- by key

    def query(self, topic: str, key: str, max_count: int, begin_ms: int, end_ms: int) -> tuple[list[memoryview], int, int]:
        """Run a whole `search`. Returns the records, then the time and the physical offset up to which the key index is built."""
        search = self.search(topic, key, max_count, begin_ms, end_ms)
        while not search.step():
            pass
        return search.found, *self.indexed()

    def indexed(self) -> tuple[int, int]:
        """The time (ms since the epoch) and the physical offset up to which the key index is built."""
        return (0, 0) if self.index is None else (self.index.last_store_ms, self.index.end_phy)

    def search(self, topic: str, key: str, max_count: int, begin_ms: int, end_ms: int, from_phy: int = 0) -> KeySearch:
        """Prepare a search for the records of `topic` with `key`. The caller runs its steps.

        `key` is a UNIQ_KEY, one of KEYS, or T#tags. The search finds records stored in [begin_ms, end_ms], newest first. It finds at
        most min(max_count, 64), and none below log offset `from_phy`.
        """
        wanted = min(max_count, QUERY_MAX)
        if self.index is None or wanted <= 0:
            return KeySearch(self, iter(()), topic, key, wanted, from_phy)
        candidates: Iterator[int | NotInMemory | None] = self.index.candidates(topic, key, begin_ms, end_ms)
        if topic in self.carried.topics:
            # The key index may still have some of the carried messages, and none must be found twice.
            start = self.log.min_phy
            in_log = (one for one in candidates if not isinstance(one, int) or one >= start)
            candidates = chain(in_log, self.carried.candidates(topic, key, begin_ms, end_ms, range(from_phy, start)))
        return KeySearch(self, candidates, topic, key, wanted, from_phy)
