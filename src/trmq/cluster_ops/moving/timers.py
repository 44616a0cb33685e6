"""`PendingTimers`: reads a broker's timer queue, and moves the timers that are far away to other broker groups.

A move has three steps: the broker refuses applications' recalls of the timer, the timer is copied, and the drain recalls it. So an
interruption loses none, and the next run finds the copy. Apache's broker and trmq's have the same records in that queue: timers, recalls,
and *rolled* copies of both, which outlive the log's old files.
Source: ref:features#2.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import NamedTuple

import msgspec
import trio

from trmq import message as names
from trmq.client.core.parallel import ask_together
from trmq.errors import RemoteRefused
from trmq.message import TIMER_TOPIC, MessageQueue, StoredMessage
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.limits import MOVED
from trmq.wire.recall import CLOCK_ALONE, CLOCK_STEPS, MovedTimers, RecallHandle, clock_ahead_ms, first_offset

from .broker_group import BrokerGroup
from .copies import CATCH_UP_S, CATCH_UP_STEP_S, Move, copy_once, has_copy, send, way_mark
from .recalls import RECALLS, may_be_copied, refuse_recalls
from .session import is_final

SLOT_MS = 1000
"""The longest slot of a timer wheel. A timer is due within this time after its TIMER_OUT_MS."""
RECALL_MS = 3000
"""A timer that is due sooner cannot be recalled in time."""


class Slot(NamedTuple):
    """The timers with one UNIQ_KEY and one TIMER_OUT_MS, which is what a recall names.

    A program may send several messages with one id, and one recall cancels them all.
    """

    key: str
    out_ms: int


class Timer(NamedTuple):
    """One waiting timer of `topic`, and where its record is.

    `offset` and `phy_offset` are those of its newest record. `first` is the queue offset of its record before any roll.
    """

    topic: str
    offset: int
    phy_offset: int
    first: int
    later_ms: int = 0
    """It is due this much later than its record says, because the group's clock was corrected since."""


