"""Reads and writes files that are mostly holes."""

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
"""More unsynced bytes could make the system block the writes of a running broker."""
ZERO_PAGE = bytes(PAGE)
Piece = tuple[int, bytes]
"""A position in a file, and the bytes there."""


def pieces_of(disk: Disk, path: Path, inode: int, end: int) -> Iterator[Piece]:
    """The data below `end`, in ascending order. Raises `FileNotFoundError` when `path` no longer has this `inode`.

    The file is open only during a read. An open file would keep its space, and retention would delete the next one too."""
    at = 0
    while at < end:
        with closing(disk.open_read(str(path))) as file:
            at = file.next_data(at)
            wanted = PAGE if file.next_data(at + PAGE) > at + PAGE else PIECE_BYTES  # most queues have only one page
            data = bytes(file.read_at(at, max(0, min(wanted, end - at))))
        if path.stat().st_ino != inode:
            raise FileNotFoundError(path)
        if not data:
            return
        yield at, data
        at += len(data)


def write_sparse(path: Path, pieces: Iterable[Piece], size: int, count: Callable[[int], None]) -> Content:
    """Write a new file without its zero pages, so it may end before `size`. `count` gets the size of each write."""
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


def must_be_apart(root: Path, files: Iterable[str]) -> None:
    """Raises `ConfigError` if two folders of these written files have become one, as Orders/0 and orders/1 can."""
    seen: dict[str, Path] = {}
    for folder in {root / parent for path in files for parent in Path(path).parents}:
        if (twin := seen.setdefault(str(folder).casefold(), folder)) != folder and twin.samefile(folder):
            raise _name_taken(folder)


def _name_taken(path: Path) -> ConfigError:
    return ConfigError(f"{path} exists already, perhaps in other capitals: give a folder on a disk that tells Orders from orders")


def _without_zeros(at: int, data: bytes) -> Iterator[Piece]:
    for is_zero, run in groupby(range(0, len(data), PAGE), lambda page: data.startswith(ZERO_PAGE, page)):
        if not is_zero:
            pages = list(run)
            yield at + pages[0], data[pages[0] : pages[-1] + PAGE]
