"""Reads the state of a store whose broker may be running. `LiveCopy` compares two such views to tell whether the store has only grown."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import msgspec
from msgspec.structs import replace

from trmq.common.store_layout import OWN
from trmq.errors import ConfigError, StoreMismatch
from trmq.log import dropping
from trmq.log.base.deleted_topics import AGED, PURGED, read_deleted_topics
from trmq.log.commitlog.segment import NAME, PAGE, last_nonzero, segment_name
from trmq.log.durability.checkpoint import ABORT_PATH, APACHE_PATH, APACHE_SIZE, OWN_PATH, Checkpoints, Marks
from trmq.log.store import QUEUE_FOLDER
from trmq.real_host import RealDisk
from trmq.replica.standing import group_file, lost_tail
from trmq.runtime.durable_file import read_file

from .parts import names_in


class StoreView:
    """The state of a store when this object was made: its checkpoints, its topics, its segments and the end of its log.

    `log` is the folder of the commit log. Raises `FileNotFoundError` if the broker removes a file at this moment, and `ConfigError` if the
    store cannot be backed up.
    """

    def __init__(self, store: Path, log: Path) -> None:
        self._store = store
        self._log = log
        self._disk = disk = RealDisk(store)
        self._tails = [name for name in disk.names(OWN) if name.startswith("tail-")]
        # Only real deletions count. A purge or a topic's own retention time changes no queue file, and may come every few seconds.
        self._deleted = {name: end for name, end in read_deleted_topics(disk).items() if not name.startswith((AGED, PURGED))}
        # With the inode, a topic that was deleted and created again can be told from the old one.
        self._topics = {(name, (store / QUEUE_FOLDER / name).stat().st_ino) for name in disk.names(QUEUE_FOLDER)}
        self._checkpoints = checkpoints = Checkpoints(disk)
        self._foreign = checkpoints.foreign()
        """trmq's marks are missing or not valid, usually because Apache's broker has written the store."""
        self._open = disk.exists(ABORT_PATH)
        """A broker runs on the store, or has crashed there."""
        self._marks = Marks() if self._foreign or checkpoints.marks is None else checkpoints.marks
        self.segments = [int(name) for name in names_in(log) if NAME.match(name)]
        """The log offset at which each segment begins."""
        self._check()
        self._last_segment, self.end = self._find_end()
        """`end` is the log offset after which only zeros follow. It may lie inside a record that is being written."""
        self._last_bytes = self._read_last_bytes()

    def _check(self) -> None:
        """Raise `ConfigError` if a copy of this store would be incomplete or could not be trusted."""
        disk = self._disk
        store = self._store
        if disk.exists(lost_tail.PATH) or disk.exists(dropping.PATH) or self._begins_late():
            raise ConfigError(
                f"{store} cannot be backed up now, because it lacks a part of its log until its broker has copied that part from the "
                "master: back up the master's data directory"
            )
        if self._open and not self._checkpoints.abort_is_ours():
            raise ConfigError(f"Apache's broker runs on {store}, or has crashed there: back up that data directory after a clean stop")
        if not self.segments and (self._marks.flushed or self._topics):
            raise ConfigError(
                f"the data directory has had messages, but {self._log} has no log: "
                "give the commit log's directory (the broker's storePathCommitLog) with --commit-log"
            )

    def _begins_late(self) -> bool:
        """Whether this log lacks older records that its broker group still has. See `lacksFrom` in `group_file`."""
        try:
            start = msgspec.json.decode(read_file(self._disk, group_file.PATH) or b"{}", type=group_file.Known).lacks_from
        except ValueError as error:
            raise StoreMismatch(
                f"{self._store / group_file.PATH} cannot be read ({error}): back up another broker's data directory"
            ) from None
        return start is not None and all(start < base for base in self.segments)

    def _find_end(self) -> tuple[int, int]:
        """Return the log offsets at which the last segment with data begins and at which its data ends. Both are 0 for an empty log."""
        for base in reversed(self.segments):
            with closing(self._disk.open_read(str(self._log / segment_name(base)))) as file:
                # The log reaches at least to the flushed mark, even if its last bytes are zeros. So the search begins there.
                proven = max(0, self._marks.flushed - base)
                if end := last_nonzero(file, proven, file.size) or min(proven, file.size):
                    return base, base + end
        return 0, 0

    def _read_last_bytes(self) -> bytes:
        """Read the page before `end` as it is now. If these bytes have changed since the view was made, the log was truncated."""
        if not (end := self.end - self._last_segment):
            return b""
        with closing(self._disk.open_read(str(self._log / segment_name(self._last_segment)))) as file:
            return bytes(file.read_at(max(0, end - PAGE), min(end, PAGE)))

    def checkpoints(self) -> dict[str, bytes]:
        """Return the content of the copy's checkpoint files, by path. They make recovery read the log from this view's marks on.

        The copy is marked as not closed cleanly. It gets no write limit, because it may reach beyond the present one.
        """
        files = {APACHE_PATH: self._checkpoints.apache.encode().ljust(APACHE_SIZE, b"\0")}
        if not self._foreign:
            files |= {OWN_PATH: replace(self._marks, clean=False, write_limit=0).encode(1).ljust(2 * PAGE, b"\0"), ABORT_PATH: b"0\n"}
        return files

    def deletion_until(self, later: StoreView) -> str | None:
        """Return a reason to copy again if a topic or a consumer group was deleted between this view and `later`, or else None.

        A deletion changes tables and queues, but no record that the log has already.
        """
        return "a topic or a group was deleted" if self._deleted != later._deleted or not self._topics <= later._topics else None

    def change_until(self, later: StoreView) -> str | None:
        """Return a reason to copy again if the store has done more than grow between this view and `later`, or else None.

        Files that were copied in between may then disagree. `deletion_until` covers deleted topics and groups.
        """
        old = self._marks
        new = later._marks
        if old.incarnation != new.incarnation or new.queues < old.queues or (self._foreign and (self._open or later._open)):
            return "the broker has started, or has rebuilt its queues"
        if self._tails != later._tails or new.flushed < old.flushed or self._read_last_bytes() != self._last_bytes:
            return "the log was truncated"
        # Recovery of the copy would dispatch the log from `old.queues` on, but retention has deleted the segment with that offset.
        if self.segments[:1] != later.segments[:1] and min(later.segments, default=0) > old.queues:
            return "retention deleted files before they were copied"
        return None