class PendingTimers:
    """The timers that wait at one master, as far as `scan` has read its timer queue.

    It is valid only for one master, from its start to its end. Another master may have a shorter log.
    """

    def __init__(self) -> None:
        self._scanned = 0
        """The offset of the timer queue at which the next `scan` goes on."""
        self._clock_steps: list[tuple[int, int]] = []
        """The corrections of the group's clock: a log offset and ms for each."""
        self._is_alone = False
        """The corrections are those of a single broker, and delay no timer."""
        self._timers: dict[Slot, dict[str, Timer]] = {}
        """The timers of each slot, by their `_identity`."""
        self._recalled_below: dict[Slot, float] = {}
        """For each slot with a recall: the timers whose `first` is below this offset are cancelled."""
        self._unrecallable: set[Slot] = set()
        """The slots whose recalls the broker refuses since `end_recalls`. Only these may be copied."""
        self._without_copy: set[Slot] = set()
        """The slots for which `finish_moves` has found no copy. It does not search for them again."""
        self._has_told_of_kills = False
        self._clock_ms = 0.0
        """The broker's time minus Trio's, by its last checkpoint."""
        self.obstacle = ""
        """Why the last `move` has left a far timer."""

    async def scan(self, source: BrokerGroup, queue: range, on_read: Callable[[int], None]) -> None:
        """Read the new records of `queue`, and forget the timers that were delivered. `on_read` gets the number of unread records."""
        if not queue or source.config.get("timerWheelEnable") == "false":
            return
        checkpoint = await source.ask(RequestCode.GET_TIMER_CHECK_POINT)
        delivered_before_ms = int.from_bytes(checkpoint.body[:8], signed=True)
        self._clock_ms = delivered_before_ms - trio.current_time() * 1000
        # The group's clock was corrected, which changes when timers are due. So the whole queue is read again.
        if (steps := msgspec.json.decode(checkpoint.ext.get(CLOCK_STEPS, "[]"), type=list[tuple[int, int]])) != self._clock_steps:
            self._clock_steps = steps
            self._is_alone = CLOCK_ALONE in checkpoint.ext
            self._scanned = 0
        self._scanned = max(self._scanned, queue.start)
        while self._scanned < queue.stop:
            on_read(queue.stop - self._scanned)
            page, self._scanned = await source.records(TIMER_TOPIC, 0, self._scanned)
            for record in page:
                out_ms = record.properties.get(names.TIMER_OUT_MS, "")
                if out_ms.isdecimal() and int(out_ms) >= delivered_before_ms:
                    self._take(record, int(out_ms), recalls_reach_forward=not source.separates_routes)
        self._timers = {slot: timers for slot, timers in self._timers.items() if self._earliest_ms(slot) >= delivered_before_ms}
        if source.separates_routes and self._timers:
            self._forget_deleted(await source.tables.deletions())

    def _earliest_ms(self, slot: Slot) -> int:
        """The slot's time, or an earlier one if a correction of the clock has brought one of its timers forward."""
        return slot.out_ms + min([0, *(timer.later_ms for timer in self._timers[slot].values())])

    def _forget_deleted(self, deletions: Mapping[str, int]) -> None:
        """Forget the timers that were stored before their topic was deleted. `deletions` has a log offset for each topic.

        trmq's broker drops these timers, also if the topic was created again.
        """
        for slot, timers in list(self._timers.items()) if deletions else ():
            self._timers[slot] = {identity: one for identity, one in timers.items() if one.phy_offset >= deletions.get(one.topic, 0)}
            if not self._timers[slot]:
                del self._timers[slot]

    def _take(self, record: StoredMessage, out_ms: int, *, recalls_reach_forward: bool) -> None:
        """Note one record of the timer queue: a timer, or a recall that cancels timers.

        `recalls_reach_forward` is for Apache's broker, where a recall also cancels the timers that are stored after it.
        """
        topic = record.properties.get(names.REAL_TOPIC, "")
        first = first_offset(record)
        if (recalled := record.properties.get(names.TIMER_DEL_UNIQKEY)) is not None:
            slot = Slot(recalled.removeprefix(f"{topic}+"), out_ms)
            below = inf if recalls_reach_forward or first is None else first
            self._recalled_below[slot] = max(below, self._recalled_below.get(slot, 0))
        else:
            slot = Slot(record.properties.get(names.UNIQ_KEY, ""), out_ms)
            later = sum(ms for phy, ms in self._clock_steps if phy > record.phy_offset) - clock_ahead_ms(record)
            later = min(later, 0) if self._is_alone else later
            self._timers.setdefault(slot, {})[_identity(record)] = Timer(topic, record.queue_offset, record.phy_offset, first or 0, later)
        below = self._recalled_below.get(slot, 0)
        if left := {identity: timer for identity, timer in self._timers.pop(slot, {}).items() if timer.first >= below}:
            self._timers[slot] = left

    def now_ms(self) -> float:
        """The time that the broker's deliveries have reached, estimated from its last checkpoint. This machine's clock may be wrong."""
        return self._clock_ms + trio.current_time() * 1000

    def by_topic(self) -> Counter[str]:
        return Counter(timer.topic for timers in self._timers.values() for timer in timers.values())

    def far(self, homes: Mapping[str, Sequence[BrokerGroup]], after_ms: float) -> list[Slot]:
        """The slots that are due after `after_ms` and can move: they have a key, and `homes` has a group for each of their topics."""
        far = (slot for slot in self._timers if self._earliest_ms(slot) > after_ms and slot.key)
        return [slot for slot in far if all(homes.get(timer.topic) for timer in self._timers[slot].values())]

    async def end_recalls(self, source: BrokerGroup, slots: Sequence[Slot], warn: Callable[[str], None]) -> None:
        """Make the broker refuse the recalls of these timers, and read those that it has accepted until then."""
        times_ms: dict[str, list[int]] = {}
        for slot in slots:
            for timer in () if slot in self._unrecallable else self._timers[slot].values():
                times_ms.setdefault(timer.topic, []).append(slot.out_ms)
        if not times_ms:
            return
        for topic, own in times_ms.items():
            if await refuse_recalls(source, topic, MovedTimers(min(own), max(own), self._scanned)):
                warn(
                    f"warning: {source.name} now has {RECALLS}=false, because a moved scheduled message cannot be recalled; --undo does "
                    "not change this setting back"
                )
        # The timer queue may not show an accepted recall yet. So send one more recall, which cancels nothing, and scan until it appears.
        # All earlier recalls have been read by then.
        last_ms, topic = max((max(own), topic) for topic, own in times_ms.items())
        barrier = Slot(source.internals.new_key(), last_ms)
        until = trio.current_time() + CATCH_UP_S
        await _recall(source, topic, barrier)
        while barrier not in self._recalled_below:
            if trio.current_time() > until:
                raise RemoteRefused(
                    ResponseCode.SYSTEM_BUSY,
                    f"the queue of scheduled messages of {source.name} is behind its log, so the drain cannot tell yet which scheduled "
                    "messages were recalled",
                )
            await trio.sleep(CATCH_UP_STEP_S)
            await self.scan(source, await source.span(TIMER_TOPIC, 0), lambda left: None)
        if not self._has_told_of_kills:
            self._has_told_of_kills = True
            warn(
                f"scheduled messages are being moved from {source.name}; if this command fails or is killed, repeat it at once, or some "
                "may be delivered twice"
            )
        self._unrecallable.update(slots)

    async def move(
        self, move: Move, homes: Mapping[str, Sequence[BrokerGroup]], after_ms: Callable[[], float], on_moved: Callable[[int], None]
    ) -> None:
        """Move the timers of `end_recalls` that are still due after `after_ms()`, each to one of the `homes` of its topic."""
        self.obstacle = ""

        async def move_slot(slot: Slot) -> None:
            await trio.lowlevel.checkpoint()
            if self._earliest_ms(slot) <= after_ms():
                return
            await move.lease.hold()
            try:
                with trio.CancelScope(shield=True):  # Ctrl-C, or the failure of another timer, must not leave this one in two groups
                    for timer in self._timers[slot].values():
                        await _copy(move, timer, slot, homes[timer.topic])
                    on_moved(await self._give_up(move.source, slot))
            except RemoteRefused as error:
                if not is_final(error):
                    raise
                self.obstacle = error.remark or str(error)  # such as a shorter timerMaxDelaySec; the other timers can still move

        await ask_together([slot for slot in self.far(homes, after_ms()) if slot in self._unrecallable], move_slot)

    async def finish_moves(self, move: Move, far: Collection[Slot], on_moved: Callable[[int], None]) -> None:
        """Recall the timers that an interrupted drain has copied, except the `far` ones, which `move` handles."""
        source = move.source
        own = move.source.users_topics

        async def finish(slot: Slot) -> None:
            if slot.out_ms <= self.now_ms() + RECALL_MS:
                return
            for timer in self._timers[slot].values():
                if timer.topic not in own or not may_be_copied(source, timer.topic, slot.out_ms):
                    return
                record = await _record_of(source, timer)
                if not await has_copy(move, record, _origin(source, record, slot)):
                    self._without_copy.add(slot)
                    return
            on_moved(await self._give_up(source, slot))

        staying = (self._timers.keys() - self._without_copy).difference(far)
        await ask_together(sorted((slot for slot in staying if slot.key), key=lambda slot: (slot.out_ms, slot.key)), finish)

    async def _give_up(self, source: BrokerGroup, slot: Slot) -> int:
        """Recall the slot's timers at `source` after they were copied, and forget them. Returns their number."""
        for topic in sorted({timer.topic for timer in self._timers[slot].values()}):
            await _recall(source, topic, slot)
        self._unrecallable.discard(slot)
        return len(self._timers.pop(slot))


