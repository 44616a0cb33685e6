"""Copies a store without its broker's help. The copy is like the store after a crash, so the usual recovery opens it.

    checkpoints ─ tables ─ queues ─ key index ─ the log's end is fixed ─ log and checksums

Each file refers only to what comes later in this order, which is at least as new. That holds while the store only grows. After any
other change, a further pass copies the files that differ. Once the log's end is fixed, a deleted topic or group does no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from trmq.common.store_layout import COMMIT_LOG
from trmq.errors import LogError
from trmq.log.commitlog import checksums
from trmq.log.commitlog.segment import segment_name
from trmq.real_host import RealDisk
from trmq.real_host.space import bytes_on_disk

from .manifest import Content
from .parts import names_in, tables_and_indexes
from .sparse import Piece, pieces_of, write_sparse
from .store_view import StoreView

PASSES_MAX = 10
SETTLED_S = 60.0
"""A further pass reuses the copy of a file only if the file had not been modified for this long when it was copied.

A younger file may change without a new modification time: that time is coarse, and is set before a write that may block.
"""
REMOVED = "a file was removed or replaced"


class LiveCopy:
    """Copies one store into the folder `target`, in as many passes as it takes to get files that fit together.

    `log` is the folder of the store's commit log, and `count` gets the size of each write. A `path` is relative to `target`.
    """

    def __init__(self, store: Path, log: Path, target: Path, count: Callable[[int], None]) -> None:
        self._store = store
        self._log = log
        self._target = target
        self._count = count
        self._disk = RealDisk(store)
        self._files: dict[str, Content] = {}
        """The files of the present pass."""
        self._settled: dict[str, tuple[object, Content]] = {}
        """The copies that a further pass may reuse, each with the version of its source: inode, size, modification time and end."""
        self._written: set[str] = set()
        """All files in `target`, also those of earlier passes."""

    def size(self) -> int:
        """About how many bytes the copy takes."""
        paths = [self._store / path for path in tables_and_indexes(self._store)]
        paths += [folder / name for folder in (self._log, self._store / checksums.FOLDER) for name in names_in(folder)]
        size = 0
        for path in paths:
            with suppress(FileNotFoundError):
                size += bytes_on_disk(path.stat())
        return size

    def run(self) -> dict[str, Content]:
        """Copy the store, and return the files of the copy by their paths. Raises `LogError` if no pass succeeds."""
        for _ in range(PASSES_MAX):
            try:
                change = self._pass()
            except FileNotFoundError:
                change = REMOVED
            if change is None:
                self._remove_obsolete()
                return self._files
        raise LogError(f"{self._store} changed during each of {PASSES_MAX} copies ({change}): try again, or back up a stopped slave")

    def _pass(self) -> str | None:
        """Copy the store once, in the order of the module's docstring. Returns why the files may not fit together, or None if they do."""
        first = self._look()
        self._files = {}
        for path, data in first.checkpoints().items():
            self._files[path] = self._write(path, [(0, data)], len(data))
        copied = [self._copy(self._store / path, path) for path in tables_and_indexes(self._store)]
        second = self._look()
        # `second` fixes the log's end. It reads the topics before it finds that end, so only a third view shows a deletion in between.
        deletion = first.deletion_until(second) or second.deletion_until(self._look())
        # The segments are not in `_files` yet, but this pass may reuse their copies.
        reusable = [f"{folder}/{segment_name(base)}" for base in second.segments for folder in (COMMIT_LOG, checksums.FOLDER)]
        self._remove_obsolete(but=reusable)
        for base in second.segments:
            name = segment_name(base)
            copied.append(self._copy(self._log / name, f"{COMMIT_LOG}/{name}", second.end - base))
            self._copy(self._store / checksums.FOLDER / name, f"{checksums.FOLDER}/{name}")  # a segment need not have checksums
        return first.change_until(second) or second.change_until(self._look()) or deletion or (None if all(copied) else REMOVED)

    def _look(self) -> StoreView:
        return StoreView(self._store, self._log)

    def _copy(self, source: Path, path: str, end: int = 1 << 62) -> bool:
        """Copy the bytes of `source` below `end`, unless an earlier pass has them. Returns False if the file is gone."""
        try:
            stat = source.stat()
            end = min(end, stat.st_size)
            is_settled = stat.st_mtime < datetime.now().timestamp() - SETTLED_S
            version = stat.st_ino, stat.st_size, stat.st_mtime_ns, end
            known, content = self._settled.pop(path, (None, None))
            if content is None or known != version:
                content = self._write(path, pieces_of(self._disk, source, stat.st_ino, end), stat.st_size)
        except FileNotFoundError:
            return False
        if is_settled:
            self._settled[path] = version, content
        self._files[path] = content
        return True

    def _write(self, path: str, pieces: Iterable[Piece], size: int) -> Content:
        """Write one file of the copy. It replaces the file of an earlier pass."""
        if path in self._written:
            (self._target / path).unlink(missing_ok=True)
        self._written.add(path)
        return write_sparse(self._target / path, pieces, size, self._count)

    def _remove_obsolete(self, but: Iterable[str] = ()) -> None:
        """Delete the files that an earlier pass has written and the present one has not taken, except for those in `but`."""
        for path in self._written.difference(self._files, but):
            (self._target / path).unlink(missing_ok=True)
            self._written.remove(path)
            self._settled.pop(path, None)
