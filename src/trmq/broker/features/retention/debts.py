"""Finds the messages that a broker still owes, and where they lie in the log.

A *debt* is what one queue keeps for one holder: a consumer group, the topic's own time, or delayed delivery. A *survey* is one pass
through all queues, in many steps. A message is *located* where the log has its bytes: at its own log offset, or in a chunk if it was
carried forward.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeVar

import attrs
import trio

from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices
from trmq.broker.tables.topics import width
from trmq.errors import CorruptRecord
from trmq.log import Store
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE, first_true
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.entries import Queue
from trmq.message import DLQ_PREFIX, SCHEDULE_TOPIC
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.retention import Holder

from .ages import AgeLimit
from .subscribers import Subscribers, kept_offset, parent_topic
from .terms import FOR_EVER_MS, Terms, terms_of
from .void import ResentLetters

T = TypeVar("T")
Key = tuple[str, int]
KnownUnits = dict[tuple[Key, int], tuple[int, int, int]]
"""By queue and offset: the `Queue.number`, and the log offset and the size of that message."""


class Unfinished(NamedTuple):
    """The queue offsets that a holder still needs: all from `tail` on, and the `singles` below it, which ascend."""

    tail: int
    singles: Sequence[int] = ()

    @property
    def first(self) -> int:
        return self.singles[0] if self.singles else self.tail

    def from_offset(self, offset: int) -> Unfinished:
        return Unfinished(max(self.tail, offset), self.singles[bisect_left(self.singles, offset) :])

    def has(self, offset: int) -> bool:
        at = bisect_left(self.singles, offset)
        return offset >= self.tail or (at < len(self.singles) and self.singles[at] == offset)

    def join(self, other: Unfinished) -> Unfinished:
        """What either of the two needs."""
        tail = min(self.tail, other.tail)
        if not (self.singles or other.singles):
            return Unfinished(tail)
        singles = sorted({*self.singles, *other.singles})
        return Unfinished(tail, singles[: bisect_left(singles, tail)])


class Debt(NamedTuple):
    holder: Holder
    key: Key
    unfinished: Unfinished
    location: int
    """The lowest log offset at which one of its messages is located."""
    first_phy: int
    """The log offset of its oldest message."""
    messages: int
    size: int
    """An estimate of the bytes of all its messages."""
    kept_ms: int | None
    """The age at which its messages are no longer kept. None if there is none."""
    can_carry: bool


@attrs.define
class Survey:
    """The debts that are located below the log offset `limit`, and all debts of carried messages."""

    limit: int
    ends: Sequence[tuple[int, int]]
    """The end of each full segment, with its age in ms."""
    now_ms: int
    debts: list[Debt] = attrs.Factory(list)
    _age_limits: dict[int, AgeLimit] = attrs.Factory(dict)

    def age_limit(self, kept_ms: int) -> AgeLimit:
        if kept_ms not in self._age_limits:
            self._age_limits[kept_ms] = AgeLimit.of(self.now_ms, kept_ms, self.ends)
        return self._age_limits[kept_ms]


class Progresses(NamedTuple):
    """What other features know about unfinished messages."""

    delayed: Callable[[int], int]
    """By queue id: the first message with a delay level whose delivery a fault could still undo."""
    note_delayed: Callable[[], None]
    """Lets `delayed` follow the deliveries. Call it in each round of the cleaner."""
    popped: Callable[[str, Queue, int], Unfinished | None]
    """By group, queue and the group's offset: what it has not acknowledged. None unless it pops there."""
    lite: Callable[[str, Queue, int], Awaitable[int]]
    """By lite group, queue and log offset: the first message that it has not acknowledged, as far as the log below that offset tells."""


