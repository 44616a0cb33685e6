"""The commit log: records gathered in memory, written with one call per touched segment, read back as views.

**Gather, then commit.** `place(size)` returns the log offset of the next record, in the next segment if necessary. The caller encodes the
record, adds the pieces to `parts` and its checksum to `checks`, and moves `next_phy` to its end. The gathered records are a *group*.
`commit` joins and writes the pieces. Until then `rollback` can drop them. A failed write may leave whole records after `max_phy`. They are
overwritten with zeros, at once or before the next write, so that recovery never finds a refused record.

**Writes use `write_at`, never a mapping**, because a full disk must raise an exception. Reads return views.

**The next segment** is created under its final name, sparse and with its full size. So a small store takes little space, and a full disk
shows at a write. `new_names` is true until the folder is synced. A flush syncs the folder before any record in a new segment counts as
durable. A *blank* marks the unused rest of the previous segment.

All offsets are log offsets, in bytes; ends are exclusive. Source: `CommitLog#asyncPutMessage`, `DefaultAppendMessageCallback#doAppend`;
ref:store#1.1. Upholds P-LOG-1, P-LOG-2, P-LOG-5, P-LOG-6.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple, NoReturn

from trmq.common.record import BLANK_SIZE_MIN
from trmq.errors import DiskFailed, DiskFull, MessageIllegal, Unreadable
from trmq.host import Disk, File, WouldBlock, Write
from trmq.log.base.retention import too_small
from trmq.log.commitlog.blocks import Blocks
from trmq.log.commitlog.checked import CheckedLog
from trmq.log.commitlog.checksums import ChecksumFile, KeptChecksums, checksum_path, encode_group
from trmq.log.commitlog.segment import OpenSegments, Segment, blank, removed_meanwhile, zero_again, zero_out
from trmq.log.commitlog.walk import checksums_of

ZEROED_AT_ONCE = 4 << 20
"""Bytes that one step of a truncation overwrites with zeros."""
HELD_BYTES_MAX = 512 << 10
"""This many bytes may be gathered during a blocked write. Further appends must wait."""


class Chunk(NamedTuple):
    """Consecutive bytes to write to one segment, from `start` on."""

    segment: Segment
    start: int
    parts: list[bytes | bytearray | memoryview]
    checks: list[int]


class CommitLog:
    """The segments of one log and the group of records that is being written.

    The records in [min_phy, max_phy) are written and can be read, but need not be durable yet. Those in [max_phy, next_phy) are gathered,
    or are part of a blocked write. The segments are in order and have no gap. At most one write of records is blocked.

    A group and its checksums are written, held or taken back together, and every send runs this path.
    """

    def __init__(self, disk: Disk, folder: str, segment_size: int, segments: list[Segment]) -> None:
        self.disk = disk
        self.folder = folder
        self.segment_size = segment_size
        self.segments = segments
        self.min_phy = segments[0].base if segments else 0
        self.max_phy = self.min_phy
        self.checked = CheckedLog(self)
        self.damage = self.checked.damage
        self.blocks = Blocks(self.read, self.checked, segment_size)
        self.shrinks = 0
        """Counts the steps of truncations, so that a task can tell whether the bytes that it knows may have been replaced."""
        for segment in segments:
            segment.if_missing = self._missing
        self.new_names = False
        self.open = OpenSegments(disk, segments)
        self.write_limit = 1 << 62
        """The checkpoint promises recovery that no byte is written at or above this offset. `MarkKeeper` keeps it ahead of `max_phy`."""
        self.checksums: ChecksumFile | None = None
        """The checksum file that takes the next checksums. It is replaced when they belong to another segment."""
        self.blocked: WouldBlock | None = None
        """The write of a group that the operating system is delaying."""
        self.failed = False
        """A write failed. Only the next start can find out what the files contain."""
        self._blocked_end = 0  # the log offset at which the blocked group ends
        self._growing: tuple[ChecksumFile | None, int] = None, 0  # a checksum file, and the bytes that the running write adds to it
        self._partial_end: int | None = None  # an unfinished or failed write may have left bytes in [max_phy, _partial_end)
        self._checks_before: tuple[int, int] | None = None  # base and position of the checksum file before the last commit
        self._checks_begun = False  # checksums may be written for records that are not in the log
        self._stale_checks: list[File] = []  # checksum files out of use, which the next flush syncs and closes
        self._unsynced_checks: set[int] = set()  # the bases of the checksum files that were left since the last checkpoint
        self._chunks: list[Chunk] = []  # the gathered records of the segments before `_segment`
        self.parts: list[bytes | bytearray | memoryview] = []
        self.checks: list[int] = []
        self._segment: Segment | None = None  # the segment of `next_phy`
        self._start = self.next_phy = self.max_phy
        self.room = 0
        """The log offset up to which records fit without a call of `_roll`.

        It leaves space for the segment's blank. It is lower during a blocked write, and -1 if the next record needs a new segment.
        """

    def start_at(self, max_phy: int, checksum_position: int | None = None) -> None:
        """Let the log end at `max_phy`, as recovery or a truncation has decided.

        The next checksums go to `checksum_position` of that segment's checksum file. None means the file's end.
        """
        self.max_phy = max_phy
        self.rollback()
        if self._segment is not None:
            self.checksums = ChecksumFile(self.disk, self._segment.base, checksum_position)

    # --- writing

    def place(self, size: int) -> int:
        """Return the log offset for a record of `size` bytes, in the next segment if necessary.

        The offset is taken only when the caller moves `next_phy`, so a failed encoding leaves no gap. Raises `MessageIllegal` if no segment
        can hold the record, `DiskFull`, or `WouldBlock` during an earlier write.
        """
        phy = self.next_phy
        return phy if phy + size <= self.room else self._roll(size)

    def place_raw(self, data: memoryview) -> list[int]:
        """Gather whole, checked records and blanks of another log, from `next_phy` on, and return the checksums of the records.

        Raises `DiskFull` if a segment cannot be created. The bytes before that segment stay gathered.
        """
        if self.next_phy + len(data) <= self.room:
            return self._gather_raw(data)
        checks: list[int] = []
        at = 0
        while at < len(data):
            segment = self.segment_at(self.next_phy) or self._new_segment(self.next_phy)
            if segment is not self._segment:
                if self._segment is not None:
                    self._close_chunk(self._segment)
                self._enter(segment, self.next_phy)
            part = data[at : at + segment.end - self.next_phy]
            checks += self._gather_raw(part)
            at += len(part)
        return checks

    def _gather_raw(self, data: memoryview) -> list[int]:
        """Do `place_raw` for bytes that fit into the present segment."""
        assert self._segment is not None
        checks = checksums_of(data.tobytes(), self.next_phy, self._segment.end)
        self.parts.append(data)
        self.checks += checks
        self.next_phy += len(data)
        return checks

    def begin_at(self, base: int) -> None:
        """Let an empty log begin at `base`, and remove its unused segment. A new slave does this to skip its master's older log.

        `write_limit` moves along without a checkpoint. That is safe: until a checkpoint says that the log begins here, the next start
        removes the new segments whole.
        """
        assert self.min_phy == self.max_phy
        assert base % self.segment_size == 0
        while self.segments:
            segment = self.segments.pop()
            segment.close()
            self.disk.remove(segment.path)
            self.new_names = True
        self.write_limit += base - self.max_phy
        self.min_phy = self.max_phy = base
        self.rollback()

    def must_fit(self, size: int) -> None:
        """Raises `MessageIllegal` if no segment can hold a record or batch of `size` bytes."""
        if size + BLANK_SIZE_MIN > self.segment_size:
            raise MessageIllegal(
                f"a record or batch of {size} bytes does not fit a segment of {self.segment_size} bytes (mappedFileSizeCommitLog); "
                "send less at once"
            )

    def _roll(self, size: int) -> int:
        """Close the present segment with a blank, and go on in the next one. Returns its base, where the record of `size` bytes goes."""
        self.must_fit(size)
        # During a blocked write, the segment is full or `HELD_BYTES_MAX` are gathered. The caller must wait. This also holds if the write
        # has ended, because `commit` must read its result first.
        if self.blocked is not None:
            raise self.blocked
        segment = self._segment
        base = self.next_phy if segment is None else segment.end
        following = self.segment_at(base) or self._new_segment(base)
        if segment is not None:
            if remaining := segment.end - self.next_phy:
                self.parts.append(blank(remaining))
            self._close_chunk(segment)
        self._enter(following, base)
        return base

    def _enter(self, segment: Segment, at: int) -> None:
        """Begin to gather records in `segment`, from log offset `at` on."""
        self._segment = segment
        self._start = self.next_phy = at
        self.room = segment.end - BLANK_SIZE_MIN
        self.parts = []
        self.checks = []

    def _close_chunk(self, segment: Segment) -> None:
        """Keep the records that were gathered in `segment` as a chunk, for the next commit."""
        if self.parts:
            self._chunks.append(Chunk(segment, self._start, self.parts, self.checks))

    def _new_segment(self, base: int) -> Segment:
        """Make the next segment. Raises `DiskFull`."""
        segment = Segment(self.disk, self.folder, base, self.segment_size)
        segment.on_open = self.open.add
        segment.if_missing = self._missing
        segment.make()
        self.new_names = True
        self.segments.append(segment)
        if len(self.segments) == 1:
            self.min_phy = base
        return segment

    def commit(self) -> int:
        """Write the gathered records and return the new `max_phy`. Raises `DiskFull` (nothing was added), `DiskFailed` or `WouldBlock`.
        After `WouldBlock`, wait and call again to get the result of the same group. The next group can be gathered meanwhile."""
        if self.blocked is not None:
            return self._settle()
        end = self.next_phy
        segment = self._segment
        if end == self.max_phy:
            return end
        assert segment is not None
        try:
            # An earlier commit was refused, and the disk was too full to undo its records or its checksums at once.
            if self._partial_end is not None:
                self._zero_partial_write(self._partial_end)
            if self._checks_begun:
                self._forget_checks()
            # No checkpoint has raised the limit in time. Recovery would not clear the bytes above it.
            if end > self.write_limit:
                raise DiskFull(
                    "the write is refused: the disk is too far behind the writes, or has no room for the checkpoint file; send again later"
                )
            if self._chunks:
                self._close_chunk(segment)
                self._write_in_turn()
            else:
                self._write(segment)
        except DiskFull as error:
            self._refuse(error)
        except WouldBlock as blocked:
            self._hold(blocked, segment)
            raise
        except DiskFailed:
            self.failed = True
            raise
        self._end_at(end)
        self._chunks.clear()
        self.parts = []
        self.checks = []
        self._start = end
        return end

    def _write(self, segment: Segment) -> None:
        """Write a group that lies in one segment. A record's checksum is written before the record."""
        start = self._start
        checks = self.checks
        checksums = self.checksums
        writes: list[Write] = []
        if checks:
            self._begin_checks()
            if checksums is None or checksums.base != segment.base:
                checksums = self._checksums_of(segment, 0 if start == segment.base else None)
            group = encode_group(start, checks)
            writes.append((checksums.file, checksums.position, group))
            self._growing = checksums, len(group)
        data = b"".join(self.parts) if len(self.parts) > 1 else self.parts[0]
        writes.append((segment.file, start - segment.base, data))
        self._partial_end = start + len(data)  # from now on the file may hold a part of the data
        segment.dirty = True
        self.disk.write(writes)
        self.blocks.wrote(start, data)

    def _write_in_turn(self) -> None:
        """Write a group that reaches into the next segment. This may block on the disk, as creating a segment does."""
        self._begin_checks()
        for chunk in self._chunks:
            if chunk.checks:
                self._checksums_of(chunk.segment, 0 if chunk.start == chunk.segment.base else None).append(chunk.start, chunk.checks)
        for chunk in self._chunks:
            data = b"".join(chunk.parts)
            self._partial_end = chunk.start + len(data)
            chunk.segment.dirty = True
            chunk.segment.file.write_at(chunk.start - chunk.segment.base, data)

    def _end_at(self, end: int) -> None:
        """Note that the write has succeeded, so that the log ends at `end`."""
        checksums, grown = self._growing
        if checksums is not None:
            checksums.position += grown
        self._growing = None, 0
        self._partial_end = None
        self._checks_begun = False
        self.max_phy = end

    def _refuse(self, error: DiskFull) -> NoReturn:
        """Drop all gathered records, undo their writes and raise the error."""
        self._growing = None, 0
        self.rollback()
        with suppress(DiskFull):  # tried again before the next write, whose records they would contradict
            self._forget_checks()
        self._try_zero_partial_write()
        hint = too_small(self.disk.space(self.folder)[0], self.segment_size)
        if not hint:
            raise error
        raise DiskFull(f"{error}; {hint}") from error

    def _hold(self, blocked: WouldBlock, segment: Segment) -> None:
        """Note that the operating system delays this group's write, and begin to gather the next group."""
        self.blocked = blocked
        self._blocked_end = self.next_phy
        self._blocked_segment = segment
        self.parts = []
        self.checks = []
        self._start = self.next_phy
        self.room = min(self.room, self.next_phy + HELD_BYTES_MAX)

    def _settle(self) -> int:
        """Finish the blocked group. Raises `WouldBlock` while its write is running."""
        assert self.blocked is not None
        if not self.blocked.done:
            raise self.blocked
        error = self.blocked.error
        self.blocked = None
        # A flush may have synced the segment while the write was blocked. That sync need not cover these records.
        self._blocked_segment.dirty = True
        if isinstance(error, DiskFull):
            self._refuse(error)
        if error is not None:
            self.failed = True
            raise error
        self._end_at(self._blocked_end)
        # Lift the limit that `_hold` has set.
        if self._segment is not None and self.room >= 0:
            self.room = self._segment.end - BLANK_SIZE_MIN
        return self.max_phy

    def _begin_checks(self) -> None:
        """Note where the checksums end before this commit, so that `_forget_checks` can return there."""
        self._checks_before = None if self.checksums is None else (self.checksums.base, self.checksums.position)
        self._checks_begun = True

    def _checksums_of(self, segment: Segment, position: int | None) -> ChecksumFile:
        """Return the checksum file of `segment`, and make it the present one.

        If another file was in use, the returned one is truncated at `position`. None keeps all its content.
        """
        checksums = self.checksums
        if checksums is None or checksums.base != segment.base:
            if checksums is not None:
                self._leave(checksums)
            checksums = self.checksums = ChecksumFile(self.disk, segment.base, position)
            checksums.cut(checksums.position)
        return checksums

    def _forget_checks(self) -> None:
        """Remove the checksums of a failed commit. Any that remain are overwritten when the next segment begins."""
        if self._checks_begun and (checksums := self.checksums) is not None:
            base, position = self._checks_before or (checksums.base, 0)
            # The failed commit had gone on to another segment's checksum file. Empty that file, and return to the earlier one.
            if checksums.base != base:
                checksums.cut(0)
                self._leave(checksums)
                self.checksums = checksums = ChecksumFile(self.disk, base, position)
            checksums.cut(position)
            self.checked.saved.forget(base)
        self._checks_begun = False

    def _leave(self, checksums: ChecksumFile) -> None:
        """Stop using a checksum file. If it needs a sync, or a flush may be using it, the next flush closes it."""
        self._unsynced_checks.add(checksums.base)
        if checksums.stale or checksums.lent:
            self._stale_checks.append(checksums.file)
        else:
            checksums.close()

    def take_stale_checks(self) -> tuple[list[File], list[File]]:
        """Give a flush the truncated checksum files, which need a sync before new records count as durable.

        The first list has the file that is still in use. The files of the second list are out of use: close them after the sync.
        """
        left = self._stale_checks
        self._stale_checks = []
        checksums = self.checksums
        if checksums is None or not checksums.stale:
            return [], left
        checksums.stale = False
        checksums.lent = True
        return [checksums.file], left

    def unsynced_checks(self) -> list[int]:
        """The bases of the segments whose checksum files a checkpoint must sync."""
        return sorted(self._unsynced_checks | ({self.checksums.base} if self.checksums is not None else set()))

    def checks_syncing(self, base: int) -> None:
        """Note that a sync of this segment's checksum file begins."""
        self._unsynced_checks.discard(base)

    @property
    def is_between_writes(self) -> bool:
        """Whether the checksum files have exactly the checksums of the records below `max_phy`, as far as they have any."""
        return self.blocked is None and not self._checks_begun

    def checksums_replaced(self, base: int) -> None:
        """Go on with a new checksum file of the segment at `base`. It ends with the last record, and the log `is_between_writes`."""
        self.checked.saved.forget(base)
        self._unsynced_checks.add(base)
        if self.checksums is not None and self.checksums.base == base:
            self._leave(self.checksums)
            self.checksums = ChecksumFile(self.disk, base)

    def rollback(self) -> None:
        """Drop the records gathered since the last commit, except a blocked group. A segment created for them stays, empty."""
        end = self.max_phy if self.blocked is None else self._blocked_end
        segment = self.segment_at(end)
        self._chunks.clear()
        if segment is not None:
            self._enter(segment, end)
        else:  # exactly at the end of the last segment, or no segment at all: the next record makes one
            self._segment = self.segment_at(end - 1) if end > self.min_phy else None
            self._start = self.next_phy = end
            self.room = -1
            self.parts = []
            self.checks = []

    def _try_zero_partial_write(self) -> None:
        """Zero the bytes of a failed write, unless the disk is too full even for that."""
        try:
            if self._partial_end is not None:
                self._zero_partial_write(self._partial_end)
        except DiskFull:
            pass  # tried again before the next write; only a crash in between could show refused records

    def _zero_partial_write(self, end: int) -> None:
        """Zero the bytes in [max_phy, end). A failed write has left them, or a truncation drops them."""
        at = self.max_phy
        while at < end:
            segment = self.segment_at(at)
            if segment is None:
                break
            stop = min(end, segment.end)
            try:
                zero_out(segment.file, at - segment.base, stop - segment.base)
            except Unreadable:
                # `zero_out` reads first, to write only what is necessary. `zero_again` needs no read.
                zero_again(segment.file, at - segment.base, stop - segment.base)
            segment.dirty = True
            at = stop
        self._partial_end = None

    # --- reading

    def segment_at(self, phy: int) -> Segment | None:
        """The segment that contains log offset `phy`, or None. The offset may be beyond `max_phy`."""
        if not self.segments:
            return None
        if (last := self.segments[-1]).base <= phy < last.end:
            return last
        index = (phy - self.segments[0].base) // self.segment_size
        return self.segments[index] if 0 <= index < len(self.segments) else None

    def read(self, phy: int, size: int) -> memoryview | None:
        """The `size` bytes from `phy`, or None unless all of them are in one segment and between `min_phy` and `max_phy`.

        The bytes are not checked: `checked` reads records. Raises `Damaged` if the file has lost them.
        """
        if phy < self.min_phy or phy + size > self.max_phy or size <= 0:
            return None
        segment = self.segment_at(phy)
        if segment is None or phy + size > segment.end:
            return None
        view = segment.file.read_at(phy - segment.base, size)
        if len(view) != size:
            raise self.damage.error(phy + len(view))
        return view

    def _missing(self, segment: Segment) -> Exception:
        """The error for a segment without a file. That is damage, unless retention or a truncation has removed the segment."""
        if self.segment_at(segment.base) is segment and segment.base < self.max_phy:
            return self.damage.error(segment.base)
        return removed_meanwhile(segment)

    # --- upkeep

    @property
    def unsynced(self) -> bool:
        """Whether anything was written since the last sync began. Undoing a refused put counts as a write."""
        stale = bool(self._stale_checks) or (self.checksums is not None and self.checksums.stale)
        return stale or any(segment.dirty for segment in self.segments)

    def take_dirty(self) -> list[Segment]:
        """Return the segments with unsynced writes, in order, and mark them as synced. That is safe because a failed sync is fatal."""
        dirty = [segment for segment in self.segments if segment.dirty]
        for segment in dirty:
            segment.dirty = False
        return dirty

    def shrink(self, at: int) -> bool:
        """Do one short step of a truncation at `at`: remove the last segment, or zero the last `ZEROED_AT_ONCE` bytes.

        Returns whether to call again. `truncate` must follow.
        """
        self.shrinks += 1
        self.damage.keep_between(self.min_phy, at)
        if self._partial_end is not None:
            self._zero_partial_write(self._partial_end)
        last = self.segments[-1]
        if len(self.segments) > 1 and last.base >= at:
            self._remove(self.segments.pop())
            self.max_phy = min(self.max_phy, last.base)
            self.new_names = True
            return True
        end = self.max_phy
        self.max_phy = max(at, self.max_phy - ZEROED_AT_ONCE)
        self._zero_partial_write(end)
        return self.max_phy > at

    def truncate(self, at: int, kept: KeptChecksums) -> None:
        """End the log and its checksums at `at`. The caller syncs the files and both folders."""
        assert self.min_phy <= at <= self.max_phy
        while self.shrink(at):
            pass
        self.blocks.clear()
        self.checked.saved.forget(self.segments[-1].base)
        self.segments[-1].begun_ms = None
        if self.checksums is not None:
            self._leave(self.checksums)
        self.checksums = None
        self._checks_begun = False
        self.start_at(at, kept.position if self.segment_at(at) else None)
        if self.segment_at(at):
            self._checksums_of(self.segments[-1], kept.position).keep(kept)

    def _remove(self, segment: Segment) -> None:
        """Remove a segment's files. The checksums go first, because a start takes them as the sign of a segment that has vanished."""
        segment.close()
        self.checked.saved.forget(segment.base)
        self._unsynced_checks.discard(segment.base)
        self.disk.remove(checksum_path(segment.base))
        self.disk.remove(segment.path)

    def drop_first(self) -> Segment:
        """Remove the oldest segment. The last segment is never removed."""
        assert len(self.segments) > 1
        segment = self.segments.pop(0)
        self.min_phy = self.segments[0].base
        self._remove(segment)
        self.damage.keep_between(self.min_phy, self.max_phy)
        return segment

    def close(self) -> None:
        self.checked.saved.close()
        for segment in self.segments:
            segment.close()
        for file in self._stale_checks:
            file.close()
        if self.checksums is not None:
            self.checksums.close()
