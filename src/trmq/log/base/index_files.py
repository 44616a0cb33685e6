"""What consume queues and the key index share: the format of a unit, their error, their sync requests, and a limit on open files.

A broker may hold 5,000 queues with one file each and be allowed 1,024 open files, so index files are opened through a
`FileCache`: least recently used handles are closed, those that wait for a sync are kept.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import NamedTuple

from trmq.errors import LogError, StoreMismatch, Unreadable
from trmq.host import Disk, File, NotInMemory

CHECK_FOLDER = "trmq/index-checks"
"""Has the CRCs of the queues' units and of the key index's entries."""
OPEN_FILES_MAX = 512
UNIT = struct.Struct(">qiq")
"""An entry of a consume queue: log offset, record size, tags code. See `queue_index`."""
UNIT_SIZE = UNIT.size
CHUNK_UNITS = 200  # 4,000 bytes: a nearly empty last file costs one page
STEP_UNITS = 30_000  # checked in about a millisecond


class CorruptIndex(LogError):
    """An index contradicts itself or the log. Nothing is lost: it is derived data and can be built again from the log."""


UNUSABLE = (CorruptIndex, StoreMismatch, Unreadable)
"""Errors that make a queue unusable. Requests for that queue are refused, but the broker starts and runs."""


class ToSync(NamedTuple):
    """One step of a write-back. Before the next step, the caller syncs each file, then each folder (`Disk.sync_directory`).

    With two empty lists it is only a pause, in which other tasks run.
    """

    files: list[File]
    folders: list[str]


class FileCache:
    """Open handles by path, at most `limit` of them unless more are pinned."""

    def __init__(self, disk: Disk, limit: int = OPEN_FILES_MAX) -> None:
        self.disk = disk
        self.limit = limit
        self._open: OrderedDict[str, File] = OrderedDict()
        """By path, the least recently used first."""
        self._pinned: set[str] = set()
        self._leaving: list[File] = []
        """Handles that were dropped while they were pinned. `unpin` closes them."""

    def get(self, path: str, size: int = 0) -> File:
        """The handle of `path`; a missing file is created with `size` zero bytes, without reserving space for them."""
        file = self._open.get(path)
        if file is not None:
            self._open.move_to_end(path)
            return file
        file = self._open[path] = self._open_file(path, size)
        if len(self._open) > self.limit:
            self._evict()
        return file

    def is_open(self, path: str) -> bool:
        return path in self._open

    def _open_file(self, path: str, size: int) -> File:
        file = self.disk.open(path)
        if file.size < size:
            try:
                file.truncate(size)
            except BaseException:
                file.close()
                raise
        return file

    def pin(self, paths: Iterable[str]) -> None:
        """Keep the handles of these paths open until `unpin`: they wait for a sync."""
        self._pinned.update(paths)

    def unpin(self, paths: Iterable[str]) -> None:
        done = set(paths)
        self._pinned -= done
        for file in [file for file in self._leaving if file.path in done]:
            self._leaving.remove(file)
            file.close()

    def drop(self, path: str) -> None:
        """Close the handle of a file that is about to be removed; if it waits for a sync, only when that is done."""
        file = self._open.pop(path, None)
        if file is not None:
            if path in self._pinned:
                self._leaving.append(file)
            else:
                file.close()

    def drop_below(self, folder: str) -> None:
        """`drop` each file in this folder and its subfolders."""
        for path in [path for path in self._open if path.startswith(f"{folder}/")]:
            self.drop(path)

    def close(self) -> None:
        self._pinned.clear()
        for file in (*self._open.values(), *self._leaving):
            file.close()
        self._open.clear()
        self._leaving.clear()

    def _evict(self) -> None:
        """Close the oldest unpinned handles. Up to two are closed, so that the cache shrinks again after many were pinned."""
        newest = next(reversed(self._open))
        for _ in range(2):
            if len(self._open) <= self.limit:
                return
            oldest = next((path for path in self._open if path not in self._pinned), newest)
            if oldest != newest:
                self.drop(oldest)


class ReadOnlyFiles(FileCache):
    """Opens for reading only and never creates or extends anything."""

    def _open_file(self, path: str, size: int) -> File:
        return self.disk.open_read(path)


class UnitCounter:
    """Counts the units in one queue's files, which must not change meanwhile.

    With `Disk.memory_only` it raises `NotInMemory` before each large read, so that other tasks can run. The next call continues there.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._valid: dict[str, int] = {}
        """By path: how many units are known to be valid."""

    def count(self, file: File, limit: int) -> int:
        """How many of the first `limit` units of a file are valid without a hole."""
        done = first = self._valid.get(file.path, 0)
        while done < limit:
            wanted = min(max(CHUNK_UNITS, 8 * done), STEP_UNITS, limit - done)
            if self._disk.memory_only and done - first > CHUNK_UNITS:
                raise NotInMemory(file, done * UNIT_SIZE, wanted * UNIT_SIZE)
            valid = valid_prefix(bytes(file.read_at(done * UNIT_SIZE, wanted * UNIT_SIZE)))
            if valid < wanted:
                return done + valid
            done = self._valid[file.path] = done + valid
        return limit


def remove_checks(disk: Disk) -> None:
    """Remove all check files, after another program has written the indexes."""
    for name in disk.names(CHECK_FOLDER):
        disk.remove(f"{CHECK_FOLDER}/{name}")


def first_true(low: int, high: int, true_at: Callable[[int], bool]) -> int:
    """The least i in [low, high) with `true_at(i)`, or `high`. `true_at` must be False below it and True from it on. `low` is tried first,
    because it is the usual answer for a queue's start."""
    if low < high and true_at(low):
        return low
    low = min(low + 1, high)
    while low < high:
        middle = (low + high) // 2
        if true_at(middle):
            high = middle
        else:
            low = middle + 1
    return low


def valid_prefix(data: bytes) -> int:
    """Return how many whole units at the start of `data` have a log offset >= 0 and a size > 0.

    It decodes no unit, but works on columns: the same byte of all units. So 300,000 units take about 2 ms.
    """
    count = len(data) // UNIT_SIZE
    data = data[: count * UNIT_SIZE]
    if not data[0::20].isascii() or not data[8::20].isascii():  # a sign bit is set somewhere
        count = min(next((i for i, b in enumerate(data[at::20]) if b & 0x80), count) for at in (0, 8))
    # OR the four bytes of each size into one byte. The first byte that stays zero belongs to the first unit with size 0.
    sizes = 0
    for at in (8, 9, 10, 11):
        sizes |= int.from_bytes(data[at::UNIT_SIZE], "big")
    zero = sizes.to_bytes(len(data) // UNIT_SIZE, "big").find(0)
    return count if zero < 0 else min(zero, count)


def slots_from_disk(raw: bytes) -> array[int]:
    """Decode big-endian 32-bit integers, such as the slots of the key index."""
    page = array("i", raw)
    if sys.byteorder == "little":
        page.byteswap()
    return page


def slots_to_disk(page: array[int]) -> bytes:
    """Encode 32-bit integers as big-endian. `page` does not change."""
    if sys.byteorder == "big":
        return page.tobytes()
    swapped = page[:]
    swapped.byteswap()
    return swapped.tobytes()
