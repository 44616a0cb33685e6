"""`IndexScrubber`: reads the queue files and the key index from the medium at a low rate, as `Scrubber` does with the log.

Each read of these files is checked anyway. The scrubber finds damage before a consumer has to wait for its repair. It leaves units without
a CRC to their first reader, because their records would fill the page cache.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import starmap

from trmq.common.damage_report import DamageReport, Finding
from trmq.errors import CorruptRecord, DiskFull, StoreMismatch, Unreadable
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import CHECK_FOLDER, UNIT_SIZE, CorruptIndex, valid_prefix
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.consumequeue.unit_checks import BLOCK_BYTES, BLOCK_UNITS, check_prefix
from trmq.log.index.check_file import BLOCK_ENTRIES, ENTRY_SIZE
from trmq.log.index.index_file import HEADER_SIZE, IndexFile
from trmq.log.index.key_index import KeyIndex
from trmq.log.index.slots import PAGE_SLOTS, count_used
from trmq.log.store import Store

STEP_UNITS = 50 * BLOCK_UNITS
STEP_ENTRIES = 50 * BLOCK_ENTRIES
PAGE_BYTES = 4 * PAGE_SLOTS
STEP_SLOT_BYTES = 16 * PAGE_BYTES


class IndexScrubber:
    """Checks the derived files of one open store. `rest` pauses for a number of bytes, and `is_on` says whether to go on."""

    def __init__(self, store: Store, report: DamageReport, rest: Callable[[int], Awaitable[None]], is_on: Callable[[], bool]) -> None:
        self._store = store
        self._disk = store.disk
        self._report = report
        self._rest = rest
        self._is_on = is_on

    async def run_pass(self) -> None:
        """Check each file once, and remove the check files of deleted queues and index files."""
        names: list[str] = []
        with suppress(DiskFull):  # no free descriptor
            names = self._disk.names(CHECK_FOLDER)
        prefixes = set()
        for key in self._store.queues():
            await self._rest(0)
            if not self._is_on():
                return
            with suppress(Damaged, DiskFull, CorruptIndex, CorruptRecord, StoreMismatch):  # the queue's readers report these
                if (queue := await loaded(self._disk, partial(self._store.indexes.get, *key), is_patient=False)) is not None:
                    prefixes.add(check_prefix(queue.folder))
                    await self._check_queue(queue)
        index = self._store.index
        prefixes.update(file.checks.name for file in (index.files if index is not None else ()))
        for name in names:
            if name.partition("-")[0] not in prefixes:
                self._disk.remove(f"{CHECK_FOLDER}/{name}")
                await self._rest(0)
        if index is not None:
            for file in index.files:
                with suppress(DiskFull):
                    await self._check_index_file(index, file)

    # --- queues

    async def _check_queue(self, queue: QueueIndex) -> None:
        queue.checks.read_again()
        at = queue.checks.block_of(queue.stored_from)
        end = queue.written_end
        changes = queue.changes
        while at < end and queue.stored_from < end and queue.changes == changes and self._is_on():
            stop = min(at + STEP_UNITS, end, queue.file_start(at) + self._store.config.queue_units)
            units = await self._read_medium(queue, at, stop)
            if queue.changes == changes and (len(units) < (stop - at) * UNIT_SIZE or _looks_damaged(queue, at, units)):
                await self._mend(queue, max(at, queue.stored_from), stop)
            await self._rest((stop - at) * UNIT_SIZE)
            at = stop
        queue.checks.read_again()

    async def _mend(self, queue: QueueIndex, first: int, end: int) -> None:
        """Let the usual read repair these units. It sees only the page cache and the open file, so the medium may still differ then."""
        changes = queue.changes
        queue.checks.read_again()
        sound = bytes(await loaded(self._disk, partial(queue.units, first, end - first), is_patient=False))
        if sound and await self._read_medium(queue, first, end) != sound and queue.changes == changes:
            path = queue.path_of(queue.file_start(first))
            self._report.note(path, Finding(path, f"{path} is damaged on the disk, from queue offset {first} on"))
            try:
                queue.overwrite(first, sound)
                self._report.note_repaired(path, "from the page cache")
            finally:
                self._report.withdraw(path)

    async def _read_medium(self, queue: QueueIndex, first: int, end: int) -> bytes:
        start = queue.file_start(first)
        with suppress(Unreadable):
            return await self._disk.read_uncached(queue.path_of(start), (first - start) * UNIT_SIZE, (end - first) * UNIT_SIZE)
        return b""

    # --- the key index

    async def _check_index_file(self, index: KeyIndex, file: IndexFile) -> None:
        """Check the size of a file, its slots and its entries."""
        if not file.is_saved or file not in index.files:
            return
        if not self._disk.exists(file.path) or self._disk.size_of(file.path) != file.size:
            index.note_damage(file, f"{file.path} has vanished, or was truncated")
            return
        await self._check_slots(index, file)
        await self._check_entries(index, file)

    async def _check_entries(self, index: KeyIndex, file: IndexFile) -> None:
        generation, end = file.written

        def is_unchanged() -> bool:
            return file in index.files and file.written[0] == generation

        def looks_damaged(first: int, entries: bytes) -> bool:
            return is_unchanged() and not file.checks.entries_agree(first, entries, file.begin_ms)

        for first in range(1, end, STEP_ENTRIES):
            if not self._is_on() or not is_unchanged():
                return
            size = min(STEP_ENTRIES, end - first) * ENTRY_SIZE
            entries = b""
            with suppress(Unreadable):  # such entries count as zeroed
                entries = await self._disk.read_uncached(file.path, file.position_of(first), size)
            if await loaded(self._disk, partial(looks_damaged, first, entries.ljust(size, b"\0"))):
                index.note_damage(file, f"{file.path}: entries from number {first} on contradict their checksum")
                return
            await self._rest(size)

    async def _check_slots(self, index: KeyIndex, file: IndexFile) -> None:
        """Compare the slots with their seal, unless the file changes meanwhile. It may have none, so count the used ones too."""
        state = file.resting_state()

        def is_unchanged() -> bool:
            return file in index.files and file.resting_state() == state

        def looks_damaged(at: int, slots: bytes) -> bool:
            pages = {(at + start) // PAGE_BYTES: slots[start : start + PAGE_BYTES] for start in range(0, len(slots), PAGE_BYTES)}
            return is_unchanged() and not all(starmap(file.checks.page_agrees, pages.items()))

        used = 0
        for at in range(0, file.slots * 4, STEP_SLOT_BYTES):
            if state is None or not self._is_on():
                return
            size = min(STEP_SLOT_BYTES, file.slots * 4 - at)
            slots = b""
            with suppress(Unreadable):  # such slots count as lost
                slots = await self._disk.read_uncached(file.path, HEADER_SIZE + at, size)
            used += count_used(slots)
            if await loaded(self._disk, partial(looks_damaged, at, slots)):
                index.note_damage(file, f"{file.path}: slots from number {at // 4} on contradict their checksum")
                return
            await self._rest(size)
            if not is_unchanged():
                return
        if used < file.slots_used:
            index.note_damage(file, f"{file.path} has lost {file.slots_used - used} of its slots")


def _looks_damaged(queue: QueueIndex, first: int, units: bytes) -> bool:
    """Whether one of these blocks has an invalid unit, or contradicts its CRC."""
    for number, at in enumerate(range(0, len(units), BLOCK_BYTES)):
        block = first + number * BLOCK_UNITS
        part = units[at : at + BLOCK_BYTES]
        count = queue.checks.sound_count(block, part)
        if count is None or (count * UNIT_SIZE < len(part) and valid_prefix(part) * UNIT_SIZE < len(part)):
            return True
    return False
