"""`TopicExpiry`: hides the messages that are older than their topic's own time. The cleaner calls it in each of its rounds.

All topics share one log, so such a message may stay in its file for long. The master notes a log offset in `DeletedTopics`, which brings it
to the disk and to the slaves. The queues then raise their first offsets.

**Messages are hidden only at long intervals.** A pull below a queue's first offset gets PULL_OFFSET_MOVED, and Java's consumer then pauses
the queue for ten seconds or more. If that offset rose all the time, a consumer that lags behind the topic's time would never get a message.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.reading_rule import must_read, unless_damaged
from trmq.broker.features.feature import NOTHING, BrokerServices
from trmq.broker.tables.attributes import takes_retention
from trmq.broker.tables.deletion import AGED
from trmq.broker.tables.topics import width
from trmq.log import Store
from trmq.log.base.index_files import UNUSABLE, first_true
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.retention import HOUR_MS, NO_RULE, RetentionRule

from .ages import AgeLimit
from .carrier import Carrier
from .subscribers import kept_offset

# The old messages of a topic are hidden at intervals of a tenth of its retention time, but within these limits.
STEP_MIN_S = 300.0
STEP_MAX_S = 3600.0


class Readers:
    """Finds the first unread messages of consumer groups, and remembers the committed offsets that it has used.

    A pass through the queues takes many steps, so a group may be reset before the result is used. `went_back` detects that.
    """

    def __init__(self, broker: BrokerServices) -> None:
        self._store = broker.store
        self._offsets = broker.offsets
        self._seen: dict[tuple[str, str, int], int] = {}

    def first_unread(self, group: str, topic: str, queue_id: int) -> int:
        """The log offset of the first message of this queue that the group has not read, or `NOTHING`."""
        if offset := self._offsets.query(group, topic, queue_id):
            self._seen[group, topic, queue_id] = offset
        return first_needed(self._store, topic, queue_id, kept_offset(self._offsets, group, topic, queue_id))

    def went_back(self) -> bool:
        """Whether a group's committed offset is lower now than when `first_unread` used it."""
        return any((self._offsets.query(*place) or 0) < offset for place, offset in self._seen.items())


