"""`TimerQueue`: reads the timer topic. It waits for the disk in a thread, and lets other tasks run."""

from __future__ import annotations

import logging
from bisect import bisect_left
from contextlib import suppress
from functools import partial
from itertools import pairwise

import msgspec
import trio

from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, Unreadable
from trmq.host import NotInMemory
from trmq.log import Store
from trmq.log.base.clock import GroupClock
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.base.results import record_front
from trmq.log.base.timer_code import CODE_MAX, CODE_MIN, KIND_MASK, RECALL, ROLLED, timer_code
from trmq.message import TIMER_TOPIC, StoredMessage
from trmq.wire.recall import clock_ahead_ms

from .admission import QUEUE
from .eras import Era, Eras
from .pending import Pending
from .progress import Done, Progress
from .wheel import read_apache_progress

logger = logging.getLogger("trmq.broker")

PROGRESS_QUEUE = 1
RECORDS_A_STEP = 128
NEAR_UNITS = 512
"""Copying this many units costs less than another read."""
DAMAGED_PROGRESS_MAX = 100
"""How many of the last progress records `last_progress` tries."""
OWED_MAX = 1000
"""The most timers that `owe` passes over."""
_decode_progress = msgspec.json.Decoder(Progress).decode


class TimerQueue:
    """Reads the timers (`QUEUE`) and the progress records (`PROGRESS_QUEUE`). Each method may raise one of `UNUSABLE`.

    A method that waits for the disk also waits for the repair of a damaged record, if `is_patient`. The others raise `Damaged`.
    """

    def __init__(self, store: Store, *, is_patient: bool = True) -> None:
        self._store = store
        self._is_patient = is_patient

    def span(self, queue_id: int = QUEUE) -> range:
        """The offsets of the dispatched records."""
        index = self._store.queue(TIMER_TOPIC, queue_id)
        return range(0) if index is None else range(index.min_offset, index.max_offset)

    def next_offset(self, queue_id: int = QUEUE) -> int:
        """The offset after all appended records."""
        queue = self._store.find_queue(TIMER_TOPIC, queue_id)
        return 0 if queue is None else queue.next_offset

    def units(self, start: int, end: int, queue_id: int = QUEUE) -> list[tuple[int, int, int]]:
        """The log offset, size and code of each unit from `start` to `end`. Empty if `start` has expired."""
        index = self._store.queue(TIMER_TOPIC, queue_id)
        return [] if index is None else list(UNIT.iter_unpack(index.units(start, end - start)))

    def record(self, offset: int, queue_id: int = QUEUE) -> memoryview | None:
        """The bytes of a record. None if it has expired or was given up."""
        index = self._store.queue(TIMER_TOPIC, queue_id)
        return None if index is None or (unit := index.unit(offset)) is None else self._store.stored(unit[0], unit[1])

    def message(self, offset: int, queue_id: int = QUEUE) -> StoredMessage | None:
        """A decoded record. None if it has expired, was given up, or is no timer."""
        return None if (record := self.record(offset, queue_id)) is None else decoded(record, queue_id)

    def records(self, offsets: list[int], room: int) -> list[memoryview]:
        """Read the records at these offsets together, in this order, as far as they fit into `room` bytes.

        The result is empty if none fits, or if one has a fault or is not in memory: then use `record`. This method does not wait for the
        disk, because each wait would begin the whole read again.
        """
        log = self._store.log
        places = list[tuple[int, int]]()
        with suppress(CorruptRecord, NotInMemory):
            for phy, size, _ in self._units_at(offsets):
                if (room := room - size) < 0 or size <= 0:
                    break
                places.append((phy, size))
            if places:
                starts, sizes = zip(*sorted(places), strict=True)
                by_phy = dict(zip(starts, log.blocks.records(starts, sizes, sum(sizes), log.max_phy, merged=False), strict=True))
                if all(record_front(record, phy) == len(record) for phy, record in by_phy.items()):
                    return [by_phy[phy] for phy, _ in places]
        return []

    def _units_at(self, offsets: list[int]) -> list[tuple[int, int, int]]:
        """The units at these offsets. Neighbours in the queue are read together. Empty if one has expired."""
        index = self._store.queue(TIMER_TOPIC, QUEUE)
        found = dict[int, tuple[int, int, int]]()
        ordered = sorted(offsets)
        cuts = [at for at in range(1, len(ordered)) if ordered[at] - ordered[at - 1] > NEAR_UNITS]
        for start, end in pairwise([0, *cuts, len(ordered)]):
            first = ordered[start]
            count = ordered[end - 1] + 1 - ordered[start]
            if index is None or len(units := index.units(first, count)) < count * UNIT_SIZE:
                return []
            found.update({offset: UNIT.unpack_from(units, (offset - first) * UNIT_SIZE) for offset in ordered[start:end]})
        return [found[offset] for offset in offsets]

    async def read(self, offset: int, *, is_patient: bool = True) -> StoredMessage | None:
        """Like `message`, but it waits for a cold read. It waits for a repair only if both the call and this queue are patient."""
        return await loaded(self._store.disk, partial(self.message, offset), is_patient=is_patient and self._is_patient)

    async def store_ms(self, offset: int) -> int | None:
        """The store time of a record. None if it is gone, or if its damage lasts: the other timers must not wait for that."""
        try:
            message = await self.read(offset, is_patient=False)
        except Damaged:
            return None
        return None if message is None else message.store_ms

    def last_progress(self) -> tuple[Progress, Done | None]:
        """trmq's last progress, and Apache's if that is newer.

        If the last progress record was given up or cannot be decoded, an older one is used: what it says is still true.
        """
        progress = Progress()
        written_ms = 0
        phy = 0
        for offset in self.span(PROGRESS_QUEUE)[::-1][:DAMAGED_PROGRESS_MAX]:
            with suppress(msgspec.DecodeError):
                if (message := self.message(offset, PROGRESS_QUEUE)) is not None:
                    progress = _decode_progress(message.body)
                    written_ms = message.store_ms
                    phy = message.phy_offset
                    break
        index = self._store.queue(TIMER_TOPIC, QUEUE)
        progress.end_at(0 if index is None else index.find(phy))  # a queue that is built from a log without timers begins at 0 again
        apache = read_apache_progress(self._store.disk)
        if apache is None or apache.read_ms <= written_ms:
            return progress, None
        end = min(apache.queue_offset, self.span().stop)
        return progress, Done(0, end, (apache.read_ms, end))

    async def load(self, clock: GroupClock, own_from: int | None = None) -> tuple[Pending, bool]:
        """Read all pending timers. Also returns whether Apache's progress was used.

        This master has stored the timers from offset `own_from` on, so an era begins there.
        """
        progress, apache = await loaded(self._store.disk, self.last_progress, is_patient=self._is_patient)
        if apache is not None:
            progress.add(apache)
        pending = Pending(progress, Eras(clock))
        pending.era_starts += [] if own_from is None else [own_from]
        await self.scan(pending)
        return pending, apache is not None

    async def scan(self, pending: Pending) -> None:
        """Give `pending` the records that it does not know yet."""
        end = self.span().stop
        while True:
            pending.scanned = start = max(pending.scanned, self.span().start)
            if start >= end:
                return
            units = await loaded(self._store.disk, partial(self.units, start, pending.next_end(end)))
            codes = [code for _, _, code in units]
            # Some units have no timer code. Their records must be read, so this step takes fewer of them.
            if codes and (min(codes) < CODE_MIN or max(codes) > CODE_MAX):
                codes = [await self._code(at, code) for at, code in enumerate(codes[:RECORDS_A_STEP], start)]
            elif not codes and start in self.span():
                raise Unreadable(f"the queue of {TIMER_TOPIC} has no entry for queue offset {start}: run `trmq store check`")
            if codes:
                pending.take(codes[: await self._enter_era(pending, units, codes)])
            await trio.lowlevel.checkpoint()

    async def _enter_era(self, pending: Pending, units: list[tuple[int, int, int]], codes: list[int]) -> int:
        """Make the era of the next record the last one. Returns how many of these records belong to it."""
        eras = pending.eras
        progress = pending.progress
        start = pending.scanned
        phy = units[0][0]
        count = bisect_left(units, eras.clock.next_step(phy), hi=len(codes), key=lambda unit: unit[0])
        ahead_ms = 0
        may_have_own_clocks = eras.clock.corrections.steps or progress.floor < progress.own_clocks_below
        if may_have_own_clocks and any(code & KIND_MASK for code in codes):
            ahead_ms = await self._ahead_ms(start, codes[0], eras.all[-1].ahead_ms)
            same = 1
            while same < min(count, RECORDS_A_STEP) and await self._ahead_ms(start + same, codes[same], ahead_ms) == ahead_ms:
                same += 1
            count = same
        if ahead_ms:  # a crash may have kept the copies without their progress
            progress.own_clocks_below = max(progress.own_clocks_below, start + count)
        last = eras.all[-1]
        fell_back = last.future_ms and (await self.store_ms(start) or 0) < last.stored_ms
        if fell_back or start in pending.era_starts or not eras.continues(phy, ahead_ms):
            eras.begin(Era(start, phy, ahead_ms, await self.store_ms(start) or 0))
        return 1 if eras.all[-1].future_ms else count  # only the store times tell where that wrong clock was set right

    async def _ahead_ms(self, offset: int, code: int, previous_ms: int) -> int:
        """The `CLOCK_AHEAD` of a record. Only a rolled copy has one. A recall gets `previous_ms`, so that it stays in the era."""
        if code & KIND_MASK == RECALL:  # it has no clock
            return previous_ms
        message = await self.read(offset) if code & KIND_MASK == ROLLED else None
        return 0 if message is None else clock_ahead_ms(message)

    async def _code(self, offset: int, code: int) -> int:
        """`code` if it is a timer code, else the code that the record's properties give. 0 if the record is no timer."""
        if CODE_MIN <= code <= CODE_MAX:
            return code
        message = await self.read(offset)
        return 0 if message is None else timer_code(message.properties, message.store_ms) or 0


def decoded(record: memoryview, queue_id: int = QUEUE) -> StoredMessage | None:
    """Decode a record of the timer topic. None if that fails, or if it is in `QUEUE` and is no timer."""
    with suppress(CorruptRecord):
        message = decode_record(record)
        if message.topic == TIMER_TOPIC and (queue_id != QUEUE or timer_code(message.properties, message.store_ms)):
            return message
    return None


def owe(pending: Pending, offset: int, error: Exception) -> None:
    """Pass over a record until it is sound and its queue can be opened. Raises `error` if there are too many: then all timers wait."""
    owed = pending.progress.owed
    if len(owed) >= OWED_MAX:
        raise error
    if offset not in owed:
        logger.error("a scheduled message is skipped for now, and tried again later: %s", error)
        owed.append(offset)
