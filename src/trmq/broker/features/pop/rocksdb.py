"""Reads the keys of a RocksDB database, in the one form that Apache's broker uses for popped messages: no compression, tables of format 5.

`apache_database` uses it when trmq takes a store over. Here a *log* is RocksDB's write-ahead log, and a *table* is an SST file.

It reads all logs and tables, and not the manifest. A file that RocksDB no longer needs can only bring a deleted key back.

Source: `RocksDBOptionsFactory#createPopCFOptions`; RocksDB's `db/log_format.h`, `db/write_batch.cc` and `table/format.cc`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import NamedTuple

from trmq.host import Disk, File
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps

LOG_BLOCK = 32 << 10
LOG_HEAD = struct.Struct("<4xHB")
PADDING, WHOLE, FIRST, MIDDLE, LAST = range(5)
BATCH_HEAD = struct.Struct("<QI")
DELETE = 0
PUT = 1
FAMILY_DELETE = 4
FAMILY_PUT = 5
FOOTER = struct.Struct("<x40sIQ")
MAGIC = 0x88E241B785F4CFF7
FORMAT = 5
HASHED = 1 << 31
"""This bit of a block's number of restart points says that the block has a hash table."""


class UnknownForm(ValueError):
    """A file uses a feature that this module does not know."""


class Change(NamedTuple):
    """A put or a deletion of a key. The change with the highest `sequence` counts."""

    key: bytes
    sequence: int
    puts: bool


def live_keys(disk: Disk, folder: str) -> Steps[list[bytes]]:
    """The keys whose last change is a put, of all column families. Raises `UnknownForm`."""
    last: dict[bytes, tuple[int, bool]] = {}
    pace = Pace()
    for name in disk.names(folder):
        if not name.endswith((".log", ".sst")):
            continue
        with closing(disk.open_read(f"{folder}/{name}")) as file:
            try:
                for key, sequence, puts in _log(file) if name.endswith(".log") else _table(file):
                    last[key] = max(last.get(key, (0, False)), (sequence, puts))
                    if pace.due():
                        yield
            except (UnknownForm, IndexError, struct.error) as error:
                raise UnknownForm(f"{folder}/{name} has an unknown form ({error})") from None
    return [key for key, (_, puts) in last.items() if puts]


class _Cursor:
    """Reads bytes from front to back. A read beyond their end raises `IndexError`."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    def number(self) -> int:
        """Read a varint: seven bits in each byte, the lowest first."""
        value = shift = 0
        while True:
            byte = self.data[self.at]
            self.at += 1
            value = value | (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    def take(self, size: int) -> bytes:
        self.at += size
        if self.at > len(self.data):
            raise IndexError("an entry extends beyond the end of its data")
        return self.data[self.at - size : self.at]


def _log(file: File) -> Iterator[Change]:
    """The changes in a write-ahead log. A batch may span several blocks, and a crash may have cut the last batch."""
    pieces: list[bytes] = []
    for start in range(0, file.size, LOG_BLOCK):
        block = _Cursor(bytes(file.read_at(start, min(LOG_BLOCK, file.size - start))))
        with suppress(IndexError):
            while True:
                size, kind = LOG_HEAD.unpack(block.take(LOG_HEAD.size))
                if kind > LAST:
                    raise UnknownForm(f"a record of type {kind}")
                if kind == PADDING:
                    break
                pieces = [*(pieces if kind in (MIDDLE, LAST) else ()), block.take(size)]
                if kind in (WHOLE, LAST):
                    yield from _batch(_Cursor(b"".join(pieces)))


def _batch(batch: _Cursor) -> Iterator[Change]:
    """The changes in one write batch."""
    first, count = BATCH_HEAD.unpack(batch.take(BATCH_HEAD.size))
    for sequence in range(first, first + count):
        if (kind := batch.number()) not in (DELETE, PUT, FAMILY_DELETE, FAMILY_PUT):
            raise UnknownForm(f"a change of type {kind}")
        # Skip the id of the column family.
        if kind in (FAMILY_DELETE, FAMILY_PUT):
            batch.number()
        key = batch.take(batch.number())
        if puts := kind in (PUT, FAMILY_PUT):
            batch.take(batch.number())
        yield Change(key, sequence, puts)


def _table(file: File) -> Iterator[Change]:
    """The changes in an SST file. The footer leads to the index block, and that to the data blocks.

    A table without a footer was being written at a crash. Its keys are still in other files.
    """
    if file.size < FOOTER.size:
        return
    handles, version, magic = FOOTER.unpack(file.read_at(file.size - FOOTER.size, FOOTER.size))
    if magic != MAGIC:
        return
    if version != FORMAT:
        raise UnknownForm(f"format {version}")
    footer = _Cursor(handles)
    _, _, start, size = (footer.number() for _ in range(4))
    index = _block(file, start, size)
    while index.at < len(index.data):
        if index.number():
            raise UnknownForm("an index with shared keys")
        index.take(index.number())
        block = _block(file, index.number(), index.number())
        key = b""
        while block.at < len(block.data):
            shared = block.number()
            own = block.number()
            value_size = block.number()
            key = key[:shared] + block.take(own)
            block.take(value_size)
            # A stored key ends with one byte for the type of the change, and seven for its sequence number.
            if key[-8] not in (DELETE, PUT):
                raise UnknownForm(f"a change of type {key[-8]}")
            yield Change(key[:-8], int.from_bytes(key[-7:], "little"), key[-8] == PUT)


def _block(file: File, start: int, size: int) -> _Cursor:
    """Read a block, and return a cursor over its entries.

    Behind the entries come the restart points, perhaps a hash table, the number of the restart points, and the type of compression.
    """
    if start + size >= file.size:
        raise UnknownForm("a block extends beyond the end of the file")
    data = bytes(file.read_at(start, size + 1))
    if data[size]:
        raise UnknownForm("it is compressed")
    (restarts,) = struct.unpack_from("<I", data, size - 4)
    end = size - 4
    if restarts & HASHED:
        end -= 2 + struct.unpack_from("<H", data, end - 2)[0]
    return _Cursor(data[: end - 4 * (restarts & ~HASHED)])