class TopicExpiry:
    """Hides the old messages of topics that have their own time.

    It lives as long as the open store. `is_working_master` tells whether this broker may hide messages by their age. `note` enters a log
    offset into the table of deletions. `shared` returns when the disk and the connected slaves have that entry, or after some seconds.
    """

    def __init__(
        self,
        broker: BrokerServices,
        is_working_master: Callable[[], bool],
        note: Callable[[str, int], None],
        shared: Callable[[], Awaitable[None]],
        carrier: Carrier,
    ) -> None:
        self._carrier = carrier
        self._broker = broker
        self._is_working_master = is_working_master
        self._note = note
        self._shared = shared
        self._store = broker.store
        self._cleaner = broker.store_service.cleaner
        self._followed = broker.deleted.changes
        """The value of `DeletedTopics.changes` that the open queues have last followed."""
        self._steps: dict[str, tuple[RetentionRule, float]] = {}
        """For each topic with its own time: the rule by which it was last searched for old messages, and the Trio time of the next search.
        """
        self._clock = broker.store_service.clock
        self._store.indexes.hidden_below = broker.deleted.hidden_below

    def _rules(self) -> Iterator[tuple[TopicConfig, RetentionRule]]:
        """Each topic that has a retention rule, with that rule. It also removes stale names from `topics.with_retention`."""
        topics = self._broker.topics
        for name in list(topics.with_retention):
            config = topics.get(name)
            if config is None or (rule := RetentionRule.of(config.attributes)) == NO_RULE:
                topics.with_retention.pop(name, None)
            # trmq refuses a rule for other topics, but Apache's broker may have written the table.
            elif takes_retention(config) and name not in topics.mappings:
                yield config, rule

    async def after_round(self) -> None:
        """The cleaner has finished a round. Hide the messages that have become too old."""
        if self._broker.topics.with_retention:
            await self._expire()
        # This also finishes a purge whose client has disconnected.
        if self._followed != self._broker.deleted.changes:
            await self.hide()

    async def hide(self) -> None:
        """Raise the first offsets of the open queues to `DeletedTopics.hidden_below`. A closed queue follows when it is opened."""
        deleted = self._broker.deleted
        indexes = self._store.indexes
        changes = deleted.changes
        if topics := deleted.with_hidden_messages():
            async for key in paced(indexes.open_of(topics)):
                with suppress(*UNUSABLE):  # a pull of that queue fails in the same way
                    await must_read(self._store.disk, partial(indexes.hide, *key))
        self._followed = changes

    async def _expire(self) -> None:
        """Find the messages that are too old in each topic whose search is due, and note their end in the table of deletions.

        This waits for the slaves, and `hide` changes the queues only afterwards. So a failover brings no hidden message back.
        """
        if not self._is_working_master():
            self._steps.clear()
            return
        limits = dict[int, AgeLimit]()
        corrections = self._clock.corrections
        deleted = self._broker.deleted
        steps = dict[str, tuple[RetentionRule, float]]()
        noted = False
        pace = Pace()
        async for config, rule in paced(self._rules(), pace):
            if rule.hours is None:
                continue
            topic = config.topic_name
            now = trio.current_time()
            last_rule, due = steps[topic] = self._steps.get(topic, (NO_RULE, now))
            if last_rule == rule and now < due:
                continue
            steps[topic] = rule, now + min(max(rule.hours * 360, STEP_MIN_S), STEP_MAX_S)
            # If a queue is damaged, nothing of its topic is hidden: that queue may have younger messages.
            with suppress(*UNUSABLE):
                if (kept_ms := round(rule.hours * HOUR_MS)) not in limits:
                    limits[kept_ms] = await self._limit(kept_ms)
                end = await self._expired_below(config, limits[kept_ms], rule.groups, readers := Readers(self._broker), pace)
                # The search has taken many steps. Meanwhile the rule or the role may have changed, or a group may have been reset.
                is_unchanged = self._broker.topics.get(topic) is config and self._is_working_master() and not readers.went_back()
                # After a correction, `limits` has the time of the former clock.
                is_unchanged &= self._clock.corrections is corrections
                if is_unchanged and deleted.hidden_below(topic) < end <= self._store.max_phy:
                    self._note(AGED + topic, end)
                    noted = True
                    # The table forgets an offset that lies below the log's start.
                    await self._carrier.drop_below(topic, end)
        self._steps = steps
        if noted:
            await self._shared()

    async def _limit(self, kept_ms: int) -> AgeLimit:
        """The `AgeLimit` for a retention time of `kept_ms`, from the present time and the ages of the segments."""
        ages = await self._cleaner.segment_ages()
        ends = [(segment.end, age) for segment, age in zip(self._store.log.segments, ages, strict=False) if age is not None]
        return AgeLimit.of(self._clock.now_ms(), kept_ms, ends)

    async def _expired_below(self, config: TopicConfig, limit: AgeLimit, groups: tuple[str, ...], readers: Readers, pace: Pace) -> int:
        """A log offset below which each message of the topic is old enough, and read by these groups."""
        store = self._store
        topic = config.topic_name
        old_end = 0
        # A queue may get new messages after it was searched. They lie at this log offset or later, so they stay visible.
        kept_from = store.dispatched
        async for queue_id in paced(range(width(config)), pace):
            end, young_from = await must_read(store.disk, partial(expired_part, store, topic, queue_id, limit))
            old_end = max(old_end, end)
            kept_from = min(kept_from, young_from)
        unread = (partial(readers.first_unread, group, topic) for group in groups if old_end)
        async for read in paced((partial(one, queue_id) for one in unread for queue_id in range(config.read_queue_nums)), pace):
            kept_from = min(kept_from, await must_read(store.disk, read))
        return min(old_end, kept_from)


def first_needed(store: Store, topic: str, queue_id: int, offset: int = 0) -> int:
    """The log offset of the queue's first visible message from `offset` on, or `NOTHING`."""
    index = store.queue(topic, queue_id)
    unit = None if index is None else index.unit(max(offset, index.min_offset))
    return NOTHING if unit is None else unit[0]


def expired_part(store: Store, topic: str, queue_id: int, limit: AgeLimit) -> tuple[int, int]:
    """Find where the queue's visible records stop being too old for `limit`.

    Returns the log offset after the last record that is too old, or 0, and the log offset of the next record, or `NOTHING`.
    """
    index = store.queue(topic, queue_id)
    if index is None:
        return 0, NOTHING

    def is_young(offset: int) -> bool:
        unit = index.unit(offset)
        if unit is None:
            return True
        phy = unit[0]
        if phy < store.min_phy:  # it has left the log, unless it was carried forward
            stored_ms = store.store_time(topic, queue_id, offset)
            return limit.keeps(phy, None if stored_ms is None else store.ages_from(phy, stored_ms))
        # If a record without a time counted as old, the search could pass young ones before it. So a damaged record is young, and one that
        # was given up has the time of a later record.
        stored_ms = unless_damaged(store.stored_from_ms, phy)
        return not stored_ms or limit.keeps(phy, store.ages_from(phy, stored_ms))

    young = index.min_offset if is_young(index.min_offset) else first_true(index.min_offset, index.max_offset, is_young)
    last = index.unit(young - 1) if young > index.min_offset else None
    return 0 if last is None else last[0] + last[1], first_needed(store, topic, queue_id, young)
