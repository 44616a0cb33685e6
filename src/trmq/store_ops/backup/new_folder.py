"""Fills an empty folder wholly or not at all. Both a backup and a restore write through it.

The folder may be a mount point, so it cannot be renamed into place. Instead, a marker file is durable before the first write, and is
removed when all files are durable. After a kill, the marker lets the next attempt remove what was written. The marker proves nothing
about the files behind a link, which another broker may have written since.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import trio

from trmq.errors import ConfigError, StoreLocked
from trmq.log.durability.checkpoint import LOCK_PATH
from trmq.real_host import RealDisk

from .parts import names_in

SYNCS_AT_ONCE = 128


@contextmanager
def new_folder(folder: Path, marker: str, tops: Sequence[str]) -> Iterator[None]:
    """Lock `folder` and let the block fill it. Afterwards, make all its files durable, or remove them if the block has failed.

    The block may write below the names `tops`. The file `marker` exists for as long as the content is incomplete. Empty folders and links
    to them may exist before, and stay. Raises `ConfigError`.
    """
    own = [folder / top for top in tops]

    def check() -> None:
        """Raise `ConfigError` if the folder has files, other than those of a killed attempt, or if a link leads to files."""
        must_be_empty(folder, but=[LOCK_PATH, *([marker, *tops] if (folder / marker).exists() else [])])
        for link in filter(Path.is_symlink, _tree(own)):
            if link.is_dir() and not all(path.is_dir() for path in _tree([link])):
                raise ConfigError(
                    f"{link} points to {link.resolve()}, which has files: remove the link, or remove these files if they are unused"
                )

    # Check before locking, because the lock would add a file to a folder that is in use. Then check again under the lock.
    check()
    with _locked(folder) as disk, _private():
        check()
        kept = {path for path in _tree(own) if path.is_dir()}
        try:
            (folder / marker).touch()
            trio.run(_sync, disk, [folder])
            # A killed attempt may have left files.
            _remove(own, kept)
            yield
            trio.run(_sync, disk, [*_tree(own), folder])
        except BaseException:
            _remove(own, kept)
            trio.run(_sync, disk, [*kept, folder])
            (folder / marker).unlink(missing_ok=True)
            raise
        (folder / marker).unlink()
        trio.run(_sync, disk, [folder])


def must_be_empty(folder: Path, but: Sequence[str] = ()) -> None:
    """Raise `ConfigError` if `folder` is a file, or has a file at any depth. The names in `but` are not looked at."""
    if folder.exists() and not folder.is_dir():
        raise ConfigError(f"{folder} is a file: give a new or empty directory")
    for path in _tree(folder / name for name in names_in(folder) if name not in but):
        if not path.is_dir():
            raise ConfigError(f"{folder} is not empty (it has {path.relative_to(folder)}): give a new directory, or move this one away")


@contextmanager
def _private() -> Iterator[None]:
    """Only the owner may read what this process creates in the block."""
    before = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(before)


@contextmanager
def _locked(folder: Path) -> Iterator[RealDisk]:
    """Create the folder if necessary, and hold its lock in the block. After an error, remove the folders that this has created.

    The lock is that of a store, so it keeps brokers out too. A new folder is private, because it gets all messages.
    """
    disk = RealDisk(folder)
    made = [path for path in (folder, *folder.parents) if not path.exists()]
    try:
        folder.mkdir(0o700, parents=True, exist_ok=True)
        trio.run(_sync, disk, [path.parent for path in made])
        if not os.access(folder, os.W_OK):
            raise ConfigError(f"this user may not write in {folder}: give another directory")
        try:
            disk.lock(LOCK_PATH)
        except StoreLocked:
            raise ConfigError(f"another process is writing in {folder}: wait until it has finished, or give another directory") from None
        try:
            yield disk
        finally:
            (folder / LOCK_PATH).unlink(missing_ok=True)
            disk.unlock(LOCK_PATH)
    except BaseException:
        with suppress(OSError):
            for path in made:
                path.rmdir()
        raise


def _tree(paths: Iterable[Path]) -> Iterator[Path]:
    """Yield these paths and all below them, each folder after its content. This follows links, and skips `lost+found`."""
    for path in paths:
        if path.name != "lost+found" and os.path.lexists(path):
            if path.is_dir():
                yield from _tree(path / name for name in names_in(path))
            yield path


def _remove(paths: Iterable[Path], kept: set[Path]) -> None:
    """Delete these paths and all below them, except for the folders in `kept`."""
    for path in _tree(paths):
        if path not in kept:
            (path.rmdir if path.is_dir() and not path.is_symlink() else path.unlink)()


async def _sync(disk: RealDisk, paths: Sequence[Path]) -> None:
    """Make these files and folders durable. At most `SYNCS_AT_ONCE` files are open at a time."""
    for start in range(0, len(paths), SYNCS_AT_ONCE):
        some = paths[start : start + SYNCS_AT_ONCE]
        with ExitStack() as opened:
            files = [opened.enter_context(closing(disk.open_read(str(path)))) for path in some if path.is_file()]
            await disk.sync_all(files, [str(path) for path in some if path.is_dir()])
