"""`PendingTimers`: reads a broker's timer queue, and moves the timers that are far away to other broker groups.

A timer is first copied, and then recalled. So an interruption loses none, and the next run finds the copy. Apache's broker and trmq's have
the same records in that queue: timers, recalls, and *rolled* copies of both, which outlive the log's old files.
Source: ref:features#2.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import NamedTuple

from trmq import message as names
from trmq.client.core.parallel import ask_together
from trmq.errors import RemoteRefused
from trmq.message import TIMER_TOPIC, MessageQueue, StoredMessage
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.recall import RecallHandle, first_offset

from .broker_group import BrokerGroup
from .copies import copy_once, send
from .session import is_final

SLOT_MS = 1000
"""The longest slot of a timer wheel. A timer is due within this time after its TIMER_OUT_MS."""


class Slot(NamedTuple):
    """What a recall names. A program may send several messages with one id, and one recall cancels them all."""

    key: str
    out_ms: int


class Timer(NamedTuple):
    """`offset` and `phy_offset` are those of its newest record. `first` is the queue offset of its record before any roll."""

    topic: str
    offset: int
    phy_offset: int
    first: int


class PendingTimers:
    """Of one master, from its start to its end. Another may have a shorter log."""

    def __init__(self) -> None:
        self._scanned = 0
        self._timers: dict[Slot, dict[str, Timer]] = {}
        self._recalled_below: dict[Slot, float] = {}
        self.obstacle = ""
        """Why the last `move` has left a far timer."""

    async def scan(self, source: BrokerGroup, queue: range, on_read: Callable[[int], None]) -> None:
        """Read the new records of `queue`, and forget the timers that were delivered. `on_read` gets the number of unread records."""
        if not queue or source.config.get("timerWheelEnable") == "false":
            return
        delivered_before_ms = int.from_bytes((await source.ask(RequestCode.GET_TIMER_CHECK_POINT)).body[:8], signed=True)
        self._timers = {slot: timers for slot, timers in self._timers.items() if slot.out_ms >= delivered_before_ms}
        self._scanned = max(self._scanned, queue.start)
        while self._scanned < queue.stop:
            on_read(queue.stop - self._scanned)
            page, self._scanned = await source.records(TIMER_TOPIC, 0, self._scanned)
            for record in page:
                out_ms = record.properties.get(names.TIMER_OUT_MS, "")
                if out_ms.isdecimal() and int(out_ms) >= delivered_before_ms:
                    self._take(record, int(out_ms), recalls_reach_forward=not source.separates_routes)
        if source.separates_routes and self._timers:
            self._forget_deleted(await source.tables.deletions())

    def _forget_deleted(self, deletions: Mapping[str, int]) -> None:
        """trmq's broker drops the timers of a deleted topic, also if the topic was created again."""
        for slot, timers in list(self._timers.items()) if deletions else ():
            self._timers[slot] = {identity: one for identity, one in timers.items() if one.phy_offset >= deletions.get(one.topic, 0)}
            if not self._timers[slot]:
                del self._timers[slot]

    def _take(self, record: StoredMessage, out_ms: int, *, recalls_reach_forward: bool) -> None:
        """In Apache's broker, a recall also cancels the timers that are stored after it."""
        topic, first = record.properties.get(names.REAL_TOPIC, ""), first_offset(record)
        if (recalled := record.properties.get(names.TIMER_DEL_UNIQKEY)) is not None:
            slot = Slot(recalled.removeprefix(f"{topic}+"), out_ms)
            below = inf if recalls_reach_forward or first is None else first
            self._recalled_below[slot] = max(below, self._recalled_below.get(slot, 0))
        else:
            slot = Slot(record.properties.get(names.UNIQ_KEY, ""), out_ms)
            self._timers.setdefault(slot, {})[_identity(record)] = Timer(topic, record.queue_offset, record.phy_offset, first or 0)
        below = self._recalled_below.get(slot, 0)
        if left := {identity: timer for identity, timer in self._timers.pop(slot, {}).items() if timer.first >= below}:
            self._timers[slot] = left

    def by_topic(self) -> Counter[str]:
        return Counter(timer.topic for timers in self._timers.values() for timer in timers.values())

    async def move(
        self,
        source: BrokerGroup,
        homes: Mapping[str, Sequence[BrokerGroup]],
        after_ms: Callable[[], float],
        on_moved: Callable[[int], None],
    ) -> None:
        """Move the timers that are due after `after_ms()`, each to one of the `homes` of its topic."""
        self.obstacle = ""

        async def move_slot(slot: Slot) -> None:
            timers = list(self._timers[slot].values())
            if slot.out_ms <= after_ms() or not slot.key or not all(homes.get(timer.topic) for timer in timers):
                return
            try:
                for timer in timers:
                    await _copy(source, timer, slot, homes[timer.topic])
                for topic in {timer.topic for timer in timers}:
                    await _recall(source, topic, slot)
            except RemoteRefused as error:
                if not is_final(error):
                    raise
                self.obstacle = error.remark or str(error)  # such as a shorter timerMaxDelaySec; the other timers can still move
                return
            del self._timers[slot]
            on_moved(len(timers))

        await ask_together([slot for slot in self._timers if slot.out_ms > after_ms()], move_slot)


