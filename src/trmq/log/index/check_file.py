"""`CheckFile`: the CRCs of one file of the key index. Apache's files have none, and keep their format.

The check file lies in `trmq/index-checks/`, under the name of the index file. All numbers are big-endian. A *block* is `BLOCK_ENTRIES`
consecutive entries, and is named by its first index. The file begins with 8 bytes for each block:

    count 1 (how many of the block's entries are covered) | crc 4 | guard 3

The CRC begins with the time from which the entries count their seconds, so it covers that field of the header too. `guard` is a part of a
CRC over the block's name, `count` and `crc`. If it is wrong, nothing is known about the block.

When the index file is finished, a *seal* follows the place of the last block: 4 bytes for each page of slots, and a CRC of these bytes.

CRCs are written just after their data, without a sync. So a crash may take one, or leave one for entries that the crash took. The latter
covers more entries than the file has, and is ignored. Before entries or sealed slots are written again, their CRCs are durably removed.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress
from zlib import crc32

from trmq.errors import DiskFull, Unreadable
from trmq.host import File
from trmq.log.base.index_files import CHECK_FOLDER, FileCache

ENTRY_SIZE = 20
BLOCK_ENTRIES = 100
BLOCK_BYTES = BLOCK_ENTRIES * ENTRY_SIZE
_CHECK = struct.Struct(">BI3s")
_GUARDED = struct.Struct(">IBI")


def block_of(index: int) -> int:
    """The first entry of the block that has entry `index`. Entries count from 1."""
    return index - (index - 1) % BLOCK_ENTRIES


def page_crc(page: bytes) -> bytes:
    return crc32(page).to_bytes(4)


class CheckFile:
    """The CRCs of the index file at `index_path`. `read_entries(first, count)` reads that file."""

    def __init__(self, files: FileCache, index_path: str, entries_max: int, read_entries: Callable[[int, int], bytes]) -> None:
        self.name = index_path.rpartition("/")[2]
        self._path = f"{CHECK_FOLDER}/{self.name}"
        self._files = files
        self._read_entries = read_entries
        self._seal_at = _position(block_of(entries_max) + BLOCK_ENTRIES)
        self._page_crcs: bytes | None = None
        """The CRCs of the seal, once it was read. Empty if there is no valid one."""

    # --- slots

    def page_agrees(self, number: int, page: bytes) -> bool:
        """Whether this page of slots matches the seal, or there is none. May raise `NotInMemory`."""
        if self._page_crcs is None:
            self._page_crcs = self._read_seal()
        return self._page_crcs[number * 4 : number * 4 + 4] in (b"", page_crc(page))

    def seal(self, page_crcs: bytes) -> None:
        """Save the `page_crc` of each page of slots. The slots must be durable."""
        self._page_crcs = page_crcs
        with suppress(DiskFull):
            self._files.get(self._path).write_at(self._seal_at, page_crcs + page_crc(page_crcs))

    @property
    def is_sealed(self) -> bool:
        """Whether there may be a seal, which `cut` must remove before a slot is written."""
        disk = self._files.disk
        return bool(self._page_crcs) or (disk.exists(self._path) and disk.size_of(self._path) > self._seal_at)

    def _read_seal(self) -> bytes:
        seal = b""
        with suppress(Unreadable):
            if self.is_sealed:
                file = self._files.get(self._path)
                seal = bytes(file.read_at(self._seal_at, max(0, file.size - self._seal_at)))
        return seal[:-4] if page_crc(seal[:-4]) == seal[-4:] else b""

    # --- entries

    def entries_agree(self, block: int, entries: bytes, begin_ms: int) -> bool:
        """Whether no CRC contradicts these entries, which begin with the first entry of a block. May raise `NotInMemory`."""
        starts = range(0, len(entries), BLOCK_BYTES)
        for start, (count, crc) in zip(starts, self._saved(block, len(starts)), strict=False):
            end = start + count * ENTRY_SIZE
            if count and end <= len(entries) and crc32(entries[start:end], _seed(begin_ms)) != crc:
                return False
        return True

    def add(self, first: int, entries: bytes, begin_ms: int) -> None:
        """Save the CRCs of the entries that were just written, from entry `first` on. On a full disk they stay unknown."""
        with suppress(DiskFull, Unreadable):
            block = block_of(first)
            count = first - block
            crc = self._crc_of(block, count, begin_ms)
            position = _position(block)
            checks = bytearray()
            rest = memoryview(entries)
            while rest:
                part = rest[: (BLOCK_ENTRIES - count) * ENTRY_SIZE]
                count += len(part) // ENTRY_SIZE
                crc = crc32(part, crc)
                checks += _CHECK.pack(count, crc, _guard(block, count, crc))
                rest = rest[len(part) :]
                block += BLOCK_ENTRIES
                count = 0
                crc = _seed(begin_ms)
            self._files.get(self._path).write_at(position, checks)

    def cut(self, first: int) -> File | None:
        """Remove the seal, and the CRCs that cover an entry from `first` on. The caller must sync the returned file, if there is one."""
        self._page_crcs = b""
        if not self._exists():
            return None
        block = block_of(first)
        is_block_kept = any(0 < count <= first - block for count, _ in self._saved(block, 1))
        file = self._files.get(self._path)
        file.truncate(min(file.size, _position(block) + (_CHECK.size if is_block_kept else 0)))
        return file

    def remove(self) -> None:
        self._page_crcs = b""
        self._files.drop(self._path)
        self._files.disk.remove(self._path)

    def _crc_of(self, block: int, count: int, begin_ms: int) -> int:
        """The CRC of the first `count` entries of a block. If it is unknown, the entries in the file count as sound."""
        if not count:
            return _seed(begin_ms)
        for saved_count, crc in self._saved(block, 1):
            if saved_count == count:
                return crc
        return crc32(self._read_entries(block, count), _seed(begin_ms))

    def _saved(self, block: int, blocks: int) -> list[tuple[int, int]]:
        """The count and the CRC of each of these blocks, as far as the check file has them. The count of an unknown one is 0."""
        saved = b""
        with suppress(Unreadable):
            if self._exists():
                saved = bytes(self._files.get(self._path).read_at(_position(block), blocks * _CHECK.size))
        checks = _CHECK.iter_unpack(saved[: len(saved) - len(saved) % _CHECK.size])
        return [
            (count if guard == _guard(block + number * BLOCK_ENTRIES, count, crc) else 0, crc)
            for number, (count, crc, guard) in enumerate(checks)
        ]

    def _exists(self) -> bool:
        return self._files.is_open(self._path) or self._files.disk.exists(self._path)


def _seed(begin_ms: int) -> int:
    return crc32(begin_ms.to_bytes(8, signed=True))


def _guard(block: int, count: int, crc: int) -> bytes:
    return crc32(_GUARDED.pack(block, count, crc)).to_bytes(4)[1:]


def _position(block: int) -> int:
    """Where the check file has the CRC of this block."""
    return (block - 1) // BLOCK_ENTRIES * _CHECK.size
