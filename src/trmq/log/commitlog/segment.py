"""One file of the commit log, and the rules for a folder of them.

**Shape.** A segment is `segment_size` bytes long; its name is the 20-digit decimal of its first log offset. It is filled from byte 0
with whole records and, when the next record and 8 more bytes no longer fit, closed with a blank (remaining size 4 bytes, magic 4 bytes);
what follows the blank is unspecified. No record crosses the border between two segments (P-LOG-1, P-LOG-2).

Apache's broker refuses a folder with a file of another length (ref:store#S1), except an empty last file. A segment is created under its
final name and then extended. A kill in between leaves an empty file, which both brokers remove at their next start. After a power cut
before the first flush, the last file may have any length. None of its records counted as durable.

Source: `MappedFileQueue#doLoad`, `UtilAll#offset2FileName`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable
from contextlib import closing, suppress

from trmq.common.record import MAGIC_BLANK
from trmq.common.remedies import COPY_OR_GIVE_UP, NEW_COPY
from trmq.errors import CorruptRecord, DiskFull, StoreMismatch, Unreadable
from trmq.host import Disk, File

NAME = re.compile(r"\d{20}\Z")
BLANK = struct.Struct(">II")
PAGE = 4096
OPEN_MAX = 256
"""The limit of open segments. It is exceeded while none of them is durable."""
_ZEROS = bytes(1 << 20)


def segment_name(base: int) -> str:
    return f"{base:020d}"


class Segment:
    """One segment, with the log offsets [base, end). The file is opened when it is first needed."""

    __slots__ = ("_disk", "_file", "base", "begun_ms", "dirty", "end", "if_missing", "on_open", "path", "size")

    def __init__(self, disk: Disk, folder: str, base: int, size: int) -> None:
        self._disk = disk
        self._file: File | None = None
        self.base = base
        self.size = size
        self.end = base + size
        self.path = f"{folder}/{segment_name(base)}"
        self.begun_ms: int | None = None
        """When its first record was stored, once that has been read."""
        self.dirty = False
        """Something was written since the last sync began."""
        self.on_open: Callable[[Segment], None] = lambda _segment: None
        self.if_missing: Callable[[Segment], Exception] = removed_meanwhile

    @property
    def file(self) -> File:
        """The segment's file, opened if necessary.

        Raises the error of `if_missing` for a removed file. Opening it would create an empty one.
        """
        if self._file is None:
            if not self._disk.exists(self.path):
                raise self.if_missing(self)
            self._file = self._disk.open(self.path)
            self.on_open(self)
        return self._file

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def make(self) -> None:
        """Create the file and keep it open, so that the next flush cannot run out of descriptors. Raises `DiskFull`."""
        self._disk.remove(self.path)  # an existing file is stale
        self._file = self._disk.open(self.path, self.size)
        self.dirty = True  # its size may not be durable yet
        self.on_open(self)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


def removed_meanwhile(segment: Segment) -> Exception:
    return Unreadable(f"{segment.path} was removed meanwhile")


class OpenSegments:
    """Limits the number of open segments of one log. A log may have more segments than the process has descriptors."""

    def __init__(self, disk: Disk, segments: Iterable[Segment]) -> None:
        self.durable = 0
        """Segments below this log offset need no more syncs and may be closed."""
        self._disk = disk
        self._open: dict[Segment, None] = {}  # in the order in which they were opened
        for segment in segments:
            segment.on_open = self.add

    def add(self, segment: Segment) -> None:
        """Note an opened segment. If too many are open, close the durable one that was opened first."""
        if len(self._open) >= min(OPEN_MAX, self._disk.files_max // 4):
            for other in [other for other in self._open if other.end <= self.durable][:1]:
                other.close()
                del self._open[other]
        self._open[segment] = None


def load_segments(
    disk: Disk, folder: str, segment_size: int, proven: int | None, write_limit: int = 0, short_from: int | None = None
) -> tuple[list[Segment], list[str]]:
    """List the segments of `folder` at a start, and repair what a crash has left.

    Returns the segments in order, and the paths of files that were removed, brought to full size, or may not be durable.

    `proven` is the log offset below which everything is known to be durable. Above it, a power cut may have left files short of their size,
    or missing in the middle. If `proven` is None (unknown), Apache's rule holds: only the last file may be short, and only if there is
    nothing in it. Nothing was written at or above `write_limit` (0: unknown). Without `proven`, the files from log offset
    `short_from` on may be short too.

    Raises `StoreMismatch` for any other length, and `CorruptRecord` for any other hole or for a durable segment that was cut off.
    """
    names = [name for name in disk.names(folder) if NAME.match(name) and not disk.is_folder(f"{folder}/{name}")]
    segments: list[Segment] = []
    changed: list[str] = []
    for name in names:
        segment = Segment(disk, folder, int(name), segment_size)
        last = name == names[-1]
        sized_below = short_from if proven is None and short_from is not None and segment.base >= short_from else proven
        if not (_continues(disk, segments, segment, proven, write_limit) and _repair_size(disk, segment, sized_below, last=last)):
            disk.remove(segment.path)
            changed.append(segment.path)
            continue
        segments.append(segment)
        # This segment may have been created after the last flush, so it may exist without being durable.
        if last if sized_below is None else segment.base >= sized_below:
            segment.dirty = True
            changed.append(segment.path)
    return segments, changed


def _continues(disk: Disk, before: list[Segment], segment: Segment, proven: int | None, write_limit: int) -> bool:
    """Whether `segment` continues the segments `before` it without a gap.

    Returns False if a power cut can have removed the file before it. Then nothing in `segment` was acknowledged as durable, and the caller
    removes it. Raises `CorruptRecord` for any other gap.
    """
    if not before:
        return _may_be_first(segment, proven)
    previous = before[-1]
    path = segment.path
    if segment.base == previous.end:
        return True
    if proven is not None and previous.end >= proven and (not write_limit or segment.base < write_limit or _holds_nothing(disk, path)):
        return False
    folder, _, name = path.rpartition("/")
    raise CorruptRecord(
        f"{folder}: the commit log's files are not consecutive: "
        f"the file after {segment_name(previous.base)} must be {segment_name(previous.end)} but is {name}; {COPY_OR_GIVE_UP}"
    )


def _may_be_first(segment: Segment, proven: int | None) -> bool:
    """Whether the log may begin with `segment`. Raises `CorruptRecord` if it begins above bytes that were proven durable.

    Returns False if `proven` is 0 and the segment does not begin at 0, as after an early crash of a new slave.
    """
    # No power cut removes a file with durable bytes. So this log was copied here, and it may be the only copy: do not remove it.
    if proven and segment.base > proven:
        raise CorruptRecord(
            f"{segment.path} is the first file of the log, but begins after offset {proven}, "
            "which the log had reached when this data directory was last used: "
            f"{NEW_COPY}; if the log was copied from another broker, run `trmq store forget STORE trmq/checkpoint consumequeue`, because "
            "the checkpoint and the consume queues were made for the former log"
        )
    return proven is None or segment.base <= proven


def _repair_size(disk: Disk, segment: Segment, proven: int | None, *, last: bool) -> bool:
    """Check the size of a segment's file, and extend a file that a power cut left short.

    Returns False for an empty last file of another size, which the caller removes. Raises the error of `_wrong_size` for any other size.
    """
    size = disk.size_of(segment.path)
    unproven = proven is not None and segment.base >= proven
    if size == segment.size:
        return True
    if last and (size == 0 or ((unproven or proven is None) and _holds_nothing(disk, segment.path))):
        return False
    if not unproven or size > segment.size:
        raise _wrong_size(segment, size, size_known=bool(proven))
    with closing(disk.open(segment.path)) as file:
        file.truncate(segment.size)
    return True


def _wrong_size(segment: Segment, size: int, *, size_known: bool) -> Exception:
    """The error for a file of `size` bytes. With `size_known`, a checkpoint confirms the configured size, so a short file is damage."""
    if size_known and size < segment.size:
        return CorruptRecord(f"{segment.path} has {size} bytes where segments have {segment.size}: it was cut off; {COPY_OR_GIVE_UP}")
    return StoreMismatch(
        f"{segment.path} has {size} bytes but mappedFileSizeCommitLog is {segment.size}; set mappedFileSizeCommitLog={size} (the size "
        "this data directory was made with), or restore a backup"
    )


def _holds_nothing(disk: Disk, path: str) -> bool:
    with closing(disk.open_read(path)) as file:
        return last_nonzero(file, 0, file.size) is None


def last_nonzero(file: File, start: int, end: int) -> int | None:
    """The position after the last non-zero byte in [start, end), or None. Holes are skipped, because most of a segment may be one."""
    found = None
    end = min(end, file.size)
    at = file.next_data(start)
    while at < end:
        high = min(at + len(_ZEROS), end)
        chunk = bytes(file.read_at(at, high - at))  # views are compared element by element, which takes 40 times as long
        if chunk != _ZEROS[: len(chunk)]:
            found = at + len(chunk.rstrip(b"\0"))
        at = file.next_data(high)
    return found


def zero_out(file: File, start: int, end: int) -> bool:
    """Make the bytes [start, end) zero, and write only up to the last one that is not. Returns True if anything was written."""
    last = last_nonzero(file, start, end)
    if last is None:
        return False
    for low in range(start, last, len(_ZEROS)):
        file.write_at(low, memoryview(_ZEROS)[: min(len(_ZEROS), last - low)])
    return True


def zero_again(file: File, start: int, end: int) -> None:
    """Write zeros into [start, end) even if it reads as zero, so that the next sync covers it. A page that fails for lack of space is a
    hole and is zero on the disk already."""
    try:
        file.write_at(start, bytes(end - start))
        return
    except DiskFull:
        pass
    for at in range(start - start % PAGE, end, PAGE):
        low = max(at, start)
        high = min(at + PAGE, end)
        with suppress(DiskFull):
            file.write_at(low, bytes(high - low))


def blank(remaining: int) -> bytes:
    """The 8 bytes that close a segment with `remaining` bytes left."""
    assert remaining >= BLANK.size
    return BLANK.pack(remaining, MAGIC_BLANK)