def _identity(record: StoredMessage) -> str:
    """A rolled copy has the same."""
    properties = record.properties
    return f"{properties.get(names.REAL_TOPIC)}:{properties.get(names.REAL_QID)}:{record.born_ms}:{record.body_crc}"


async def _copy(source: BrokerGroup, timer: Timer, slot: Slot, homes: Sequence[BrokerGroup]) -> None:
    target = homes[zlib.crc32(slot.key.encode()) % len(homes)]  # a repeated run must look for the copy in the same group
    record = await _record_of(source, timer)
    asked = record.properties.get(names.TIMER_DELIVER_MS, "")
    due_ms = int(asked) if asked.isdecimal() and 0 < int(asked) - slot.out_ms <= SLOT_MS else slot.out_ms + SLOT_MS
    if not target.separates_routes:
        due_ms += SLOT_MS  # a timer that returns to Apache's broker would meet the recall of its own move in the old slot
    queue_id = int(record.properties.get(names.REAL_QID, 0)) % target.topics[timer.topic].write_queue_nums
    # A timer may leave this group twice. The copy of its first stay has been recalled since, and must not count.
    way_here = zlib.crc32(record.properties.get(names.MOVED_FROM, "").encode())
    origin = f"{source.name}:{slot.out_ms}:{_identity(record)}:{way_here}"
    with target.naming(f"a timer of {timer.topic}"):
        await copy_once(target, MessageQueue(timer.topic, target.name, queue_id), record, origin, due_ms)


async def _record_of(source: BrokerGroup, timer: Timer) -> StoredMessage:
    """Raises `RemoteRefused` if the record is gone. The drain then reads the whole queue again."""
    page, _ = await source.records(TIMER_TOPIC, 0, timer.offset, 1)
    if not page or page[0].queue_offset != timer.offset:
        # Since the scan, the broker has deleted the file. It may have rolled the timer, and a recall would cancel that copy too.
        raise RemoteRefused(ResponseCode.PULL_OFFSET_MOVED, f"{source.name} has deleted the old record of a timer of {timer.topic}")
    return page[0]


async def _recall(source: BrokerGroup, topic: str, slot: Slot) -> None:
    """Apache's brokers refuse RECALL_MESSAGE by default. But any broker with timers takes the record of a recall as a message."""
    with source.naming(f"the recall of a timer of {topic}"):
        if source.config.get("recallMessageEnable") == "true":
            handle = RecallHandle(topic, source.name, slot.out_ms, slot.key).encode()
            await source.ask(RequestCode.RECALL_MESSAGE, {"topic": topic, "recallHandle": handle})
            return
        with_topic = source.config.get("appendTopicForTimerDeleteKey")
        # Before that key existed, some releases of Apache compared the topic too, and others did not.
        keys = {"true": [f"{topic}+{slot.key}"], "false": [slot.key]}.get(with_topic or "", [slot.key, f"{topic}+{slot.key}"])
        # While it is drained, Apache's broker refuses sends to a topic with order=true. It takes a recall in any topic.
        via = source.name if source.topics[topic].order and not source.separates_routes else topic
        for key in keys:
            properties = {names.TIMER_DEL_UNIQKEY: key, names.TIMER_DELIVER_MS: str(slot.out_ms + 1)}
            await send(source, MessageQueue(via, source.name, 0), b"0", properties | {names.UNIQ_KEY: source.admin._instance.new_key()}, {})
