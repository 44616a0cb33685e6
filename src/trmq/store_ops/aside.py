"""Moves parts of a stopped broker's store into a folder `aside-<date>`. Resync and forget do this in place of deleting."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from trmq.common.store_layout import LOCK
from trmq.errors import ConfigError, StoreLocked
from trmq.real_host import RealDisk

MOUNT_ERRORS = (errno.EBUSY, errno.EXDEV, errno.EACCES, errno.EROFS)
"""The errors of moving a mount point, moving files out of it, or creating a folder beside it."""


@contextmanager
def locked_store(folder: Path) -> Iterator[RealDisk]:
    """Hold the store's lock in the block, so that no broker starts on it. Raises `ConfigError` if a broker is running."""
    disk = RealDisk(folder)
    try:
        disk.lock(LOCK)
    except StoreLocked as error:
        holder = str(error).partition(" holds ")[0]
        raise ConfigError(f"{holder} is running on {folder}: stop that broker first") from None
    try:
        yield disk
    finally:
        disk.unlock(LOCK)


def set_aside(disk: RealDisk, store: Path, moves: Iterable[str], aside: str, *, note: Callable[[str], None]) -> None:
    """Move these paths into the folder `aside`, and make each move durable before the next. All paths are relative to the store.

    A part on a separate disk stays on that disk, and `note` gets a sentence that says where.
    """
    for move in moves:
        place = store / move
        try:
            # The part is a link to a folder elsewhere. Moving the link would make the broker write its new files to the store's disk.
            if place.is_symlink() and place.is_dir():
                place = place.resolve()
                _set_contents_aside(place, place.with_name(f"{place.name}-{aside}"), note)
            else:
                disk.rename(move, f"{aside}/{move}")
                for folder in (f"{aside}/{move}".rpartition("/")[0], move.rpartition("/")[0], ""):
                    trio.run(disk.sync_directory, folder)
        except OSError as error:
            if error.errno not in MOUNT_ERRORS or not place.is_dir():
                raise
            # The folder is a mount point, or nothing can be created beside it. So its entries move to a folder inside it. They lie two
            # levels deep, so that recovery does not read them as queues.
            _set_contents_aside(place, place / aside / "files", note)


def contents(folder: Path) -> list[Path]:
    """The entries of a folder, without lost+found and without earlier aside folders."""
    return [each for each in sorted(folder.iterdir()) if each.name != "lost+found" and not (each / "files").is_dir()]


def _set_contents_aside(folder: Path, target: Path, note: Callable[[str], None]) -> None:
    """Move the entries of `folder` to a new folder, durably."""
    moving = contents(folder)
    target.mkdir(parents=True)
    try:
        for each in moving:
            each.rename(target / each.name)
    except OSError:
        with suppress(OSError):  # fails if some entries were already moved
            target.rmdir()
        raise
    for changed in (target, target.parent, folder):
        trio.run(RealDisk(changed).sync_directory, "")
    note(f"{folder} is on another disk: its files are in {target}")
