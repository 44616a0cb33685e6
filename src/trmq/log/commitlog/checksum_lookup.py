"""Compares records at any place of the log with their saved checksums. `checksums` has the format of the files.

A group names the log offset of its first record only. To find one record's own checksum, a reader would have to walk the whole group. But a
checksum covers the record's log offset, so it is enough that it occurs in the *window* of the file that has the record's group. A window
has about 2,000 words, so a damaged header passes with a chance of about one in two million.

A checksum that its window lacks gets the exact comparison. That tells a damaged record from one in a *gap*: a part of the log without
checksums. Apache's broker, a power cut and a damaged checksum file leave gaps, and the scrubber fills them.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from trmq import kernel
from trmq.common.record import FIXED_SIZE
from trmq.errors import Unreadable
from trmq.host import Disk, File
from trmq.log.commitlog.checksums import Group, checksum_path, group_at, valid_groups
from trmq.log.commitlog.segment import Segment

PAGE_BYTES = 8 << 10
"""A window begins with the first group of a page, and ends before the first group of a later page."""
WINDOWS_MAX = 256
FILES_MAX = 4
GAPS_MAX = 64
WORD = 4
HEADER_BYTES = 16
Read = Callable[[int, int], bytes]
"""Reads this many bytes of the log at this offset, or fewer at the end of its segment."""


class Window(NamedTuple):
    """The bytes of a checksum file from `position` on. They have each checksum that exists for the log offsets [start, end)."""

    start: int
    end: int
    position: int
    words: bytes


def count_among(words: bytes, checks: Sequence[int]) -> int:
    """How many of the first `checks` are among the big-endian `words`, in the same order."""
    if kernel.compiled:
        return kernel.native.count_among(words, checks)
    at = 0
    for count, check in enumerate(checks):
        wanted = check.to_bytes(WORD, "big")
        at = words.find(wanted, at)
        while at > 0 and at % WORD:
            at = words.find(wanted, at + 1)
        if at < 0:
            return count
        at += WORD
    return len(checks)


class ChecksumReader:
    """Reads the checksum file of one segment. It passes over damaged groups."""

    def __init__(self, file: File, segment: Segment) -> None:
        self.file = file
        self._segment = segment
        self._first_groups: dict[int, tuple[int, int]] = {}  # page -> position and start of the first group from that page on
        high_words = {re.escape((phy >> 32).to_bytes(WORD, "big")) for phy in (segment.base, segment.end - 1)}
        self._header = re.compile(rb"(?=(?:%b)....(?!\0{4})\0[\0-\x10])" % b"|".join(sorted(high_words)), re.DOTALL)
        """Matches where a header may begin: a start in this segment, and a possible count."""

    def window(self, phy: int, log_end: int) -> Window:
        """Read the window of log offset `phy`."""
        size = self.file.size
        end = min(self._segment.end, log_end)

        def first_group(page: int) -> tuple[int, int]:
            """The position and the start of the first group from this page on, or else the ends of file and log."""
            if page not in self._first_groups:
                if (group := next(self.groups(page * PAGE_BYTES, size), None)) is None:
                    return size, max(end, phy + 1)
                self._first_groups[page] = group[:2]
            return self._first_groups[page]

        later_page = bisect_right(range(-(-size // PAGE_BYTES)), phy, key=lambda page: first_group(page)[1])
        position, start = first_group(later_page - 1) if later_page else (0, self._segment.base)
        stop, later_start = first_group(later_page)
        words = bytes(self.file.read_at(position, stop - position)) if stop > position else b""
        return Window(start, max(min(end, later_start), phy + 1), position, words)

    def groups(self, position: int, stop: int) -> Iterator[Group]:
        """Yield the valid groups that begin in [position, stop) of the file."""
        size = self.file.size
        for low in range(position, stop, PAGE_BYTES):
            page = bytes(self.file.read_at(low, PAGE_BYTES + HEADER_BYTES))
            for match in self._header.finditer(page) if any(page) else ():
                at = low + match.start()
                is_candidate = not at % WORD and at < min(stop, low + PAGE_BYTES)
                if is_candidate and (group := group_at(self.file, size, at)) and self._segment.base <= group[1] < self._segment.end:
                    yield group


class ChecksumLookup:
    """The saved checksums of one log, with a cache of windows. Call `forget` when a checksum file loses or replaces any content."""

    def __init__(self, disk: Disk, segment_at: Callable[[int], Segment | None], log_end: Callable[[], int]) -> None:
        self._disk = disk
        self._segment_at = segment_at
        self._log_end = log_end
        self._readers: dict[int, ChecksumReader] = {}  # by the segment's base, in the order of their opening
        self._windows: dict[int, Window] = {}  # by start, in the order of their reading
        self._starts: list[int] = []  # the keys of `_windows`, sorted
        self._gaps = deque[range](maxlen=GAPS_MAX)

    def forget(self, base: int) -> None:
        """Close the checksum file of the segment at `base`, and drop the caches. Other files stay open, as descriptors may be short."""
        if (reader := self._readers.pop(base, None)) is not None:
            reader.file.close()
        self._windows.clear()
        self._starts.clear()
        self._gaps.clear()

    def close(self) -> None:
        for base in list(self._readers):
            self.forget(base)

    def has_record_at(self, phy: int, read: Read) -> bool:
        """Whether a checksum is saved for a record at this log offset."""
        return isinstance(self._saved(phy, read), int)

    def count_sound(self, starts: Sequence[int], checks: Sequence[int], read: Read, *, strictly: bool = False) -> int:
        """How many of the first records agree with the saved checksums. `starts` has their log offsets, in ascending order.

        A record without a saved checksum agrees, unless `strictly`. That also ignores the words of a damaged group.
        """
        done = 0
        while done < len(starts):
            window = self.window(starts[done])
            stop = bisect_left(starts, window.end, done + 1)
            done += count_among(valid_groups(window.words) if strictly else window.words, checks[done:stop])
            if done == stop:
                continue
            saved = self._saved(starts[done], read)
            if isinstance(saved, range) and not strictly:
                done = bisect_left(starts, saved.stop, done + 1)
            elif saved == checks[done]:
                done += 1
            else:
                break
        return done

    def groups_over(self, start: int, end: int) -> list[Group]:
        """The groups that may have the checksum of a record in [start, end). That range lies in one segment."""
        window = self._read_window(start)
        if (reader := self._reader(start)) is None:
            return []
        found: list[Group] = []
        for group in reader.groups(window.position, reader.file.size):
            if group[1] >= end:
                break
            if group[1] <= start:
                found.clear()
            found.append(group)
        return found

    def start_after(self, group: Group) -> int | None:
        """The log offset at which the next group of the same segment begins, if there is one."""
        reader = self._reader(group[1])
        later = None if reader is None else next(reader.groups(group[0] + WORD, reader.file.size), None)
        return None if later is None else later[1]

    def window(self, phy: int) -> Window:
        """The window of log offset `phy`, from the cache if possible."""
        number = bisect_right(self._starts, phy) - 1
        if number >= 0 and phy < (window := self._windows[self._starts[number]]).end:
            return window
        return self._read_window(phy)

    def _read_window(self, phy: int) -> Window:
        """Read the window of log offset `phy` from its file, and cache it."""
        segment = self._segment_at(phy)
        assert segment is not None
        window = Window(segment.base, min(segment.end, self._log_end()), 0, b"")
        with suppress(Unreadable):  # the records are checked by their own fields
            if (reader := self._reader(phy)) is not None:
                window = reader.window(phy, self._log_end())
        if window.start not in self._windows:
            if len(self._windows) == WINDOWS_MAX:
                oldest = next(iter(self._windows))
                del self._windows[oldest]
                self._starts.remove(oldest)
            self._starts.insert(bisect_left(self._starts, window.start), window.start)
        self._windows[window.start] = window
        return window

    def _reader(self, phy: int) -> ChecksumReader | None:
        """The reader for the segment of `phy`. None if that has no checksum file."""
        segment = self._segment_at(phy)
        assert segment is not None
        if segment.base not in self._readers:
            path = checksum_path(segment.base)
            if not self._disk.exists(path):
                return None
            if len(self._readers) == FILES_MAX:
                self._readers.pop(next(iter(self._readers))).file.close()
            self._readers[segment.base] = ChecksumReader(self._disk.open_read(path), segment)
        return self._readers[segment.base]

    def _saved(self, phy: int, read: Read) -> int | range | None:
        """The saved checksum of the record at `phy`, or the gap in which it lies. None if its group has no record at that offset."""
        if (known := next((gap for gap in self._gaps if phy in gap), None)) is not None:
            return known
        window = self._read_window(phy)
        own: Group | None = None
        gap_end = window.end
        reader = self._reader(phy) if window.words else None
        for group in reader.groups(window.position, window.position + len(window.words)) if reader else ():
            if group[1] > phy:
                gap_end = group[1]
                break
            own = group
        at = window.start
        if own is not None:
            _, at, checks = own
            for check, size in zip(checks, _sizes(read, at), strict=False):
                if at >= phy or size < FIXED_SIZE:
                    return check if at == phy else None
                at += size
        if at > phy:
            return None
        self._gaps.append(range(at, gap_end))
        return self._gaps[-1]


def _sizes(read: Read, phy: int) -> Iterator[int]:
    """Yield the size fields of the records from log offset `phy` on, without an end. Beyond the segment they are 0."""
    block = b""
    block_start = phy
    while True:
        if phy + WORD > block_start + len(block):
            block = read(phy, 8 * PAGE_BYTES)
            block_start = phy
        size = int.from_bytes(block[phy - block_start : phy - block_start + WORD], "big")
        yield size
        phy += size
