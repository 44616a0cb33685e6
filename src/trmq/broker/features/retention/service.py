"""`TopicRetention`: applies the retention rules of single topics. The cleaner calls it in each of its rounds, so it needs no task.

A rule can give a topic its own retention time, and can name consumer groups that must read a message first. It has two effects. It *hides*
messages that are too old, by raising the first offsets of their queues. And it *holds* log files that the cleaner would delete.

**A topic with its own time holds the log from its first visible message on.** So one search by age decides both effects, and a slave needs
no clock for them.

**Messages are hidden only at long intervals.** A pull below a queue's first offset gets PULL_OFFSET_MOVED, and Java's consumer then pauses
the queue for ten seconds or more. If that offset rose all the time, a consumer that lags behind the topic's time would never get a message.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf

import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import NOTHING, BrokerServices
from trmq.broker.tables.attributes import takes_retention
from trmq.broker.tables.deletion import AGED
from trmq.broker.tables.topics import width
from trmq.log.base.index_files import UNUSABLE
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.retention import HOUR_MS, NO_RULE, RetentionRule

from .ages import AgeLimit
from .holding import Holder, expired_part, first_needed, first_unread, queues_to_read

# The old messages of a topic are hidden at intervals of a tenth of its retention time, but within these limits.
STEP_MIN_S = 300.0
STEP_MAX_S = 3600.0

MEASURE_S = 60.0
"""How often the holders are measured, unless the cleaner has asked for them anyway."""
HOLDERS_MAX = 20
"""Reports name at most this many holders: those that hold the most bytes."""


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
        return first_unread(self._store, self._offsets, group, topic, queue_id)

    def went_back(self) -> bool:
        """Whether a group's committed offset is lower now than when `first_unread` used it."""
        return any((self._offsets.query(*place) or 0) < offset for place, offset in self._seen.items())


