"""`Census`: how many messages of each topic wait in some system queues, and which come first.

Only a record names the topic that it goes to. So the census reads each waiting record once, when somebody asks, and remembers 22 bytes of
it. Sends and deliveries do not know the census. It finds their changes by comparing blocks of `BLOCK` queue offsets with its last look.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from functools import partial
from heapq import nsmallest
from itertools import compress, repeat
from operator import eq
from typing import NamedTuple, Protocol

import attrs
import trio

from trmq.common.record import properties_of, store_time
from trmq.errors import CorruptRecord, DiskFull
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNIT, UNIT_SIZE, UNUSABLE
from trmq.log.base.timer_code import CODE_MAX, CODE_MIN, KIND_BITS, timer_code
from trmq.message import (
    REAL_TOPIC,
    SCHEDULE_TOPIC,
    TIMER_DEL_UNIQKEY,
    TIMER_OUT_MS,
    TIMER_ROLL_TIMES,
    TIMER_TOPIC,
    UNIQ_KEY,
    decode_properties,
)
from trmq.runtime.signals import paced

BLOCK = 4096
"""As in the heap of timers."""
READ_AT_ONCE = 16
RECALLS_AT_ONCE = 32_768
"""A larger dict would take too long to grow."""
NO_TOPIC = 0
"""The number of a record that will reach no topic: it is damaged, recalled or a recall, or its topic was deleted."""


class Judged(NamedTuple):
    """What the census keeps of a waiting record."""

    topic: int
    order: int
    mark: int
    is_rolled: bool
    """It is a rolled copy of a timer."""


NOTHING = Judged(NO_TOPIC, 0, 0, is_rolled=False)


class Deletions(Protocol):
    """The part of `DeletedTopics` that the census uses."""

    table: dict[str, int]

    def covers(self, topic: str, phy: int, /) -> bool: ...


class Part(NamedTuple):
    """The waiting records of one queue within one block. `version` changes when they do. A part of `recalls` cancels timers."""

    name: Hashable
    topic: str
    queue_id: int
    start: int
    size: int
    version: Hashable
    offsets: Callable[[], Iterable[int]]
    recalls: bool = False


class Found(NamedTuple):
    """A waiting record. `order` is a timer's time, and the log offset of other records."""

    order: int
    topic: str
    queue_id: int
    offset: int


@attrs.define
class _Block:
    """The arrays have one item for each record. A mark is equal for a timer and its recall, and 0 for other records."""

    part: Part
    places: array[int]
    topics: array[int]
    orders: array[int]
    marks: array[int]
    counts: Counter[int] = attrs.Factory(Counter)


