"""`Census`: counts the messages that wait in system queues, by the topic that they will go to, and finds the first ones of a topic.

A master has one census for timers and delayed messages, and one for half messages. `serving.reports.waiting` asks them.

The consume queue does not tell a message's target topic: only the record does. So the census reads each waiting record once, on demand,
and remembers 30 bytes of it. Sends and deliveries do not update the census. It divides each queue into blocks of `BLOCK` offsets, and
finds the changes by comparing each block's version with that of the last update.

A *recall* is a record that cancels a timer. A *mark* here is the hash that a timer and its recall have in common (`recall_mark`).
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
from trmq.log.base.damage import Damaged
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
from trmq.wire.recall import first_offset_in

BLOCK = 4096
"""The queue offsets in one block, as in the heap of timers."""
READ_AT_ONCE = 16
"""The records that one call of `_read` reads."""
RECALLS_AT_ONCE = 32_768
"""About so many marks are compared in one pass. A larger dict would take too long to grow."""
BEHIND_ALL = 1 << 62
"""A queue offset beyond all records."""
NO_TOPIC = 0
"""The topic number of a record that will reach no topic: it is damaged, recalled or a recall, or its topic was deleted."""


class Judged(NamedTuple):
    """What the census keeps of a waiting record."""

    topic: int
    """The number that the census has given its target topic, or `NO_TOPIC`."""
    order: int
    """As in `Found`."""
    mark: int
    """The `recall_mark` of a timer or a recall. 0 for other records."""
    is_rolled: bool
    """It is a rolled copy of a timer."""
    first: int = 0
    """The queue offset of a timer or a recall before its first roll. A recall cancels only the timers with a lower one."""


NOTHING = Judged(NO_TOPIC, 0, 0, is_rolled=False)


class Deletions(Protocol):
    """The part of `DeletedTopics` that the census uses."""

    table: dict[str, int]

    def covers(self, topic: str, phy: int, /) -> bool: ...


class Part(NamedTuple):
    """The waiting records of one queue within one block, as the owner of the queue describes them."""

    name: Hashable
    """Identifies the part from one update to the next."""
    topic: str
    queue_id: int
    start: int
    """The first queue offset of the block."""
    size: int
    """The number of waiting records."""
    version: Hashable
    """Changes when the set of waiting records changes."""
    offsets: Callable[[], Iterable[int]]
    recalls: bool = False
    """The part has the records that cancel timers."""


class Found(NamedTuple):
    """A waiting record, with its position in the system queue.

    `order` is the due time (ms) of a timer or a delayed message, and the log offset of other records.
    """

    order: int
    topic: str
    queue_id: int
    offset: int


@attrs.define
class _Block:
    """What the census remembers of one `Part`. The arrays have one item for each record, with the fields of `Judged`."""

    part: Part
    places: array[int]
    """The queue offsets, less `part.start`."""
    topics: array[int]
    orders: array[int]
    marks: array[int]
    firsts: array[int]
    counts: Counter[int] = attrs.Factory(Counter)
    """The number of records, by topic number."""


class Census:
    """The counts of waiting messages by target topic, as of the last `update`.

    It is valid for one term of a master, because only in that time does a queue offset always name the same record. `_totals` is the sum of
    the `counts` of all blocks.
    """

    def __init__(self, store: Store, deleted: Deletions) -> None:
        self._store = store
        self._deleted = deleted
        self._blocks: dict[Hashable, _Block] = {}
        self._totals = Counter[int]()
        self._numbers: dict[str, int] = {}
        """The number of each target topic. The blocks store these numbers in place of the names."""
        self._last_number = NO_TOPIC
        self._deleted_at: dict[str, int | None] = {}
        """The log offset of each topic's last deletion, as it was when the topic got its number."""
        self._done: trio.Event | None = None
        """Set at the end of the running update. None if no update runs."""
        self.uncounted = 0
        """While `update` goes on: about how many records it has yet to look at."""

    async def update(self, nursery: trio.Nursery, parts: Callable[[], Iterable[Part]], wait_s: float) -> None:
        """Bring the counts up to date with `parts`, which must yield its parts of recalls first.

        If an update is running already, this waits for that one. After `wait_s` it returns, and the work goes on in `nursery`.
        """
        if self._done is None:
            self._done = trio.Event()
            # The real number is not known yet, but 0 would say that the counts are complete.
            self.uncounted = 1
            nursery.start_soon(self._update, parts, self._done)
        with trio.move_on_after(wait_s):
            await self._done.wait()

    async def counts(self) -> dict[str, int]:
        return {topic: count async for topic, number in paced(list(self._numbers.items())) if (count := self._totals[number])}

    def count(self, topic: str) -> int:
        return self._totals[self._numbers[topic]] if topic in self._numbers else 0

    async def first(self, topic: str, limit: int) -> list[Found]:
        """The `limit` waiting records for this target topic that have the lowest `order`, sorted by it."""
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
        """Drop the blocks whose parts are gone, read the parts that have changed, and subtract the recalled timers."""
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
        """Forget the topics without waiting records. If a topic was deleted since its records were counted, forget all blocks.

        Only in that case are all records read again.
        """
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
        """Replace the block of this part, and adjust the totals. Only the records that the old block lacks are read.

        Returns a block for `_cancel`, with only the new recalls, or only the new timers that are rolled copies.
        """
        await trio.lowlevel.checkpoint()
        old = self._blocks.get(part.name)
        block = _empty(part)
        special = _empty(part)
        known = {} if old is None else dict(zip(old.places, range(len(old.places)), strict=True))
        new = []
        async for offset in paced(sorted(part.offsets())):
            if old is not None and (at := known.get(offset - part.start)) is not None:
                _append(block, offset, old.topics[at], old.orders[at], old.marks[at], old.firsts[at])
            else:
                new.append(offset)
        async for first in paced(range(0, len(new), READ_AT_ONCE)):
            for offset, (topic, order, mark, is_rolled, first_offset) in await self._read_some(part, new[first : first + READ_AT_ONCE]):
                _append(block, offset, topic, order, mark, first_offset)
                if mark and (part.recalls or is_rolled):
                    _append(special, offset, topic, order, mark, first_offset)
        block.counts = Counter(block.topics)
        if old is not None:
            self._totals.subtract(old.counts)
        self._totals.update(block.counts)
        self._blocks[part.name] = block
        return special

    async def _read_some(self, part: Part, offsets: list[int]) -> list[tuple[int, Judged]]:
        """Each offset with the result of `_judge`. A record that cannot be read has no topic."""
        try:
            return await loaded(self._store.disk, partial(self._read, part, offsets), is_patient=False)
        except (CorruptRecord, Damaged, DiskFull, *UNUSABLE):
            if len(offsets) == 1:
                return [(offsets[0], NOTHING)]
            # Read the records singly, so that one bad record does not hide the others.
            return [one for offset in offsets for one in await self._read_some(part, [offset])]

    def _read(self, part: Part, offsets: list[int]) -> list[tuple[int, Judged]]:
        """Read and judge the records at these ascending queue offsets. Raises `CorruptRecord` if the queue lacks their units."""
        index = self._store.queue(part.topic, part.queue_id)
        log = self._store.log
        first = offsets[0]
        count = offsets[-1] + 1 - first
        if index is None or len(units := bytes(index.units(first, count))) < count * UNIT_SIZE:
            raise CorruptRecord("a waiting message is not counted, because its consume queue no longer has it")
        starts, sizes, codes = zip(*[UNIT.unpack_from(units, (offset - first) * UNIT_SIZE) for offset in offsets], strict=True)
        # The error below makes the caller read carried messages one by one.
        if len(offsets) == 1 and starts[0] < log.min_phy and (carried := self._store.record(starts[0], sizes[0])) is not None:
            return [(first, self._judge(part, carried, first, starts[0], codes[0]))]
        if min(starts) < log.min_phy or max(starts) >= log.max_phy or min(sizes) <= 0:
            raise CorruptRecord("a waiting message is not counted, because the commit log no longer has it")
        records = log.blocks.records(starts, sizes, sum(sizes), log.max_phy, merged=False)
        found = zip(offsets, records, starts, codes, strict=True)
        return [(offset, self._judge(part, record, offset, phy, code)) for offset, record, phy, code in found]

    def _judge(self, part: Part, record: memoryview, offset: int, phy: int, code: int) -> Judged:
        """Find a record's target topic, order and mark. A new topic gets its number here. `code` is the tag code of the unit."""
        properties = decode_properties(properties_of([record])[0])
        first = first_offset_in(properties, offset)
        # A part of recalls also has rolled copies. They get no mark here, so they cancel nothing.
        if part.recalls:
            mark = recall_mark(properties) if TIMER_DEL_UNIQKEY in properties else 0
            return Judged(NO_TOPIC, 0, mark, is_rolled=False, first=BEHIND_ALL if first is None else first)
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
        is_rolled = TIMER_ROLL_TIMES in properties
        return Judged(self._numbers[topic], code >> KIND_BITS, recall_mark(properties), is_rolled, first or 0)

    async def _cancel(self, recalls: list[_Block], rolled: list[_Block]) -> None:
        """Stop counting the timers that are recalled. The arguments are the results of `_read_block`, and are emptied.

        A recalled timer stays in its queue until it is due. A new recall cancels the timers with its mark that were sent before it. A
        rolled copy can be later than its recall, so each new copy is compared with all recalls.
        """
        blocks = list(self._blocks.values())
        timers = [block for block in blocks if block.part.topic == TIMER_TOPIC and not block.part.recalls]
        while marks := await _take_marks(recalls):
            async for block in paced(timers):
                self._strike(block, marks)
        while copies := await _take_marks(rolled):
            recalled: dict[int, int] = {}
            async for block in paced(block for block in blocks if block.part.recalls):
                _keep_highest(recalled, compress(zip(block.marks, block.firsts, strict=True), map(copies.__contains__, block.marks)))
            async for block in paced(timers if recalled else ()):
                self._strike(block, recalled)

    def _strike(self, block: _Block, below: Mapping[int, int]) -> None:
        """Stop counting each timer of the block whose mark is in `below`, if its first offset is less than the value there."""
        for at in compress(range(len(block.marks)), map(below.__contains__, block.marks)):
            if (topic := block.topics[at]) != NO_TOPIC and block.firsts[at] < below[block.marks[at]]:
                block.topics[at] = NO_TOPIC
                block.counts[topic] -= 1
                self._totals[topic] -= 1


def recall_mark(properties: Mapping[str, str]) -> int:
    """A hash that is equal for a timer and the records that recall it. It is never 0."""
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
    return _Block(part, array("H"), array("I"), array("q"), array("q"), array("q"))


def _append(block: _Block, offset: int, topic: int, order: int, mark: int, first: int) -> None:
    block.places.append(offset - block.part.start)
    block.topics.append(topic)
    block.orders.append(order)
    block.marks.append(mark)
    block.firsts.append(first)


def _keep_highest(highest: dict[int, int], pairs: Iterable[tuple[int, int]]) -> None:
    """Add pairs of a mark and an offset to `highest`, which has the highest offset of each mark."""
    for mark, offset in pairs:
        if offset > highest.get(mark, -1):
            highest[mark] = offset


async def _take_marks(blocks: list[_Block]) -> dict[int, int]:
    """Remove blocks from the end of the list until they have `RECALLS_AT_ONCE` marks. Returns the highest `first` of each."""
    marks: dict[int, int] = {}
    while blocks and len(marks) < RECALLS_AT_ONCE:
        block = blocks.pop()
        _keep_highest(marks, zip(block.marks, block.firsts, strict=True))
        await trio.lowlevel.checkpoint()
    return marks
