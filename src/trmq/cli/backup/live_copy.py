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

from trmq.cli.base.group_stores import LINK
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
"""A younger file may change without a new modification time: that time is coarse, and is set before a write that may block."""
REMOVED = "a file was removed or replaced"


class LiveCopy:
    """The copy of one store in `target`. `log` is the folder of its commit log, and `count` gets the size of each write."""

    def __init__(self, store: Path, log: Path, target: Path, count: Callable[[int], None]) -> None:
        self._store = store
        self._log = log
        self._target = target
        self._count = count
        self._disk = RealDisk(store)
        self._files: dict[str, Content] = {}
        self._settled: dict[str, tuple[object, Content]] = {}
        self._written: set[str] = set()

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
        """Returns the files of the copy. Raises `LogError` if no pass succeeds."""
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
        """Returns why the files may not fit together, or None."""
        first = self._look()
        self._files = {}
        for path, data in first.checkpoints().items():
            self._files[path] = self._write(path, [(0, data)], len(data))
        copied = [self._copy(self._store / path, path) for path in tables_and_indexes(self._store)]
        second = self._look()
        deletion = first.deletion_until(second) or second.deletion_until(self._look())  # a look finds the log's end last
        self._remove_obsolete(but=(f"{folder}/{segment_name(base)}" for base in second.segments for folder in (LINK, checksums.FOLDER)))
        for base in second.segments:
            name = segment_name(base)
            copied.append(self._copy(self._log / name, f"{LINK}/{name}", second.end - base))
            self._copy(self._store / checksums.FOLDER / name, f"{checksums.FOLDER}/{name}")  # a segment need not have checksums
        return first.change_until(second) or second.change_until(self._look()) or deletion or (None if all(copied) else REMOVED)

    def _look(self) -> StoreView:
        return StoreView(self._store, self._log)

    def _copy(self, source: Path, path: str, end: int = 1 << 62) -> bool:
        """Copy the bytes below `end`, unless an earlier pass has them. False if the file is gone."""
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
        if path in self._written:
            (self._target / path).unlink(missing_ok=True)
        self._written.add(path)
        return write_sparse(self._target / path, pieces, size, self._count)

    def _remove_obsolete(self, but: Iterable[str] = ()) -> None:
        for path in self._written.difference(self._files, but):
            (self._target / path).unlink(missing_ok=True)
            self._written.remove(path)
            self._settled.pop(path, None)