class Census:
    """It is true for one term of a master, in which a queue offset names one record."""

    def __init__(self, store: Store, deleted: Deletions) -> None:
        self._store = store
        self._deleted = deleted
        self._blocks: dict[Hashable, _Block] = {}
        self._totals = Counter[int]()
        self._numbers: dict[str, int] = {}
        self._last_number = NO_TOPIC
        self._deleted_at: dict[str, int | None] = {}
        """The last deletion of each topic, as it was when the topic got its number."""
        self._done: trio.Event | None = None
        self.uncounted = 0
        """While `update` goes on: about how many records it has yet to look at."""

    async def update(self, nursery: trio.Nursery, parts: Callable[[], Iterable[Part]], wait_s: float) -> None:
        """Catch up with `parts`, which names its recalls first. After `wait_s` the work goes on in the background."""
        if self._done is None:
            self._done = trio.Event()
            self.uncounted = 1
            nursery.start_soon(self._update, parts, self._done)
        with trio.move_on_after(wait_s):
            await self._done.wait()

    async def counts(self) -> dict[str, int]:
        return {topic: count async for topic, number in paced(list(self._numbers.items())) if (count := self._totals[number])}

    def count(self, topic: str) -> int:
        return self._totals[self._numbers[topic]] if topic in self._numbers else 0

    async def first(self, topic: str, limit: int) -> list[Found]:
        number = self._numbers.get(topic)
        found = list[Found]()
        async for block in paced(list(self._blocks.values())):
            if number in block.counts and (len(found) < limit or min(block.orders) <= found[-1].order):
                own = compress(zip(block.orders, block.places, strict=True), map(eq, block.topics, repeat(number)))
                part = block.part
                found += [Found(order, part.topic, part.queue_id, part.start + place) for order, place in nsmallest(limit, own)]
                found = sorted(found)[:limit]
        return found

    # --- catching up

    async def _update(self, parts: Callable[[], Iterable[Part]], done: trio.Event) -> None:
        try:
            await self._follow_deletions()
            now = {part.name: part async for part in paced(parts())}
            async for name in paced(self._blocks.keys() - now.keys()):
                self._totals.subtract(self._blocks.pop(name).counts)
            changed = [part async for part in paced(now.values()) if self._has_changed(part)]
            self.uncounted += sum(part.size for part in changed)
            recalls = list[_Block]()
            rolled = list[_Block]()
            for part in changed:
                new = await self._read_block(part)
                (recalls if part.recalls else rolled).append(new)
                self.uncounted -= part.size
            await self._cancel(recalls, rolled)
        finally:
            self._done = None
            self.uncounted = 0
            done.set()

    async def _follow_deletions(self) -> None:
        """All records are read again only if some were counted for a deleted topic."""
        async for topic, at in paced(list(self._deleted_at.items())):
            if not self.count(topic):
                del self._totals[self._numbers.pop(topic)], self._deleted_at[topic]
            elif self._deleted.table.get(topic) != at:
                self._blocks = {}
                self._totals = Counter()
                self._numbers = {}
                self._deleted_at = {}
                return

    def _has_changed(self, part: Part) -> bool:
        return part.name not in self._blocks or self._blocks[part.name].part.version != part.version

    async def _read_block(self, part: Part) -> _Block:
        """Returns its new recalls, or its new timers that are rolled copies."""
        await trio.lowlevel.checkpoint()
        old = self._blocks.get(part.name)
        block = _empty(part)
        special = _empty(part)
        known = {} if old is None else dict(zip(old.places, range(len(old.places)), strict=True))
        new = []
        async for offset in paced(sorted(part.offsets())):
            if old is not None and (at := known.get(offset - part.start)) is not None:
                _append(block, offset, old.topics[at], old.orders[at], old.marks[at])
            else:
                new.append(offset)
        async for first in paced(range(0, len(new), READ_AT_ONCE)):
            for offset, (topic, order, mark, is_rolled) in await self._read_some(part, new[first : first + READ_AT_ONCE]):
                _append(block, offset, topic, order, mark)
                if mark and (part.recalls or is_rolled):
                    _append(special, offset, topic, order, mark)
        block.counts = Counter(block.topics)
        if old is not None:
            self._totals.subtract(old.counts)
        self._totals.update(block.counts)
        self._blocks[part.name] = block
        return special

    async def _read_some(self, part: Part, offsets: list[int]) -> list[tuple[int, Judged]]:
        """Each offset with the result of `_judge`. A record that cannot be read has no topic."""
        try:
            return await loaded(self._store.disk, partial(self._read, part, offsets))
        except (CorruptRecord, DiskFull, *UNUSABLE):
            if len(offsets) == 1:
                return [(offsets[0], NOTHING)]
            return [one for offset in offsets for one in await self._read_some(part, [offset])]

    def _read(self, part: Part, offsets: list[int]) -> list[tuple[int, Judged]]:
        index = self._store.queue(part.topic, part.queue_id)
        read = self._store.log.read
        first = offsets[0]
        count = offsets[-1] + 1 - first
        if index is None or len(units := bytes(index.units(first, count))) < count * UNIT_SIZE:
            raise CorruptRecord("a waiting record has expired")
        found = []
        for offset in offsets:
            phy, size, code = UNIT.unpack_from(units, (offset - first) * UNIT_SIZE)
            record = read(phy, size) if size > 0 else None
            found.append((offset, NOTHING if record is None else self._judge(part, record, phy, code)))
        return found

    def _judge(self, part: Part, record: memoryview, phy: int, code: int) -> Judged:
        properties = decode_properties(properties_of([record])[0])
        if part.recalls:  # the others in such a part are rolled copies
            return Judged(NO_TOPIC, 0, recall_mark(properties) if TIMER_DEL_UNIQKEY in properties else 0, is_rolled=False)
        if (topic := properties.get(REAL_TOPIC)) is None or self._deleted.covers(topic, phy):
            return NOTHING
        if topic not in self._numbers:
            self._last_number += 1
            self._numbers[topic] = self._last_number
            self._deleted_at[topic] = self._deleted.table.get(topic)
        if part.topic != TIMER_TOPIC:
            return Judged(self._numbers[topic], code if part.topic == SCHEDULE_TOPIC else phy, 0, is_rolled=False)
        if not CODE_MIN <= code <= CODE_MAX:  # Apache's broker has written the unit
            code = timer_code(properties, store_time(record) or 0) or 0
        return Judged(self._numbers[topic], code >> KIND_BITS, recall_mark(properties), is_rolled=TIMER_ROLL_TIMES in properties)

    async def _cancel(self, recalls: list[_Block], rolled: list[_Block]) -> None:
        """A recalled timer stays in its queue until it is due. A new recall cancels earlier timers. A rolled copy lies behind its recall,
        so it is compared with all recalls."""
        blocks = list(self._blocks.values())
        timers = [block for block in blocks if block.part.topic == TIMER_TOPIC and not block.part.recalls]
        while marks := await _take_marks(recalls):
            async for block in paced(timers):
                self._strike(block, marks)
        while copies := await _take_marks(rolled):
            recalled: dict[int, int] = {}
            async for block in paced(block for block in blocks if block.part.recalls):
                recalled |= {mark: copies[mark] + 1 for mark in copies.keys() & block.marks}
            async for block in paced(timers if recalled else ()):
                self._strike(block, recalled)

    def _strike(self, block: _Block, below: Mapping[int, int]) -> None:
        """Stop counting the timers with these marks, each below its queue offset."""
        for at in compress(range(len(block.marks)), map(below.__contains__, block.marks)):
            if (topic := block.topics[at]) != NO_TOPIC and block.part.start + block.places[at] < below[block.marks[at]]:
                block.topics[at] = NO_TOPIC
                block.counts[topic] -= 1
                self._totals[topic] -= 1