def _identity(record: StoredMessage) -> str:
    """A text that tells a timer from the others of its slot. A rolled copy of the timer has the same text."""
    properties = record.properties
    return f"{properties.get(names.REAL_TOPIC)}:{properties.get(names.REAL_QID)}:{record.born_ms}:{record.body_crc}"


def _origin(source: BrokerGroup, record: StoredMessage, slot: Slot) -> str:
    """The TRMQ_MOVED_FROM of a timer's copy, by which a later run finds that copy.

    A timer may leave this group, return, and leave again. The copy from its first move has been recalled since, and must not count. So
    the text also has a mark of where the timer came from.
    """
    return f"{source.name}:{slot.out_ms}:{_identity(record)}{way_mark(record.properties.get(names.MOVED_FROM, ''))}"


async def _copy(move: Move, timer: Timer, slot: Slot, homes: Sequence[BrokerGroup]) -> None:
    """Send a copy of the timer to one of `homes`, unless it has a copy already. The copy is never due earlier than the original."""
    target = homes[zlib.crc32(slot.key.encode()) % len(homes)]
    record = await _record_of(move.source, timer)
    asked = record.properties.get(names.TIMER_DELIVER_MS, "")
    # Keep the time that the producer asked for, if it lies in this slot. Otherwise take the slot's end.
    due_ms = int(asked) if asked.isdecimal() and 0 < int(asked) - slot.out_ms <= SLOT_MS else slot.out_ms + SLOT_MS
    due_ms += timer.later_ms + max(0, move.leads_ms.get(target.name, 0))
    if not target.separates_routes:
        due_ms += SLOT_MS  # a timer that returns to Apache's broker would meet the recall of its own move in the old slot
    queue_id = int(record.properties.get(names.REAL_QID, 0)) % target.topics[timer.topic].write_queue_nums
    queue = MessageQueue(timer.topic, target.name, queue_id)
    origin = _origin(move.source, record, slot)
    with target.naming(f"a scheduled message of {timer.topic}"):
        await copy_once(move, target, queue, record, origin, {names.TIMER_DELIVER_MS: str(due_ms)})


