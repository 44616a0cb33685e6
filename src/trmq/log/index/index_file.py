"""One file of the key index: a hash table of chains, newest entry first, as Apache's `IndexFile` lays it out.

Header (40 bytes, big-endian): beginTimestamp 8 | endTimestamp 8 | beginPhyOffset 8 | endPhyOffset 8 | slots used 4 | next index 4
Slots: 4 bytes each, the newest entry of the chain, 0 if none. Entry *k* (from 1): keyHash 4 | phyOffset 8 | seconds since begin 4 | prev 4

New entries wait in memory; slots are loaded in pages of 4 KiB when first touched. Nothing is written through a mapping, so that a
full disk is an exception and not a signal. Writing back takes three steps with a sync after each: entries, then slots, then
the header. So whatever a crash leaves,

- entries below the header's next index N are there, and so are the slots that lead to them;
- a slot may already point to an entry >= N. Walking its `prev` links until an index < N gives *exactly* the value the slot had
  when N was the next index: an entry's `prev` is what its slot held the moment it was put, and links only lead to lower
  indexes. The entries >= N that are walked over are durable, because slots are written only after them.

Before a new record overwrites an entry >= N, such slots are reset and synced ("settled"). A slot is 4 aligned bytes, so no sector border
tears it. The header lies in one sector.

Entries and the slots of a finished file have CRCs (`check_file`). The slots of the newest file are in memory, and a start counts them.
Without a CRC, a look-up can only check that each entry belongs to the chain that it follows.

Source: ref:store#3; `IndexFile`, `IndexHeader`.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from itertools import groupby
from typing import NamedTuple

from trmq import kernel
from trmq.errors import LogError, Unreadable
from trmq.host import File, NotInMemory
from trmq.log.base.index_files import CorruptIndex, FileCache, first_true, slots_from_disk, slots_to_disk
from trmq.log.index.check_file import BLOCK_ENTRIES, ENTRY_SIZE, CheckFile, block_of, page_crc
from trmq.log.index.slots import ABSENT, CLEAN, DIRTY, PAGE_SLOTS, Slots, count_used, slots_from

HEADER = struct.Struct(">qqqqii")
HEADER_SIZE = 40
ENTRY = struct.Struct(">iqii")
PACKED_KEY = struct.Struct(">iqq")
"""Key hash, log offset and store time, as the kernel gives them."""
WALK_MAX = 256
"""Entries that one step of a look-up or of `shrink` reads."""
LOAD_SLOTS = 256 * PAGE_SLOTS
"""Slots that one step loads."""
NEAR_BYTES = 4 << 20
"""Bytes of entries that a start reads with one call when it needs many."""
WRITE_PAGES = 256
"""Pages of slots, or as many bytes of entries, that one step copies or writes."""
REMEDY = "this damage affects only the index of message keys, which is built again from the commit log"
_SECONDS_MAX = 0x7FFFFFFF
_EMPTY_PAGE = bytes(4 * PAGE_SLOTS)
_pack = ENTRY.pack


class KeyEntry(NamedTuple):
    """One entry: the hash of a key, and the log offset and store time of a record with that key."""

    key_hash: int
    phy: int
    seconds: int
    """Since the file's `begin_ms`."""
    prev: int
    """The index of the next older entry of its slot, 0 if there is none."""