def recall_mark(properties: Mapping[str, str]) -> int:
    """Equal for a timer and the records that recall it. It is not 0."""
    topic = properties.get(REAL_TOPIC)
    key = properties.get(TIMER_DEL_UNIQKEY, properties.get(UNIQ_KEY, "")).removeprefix(f"{topic}+")
    return hash((topic, key, properties.get(TIMER_OUT_MS))) | 1


def parts_of(topic: str, queue_id: int, offsets: range) -> Iterator[Part]:
    """The parts of a queue in which all these offsets wait."""
    for start in range(offsets.start // BLOCK * BLOCK, offsets.stop, BLOCK):
        if own := range(max(start, offsets.start), min(start + BLOCK, offsets.stop)):
            yield Part(
                name=(topic, queue_id, start), topic=topic, queue_id=queue_id, start=start, size=len(own), version=own, offsets=own.__iter__
            )


def _empty(part: Part) -> _Block:
    return _Block(part, array("H"), array("I"), array("q"), array("q"))


def _append(block: _Block, offset: int, topic: int, order: int, mark: int) -> None:
    block.places.append(offset - block.part.start)
    block.topics.append(topic)
    block.orders.append(order)
    block.marks.append(mark)


async def _take_marks(blocks: list[_Block]) -> dict[int, int]:
    """Mark -> queue offset, for the last few blocks. It removes them from the list."""
    marks: dict[int, int] = {}
    while blocks and len(marks) < RECALLS_AT_ONCE:
        block = blocks.pop()
        marks.update(zip(block.marks, map(block.part.start.__add__, block.places), strict=True))
        await trio.lowlevel.checkpoint()
    return marks
