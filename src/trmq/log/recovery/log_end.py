"""The last step of recovery: makes the log's end final (ref:store#S6, ref:store#S15)."""

from __future__ import annotations

from collections.abc import Iterable

from trmq.host import File
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.checksums import ChecksumFile, files_of
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.scan import Scan
from trmq.log.commitlog.segment import BLANK, zero_again, zero_out
from trmq.log.durability.checkpoint import Marks

_COPY_BYTES = 4 << 20


class LogEnd:
    """Removes all bytes after the log's end, and writes the part again that the marks do not prove durable.

    It syncs nothing itself: the caller syncs `files`, then `folders`. A `foreign` store has no valid marks (see `Checkpoints.foreign`).
    """

    def __init__(self, log: CommitLog, marks: Marks, *, foreign: bool) -> None:
        self.log = log
        self.disk = log.disk
        self.marks = marks
        self.foreign = foreign
        self.files: dict[str, File] = {}
        self.folders: dict[str, None] = {}
        self.has_cut_bytes = False
        """Whether anything but zeros has followed the log's end, or a checksum has named a record there."""

    def make_final(self, scan: Scan, rewrite_from: int | None) -> None:
        """End the log where `scan` ended, and write it again from the log offset `rewrite_from`. That is None after a clean stop."""
        log = self.log
        position = None
        log.open.durable = 0  # segments that are opened from here on wait for a sync
        if rewrite_from is not None and log.segments:
            self.has_cut_bytes = scan.lacks_next
            self.drop_after(scan.end)
            position = self.cut_checksums(scan)
            self.folders[log.folder] = None  # a killed broker may have created files without syncing their names
            if self.disk.is_folder(CHECKSUM_FOLDER):  # or removed checksum files, which would come back and contradict new records
                self.folders[CHECKSUM_FOLDER] = None
            self.rewrite(max(rewrite_from, log.min_phy), scan.end)
            self.touch(files_of(self.disk, [segment.base for segment in log.segments if segment.end > rewrite_from]))
        self.forget_checksums(log.segments[-1].end if log.segments else 0)  # old checksums would contradict a slave's new records
        log.start_at(scan.end, position)
        self.touch(segment.file for segment in log.take_dirty())

    def touch(self, files: Iterable[File]) -> None:
        """Add these files to those that the caller must sync."""
        for file in files:
            self.files[file.path] = file

    def drop_after(self, end: int) -> None:
        """Remove all bytes after `end`, so that they are never read as records again."""
        log = self.log
        while len(log.segments) > 1 and log.segments[-1].base >= end and log.segments[-2].end >= end:
            segment = log.segments.pop()
            self.has_cut_bytes = self.has_cut_bytes or any(self.disk.head(segment.path, BLANK.size))
            segment.close()
            self.disk.remove(segment.path)
            self.folders[log.folder] = None
        last = log.segments[-1]
        start = max(0, end - last.base)
        # Nothing was written beyond the saved write limit. Without a limit, stale bytes may be anywhere in the segment.
        stop = min(last.size, max(0, self.marks.write_limit - last.base)) if self.marks.write_limit else last.size
        self.has_cut_bytes = zero_out(last.file, start, stop) or self.has_cut_bytes
        surely = min(stop, start + _COPY_BYTES)
        # After a refused put or a failed sync, bytes may read as zero only in the page cache. Write them again, so that the sync covers
        # them.
        if surely > start:
            zero_again(last.file, start, surely)
        self.touch([last.file])

    def rewrite(self, start: int, end: int) -> None:
        """Read [start, end) and write it again, so that the next sync covers it even if an earlier sync failed."""
        at = start
        while at < end:
            segment = self.log.segment_at(at)
            assert segment is not None
            stop = min(at + _COPY_BYTES, end, segment.end)
            segment.file.write_at(at - segment.base, bytes(segment.file.read_at(at - segment.base, stop - at)))
            self.touch([segment.file])
            at = stop

    def forget_checksums(self, start: int) -> None:
        """Remove the checksum files of all segments that end after `start`, also of missing segments."""
        for name in self.disk.names(CHECKSUM_FOLDER):
            if name.isdecimal() and int(name) + self.log.segment_size > start:
                self.disk.remove(f"{CHECKSUM_FOLDER}/{name}")
                self.folders[CHECKSUM_FOLDER] = None

    def cut_checksums(self, scan: Scan) -> int | None:
        """Truncate the last checksum file after the valid records. Returns the position of the next group."""
        segment = self.log.segment_at(scan.end)
        if segment is None:
            return None
        file = ChecksumFile(self.disk, segment.base)
        if segment.base == scan.end:
            file.cut(0)
        elif not self.foreign:
            file.cut(scan.group_position)
            if scan.group_kept:
                file.append(scan.group_start, scan.group_kept)
        if file.stale:
            self.touch([file.file])  # removed checksums must not come back and contradict new records
        else:
            file.close()
        return file.position