class Debts:
    """Makes the surveys of one open store."""

    def __init__(self, broker: BrokerServices, progresses: Progresses) -> None:
        self._broker = broker
        self._store = broker.store
        self.progresses = progresses
        self.subscribers = Subscribers(broker)
        self.first_wanted: Callable[[str, Queue], tuple[int, bool]] = lambda group, queue: (0, False)
        """Passes the fetched messages that a group's filter has rejected. Returns the offset, and whether a further call may go on."""
        self._resent = ResentLetters(broker)
        self._units: KnownUnits = {}
        """Those that the last survey has read. Most debts stay as they are, so the next one need not read them again."""

    async def survey(self, limit: int) -> Survey:
        """Find the debts below this log offset, which is the start of a segment."""
        store = self._store
        self._broker.offsets.needed_again.clear()
        cleaner = self._broker.store_service.cleaner
        ages = await cleaner.segment_ages()
        ends = [(segment.end, age) for segment, age in zip(store.log.segments, ages, strict=False) if age is not None]
        survey = Survey(limit, ends, cleaner.now_ms())
        known_units = self._units
        self._units = {}
        await self._add(survey, store.indexes.unsorted_keys(), known_units)
        return survey

    async def add_needed_again(self, survey: Survey) -> None:
        """Add the debts of the topics in which a group was moved back, or has subscribed, since the survey began."""
        topics = self._broker.offsets.needed_again
        if topics:
            configs = list(filter(None, map(self._broker.topics.get, topics)))
            topics.clear()
            await self._add(survey, ((one.topic_name, queue_id) for one in configs for queue_id in range(width(one))), self._units)

    async def _add(self, survey: Survey, keys: Iterable[Key], known_units: KnownUnits) -> None:
        broker = self._broker
        subscribers = await self.subscribers.by_topic()
        pace = Pace()
        last_topic = ""
        terms = Terms()
        async for key in paced(keys, pace):
            topic, queue_id = key
            if topic != last_topic:
                last_topic = topic
                terms = terms_of(broker.topics, broker.groups, topic, subscribers.get(topic, ()), self._store.config.reserve_ms)
            if terms == Terms() and topic != SCHEDULE_TOPIC:
                continue
            # An operator has removed this queue, so no consumer can read it.
            if (config := broker.topics.get(topic)) is not None and queue_id >= width(config) and topic != SCHEDULE_TOPIC:
                continue
            try:
                await self._add_queue(survey, key, terms, known_units, pace)
            except (Damaged, CorruptRecord, *UNUSABLE):
                # Its messages may lie anywhere. The broker builds a damaged queue again from the log, so that must stay.
                start = self._store.min_phy
                survey.debts.append(Debt(Holder(topic), key, Unfinished(0), start, start, 0, 0, kept_ms=None, can_carry=False))

    async def _add_queue(self, survey: Survey, key: Key, terms: Terms, known_units: KnownUnits, pace: Pace) -> None:
        store = self._store
        queue = store.opened_queue(key) or await self._read(partial(store.find_queue, *key))
        if queue is None or queue.index.min_offset >= queue.index.max_offset:
            return
        async for group in paced(self._holders(key[0], terms), pace):
            kept_ms = _age_limit_of(terms, group)
            unfinished = await self._unfinished(group, queue, survey.limit)
            if unfinished.first >= queue.index.max_offset:
                continue
            find = partial(self._debt, survey, Holder(key[0], group), queue, kept_ms, terms.can_carry, known_units)
            debt = await self._read(partial(find, unfinished))
            if debt is not None and self._may_have_rejected(group, queue, unfinished) and group not in terms.named:
                debt = await self._read(partial(find, unfinished.from_offset(await self._pass_rejected(group, queue, pace))))
            if debt is not None:
                survey.debts.append(debt)

    async def _read(self, read: Callable[[], T]) -> T:
        return await must_read(self._store.disk, read, is_patient=False)

    def _holders(self, topic: str, terms: Terms) -> Iterator[str]:
        """The groups for which a topic keeps messages. "" stands for the topic itself."""
        yield from terms.groups
        yield from terms.named
        if terms.kept_ms is not None or topic == SCHEDULE_TOPIC:
            yield ""

    async def _unfinished(self, group: str, queue: Queue, limit: int) -> Unfinished:
        if parent_topic(self._broker.topics, self._broker.groups, group) == queue.topic:
            return Unfinished(await self.progresses.lite(group, queue, limit))
        if not group and queue.topic.startswith(DLQ_PREFIX):
            return Unfinished(await self._resent.first_left(queue))
        if not group:
            return Unfinished(self.progresses.delayed(queue.queue_id) if queue.topic == SCHEDULE_TOPIC else 0)
        offset = kept_offset(self._broker.offsets, group, queue.topic, queue.queue_id)
        return self.progresses.popped(group, queue, offset) or Unfinished(offset)

    def _may_have_rejected(self, group: str, queue: Queue, unfinished: Unfinished) -> bool:
        """Whether the group has fetched beyond its offset. Java's lite pull consumer commits only behind a message that it has returned."""
        pulled = self._broker.offsets.pulled.query(group, queue.topic, queue.queue_id)
        return not unfinished.singles and (pulled or 0) > unfinished.tail

    async def _pass_rejected(self, group: str, queue: Queue, pace: Pace) -> int:
        offset = 0
        may_go_on = True
        with suppress(Damaged, *UNUSABLE):
            while may_go_on:
                offset, may_go_on = await self._read(partial(self.first_wanted, group, queue))
                if pace.due():
                    await trio.lowlevel.checkpoint()
        return offset

    def _debt(
        self,
        survey: Survey,
        holder: Holder,
        queue: Queue,
        kept_ms: int | None,
        can_carry: bool,
        known_units: KnownUnits,
        unfinished: Unfinished,
    ) -> Debt | None:
        """The debt of these offsets, without the messages that are older than `kept_ms`. None if it is outside the survey."""
        index = queue.index
        unfinished = unfinished.from_offset(index.min_offset)
        if kept_ms is not None:
            unfinished = unfinished.from_offset(_first_young(self._store, index, survey.age_limit(kept_ms)))
        carried = index.carried
        row = None if carried is None else carried.row_from(unfinished.first)
        # The carried messages come before `start`, and those that the log still has in their own places from there on.
        start = index.stored_from if index.corrected_phy >= self._store.min_phy else index.find(self._store.min_phy)
        in_place = unfinished.from_offset(start).first
        places = []
        if carried is not None and row is not None and row < len(carried):
            places.append((carried.phys[row], carried.sizes[row], carried.lowest_chunk(unfinished.first)))
        if in_place < index.max_offset:
            phy, size = self._unit(queue, in_place, known_units)
            if phy < survey.limit or places:
                places.append((phy, size, phy))
        if not places:
            return None
        count = len(unfinished.singles) + max(0, index.max_offset - max(unfinished.tail, start))
        if carried is not None:
            count += max(0, carried.row_from(start) - carried.row_from(unfinished.tail))
        first_phy, size, _ = min(places)
        location = min(place[2] for place in places)
        return Debt(holder, index.key, unfinished, location, first_phy, count, count * size, kept_ms, can_carry)

    def _unit(self, queue: Queue, offset: int, known_units: KnownUnits) -> tuple[int, int]:
        """The log offset and the size of a message."""
        place = queue.index.key, offset
        known = known_units.get(place)
        if known is None or known[0] != queue.number:
            unit = unit_at(queue.index, offset)
            known = queue.number, unit.phy, unit.size
        self._units[place] = known
        return known[1], known[2]


def _age_limit_of(terms: Terms, group: str) -> int | None:
    """The age at which the topic stops keeping a message for this holder, or None."""
    if not group:
        return None if terms.kept_ms == FOR_EVER_MS else terms.kept_ms
    return None if group in terms.named else terms.expiry_ms


def _first_young(store: Store, index: QueueIndex, limit: AgeLimit) -> int:
    """The queue offset below which all messages are too old. A message in the log is as young as the end of its segment."""
    if limit.old_below > store.min_phy:
        return index.find(limit.old_below)
    carried = index.carried
    if carried is None:
        return 0

    def is_young(row: int) -> bool:
        return limit.keeps(carried.phys[row], store.ages_from(carried.phys[row], carried.store_times[row]))

    row = first_true(0, len(carried), is_young)
    return carried.offsets[row] if row < len(carried) else carried.offsets[-1] + 1