async def _record_of(source: BrokerGroup, timer: Timer) -> StoredMessage:
    """Read the timer's record from the timer queue.

    Raises `RemoteRefused` if the record is gone. The drain then reads the whole queue again.
    """
    page, _ = await source.records(TIMER_TOPIC, 0, timer.offset, 1)
    if not page or page[0].queue_offset != timer.offset:
        # Since the scan, the broker has deleted the file. It may have rolled the timer, and a recall would cancel that copy too.
        raise RemoteRefused(
            ResponseCode.PULL_OFFSET_MOVED,
            f"{source.name} has deleted the old record of a scheduled message of {timer.topic} since the drain listed it, so the drain "
            "must list the scheduled messages again",
        )
    return page[0]


async def _recall(source: BrokerGroup, topic: str, slot: Slot) -> None:
    """Cancel the timers of `slot` at `source`.

    Apache's brokers refuse RECALL_MESSAGE by default. But any broker with timers takes the record of a recall as an ordinary send.
    """
    with source.naming(f"the recall of a scheduled message of {topic}"):
        if source.config.get(RECALLS) == "true":
            handle = RecallHandle(topic, source.name, slot.out_ms, slot.key).encode()
            await source.ask(RequestCode.RECALL_MESSAGE, {"topic": topic, "recallHandle": handle, MOVED: "true"})
            return
        with_topic = source.config.get("appendTopicForTimerDeleteKey")
        # Before that setting existed, some releases of Apache compared the topic too, and others did not. They get both forms.
        keys = {"true": [f"{topic}+{slot.key}"], "false": [slot.key]}.get(with_topic or "", [slot.key, f"{topic}+{slot.key}"])
        # While it is read-only, Apache's broker refuses sends to a topic with order=true. It takes a recall in any topic.
        via = source.name if source.topics[topic].order and not source.separates_routes else topic
        for key in keys:
            properties = {names.TIMER_DEL_UNIQKEY: key, names.TIMER_DELIVER_MS: str(slot.out_ms + 1)}
            await send(source, MessageQueue(via, source.name, 0), b"0", properties | {names.UNIQ_KEY: source.internals.new_key()}, {})
