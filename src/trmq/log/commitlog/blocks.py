"""`Blocks`: reads the records of a pull from the log, with few system calls.

The messages of several queues alternate in the log, and their consumers read at similar offsets. So other consumers soon need the bytes
between one queue's records. Whole blocks are read, and the latest are cached. Only a truncation and a repair change bytes of the log.
What was read from a file is checked each time, also if it was cached. The newest writes were never on the disk, and need no check.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

from trmq import kernel
from trmq.errors import CorruptRecord, Unreadable
from trmq.host import Buffer, NotInMemory
from trmq.log.base.damage import Damaged
from trmq.log.base.placeholder import GivenUp, placeholders_in
from trmq.log.commitlog.checked import CheckedLog

if TYPE_CHECKING:
    from trmq._kernel import RecentWrites

RECENT_BYTES = 4 << 20
BLOCK_BYTES = 64 * 1024
BLOCKS_MAX = 64
OVERLAP_BYTES = 2 * 1024
"""A block includes this many bytes of the next block, for a record that crosses the border."""
SPARSE_BYTES = 16 * 1024
MANY = 8
"""Blocks are used for at least `MANY` records that are at most `SPARSE_BYTES` apart on average. Others are read one by one."""
NEAR_BYTES = 4 * 1024
"""Records that are this close on average, and span at most a block, are read with one call."""


class Blocks:
    """Two caches of the log's bytes: the blocks that were read last, and the newest writes.

    `read(start, size)` reads from the log. It returns None for a range that the log does not have.
    """

    def __init__(self, read: Callable[[int, int], memoryview | None], checked: CheckedLog, segment_size: int) -> None:
        self._read = read
        self._checked = checked
        self._segment_size = segment_size
        self.recent: RecentWrites | None = None
        """The newest writes, for consumers that keep up and for commits. It exists after `keep_recent_writes`."""
        self._kept: dict[int, memoryview] = {}  # by log offset, most recently used last
        self.last_write: tuple[int, Buffer] = -1, b""
        """The log offset and the bytes of the last write. Replication reads them next."""

    def clear(self) -> None:
        """Call this after a truncation or a repair."""
        self._kept.clear()
        self.last_write = -1, b""
        if self.recent is not None:
            self.recent.clear()

    def keep_recent_writes(self) -> None:
        """Begin to keep the newest writes in `recent`. Does nothing without the kernel.

        A broker that only takes sends never calls this. So its buffers stay in the processor's cache.
        """
        if self.recent is None and kernel.compiled:
            self.recent = kernel.native.RecentWrites(RECENT_BYTES)

    def wrote(self, start: int, data: Buffer) -> None:
        """Note that `data` was written at the log offset `start`."""
        self.last_write = start, data
        if self.recent is not None and type(data) is bytes:
            self.recent.add(start, data)

    def just_written(self, start: int, size: int) -> memoryview | None:
        """These bytes of the log, if they are exactly the last write."""
        at, data = self.last_write
        return memoryview(data) if at == start and len(data) == size else None

    def records(self, starts: Sequence[int], sizes: Sequence[int], total: int, log_end: int, *, merged: bool = True) -> list[memoryview]:
        """Return the records at these log offsets, in order. `total` is the sum of `sizes`.

        With `merged`, neighbours may share one slice. Raises `Damaged`, `GivenUp`, and `CorruptRecord` for an offset where no record is.
        """
        count = len(starts)
        if self.recent is not None and count < MANY:
            recent = [memoryview(one) for start, size in zip(starts, sizes, strict=True) if (one := self.recent.get(start, size))]
            if len(recent) == count:
                return recent
        found = self._from_files(starts, sizes, total, log_end, merged=merged)
        data = b"".join(found)
        if self._checked.are_sound(data, starts, sizes):
            return [memoryview(data)] if merged else found
        self._kept.clear()
        return [self._checked_run(start, size) for start, size in zip(starts, sizes, strict=True)]

    def _checked_run(self, start: int, size: int) -> memoryview:
        """Read adjacent records again, to find out what is wrong with them."""
        self._checked.check(start, start + size)
        found = self._checked.run(start, size)
        if len(found) != size or self._checked.record(start) is None:
            raise CorruptRecord(f"a consume queue entry points to {size} bytes at {start}, which are not a record; run `trmq store check`")
        if placeholders := placeholders_in(found):
            raise GivenUp(start + placeholders[0].start)
        return found

    def _from_files(self, starts: Sequence[int], sizes: Sequence[int], total: int, log_end: int, *, merged: bool) -> list[memoryview]:
        """Read the bytes for `records`, with as few calls as their distances allow."""
        first = starts[0]
        count = len(starts)
        span = starts[-1] + sizes[-1] - first
        # The records are adjacent or close to each other, so one read gets them all.
        if span == total or span <= min(BLOCK_BYTES, count * NEAR_BYTES):
            view = self._try_read(first, span)
            if view is not None:
                if span == total and merged:
                    return [view]
                found = [view[s - first : s - first + n] for s, n in zip(starts, sizes, strict=True)]
                if sum(map(len, found)) == total:  # else a damaged unit points elsewhere
                    return found
        elif count >= MANY and span > count * SPARSE_BYTES:
            cuts = [at for at in range(1, count) if not 0 <= starts[at] - starts[at - 1] - sizes[at - 1] <= SPARSE_BYTES]
            # The records form a few dense groups far from each other, such as batches of one queue with the gaps that a filter leaves. Read
            # each group by itself.
            if 0 < len(cuts) < count // 2:
                runs = [(starts[a:b], sizes[a:b]) for a, b in pairwise([0, *cuts, count])]
                return [view for at, its in runs for view in self._from_files(at, its, sum(its), log_end, merged=merged)]
        return self._scattered(starts, sizes, log_end, in_blocks=count >= MANY and span <= count * SPARSE_BYTES)

    def _scattered(self, starts: Sequence[int], sizes: Sequence[int], log_end: int, *, in_blocks: bool) -> list[memoryview]:
        """Read the records one by one, or with `in_blocks` from cached blocks. A record that no block contains is read alone."""
        found = []
        block_start = block_size = 0
        block = memoryview(b"")
        for start, size in zip(starts, sizes, strict=True):
            at = start - block_start
            try:
                if at + size > block_size and in_blocks:
                    block_start, block = self._block(start, log_end)
                    at = start - block_start
                    block_size = len(block)
                view = block[at:stop] if at >= 0 and (stop := at + size) <= block_size else self._read(start, size)
            # The pull begins again after each load. With one load for each record, 32 records would take 32 loads and 500 reads.
            except NotInMemory as missing:
                missing.ahead = self._after(start, starts, sizes)
                raise
            if view is None:
                raise CorruptRecord(
                    f"a consume queue entry points to {size} bytes at {start} but the log ends at {log_end}; run `trmq store check`"
                )
            found.append(view)
        return found

    def _after(self, phy: int, starts: Sequence[int], sizes: Sequence[int]) -> list[tuple[int, int]]:
        """The records that follow log offset `phy` in its segment, each as its offset in that file and its size."""
        base = phy - phy % self._segment_size
        end = base + self._segment_size
        return [(start - base, size) for start, size in zip(starts, sizes, strict=True) if phy < start < start + size <= end]

    def _block(self, start: int, log_end: int) -> tuple[int, memoryview]:
        """Return the start and the bytes of the block that contains log offset `start`. It is empty if the disk cannot read all of it."""
        at = start - start % self._segment_size % BLOCK_BYTES
        block = self._kept.pop(at, None)
        if block is None:
            size = min(BLOCK_BYTES + OVERLAP_BYTES, self._segment_size - at % self._segment_size)
            block = self._try_read(at, min(size, log_end - at))
            if block is None:
                return start, memoryview(b"")
            # The log's last block still grows, so it must not be cached.
            if len(block) < size:
                return at, block
            if len(self._kept) == BLOCKS_MAX:
                del self._kept[next(iter(self._kept))]
        self._kept[at] = block
        return at, block

    def _try_read(self, start: int, size: int) -> memoryview | None:
        """Read a range with several records.

        None if the disk cannot read all of it: then each is read alone, and only the bad ones fail.
        """
        try:
            return self._read(start, size)
        except (Unreadable, Damaged):
            return None
