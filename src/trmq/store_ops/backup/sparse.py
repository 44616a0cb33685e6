"""Reads and writes sparse files for backup and restore. A store's files are often mostly holes, and their copies keep the holes."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import groupby
from pathlib import Path

from trmq.errors import ConfigError
from trmq.host import Disk
from trmq.log.commitlog.segment import PAGE

from .manifest import Content

PIECE_BYTES = 1 << 20
SYNC_BYTES = 64 << 20
"""A file is synced each time that this much is written. More unsynced bytes could make the system block the writes of a running broker."""
ZERO_PAGE = bytes(PAGE)
Piece = tuple[int, bytes]
"""A position in a file, and the bytes there."""


def pieces_of(disk: Disk, path: Path, inode: int, end: int) -> Iterator[Piece]:
    """Yield a file's data below `end`, in ascending order, and skip its holes.

    The file is open only during a read. If retention deleted an open file, its space would stay in use, and retention would delete the next
    file too.

    Raises `FileNotFoundError` when `path` no longer has this `inode`.
    """
    at = 0
    while at < end:
        with closing(disk.open_read(str(path))) as file:
            at = file.next_data(at)
            # Read only one page if a hole follows it. Most consume queue files have only one page of data.
            wanted = PAGE if file.next_data(at + PAGE) > at + PAGE else PIECE_BYTES
            data = bytes(file.read_at(at, max(0, min(wanted, end - at))))
        if path.stat().st_ino != inode:
            raise FileNotFoundError(path)
        if not data:
            return
        yield at, data
        at += len(data)


def write_sparse(path: Path, pieces: Iterable[Piece], size: int, count: Callable[[int], None]) -> Content:
    """Write a new file from ascending pieces, and return its entry for the manifest.

    Pages of zeros become holes, so the file may end before `size`. `count` gets the size of each write. Raises `ConfigError` if the file
    exists.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    digest = hashlib.sha256()
    end = 0
    used = 0
    synced = 0
    try:
        file = path.open("xb")
    except FileExistsError:
        raise _name_taken(path) from None
    with file:
        for at, data in (run for piece in pieces for run in _without_zeros(*piece)):
            # A hole counts as zeros, so that the checksum does not depend on where the file system has holes.
            for hole in range(end, at, PIECE_BYTES):
                digest.update(bytes(min(PIECE_BYTES, at - hole)))
            digest.update(data)
            file.seek(at)
            file.write(data)
            end = at + len(data)
            used = used + len(data)
            if used - synced >= SYNC_BYTES:
                os.fsync(file.fileno())
                synced = used
            count(len(data))
    return Content(size, end, used, digest.hexdigest())


def checksum_of(path: Path, length: int) -> str:
    """The checksum that `write_sparse` gives to a file with these first `length` bytes."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while length > 0 and (data := file.read(min(length, PIECE_BYTES))):
            digest.update(data)
            length -= len(data)
    return digest.hexdigest()


def must_be_apart(root: Path, files: Iterable[str]) -> None:
    """Raise `ConfigError` if two folders of these written files have become one.

    That happens on a disk that ignores capitals, for example to the queues Orders/0 and orders/1.
    """
    seen: dict[str, Path] = {}
    for folder in {root / parent for path in files for parent in Path(path).parents}:
        if (twin := seen.setdefault(str(folder).casefold(), folder)) != folder and twin.samefile(folder):
            raise _name_taken(folder)


def _name_taken(path: Path) -> ConfigError:
    return ConfigError(f"{path} exists already, perhaps with other upper and lower case: give a directory on a case-sensitive file system")


def _without_zeros(at: int, data: bytes) -> Iterator[Piece]:
    """Split a piece at its pages of zeros, and yield the parts between them."""
    for is_zero, run in groupby(range(0, len(data), PAGE), lambda page: data.startswith(ZERO_PAGE, page)):
        if not is_zero:
            pages = list(run)
            yield at + pages[0], data[pages[0] : pages[-1] + PAGE]
