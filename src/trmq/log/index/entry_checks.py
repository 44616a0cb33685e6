"""`EntryChecks`: the CRCs of the entries in one file of the key index. Apache's files have none, and keep their format.

A *block* is `BLOCK_ENTRIES` consecutive entries. The *check file* in `trmq/index-checks/` has the name of the index file, and 8 bytes for
each block:

    count 1 (how many of the block's entries are covered) | crc 4 | guard 3          big-endian

The CRC begins with the time from which the entries count their seconds, so it covers that field of the header too. `guard` is a part of a
CRC over the block's number, `count` and `crc`. If it is wrong, nothing is known about the block.

A CRC is written just after its entries, without a sync. So a crash may take it, or leave one for entries that the crash took. The latter
covers more entries than the file has, and is ignored. It is removed, with a sync, before these entries are written again.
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


class EntryChecks:
    """The CRCs of the index file at `index_path`. `read_entries(first, count)` reads that file."""

    def __init__(self, files: FileCache, index_path: str, read_entries: Callable[[int, int], bytes]) -> None:
        self.name = index_path.rpartition("/")[2]
        self._path = f"{CHECK_FOLDER}/{self.name}"
        self._files = files
        self._read_entries = read_entries

    def agree(self, block: int, entries: bytes, begin_ms: int) -> bool:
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
        """Remove the CRCs that cover an entry from `first` on. Returns the check file, if there is one: the caller must sync it."""
        if not self._exists():
            return None
        block = block_of(first)
        is_block_kept = any(0 < count <= first - block for count, _ in self._saved(block, 1))
        file = self._files.get(self._path)
        file.truncate(min(file.size, _position(block) + (_CHECK.size if is_block_kept else 0)))
        return file

    def remove(self) -> None:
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
