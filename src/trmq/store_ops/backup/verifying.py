"""Checks the content of a copied store: each record of its log, and each table.

The manifest's checksums show only that a backup is as it was written. The store may have been damaged before that.
The queues and the key index are not checked here, because a broker compares them with the log, and builds them again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import trio

from trmq.common.store_layout import COMMIT_LOG, Mend
from trmq.errors import CorruptRecord
from trmq.log.base.damage import Damaged
from trmq.log.base.inventory import SMALL_FILES, State, state_of
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import NAME, Segment, last_nonzero
from trmq.log.durability.checkpoint import Checkpoints
from trmq.log.mending.patch import Patch
from trmq.real_host import RealDisk
from trmq.real_host.file import RealFile
from trmq.runtime.durable_file import read_file
from trmq.store_ops.give_up import proven_end

from .manifest import Content

NAMED_MAX = 5
"""An error names at most this many damaged parts."""


class Flaw(NamedTuple):
    """A damaged part of the store `inner`, which is `Path()` or a further broker group's. `offset` is set for a part of the log."""

    inner: Path
    path: str
    text: str
    offset: int | None = None

    def __str__(self) -> str:
        return f"{self.inner.as_posix()}/{self.text}" if self.inner.parts else self.text


class DamagedStore(CorruptRecord):
    """The store of which a backup was made has these `flaws`."""

    def __init__(self, store: Path, flaws: list[Flaw], outcome: str) -> None:
        super().__init__(f"{store} is damaged ({listed(flaws)}), {outcome}")
        self.flaws = flaws


class _ReadingDisk(RealDisk):
    """Opens each file only for reading. A backup may belong to another user."""

    def open(self, path: str, size: int = 0) -> RealFile:
        return self.open_read(path)


def listed(parts: list[Flaw] | list[str]) -> str:
    more = [f"and {len(parts) - NAMED_MAX} more"] if len(parts) > NAMED_MAX else []
    return "; ".join([*map(str, parts[:NAMED_MAX]), *more])


def files_of(inner: Path, files: Mapping[str, Content]) -> dict[str, Content]:
    """The entries of a manifest for the store `inner`, by their paths in it. Those of `Path()` include the further groups' folder."""
    prefix = f"{inner.as_posix()}/" if inner.parts else ""
    return {path.removeprefix(prefix): content for path, content in files.items() if path.startswith(prefix)}


def damaged_tables(top: Path, inner: Path, *, may_be_edited: bool) -> list[Flaw]:
    """The small files of a copied store that do not match their seals. With `may_be_edited`, only those that are not complete."""
    disk = _ReadingDisk(top / inner)
    bad = (State.BROKEN,) if may_be_edited else (State.BROKEN, State.ALTERED)
    paths = [path for path, part in SMALL_FILES.items() if part.is_sealed and part.mend is not Mend.BY_OWNER]
    return [Flaw(inner, path, f"{path} has changed since the broker wrote it") for path in paths if state_of(read_file(disk, path)) in bad]


def damaged_records(top: Path, inner: Path, files: Mapping[str, Content], log_folder: str = COMMIT_LOG) -> list[Flaw]:
    """The damaged places in the log of a copied store. `files` are its entries of the manifest. A torn end is no damage."""
    with opened_log(top / inner, files, log_folder) as log:
        checkpoints = Checkpoints(log.disk)
        if checkpoints.marks is None or checkpoints.foreign():
            log.max_phy = last_record_end(log)
        else:
            log.max_phy = proven_end(log, checkpoints.marks.flushed)
        trio.run(_check_all, log)
        return [Flaw(inner, log.damage.path_of(place), log.damage.describe(place), place.start) for place in log.damage.places]


async def _check_all(log: CommitLog) -> None:
    """Note and measure each damaged place of the log."""
    at = log.min_phy
    while at < log.max_phy:
        try:
            at += len(log.checked.run(at, PIECE_BYTES))
        except Damaged as damaged:
            await Patch(log, damaged.place).measure()
            at = max(at + 1, damaged.place.end)


@contextmanager
def opened_log(store: Path, files: Mapping[str, Content], log_folder: str) -> Iterator[CommitLog]:
    """Open the log of a copied store for reading. It ends with its last segment, whose file may lack the zeros at its end."""
    disk = _ReadingDisk(store)
    names = {path.removeprefix(f"{COMMIT_LOG}/"): content.size for path, content in files.items() if path.startswith(f"{COMMIT_LOG}/")}
    size = max(names.values(), default=0)
    segments = [Segment(disk, log_folder, int(name), size) for name in sorted(names) if NAME.match(name)]
    with closing(CommitLog(disk, log_folder, max(size, 1), segments)) as log:
        log.max_phy = segments[-1].end if segments else 0
        log.open.durable = log.max_phy
        yield log


def last_record_end(log: CommitLog) -> int:
    """The end of the last sound record in the files of a log."""
    for segment in reversed(log.segments):
        data_end = segment.base + (last_nonzero(segment.file, 0, segment.file.size) or 0)
        for high in range(data_end, segment.base, -PIECE_BYTES):
            if (found := log.checked.last_sound(max(segment.base, high - PIECE_BYTES), high)) is not None:
                return found.stop
    return log.min_phy