class TopicRetention:
    """Hides the old messages of topics that have a rule, and tells the cleaner which part of the log the rules still need.

    It lives as long as the open store. `is_working_master` tells whether this broker may hide messages by their age. `note` enters a log
    offset into the table of deletions. `shared` returns when the disk and the connected slaves have that entry, or after some seconds.
    """

    def __init__(
        self,
        broker: BrokerServices,
        is_working_master: Callable[[], bool],
        note: Callable[[str, int], None],
        shared: Callable[[], Awaitable[None]],
    ) -> None:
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
        self._needed: dict[Holder, int] = {}
        """The lowest log offset that each holder needs, as the last pass through the queues has found it."""
        self._needed_in = -1
        """The number of the cleaner's round in which that pass was made."""
        self._needed_with = tuple[object, ...]()
        """The `_inputs` of that pass. Its result is used again only while they are the same."""
        self._readers = Readers(broker)
        """The committed offsets on which that pass relies."""
        self._measure_at = -inf
        self._held_by_topic: dict[str, dict[str, int]] = {}
        self.held: dict[Holder, int] = {}
        """The bytes of expired files that each holder keeps, the most first. Several may keep the same file."""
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
        """The cleaner has finished a round. Hide the messages that have become too old, and update `held`."""
        if self._broker.topics.with_retention or self.held:
            await self._expire()
            await self._measure()
        # This also finishes a purge whose client has disconnected.
        if self._followed != self._broker.deleted.changes:
            await self.hide()

    # --- hiding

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

    # --- holding

    async def held_from(self) -> int:
        """The lowest log offset that a rule needs, or `NOTHING`."""
        return min((await self._needs()).values(), default=NOTHING) if self._broker.topics.with_retention else NOTHING

    def may_hold_more(self) -> bool:
        """Whether a rule may need more than the last `held_from` has said."""
        return bool(self._broker.topics.with_retention) and (self._inputs() != self._needed_with or self._readers.went_back())

    def _inputs(self) -> tuple[object, ...]:
        """What the result of `_needs` depends on, besides queues and offsets: the role, the deletions, the settings and the rules."""
        topics = self._broker.topics
        return self._is_working_master(), self._broker.deleted.changes, self._store.config, *map(topics.get, topics.with_retention)

    async def _needs(self) -> dict[Holder, int]:
        """The lowest log offset that each holder needs.

        One pass through the queues serves a whole round of the cleaner, unless `_inputs` changes meanwhile.
        """
        needs = dict[Holder, int]()
        rounds = self._cleaner.rounds
        inputs = self._inputs()
        readers = Readers(self._broker)
        if (rounds, inputs) == (self._needed_in, self._needed_with):
            return self._needed
        async for holder, read in paced(self._reads(readers)):
            with suppress(*UNUSABLE):  # nobody can read a damaged queue
                needs[holder] = min(needs.get(holder, NOTHING), await must_read(self._store.disk, read))
        self._needed = needs
        self._needed_in = rounds
        self._needed_with = inputs
        self._readers = readers
        return needs

    def _reads(self, readers: Readers) -> Iterator[tuple[Holder, Callable[[], int]]]:
        """For each queue that a rule is about: the holder, and the read that gives the log offset which it needs there."""
        store = self._store
        topics = self._broker.topics
        offsets = self._broker.offsets
        for config, rule in self._rules():
            topic = config.topic_name
            if rule.hours is not None and rule.hours * HOUR_MS > store.config.reserve_ms:
                yield from ((Holder(topic), partial(first_needed, store, topic, queue_id)) for queue_id in range(width(config)))
            else:
                # This topic's time holds no file. The empty read lets the caller give way to other tasks, even among many such topics.
                yield Holder(topic), lambda: NOTHING
            for group in rule.groups:
                for name, queue_id in queues_to_read(topics, offsets, group, topic):
                    yield Holder(name, group), partial(readers.first_unread, group, name, queue_id)

    async def _measure(self) -> None:
        """Update `held`, for reports. It uses the pass of this round of the cleaner, or makes its own at most every `MEASURE_S`."""
        store = self._store
        expired_end = await self._cleaner.expired_end()
        if expired_end <= store.min_phy or not self._broker.topics.with_retention:
            needs = {}
        elif self._needed_in == self._cleaner.rounds:
            needs = self._needed
        elif trio.current_time() >= self._measure_at:
            needs = await self._needs()
            self._measure_at = trio.current_time() + MEASURE_S
        else:
            return
        starts = {holder: max(store.min_phy, phy - phy % store.log.segment_size) for holder, phy in needs.items() if phy < expired_end}
        # Of two holders with the same start, the group comes first: an unread message tells an operator more than a topic's time.
        most = sorted(starts, key=lambda holder: (starts[holder], not holder.group))
        self.held = {holder: expired_end - starts[holder] for holder in most if starts[holder] < expired_end}
        self._held_by_topic = {}
        for (topic, group), size in self.held.items():
            self._held_by_topic.setdefault(topic, {})[group] = size

    def held_by(self, topic: str) -> dict[str, int]:
        """The topic's part of `held`, by group."""
        return dict(sorted(self._held_by_topic.get(topic, {}).items()))

    def holders_below(self, end: int) -> list[str]:
        """Describe the holders that needed the log below `end` in this round of the cleaner. Groups come first."""
        needs = self._needed if self._needed_in == self._cleaner.rounds else {}
        return list(map(str, sorted((holder for holder, phy in needs.items() if phy < end), key=lambda holder: not holder.group)))

    def most_held(self) -> list[tuple[Holder, int]]:
        return list(islice(self.held.items(), HOLDERS_MAX))

    def report(self) -> dict[str, str]:
        """For GET_BROKER_RUNTIME_INFO: `topic@group:bytes` of each holder. No name has one of these separators."""
        if not self.held:
            return {}
        return {"trmqRetentionHeld": ",".join(f"{topic}@{group}:{size}" for (topic, group), size in self.most_held())}