class IndexFile:
    """One file of the key index, with its changes in memory. `KeyIndex` holds the list of these files.

    An *index* here is the number of an entry. `count` is the next index, so the file has `count - 1` entries. The entries below `_written`
    are in the file, and the others in `_pending`. `begin_phy` and `begin_ms` belong to the first entry, `end_phy` and `end_ms` to the last.

    Put, truncation and write-back must keep header, slots and entries in one crash-safe order.
    """

    def __init__(self, files: FileCache, path: str, slots: int, entries_max: int) -> None:
        self.path = path
        self.slots = slots
        self.entries_max = entries_max
        self.size = HEADER_SIZE + slots * 4 + entries_max * ENTRY_SIZE
        self.begin_ms = self.end_ms = self.begin_phy = self.end_phy = 0
        self.slots_used = 0
        self.count = 1
        self.checks = CheckFile(files, path, entries_max, self._read_entries)
        self._files = files
        self._entries_at = HEADER_SIZE + slots * 4
        self._slots = Slots(slots)
        self._pending = bytearray()  # entries [_written, count)
        self._written = 1
        self._saved = 1  # next index of the header on disk
        self._repair: tuple[bytes, dict[int, bytes]] | None = None  # header and slots to be durable before entries are overwritten
        self._checked: set[int] = set()  # pages of slots that `_load_page` has checked for impossible values
        self._generation = 0  # grows with each truncation, so that a paused look-up or write-back notices it
        self._left = False  # puts go to a newer file, see `leave`
        self._near: tuple[int, bytes] = 0, b""  # first entry, entries: read at once while slots are settled
        self.made = False
        """The file exists on disk. A new file is created by its first write-back."""
        self.problem: str | None = None
        """Damage that was found in the slots. Look-ups may miss entries."""
        self.repaired = False
        """The header was damaged and has been derived from slots and entries."""

    @property
    def dirty(self) -> bool:
        """Whether `write_back` has work: changes to write, or, after `leave`, slots to free."""
        has_changes = self._pending or self._saved != self.count or self._repair or self._slots.has_dirty
        return bool(has_changes or (self._left and self._slots.has_loaded))

    @property
    def is_saved(self) -> bool:
        """Whether the header on the disk counts any entry."""
        return self._saved > 1

    def resting_state(self) -> tuple[int, int] | None:
        """A value that changes with each change of the file. None while the file lacks a change."""
        return None if self.dirty else (self._generation, self.count)

    @property
    def written(self) -> tuple[int, int]:
        """The generation, and the index below which entries are in the file. Those entries do not change within a generation."""
        return self._generation, self._written

    def position_of(self, index: int) -> int:
        """Where the file has entry `index`."""
        return self._entries_at + index * ENTRY_SIZE

    @property
    def room(self) -> int:
        """How many more entries fit. As in Apache, a file holds `entries_max - 1`."""
        return self.entries_max - self.count

    # --- put

    def put_all(self, entries: Sequence[tuple[int, int, int]] | bytes) -> None:
        """Add entries of (key hash, log offset, store time), at least one, in log order. There must be room. Raises `LogError` if a page of
        slots cannot be read: then nothing was added."""
        if isinstance(entries, bytes):
            return self._put_packed(entries)
        index = self.count
        before = len(self._pending)
        if index == 1:
            _, self.begin_phy, self.begin_ms = entries[0]
        begin_ms = self.begin_ms
        last_ms = -1
        seconds = 0
        slots = self.slots
        values = self._slots.values
        states = self._slots.states
        pending = self._pending
        used = 0
        for key_hash, phy, store_ms in entries:
            if store_ms != last_ms:
                # Apache measures a file's first entry from the end of the previous file; here it gets 0
                seconds = (store_ms - begin_ms) // 1000
                if not 0 <= seconds <= _SECONDS_MAX:
                    seconds = 0 if seconds < 0 else _SECONDS_MAX
                last_ms = store_ms
            slot = key_hash % slots
            number = slot >> 10  # the slot's page
            if states[number] != DIRTY:
                try:
                    self._load_page(number)
                except LogError:
                    self._take_back(before)
                    raise
                states[number] = DIRTY
            prev = values[slot]
            values[slot] = index
            pending += _pack(key_hash, phy, seconds, prev)
            if not prev:
                used += 1
            index += 1
        self.count = index
        self.slots_used += used
        _, self.end_phy, self.end_ms = entries[-1]
        return None

    def _put_packed(self, keys: bytes) -> None:
        """Do `put_all` in the kernel, for a sequence of `PACKED_KEY`."""
        if self.count == 1:
            _, self.begin_phy, self.begin_ms = PACKED_KEY.unpack_from(keys)
        entries, used = kernel.native.link_slots(keys, self.count, self.begin_ms, self._slots.values, self._slots.states, self._load_page)
        self._pending += entries
        self.count += len(entries) // ENTRY_SIZE
        self.slots_used += used
        _, self.end_phy, self.end_ms = PACKED_KEY.unpack_from(keys, len(keys) - PACKED_KEY.size)

    def _take_back(self, before: int) -> None:
        """Undo the pending entries from byte `before` on, and restore their slots."""
        for key_hash, _, _, prev in reversed(list(ENTRY.iter_unpack(self._pending[before:]))):
            self._slots.values[key_hash % self.slots] = prev
        del self._pending[before:]

    # --- look up

    def find(self, key_hash: int, begin_ms: int, end_ms: int) -> Iterator[int | NotInMemory | None]:
        """Yield the log offsets of the entries with this hash that were stored in [begin_ms, end_ms], newest first.

        Times are exact to the second. A chain can be as long as the file, so None is yielded as a pause every `WALK_MAX` entries. With
        `Disk.memory_only` it also yields the ranges to load. Raises `CorruptIndex` for damage.
        """
        if self.count <= 1 or end_ms < self.begin_ms or begin_ms >= self.end_ms + 1000:
            return
        generation = -1
        last = 1 << 63
        # A truncation during a pause breaks the chain. The walk then starts again, and skips the log offsets that it has passed.
        while generation != self._generation:
            generation = self._generation
            below = last
            for found in self._walk(key_hash, begin_ms, end_ms):
                if not isinstance(found, int):
                    yield found
                elif found < below:
                    yield (last := found)
                if generation != self._generation:
                    break

    def _walk(self, key_hash: int, begin_ms: int, end_ms: int) -> Iterator[int | NotInMemory | None]:
        """Follow the chain of the hash's slot once, and yield what `find` yields. A read is repeated after its range was yielded."""
        slot = key_hash % self.slots
        index = self._slots.get(slot)
        walked = 0
        while index is None:
            try:
                index = self._slot_on_disk(slot)
            except NotInMemory as missing:
                yield missing
        at_hand = range(0)  # the indexes of the entries in `checked`
        checked = b""
        while index > 0:
            walked += 1
            if not walked % WALK_MAX:
                yield None
            try:
                if index < self._written and index not in at_hand:
                    at_hand, checked = self._checked_block(index)
            except NotInMemory as missing:
                yield missing
                continue
            entry = ENTRY.unpack_from(checked, (index - at_hand.start) * ENTRY_SIZE) if index in at_hand else self.entry(index)
            entry_hash, phy, seconds, prev = entry
            # Without a CRC, nearly each damaged slot, link or hash still leads out of the slot's chain.
            if entry_hash % self.slots != slot or seconds < 0 or not self.begin_phy <= phy <= self.end_phy or prev < 0:
                raise CorruptIndex(f"{self.path}: entry {index} does not belong to the chain of slot {slot}; {REMEDY}")
            # In a file of Apache's broker, the seconds of the first entry count from the end of the previous file.
            at = self.begin_ms + (0 if index == 1 else seconds * 1000)
            if entry_hash == key_hash and at + 999 >= begin_ms and at <= end_ms:
                yield phy
            if prev >= index:
                raise CorruptIndex(f"{self.path}: entry {index} links to entry {prev}; {REMEDY}")
            index = prev

    def _checked_block(self, index: int) -> tuple[range, bytes]:
        """Read the block that has entry `index`. Returns the indexes and the bytes of its entries. Raises `CorruptIndex`."""
        first = block_of(index)
        indexes = range(first, min(first + BLOCK_ENTRIES, self._written))
        entries = self._read_entries(first, len(indexes))
        if len(entries) < len(indexes) * ENTRY_SIZE:
            raise CorruptIndex(f"{self.path} was truncated; {REMEDY}")
        if not self.checks.entries_agree(first, entries, self.begin_ms):
            raise CorruptIndex(f"{self.path}: the entries from number {first} on contradict their checksum; {REMEDY}")
        return indexes, entries

    def _read_entries(self, first: int, count: int) -> bytes:
        return bytes(self._file().read_at(self.position_of(first), count * ENTRY_SIZE))

    def entry(self, index: int) -> KeyEntry:
        """Entry number `index`, in memory or on disk. It is not compared with its CRC."""
        if index >= self._written:
            at = (index - self._written) * ENTRY_SIZE
            if at + ENTRY_SIZE <= len(self._pending):
                return KeyEntry(*ENTRY.unpack_from(self._pending, at))
        if not 0 < index < self.entries_max:
            raise CorruptIndex(f"{self.path}: a chain leads to entry {index}, which can't exist; {REMEDY}")
        raw = self._read_entries(index, 1)
        if len(raw) < ENTRY_SIZE:
            raise CorruptIndex(f"{self.path} was truncated; {REMEDY}")
        return KeyEntry(*ENTRY.unpack(raw))

    def slots_to_load(self) -> Iterator[NotInMemory]:
        """Load all slots into memory, in steps. Before each step, yield its range of the file for `Disk.load`.

        A put may need any slot, and cannot wait for the disk.
        """
        used = 0
        for at in range(0, self.slots if self.made else 0, LOAD_SLOTS):
            count = min(LOAD_SLOTS, self.slots - at)
            yield NotInMemory(self._file(), HEADER_SIZE + at * 4, count * 4)
            for number in range(at // PAGE_SLOTS, (at + count + PAGE_SLOTS - 1) // PAGE_SLOTS):
                with suppress(Unreadable):  # a put that needs this page begins a new file
                    self._load_page(number)
                    used += self._slots.used_in(number)
        if self.made and used < self.slots_used:
            self.problem = f"{self.path} has lost {self.slots_used - used} of its slots"

    def leave(self) -> None:
        """Note that puts go to a newer file. The slots stay in memory until a `write_back` has made them durable."""
        self._left = True

    def entries_of_last(self, phy: int) -> int:
        """How many entries at the end of the file belong to the record at log offset `phy`."""
        first = self.count
        while first > 1 and self.entry(first - 1).phy == phy:
            first -= 1
        return self.count - first

    # --- load, settle, truncate

    def load(self, *, clean: bool) -> None:
        """Read the header. After an unclean stop, reset the slots that are ahead of it. Raises `CorruptIndex`."""
        self.made = True
        size = self._files.disk.size_of(self.path)
        if size < self.size and not any(self._files.disk.open_read(self.path).read_at(0, HEADER_SIZE)):
            return  # a power cut interrupted the file's creation, so none of its entries counted as durable
        if size != self.size:
            raise CorruptIndex(
                f"{self.path} has {size} bytes, {self.size} are expected for {self.slots} slots and {self.entries_max} entries; {REMEDY}"
            )
        fields = HEADER.unpack(self._file().read_at(0, HEADER_SIZE))
        self.begin_ms, self.end_ms, self.begin_phy, self.end_phy, self.slots_used, count = fields
        self.count = self._written = self._saved = max(count, 1)
        if count <= 1:
            return
        sane = count <= self.entries_max and 0 <= self.slots_used <= self.slots and 0 <= self.begin_phy <= self.end_phy
        # The header contradicts itself or the entries.
        if not sane or self.entry(count - 1).phy != self.end_phy or self.entry(1).phy != self.begin_phy:
            self._derive_header()
        # A look-up skips the whole file by the header's times. The CRCs confirm the first time, and the last entry the other.
        self._checked_block(1)
        self._checked_block(self.count - 1)
        end_ms = self.end_ms
        self._end_at(self.count - 1)
        self.end_ms = max(self.end_ms, end_ms)  # either may be wrong, and the later time hides no entry
        if not clean:
            changed, used = self._settle(self.entries_max, verify=True)
            if used < self.slots_used:
                raise CorruptIndex(f"{self.path} has lost {self.slots_used - used} of its slots; {REMEDY}")
            if self.problem is not None:
                raise CorruptIndex(f"{self.problem}; {REMEDY}")
            self.slots_used = used
            if changed:
                self._repair = self._header(), self._slots.for_disk(changed)

    def _end_at(self, index: int) -> None:
        """Let the header describe entry `index` as the last one. Its time is known to the second."""
        _, self.end_phy, seconds, _ = self.entry(index)
        # In a file of Apache's broker, the seconds of the first entry count from the end of the previous file.
        second_ms = self.begin_ms + (seconds * 1000 if index > 1 else 0)
        if not second_ms <= self.end_ms < second_ms + 1000:
            self.end_ms = second_ms + 999

    def save_again(self) -> None:
        """Have the next `write_back` make the header durable before any entry is overwritten.

        After a kill, the header may be only in the page cache.
        """
        if self._repair is None:
            self._repair = self._header(), {}

    def _derive_header(self) -> None:
        """Rebuild a header that a power cut tore. The header is written last, so the slots lead to every entry, and the newest entry is the
        head of its chain. The end time is exact to the second. Raises `CorruptIndex` if the result is inconsistent too."""
        self.repaired = True
        pages = range((self.slots + PAGE_SLOTS - 1) // PAGE_SLOTS)
        newest = max(max(self._read_page(number)) for number in pages)
        if not 0 < newest < self.entries_max:
            raise CorruptIndex(f"{self.path}: neither the header nor the slots say how many entries there are; {REMEDY}")
        self.count = self._written = newest + 1
        self._saved = 0
        self.begin_phy = self.entry(1).phy
        self._end_at(newest)
        if not 0 <= self.begin_phy <= self.end_phy or self.end_ms < self.begin_ms:
            raise CorruptIndex(f"{self.path}: the header does not fit the entries, nor do these fit each other; {REMEDY}")
        _, self.slots_used = self._settle(self.entries_max)

    def truncate(self, phy: int) -> None:
        """Drop the entries from log offset `phy` on. The caller removes an emptied file."""
        count = first_true(1, self.count, lambda index: self.entry(index).phy >= phy)
        if count == self.count:
            return
        self._generation += 1
        limit = self.count
        self.count = count
        if count > 1:
            self._end_at(count - 1)
        changed, self.slots_used = self._settle(limit)
        if count >= self._written:  # the file needs no change
            del self._pending[(count - self._written) * ENTRY_SIZE :]
            self._slots.mark(changed, DIRTY)
            return
        # New entries will overwrite dropped ones in the file. `write_repair` must first save a header and slots that do not lead to those.
        self._pending.clear()
        self._written = count
        self._slots.mark(loaded := self._slots.loaded(), CLEAN)
        self._repair = self._header(), self._slots.for_disk(loaded)

    def shrink(self, phy: int) -> None:
        """Drop up to `WALK_MAX` of the last entries from log offset `phy` on, but never the first one. Unlike `truncate`, it touches only
        their slots. It reads before it changes anything. Raises `CorruptIndex` if slots and entries disagree."""
        count, heads = self._heads_without_tail(phy)
        self._end_at(count - 1)
        self.count = count
        self._left = False
        self._generation += 1
        for slot, head in heads.items():
            self._slots.values[slot] = head
            self._slots.states[slot >> 10] = DIRTY
            if not head:
                self.slots_used -= 1
        del self._pending[max(0, count - self._written) * ENTRY_SIZE :]
        # Some dropped entries are in the file. As in `truncate`, header and slots must be durable before these are overwritten.
        if count < self._written:
            self._written = count
            self._slots.mark(dirty := self._slots.dirty(), CLEAN)
            self._repair = self._header(), (self._repair[1] if self._repair else {}) | self._slots.for_disk(dirty)

    def _heads_without_tail(self, phy: int) -> tuple[int, dict[int, int]]:
        """Compute one `shrink` without applying it. Returns the new `count`, and the new value of each changed slot.

        The entries are undone from the newest on. An entry's `prev` is what its slot held before.
        """
        count = self.count
        heads: dict[int, int] = {}
        while count > max(2, self.count - WALK_MAX) and (entry := self.entry(count - 1)).phy >= phy:
            count -= 1
            slot = entry[0] % self.slots
            self._load_page(slot >> 10)
            if heads.get(slot, self._slots.values[slot]) != count or not 0 <= entry[3] < count:
                raise CorruptIndex(f"{self.path}: entry {count} is not the head of its chain; {REMEDY}")
            heads[slot] = entry[3]
        if not heads:
            raise CorruptIndex(f"{self.path}: the header does not fit the entries; {REMEDY}")
        return count, heads

    def _settle(self, limit: int, *, verify: bool = False) -> tuple[set[int], int]:
        """Reset, in memory, each slot that points to index `count` or higher to the newest entry of its chain below `count`.

        Returns the changed pages and the number of used slots. A walk along a chain visits only indexes below `limit`.

        `verify` also checks slots with somewhat lower values, because they may be torn: their entry must belong to them. A torn slot would
        hold leading bytes of the new index and trailing bytes of the old one. So it is at least the new index with its two (above 2^24:
        three) low bytes cleared.
        """
        floor = self.count if not verify else self.count & ~0xFFFF if self.count < 1 << 24 else 1 << 24
        used = 0
        changed = set()
        if not self._pending:
            size = min((limit - floor) * ENTRY_SIZE, NEAR_BYTES)
            self._near = floor, bytes(self._file().read_at(self.position_of(floor), size))
        for number in range((self.slots + PAGE_SLOTS - 1) // PAGE_SLOTS):
            loaded = self._slots.page(number)
            raw = self._page_bytes(number) if loaded is None else slots_to_disk(loaded)
            if raw == _EMPTY_PAGE:
                continue
            page = slots_from_disk(raw)
            for at in slots_from(raw, floor):
                if (resolved := self._resolve(number * PAGE_SLOTS + at, page[at], limit)) != page[at]:
                    page[at] = resolved
                    changed.add(number)
                    self._slots.keep(number, page)
                    if not resolved:
                        used -= 1
            used += count_used(raw)
        self._near = 0, b""
        return changed, used

    def _resolve(self, slot: int, index: int, limit: int) -> int:
        """Follow the chain of `slot` from entry `index`, and return its first entry below `count`, or 0 if there is none.

        If the chain is damaged, all entries are searched instead.
        """
        while True:
            if not 0 <= index < limit:
                return self._newest_of(slot)
            if index == 0:
                return 0
            first, near = self._near
            at = (index - first) * ENTRY_SIZE
            key_hash, _, _, prev = ENTRY.unpack_from(near, at) if 0 <= at <= len(near) - ENTRY_SIZE else self.entry(index)
            if key_hash < 0 or key_hash % self.slots != slot or not 0 <= prev < index:
                return self._newest_of(slot)
            if index < self.count:
                return index
            index = prev

    def _newest_of(self, slot: int) -> int:
        """Search all entries below `count` for the newest one of a damaged slot."""
        return next((index for index in range(self.count - 1, 0, -1) if self.entry(index).key_hash % self.slots == slot), 0)

    # --- write back

    def write_back(self) -> Iterator[File | None]:
        """Write everything that was put before the call, in steps.

        Each step yields the file, which the caller must sync before the next step, or None for a pause. Entries may be put meanwhile. They
        count as durable only after the next write-back. Raises `DiskFull`, `DiskFailed`; nothing is forgotten then.
        """
        generation = self._generation
        with closing(self._write_back(generation)) as steps:
            for step in steps:
                yield step
                if generation != self._generation:
                    return  # truncated meanwhile

    def write_repair(self) -> Iterator[File | None]:
        """Write the header and the slots that a truncation or a recovery has changed."""
        if self._repair is not None:
            yield from self._cut_checks()
            # the header first: after a crash, recovery resets the slots that are ahead of it from the intact entries
            repair_header, repair_pages = self._repair
            self._file().write_at(0, repair_header)
            yield self._file()
            yield from self._write_slots(repair_pages)
            self._repair = None

    def _cut_checks(self) -> Iterator[File]:
        """Durably remove the CRCs of the slots and of dropped entries, before these are written again."""
        if (check_file := self.checks.cut(self._written)) is not None:
            yield check_file

    def _write_back(self, generation: int) -> Generator[File | None, None, None]:
        """The steps of `write_back`: a pending repair, then entries, slots and header, with a sync after each.

        The header is taken before the entries and slots, so it covers nothing that is put during their pauses.
        """
        yield from self.write_repair()
        # A truncation has removed all later files, so this finished one takes entries again.
        if self.checks.is_sealed:
            yield from self._cut_checks()
        count = self.count
        header = self._header()
        numbers = self._slots.dirty()
        pages: dict[int, bytes] = {}
        try:
            for at in range(0, len(numbers), WRITE_PAGES):
                if at:
                    yield None
                some = numbers[at : at + WRITE_PAGES]
                pages |= self._slots.for_disk(some)
                self._slots.mark(some, CLEAN)
            yield from self._write_entries()  # also entries put meanwhile: the copied slots may point to them
            yield from self._write_slots(pages)
            self._file().write_at(0, header)
            yield self._file()
            self._saved = count
            pages = {}
            if self._left and not self._slots.has_dirty:
                yield from self._finish()
        finally:
            if generation == self._generation:
                # If the write-back did not finish, the next one must write these pages. After a finished one, `pages` is empty.
                self._slots.mark(pages, DIRTY)

    def _finish(self) -> Iterator[None]:
        """Seal the slots, which are durable, and free their memory. It pauses between steps."""
        page_crcs = bytearray()
        for number, state in enumerate(self._slots.states):
            if number and not number % WRITE_PAGES:
                yield None
            page_crcs += page_crc(self._page_bytes(number) if state == ABSENT else self._slots.for_disk((number,))[number])
        if not self._slots.has_dirty:  # else a put came during a pause
            self.checks.seal(bytes(page_crcs))
            self._slots = Slots(self.slots)

    def _write_entries(self) -> Iterator[File | None]:
        """Write the pending entries, with pauses, then yield the file."""
        end = self.count
        while self._written < end:
            count = min(end - self._written, WRITE_PAGES * PAGE_SLOTS * 4 // ENTRY_SIZE)
            entries = bytes(self._pending[: count * ENTRY_SIZE])
            self._file().write_at(self.position_of(self._written), entries)
            self.checks.add(self._written, entries, self.begin_ms)
            self._written += count
            del self._pending[: len(entries)]
            if self._written < end:
                yield None
        yield self._file()

    def _write_slots(self, pages: dict[int, bytes]) -> Iterator[File]:
        """Write pages in steps, adjacent ones with one call, and yield the file after each step.

        A few thousand keys change nearly all pages. One sync of all 20 MB would hold up the flushes of the log for some 30 ms.
        """
        numbers = list(pages)
        for at in range(0, len(numbers), WRITE_PAGES):
            for _, neighbours in groupby(enumerate(numbers[at : at + WRITE_PAGES]), lambda pair: pair[1] - pair[0]):
                run = [number for _, number in neighbours]
                self._file().write_at(HEADER_SIZE + run[0] * PAGE_SLOTS * 4, b"".join(pages[number] for number in run))
            yield self._file()

    def _header(self) -> bytes:
        return HEADER.pack(self.begin_ms, self.end_ms, self.begin_phy, self.end_phy, self.slots_used, self.count)

    # --- pages

    def _file(self) -> File:
        """Return the open file. A missing file is created, so the caller must be able to handle a full disk."""
        if self.is_saved and not self._files.is_open(self.path) and not self._has_size():
            self.problem = f"{self.path} has vanished, or was truncated"
        file = self._files.get(self.path, self.size)
        self.made = True
        return file

    def _has_size(self) -> bool:
        disk = self._files.disk
        return disk.exists(self.path) and disk.size_of(self.path) == self.size

    def _page_bytes(self, number: int) -> bytes:
        """Read page `number` of the slots from the file. It is all zeros while the file does not exist. Damage sets `problem`."""
        slots = min(PAGE_SLOTS, self.slots - number * PAGE_SLOTS)
        if not self.made:
            return bytes(slots * 4)
        raw = bytes(self._file().read_at(HEADER_SIZE + number * PAGE_SLOTS * 4, slots * 4))
        if len(raw) < slots * 4:
            self.problem = f"{self.path} was truncated"
        elif not self.checks.page_agrees(number, raw):
            self.problem = f"{self.path}: the slots from number {number * PAGE_SLOTS} on contradict their checksum"
        return raw.ljust(slots * 4, b"\0")

    def _read_page(self, number: int) -> array[int]:
        return slots_from_disk(self._page_bytes(number))

    def _load_page(self, number: int) -> None:
        """Load page `number` of the slots into memory, unless it is there. The first load empties the slots that point to no entry."""
        if self._slots.states[number] != ABSENT:
            return
        raw = self._page_bytes(number)
        page = slots_from_disk(raw)
        if number not in self._checked:
            self._checked.add(number)
            for at in () if raw == _EMPTY_PAGE else slots_from(raw, self.count):
                page[at] = 0  # Apache also treats a damaged slot as empty
                self.problem = f"{self.path}: slot {number * PAGE_SLOTS + at} points to no entry"
        self._slots.keep(number, page)

    def _slot_on_disk(self, slot: int) -> int:
        """Read a slot without caching its page. An impossible value counts as empty, as in Apache."""
        number, at = divmod(slot, PAGE_SLOTS)
        value = int.from_bytes(self._page_bytes(number)[at * 4 : at * 4 + 4], "big", signed=True)
        if not 0 <= value < self.count:
            self.problem = f"{self.path}: slot {slot} points to no entry"
        return value if 0 < value < self.count else 0
