"""`FirstCopies`: an index of the log's last seconds, in which a marked send (`wire.repeat`) looks for its first copy.

It is built on demand, so a broker without marked sends does nothing for it. It has two levels, and each reads a record only once:

1. `cover` reads the heads of the records, and notes their log offsets by born time.
2. `decode` reads the records of one born time, and notes them by a *fingerprint* of their content.

Like the window, it only names candidates. `StoredSends` compares each with the request.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from functools import partial
from itertools import filterfalse, groupby

import attrs
import trio

from trmq.broker.base.reading_rule import must_read
from trmq.common import client_times
from trmq.common.record import FIXED_SIZE, HEADS, SYS_FLAG_AT, store_time
from trmq.host import Address, WouldBlock
from trmq.log import Store
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.results import record_front
from trmq.message import BORN_HOST_V6, KEYS, STORE_HOST_V6, UNIQ_KEY, decode_host
from trmq.runtime.signals import Broadcast

from .log_end import Age, heads, record_at

BLOCK_BYTES = 2 << 20
"""One step reads this much of the log."""
HANDLER_WAIT_S = 1.0
"""The index goes back this much further than a repeat can be old, because that may wait for its handler."""
IDLE_S = client_times.SEND_TIMEOUT_MAX_S
"""The index is freed after a whole period of this length without use."""
DECODED_A_STEP = 400
BYTES_A_STEP = 1 << 20
_HEAD = struct.Struct(">I24xq4xq")
"""Size, log offset and born time."""


def fingerprint(born_ms: int, body_crc: int, unique: str, properties: Mapping[str, str]) -> int:
    return hash((born_ms, body_crc, unique, properties.get(KEYS)))


@attrs.define
class Block:
    """The records that begin in one `BLOCK_BYTES` of the log. All values are log offsets."""

    changed_at: float = 0.0
    store_ms: int | None = None
    """That of the first record whose head was read."""
    undecoded: defaultdict[int, array[int]] = attrs.Factory(lambda: defaultdict(partial(array, "q")))
    """By born time."""
    decoded: dict[int, list[int]] = attrs.Factory(dict)
    """By fingerprint, in order."""
    claimed: dict[Hashable, set[int]] = attrs.Factory(dict)
    """By sender: the records that stand for one of its marked sends already."""
    of_repeats: set[int] = attrs.Factory(set)
    """A repeat has stored these."""
    origins: dict[int, frozenset[int]] = attrs.Factory(dict)
    """For a record of a marked send: the hashes of its origins. Its born host names only the last connection."""

    def enter(self, printed: int, phy: int) -> None:
        offsets = self.decoded.setdefault(printed, [])
        at = bisect_left(offsets, phy)
        if offsets[at : at + 1] != [phy]:
            offsets.insert(at, phy)


class FirstCopies:
    """One per round, because the log is truncated only between two."""

    def __init__(self, store: Store, start_soon: Callable[[Callable[[], Awaitable[None]]], None], send_timeout_s: float) -> None:
        self._store = store
        self._start_soon = start_soon
        self.kept_s = client_times.repeat_within_s(send_timeout_s) + HANDLER_WAIT_S
        self._was_used = False  # in this period of `IDLE_S`
        self._blocks: dict[int, Block] = {}  # by number, in order
        self._low = self._high = 0  # the heads between these offsets have been read
        self._age = Age()  # of the record at `_low`, when the reading began
        self._used_at = -self.kept_s
        self._is_reading = False
        self._has_read = Broadcast()

    # --- the heads

    def reaches(self, start: int) -> bool:
        """Whether the index goes back to this log offset, or as far as any first copy can be."""
        return self._low <= max(start, self._store.log.min_phy) or self._age.seconds >= self.kept_s

    async def cover(self, start: int) -> None:
        """Read the log up to its present end, and back until the index `reaches` `start`. Several tasks share the work."""
        end = self._store.log.max_phy
        if not self._is_reading and (not self._high or trio.current_time() - self._used_at >= self.kept_s):
            self._forget_heads()
        self._used_at = trio.current_time()
        self._was_used = True
        while self._high < end or not self.reaches(start):
            if self._is_reading:
                await self._has_read.wait()
                continue
            self._is_reading = True
            try:
                await must_read(self._store.disk, partial(self._read_newer, end) if self._high < end else self._read_older)
                self._used_at = trio.current_time()
            finally:
                self._is_reading = False
                self._has_read.notify_all()
            await trio.lowlevel.checkpoint()

    def _forget_heads(self) -> None:
        """Begin again at the log's end. What marked sends have noted stays."""
        self._low = self._high = self._store.log.max_phy
        self._age = Age()
        for block in self._blocks.values():
            block.undecoded.clear()

    async def _free_when_idle(self) -> None:
        """Runs while there are blocks."""
        while self._was_used or self._is_reading:
            self._was_used = False
            await trio.sleep(IDLE_S)
        blocks = self._blocks
        self._blocks = {}
        self._forget_heads()
        while blocks:
            blocks.popitem()
            await trio.lowlevel.checkpoint()

    def _bounds(self, phy: int) -> tuple[int, int]:
        """The part of the log around `phy` that lies in one block and in one segment."""
        sizes = BLOCK_BYTES, self._store.log.segment_size
        return max(phy - phy % size for size in sizes), min(phy - phy % size + size for size in sizes)

    def _read_newer(self, end: int) -> None:
        high = min(self._bounds(self._high)[1], max(end, self._store.log.max_phy))
        self._read_heads(self._high, high)
        self._high = high

    def _read_older(self) -> None:
        low = self._bounds(self._low - 1)[0]
        if (store_ms := self._read_heads(low, self._low)) is not None:
            self._age.go_back_to(store_ms)
        self._low = low

    def _read_heads(self, low: int, high: int) -> int | None:
        """Note the records that begin in [low, high). Returns the store time of the first. `low` may lie inside a record."""
        log = self._store.log
        end = min(low - low % log.segment_size + log.segment_size, log.max_phy)
        if (view := log.read(low, min(high + FIXED_SIZE, end) - low)) is None:
            return None
        block = self._block(low)
        undecoded = block.undecoded
        first_ms = None
        for _, phy, born_ms in filter(None, heads(view, low, high, end, _HEAD)):
            undecoded[born_ms].append(phy)
            if first_ms is None:
                first_ms = store_time(view[phy - low :])
        block.store_ms = block.store_ms or first_ms
        return first_ms

    def _block(self, phy: int) -> Block:
        """The block that is about to change. A new one takes the place of an old one, so no step frees many."""
        number = phy // BLOCK_BYTES
        now = trio.current_time()
        self._was_used = True
        if not self._blocks:
            self._start_soon(self._free_when_idle)
        if number not in self._blocks:
            needed = self._needed()
            for old in [known for known, block in self._blocks.items() if now - block.changed_at > self.kept_s and known not in needed][:2]:
                del self._blocks[old]
            self._blocks = dict(sorted([*self._blocks.items(), (number, Block())]))
        block = self._blocks[number]
        block.changed_at = now
        return block

    def _needed(self) -> range:
        """The numbers of the blocks that `reaches` vouches for. They stay however long ago they were read, as a disk may be slow."""
        covered = range(self._low // BLOCK_BYTES, self._high // BLOCK_BYTES + 1)
        age = Age()
        for number, block in reversed(self._blocks.items()):
            if block.store_ms is not None and age.go_back_to(block.store_ms) >= self.kept_s:
                return range(max(number, covered.start), covered.stop)
        return covered

    # --- the contents

    def decode(self, born_ms: int, commit: Callable[[], Awaitable[None]]) -> None:
        """Make the records of this born time candidates. Raises `WouldBlock` after each step, for the disk, and for a `commit`."""
        count = size = 0
        for block in self._blocks.values():
            while offsets := block.undecoded.get(born_ms):
                if count == DECODED_A_STEP or size > BYTES_A_STEP:
                    raise WouldBlock(trio.lowlevel.checkpoint)
                if self._store.log.max_phy <= offsets[-1] < self._store.log.next_phy:
                    raise WouldBlock(commit)
                if (stored := record_at(self._store, offsets[-1], self._store.config.record_bytes_max)) is not None:
                    for unique in stored.properties.get(UNIQ_KEY, ""), "":  # the broker may have given it its key
                        block.enter(fingerprint(born_ms, stored.body_crc, unique, stored.properties), stored.phy_offset)
                    size += stored.size
                offsets.pop()
                count += 1

    def store_host(self, phy: int) -> Address | None:
        """That of the record at `phy`, if there is one. Raises `WouldBlock`."""
        front = read_nowait(self._store.disk, partial(self._store.log.read, phy, FIXED_SIZE))
        if front is None or record_front(front, phy) is None:
            return None
        sys_flag = int.from_bytes(front[SYS_FLAG_AT : SYS_FLAG_AT + 4])
        layout = HEADS[bool(sys_flag & BORN_HOST_V6), bool(sys_flag & STORE_HOST_V6)]
        if (head := read_nowait(self._store.disk, partial(self._store.log.read, phy, layout.size))) is None:
            return None
        *_, store_host, _, _, _ = layout.unpack(head)
        return decode_host(store_host)

    def candidates(self, printed: int, sender: Hashable, start: int, *, only_of_repeats: bool) -> Iterator[int]:
        """The records from `start` on with this fingerprint that `sender` has not claimed, the oldest first."""
        for block in self._blocks.values():
            if (offsets := block.decoded.get(printed)) is not None:
                later = map(offsets.__getitem__, range(bisect_left(offsets, start), len(offsets)))
                free = filterfalse(block.claimed.get(sender, ()).__contains__, later)
                yield from filter(block.of_repeats.__contains__, free) if only_of_repeats else free

    def claim(self, sender: Hashable, offsets: list[int]) -> None:
        for block, some in self._by_block(offsets):
            block.claimed.setdefault(sender, set()).update(some)

    def appended(self, born_ms: int, printed: int, offsets: list[int], origins: frozenset[int], *, by_repeat: bool) -> None:
        """A marked send has appended these records, and its twin may come before the next `cover`. `printed` is that of the first."""
        self._block(offsets[0]).enter(printed, offsets[0])
        for block, some in self._by_block(offsets[1:]):
            block.undecoded[born_ms].extend(some)
        for block, some in self._by_block(offsets if by_repeat else []):
            block.of_repeats.update(some)
        for block, some in self._by_block(offsets):
            block.origins.update(dict.fromkeys(some, origins))

    def origins(self, phy: int) -> frozenset[int]:
        block = self._blocks.get(phy // BLOCK_BYTES)
        return frozenset() if block is None else block.origins.get(phy, frozenset())

    def _by_block(self, offsets: list[int]) -> Iterator[tuple[Block, Iterator[int]]]:
        return ((self._block(number * BLOCK_BYTES), some) for number, some in groupby(offsets, BLOCK_BYTES.__rfloordiv__))
