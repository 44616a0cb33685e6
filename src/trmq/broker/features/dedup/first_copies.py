"""`FirstCopies`: an index of the log's last seconds, in which a marked send (`wire.repeat`) looks for its first copy.

A *marked* send may have reached the broker group before: a proxy or a client repeats it, or a former master forwards it. Its *first copy*
is the record that the earlier try has stored. `handlers.produce.marked` serves these sends.

The index is built on demand, so it costs nothing without marked sends. It has two levels, and each reads a record only once:

1. `cover` reads the heads of the records, and notes their log offsets by born time.
2. `decode` reads the records of one born time, and notes them by a *fingerprint* of their content.

Like the window, the index only names candidates. `StoredSends` compares each with the request.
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
from trmq.common.record import FIXED_SIZE, store_time
from trmq.host import Address, WouldBlock
from trmq.log import Store
from trmq.message import KEYS, UNIQ_KEY
from trmq.runtime.signals import Broadcast

from .log_end import Age, heads, record_at, unchecked

BLOCK_BYTES = 2 << 20
"""One step reads this much of the log."""
HANDLER_WAIT_S = 1.0
"""The index goes back this much further than a repeat can be old, because the repeat may wait for its handler."""
IDLE_S = client_times.SEND_TIMEOUT_MAX_S
"""The index is freed after a whole period of this length without use."""

# The limits of one call of `decode`: records, and their bytes.
DECODED_A_STEP = 400
BYTES_A_STEP = 1 << 20

_HEAD = struct.Struct(">I24xq4xq")
"""Size, log offset and born time."""


def fingerprint(born_ms: int, body_crc: int, unique: str, properties: Mapping[str, str]) -> int:
    """A hash that is equal for a message and its first copy. `unique` is the UNIQ_KEY, or empty. Parameters call it `printed`."""
    return hash((born_ms, body_crc, unique, properties.get(KEYS)))


@attrs.define
class Block:
    """The part of the index for the records that begin in one `BLOCK_BYTES` of the log. It names each record by its log offset."""

    changed_at: float = 0.0
    """In Trio time."""
    store_ms: int | None = None
    """The store time of the first record whose head was read."""
    undecoded: defaultdict[int, array[int]] = attrs.Factory(lambda: defaultdict(partial(array, "q")))
    """By born time: the records of which only the head was read."""
    decoded: dict[int, list[int]] = attrs.Factory(dict)
    """By fingerprint: the candidates, in the order of the log."""
    claimed: dict[Hashable, set[int]] = attrs.Factory(dict)
    """By sender: the records that stand for one of its marked sends already."""
    of_repeats: set[int] = attrs.Factory(set)
    """The records that a repeat has stored."""
    origins: dict[int, frozenset[int]] = attrs.Factory(dict)
    """For a record of a marked send: the hashes of the connections on which it may have come. Its born host names only the last one."""

    def enter(self, printed: int, phy: int) -> None:
        """Make the record at `phy` a candidate for this fingerprint, unless it is one already."""
        offsets = self.decoded.setdefault(printed, [])
        at = bisect_left(offsets, phy)
        if offsets[at : at + 1] != [phy]:
            offsets.insert(at, phy)


class FirstCopies:
    """Finds the records that may be the first copy of a marked send. Call `cover`, then `decode`, then `candidates`.

    Each round has a new index, because the log is truncated only between two rounds.
    """

    def __init__(self, store: Store, start_soon: Callable[[Callable[[], Awaitable[None]]], None], send_timeout_s: float) -> None:
        self._store = store
        self._start_soon = start_soon
        self.kept_s = client_times.repeat_within_s(send_timeout_s) + HANDLER_WAIT_S
        """How far the index goes back, in seconds."""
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
        """Read the heads up to the log's present end, and back until the index `reaches` `start`. Several tasks share the work."""
        end = self._store.log.max_phy
        # The index is new, or was unused for so long that its heads are too old. Do not read all the log since then.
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
        """Drop the undecoded records, and begin again at the log's end. Candidates, claims and origins stay."""
        self._low = self._high = self._store.log.max_phy
        self._age = Age()
        for block in self._blocks.values():
            block.undecoded.clear()

    async def _free_when_idle(self) -> None:
        """Wait for a period of `IDLE_S` without use, and then free the blocks, one in each step. It runs while there are blocks."""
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
        """Read the heads from `_high` on, up to the end of that block or segment at most."""
        high = min(self._bounds(self._high)[1], max(end, self._store.log.max_phy))
        self._read_heads(self._high, high)
        self._high = high

    def _read_older(self) -> None:
        """Read the heads below `_low`, back to the start of that block or segment."""
        low = self._bounds(self._low - 1)[0]
        if (store_ms := self._read_heads(low, self._low)) is not None:
            self._age.go_back_to(store_ms)
        self._low = low

    def _read_heads(self, low: int, high: int) -> int | None:
        """Note the records that begin in [low, high). Returns the store time of the first. `low` may lie inside a record."""
        log = self._store.log
        end = min(low - low % log.segment_size + log.segment_size, log.max_phy)
        if (view := unchecked(self._store, low, min(high + FIXED_SIZE, end) - low)) is None:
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
        """The block for this log offset, which the caller is about to change. It is created if it is missing.

        Each new block removes up to two old ones that are not needed. So no step frees many.
        """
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
        """The numbers of the blocks on which `reaches` relies. They stay however long ago they were read, as a disk may be slow."""
        covered = range(self._low // BLOCK_BYTES, self._high // BLOCK_BYTES + 1)
        age = Age()
        for number, block in reversed(self._blocks.items()):
            if block.store_ms is not None and age.go_back_to(block.store_ms) >= self.kept_s:
                return range(max(number, covered.start), covered.stop)
        return covered

    # --- the contents

    def decode(self, born_ms: int, commit: Callable[[], Awaitable[None]]) -> None:
        """Read the records of this born time, and make them candidates.

        Raises `WouldBlock` after the work of one step, for a cold read, and to have a record written with `commit`. The next call
        continues.
        """
        count = size = 0
        for block in self._blocks.values():
            while offsets := block.undecoded.get(born_ms):
                if count == DECODED_A_STEP or size > BYTES_A_STEP:
                    raise WouldBlock(trio.lowlevel.checkpoint)
                # The record is appended but not yet written, so it cannot be read.
                if self._store.log.max_phy <= offsets[-1] < self._store.log.next_phy:
                    raise WouldBlock(commit)
                if (stored := record_at(self._store, offsets[-1], self._store.config.record_bytes_max)) is not None:
                    # The send may have had no UNIQ_KEY, and the broker has added one. So enter the record with and without it.
                    for unique in stored.properties.get(UNIQ_KEY, ""), "":
                        block.enter(fingerprint(born_ms, stored.body_crc, unique, stored.properties), stored.phy_offset)
                    size += stored.size
                offsets.pop()
                count += 1

    def store_host(self, phy: int) -> Address | None:
        """The store host of the record at `phy`. None if no sound record begins there. Raises `WouldBlock`."""
        stored = record_at(self._store, phy, self._store.config.record_bytes_max)
        return None if stored is None else stored.store_host

    def candidates(self, printed: int, sender: Hashable, start: int, *, only_of_repeats: bool) -> Iterator[int]:
        """The log offsets of the records from `start` on with this fingerprint that `sender` has not claimed, the oldest first.

        With `only_of_repeats`, only those that a repeat has stored.
        """
        for block in self._blocks.values():
            if (offsets := block.decoded.get(printed)) is not None:
                later = map(offsets.__getitem__, range(bisect_left(offsets, start), len(offsets)))
                free = filterfalse(block.claimed.get(sender, ()).__contains__, later)
                yield from filter(block.of_repeats.__contains__, free) if only_of_repeats else free

    def claim(self, sender: Hashable, offsets: list[int]) -> None:
        """Note that these records have answered a send of `sender`. They are no candidates for its other sends, which may be equal."""
        for block, some in self._by_block(offsets):
            block.claimed.setdefault(sender, set()).update(some)

    def appended(self, born_ms: int, printed: int, offsets: list[int], origins: frozenset[int], *, by_repeat: bool) -> None:
        """Enter the records that a marked send has just appended. Another try of that send may come before the next `cover`.

        `printed` is the fingerprint of the first record. The other records of a batch are left to `decode`.
        """
        self._block(offsets[0]).enter(printed, offsets[0])
        for block, some in self._by_block(offsets[1:]):
            block.undecoded[born_ms].extend(some)
        for block, some in self._by_block(offsets if by_repeat else []):
            block.of_repeats.update(some)
        for block, some in self._by_block(offsets):
            block.origins.update(dict.fromkeys(some, origins))

    def origins(self, phy: int) -> frozenset[int]:
        """The origins that `appended` has noted for this record. Empty for other records."""
        block = self._blocks.get(phy // BLOCK_BYTES)
        return frozenset() if block is None else block.origins.get(phy, frozenset())

    def _by_block(self, offsets: list[int]) -> Iterator[tuple[Block, Iterator[int]]]:
        """Group ascending log offsets by their blocks. Missing blocks are created."""
        return ((self._block(number * BLOCK_BYTES), some) for number, some in groupby(offsets, BLOCK_BYTES.__rfloordiv__))
