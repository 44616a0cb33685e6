"""The console's message browser: pages of a topic's messages, merged from its queues by store time.

To follow a topic live, the browser repeatedly asks for the first page of the messages that came after its last answer (`Browse.after`).

The console applies the filter itself. So SQL92 works without enablePropertyFilter, and a page can be read backwards.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from typing import Annotated, Any

import attrs
import trio
from msgspec import Meta, Struct

from trmq.client import Client
from trmq.client.admin import QueueStats
from trmq.client.read.reader import Reader
from trmq.client.values.filters import Sql
from trmq.client.values.matching import matcher
from trmq.client.values.messages import Received
from trmq.message import MessageQueue

from .fields import END_MS, PAGE, Moment, Offset, QueueId, Text, message_row

# If a filter matches little, a page ends after `SCAN_MAX` messages or `SCAN_S` seconds. The next page goes on from there.
SCAN_MAX = 20_000
SCAN_S = 5.0

READ_MAX = 128
"""The most offsets that are read from one queue at once."""
READ_S = 3.0
Row = dict[str, Any]


class Browse(Struct):
    """A request for one page. The newest messages come first; with `since_ms`, the oldest."""

    topic: Annotated[str, Meta(min_length=1, max_length=255)]
    since_ms: Moment | None = None
    until_ms: Moment = END_MS
    filter: Annotated[str, Meta(max_length=8192)] = ""
    sql: bool = False
    page: list[tuple[Text, QueueId, Offset, Offset]] | None = None
    """The `next` of an earlier answer: broker group, queue id, and the start and stop of the offsets that are left."""
    after: list[tuple[Text, QueueId, Offset]] = []
    """The `ends` of an earlier answer, to get only later messages."""


@attrs.define
class Part:
    """The state of one queue in the merge."""

    queue: MessageQueue
    left: range
    """The offsets that no page has passed yet."""
    newest_ms: int
    """When reading backwards, no message of `left` is newer than this. 0 if unknown."""
    step: int
    """How many offsets the next read takes. It doubles with each read, up to `READ_MAX`."""
    read: deque[tuple[int, int, Row | None]] = attrs.field(factory=deque)
    """The next messages of `left`, in the order of the page: store time, offset, and the row if the filter matches."""


async def browse(mq: Client, asked: Browse) -> dict[str, Any]:
    """Return one page of messages, with the values for `Browse.page` (`next`) and `Browse.after` (`ends`) of a later request."""
    matches = matcher(Sql(asked.filter) if asked.sql and asked.filter.strip() else asked.filter)
    stats = await mq.admin.topic_stats(asked.topic)
    ends = [(one.queue.broker_name, one.queue.queue_id, one.max_offset) for one in stats]
    wanted = _wanted(stats, asked)
    rows = list[Row]()
    parts = list[Part]()
    scanned = 0
    if wanted:
        async with mq.reader(asked.topic) as reader:
            readable = set(reader.queues())
            step = max(1, PAGE // len(wanted))
            for one, offsets in wanted.items():
                if one.queue in readable:
                    parts.append(Part(one.queue, await _in_time(reader, one, offsets, asked), one.last_update_ms, step))
            rows, scanned = await Merge(reader, matches, forward=asked.since_ms is not None).page(parts)
    rest = [(part.queue.broker_name, part.queue.queue_id, part.left.start, part.left.stop) for part in parts if part.left]
    return {"messages": rows, "scanned": scanned, "left": sum(len(part.left) for part in parts), "next": rest or None, "ends": ends}


def _wanted(stats: list[QueueStats], asked: Browse) -> dict[QueueStats, range]:
    """The stored offsets within `page` and `after`, for each queue that has some."""
    page = {(broker, queue_id): (start, stop) for broker, queue_id, start, stop in asked.page or ()}
    after = {(broker, queue_id): end for broker, queue_id, end in asked.after}
    found = {}
    for one in stats:
        name = one.queue.broker_name, one.queue.queue_id
        start, stop = (after.get(name, 0), one.max_offset) if asked.page is None else page.get(name, (0, 0))
        found[one] = range(max(start, one.min_offset), min(stop, one.max_offset))
    return {one: offsets for one, offsets in found.items() if offsets}


async def _in_time(reader: Reader, stats: QueueStats, offsets: range, asked: Browse) -> range:
    """Narrow `offsets` to the messages that were stored between `since_ms` and `until_ms`."""
    # The first page has narrowed these offsets already.
    if asked.page is not None:
        return offsets
    start = offsets.start
    stop = offsets.stop
    if asked.since_ms:
        start = max(start, await offset_since(reader, stats, asked.since_ms))
    if asked.until_ms < END_MS:
        stop = min(stop, await offset_since(reader, stats, asked.until_ms + 1))
    return range(start, stop)


async def offset_since(reader: Reader, stats: QueueStats, ms: int) -> int:
    """Return the offset of the first message stored at or after `ms`, or the queue's end if there is none."""
    # For a time after the newest message, some of Apache's brokers would answer with that message's offset.
    if 0 < stats.last_update_ms < ms:
        return stats.max_offset
    return min(max(await reader.offset_at(stats.queue, ms), stats.min_offset), stats.max_offset)


@attrs.frozen
class Merge:
    """Merges queues by store time, and reads each queue only when its next message could be the next of the page."""

    reader: Reader
    matches: Callable[[Received], bool]
    forward: bool

    async def page(self, parts: list[Part]) -> tuple[list[Row], int]:
        """Fill one page. Returns its rows, and the number of messages that were examined. Those messages are removed from `parts`."""
        rows = list[Row]()
        scanned = 0
        end = trio.current_time() + SCAN_S
        heap = [(self._rank(part), index) for index, part in enumerate(parts) if part.left]
        heapq.heapify(heap)
        while heap and len(rows) < PAGE and scanned < SCAN_MAX and (not scanned or trio.current_time() < end):
            _, index = heapq.heappop(heap)
            part = parts[index]
            if part.read:
                part.newest_ms, offset, row = part.read.popleft()
                part.left = range(offset + 1, part.left.stop) if self.forward else range(part.left.start, offset)
                rows += [row] if row else []
                scanned += 1
            else:
                await self._read(part)
            if part.left:
                heapq.heappush(heap, (self._rank(part), index))
        return rows, scanned

    def _rank(self, part: Part) -> int:
        """Return the part's key in the heap, where the lowest comes first.

        A part whose next message is not read yet gets the lowest rank that this message can have.
        """
        if part.read:
            return part.read[0][0] if self.forward else -part.read[0][0]
        return 0 if self.forward else -(part.newest_ms or END_MS)

    async def _read(self, part: Part) -> None:
        """Read the next `part.step` offsets of the queue into `part.read`, which is empty."""
        offsets = part.left[: part.step] if self.forward else part.left[-part.step :]
        self.reader.seek(part.queue, offsets.start)
        while (count := offsets.stop - self.reader.position(part.queue)) > 0:
            found = await self.reader.getmany(count, timeout=READ_S, queues=[part.queue])
            if not found:
                break
            part.read += [
                (one.store_ms, one.offset, message_row(one) if self.matches(one) else None) for one in found if one.offset in offsets
            ]
        if not self.forward:
            part.read.reverse()
        # Retention or compaction has removed these messages. Skip their offsets, or the merge would read them again and again.
        if not part.read:
            part.left = part.left[part.step :] if self.forward else part.left[: -part.step]
        part.step = min(2 * part.step, READ_MAX)
