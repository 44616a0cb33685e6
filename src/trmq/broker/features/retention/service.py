"""`TopicRetention`: applies the rules of the topics, as a part of the cleaner's rounds. It has no task of its own.

**A topic with its own time holds what is visible.** So one search decides both effects, and a slave needs no clock for them.

**The first offset rises in rare steps.** A pull below it gets PULL_OFFSET_MOVED, and Java's consumer then rests the queue for ten seconds
or more. A consumer that lags behind the topic's time would otherwise never get a message.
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

# Between these limits, a step is a tenth of the topic's time.
STEP_MIN_S = 300.0
STEP_MAX_S = 3600.0

MEASURE_S = 60.0
"""How often the holders are measured, unless the cleaner has asked for them anyway."""
HOLDERS_MAX = 20
"""Reports name those that hold the most."""


class Readers:
    """Finds what groups have not read, and remembers the offsets that it went by. A group may be reset before the result is used."""

    def __init__(self, broker: BrokerServices) -> None:
        self._store = broker.store
        self._offsets = broker.offsets
        self._seen: dict[tuple[str, str, int], int] = {}

    def first_unread(self, group: str, topic: str, queue_id: int) -> int:
        if offset := self._offsets.query(group, topic, queue_id):
            self._seen[group, topic, queue_id] = offset
        return first_unread(self._store, self._offsets, group, topic, queue_id)

    def went_back(self) -> bool:
        return any((self._offsets.query(*place) or 0) < offset for place, offset in self._seen.items())


class TopicRetention:
    """Lives as long as the open store. `is_working_master` tells whether this broker may hide messages by their age. `note` enters a log
    offset into the table of deletions. `shared` returns when the disk and the connected slaves have it, or after some seconds."""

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
        self._steps: dict[str, tuple[RetentionRule, float]] = {}
        """For each topic with its own time: the rule of its last step, and when the next one is due."""
        self._clock = broker.store_service.clock
        self._needed: dict[Holder, int] = {}
        """The result of the last pass through the queues."""

        # The cleaner's round of that pass, and what else must be the same to use it again.
        self._needed_in = -1
        self._needed_with = tuple[object, ...]()

        self._readers = Readers(broker)
        self._measure_at = -inf
        self._held_by_topic: dict[str, dict[str, int]] = {}
        self.held: dict[Holder, int] = {}
        """The bytes of expired files that each holder keeps, the most first. Several may keep the same file."""
        self._store.indexes.hidden_below = broker.deleted.hidden_below

    def _rules(self) -> Iterator[tuple[TopicConfig, RetentionRule]]:
        topics = self._broker.topics
        for name in list(topics.with_retention):
            config = topics.get(name)
            if config is None or (rule := RetentionRule.of(config.attributes)) == NO_RULE:
                topics.with_retention.pop(name, None)
            elif takes_retention(config) and name not in topics.mappings:  # Apache's broker may have written the table
                yield config, rule

    async def after_round(self) -> None:
        if self._broker.topics.with_retention or self.held:
            await self._expire()
            await self._measure()
        if self._followed != self._broker.deleted.changes:  # also finishes a purge whose client has disconnected
            await self.hide()

    # --- hiding

    async def hide(self) -> None:
        """Let the open queues follow `DeletedTopics.hidden_below`. A closed queue follows when it is opened."""
        deleted = self._broker.deleted
        indexes = self._store.indexes
        changes = deleted.changes
        if topics := deleted.with_hidden_messages():
            async for key in paced(indexes.open_of(topics)):
                with suppress(*UNUSABLE):  # a pull of that queue fails in the same way
                    await must_read(self._store.disk, partial(indexes.hide, *key))
        self._followed = changes

    async def _expire(self) -> None:
        """Hide what is too old in the topics whose step is due. The slaves learn it first, so that a failover brings nothing back."""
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
            with suppress(*UNUSABLE):  # the damaged queue may have younger messages
                if (kept_ms := round(rule.hours * HOUR_MS)) not in limits:
                    limits[kept_ms] = await self._limit(kept_ms)
                end = await self._expired_below(config, limits[kept_ms], rule.groups, readers := Readers(self._broker), pace)
                is_unchanged = self._broker.topics.get(topic) is config and self._is_working_master() and not readers.went_back()
                is_unchanged &= self._clock.corrections is corrections  # else `limits` has the time of the former clock
                if is_unchanged and deleted.hidden_below(topic) < end <= self._store.max_phy:
                    self._note(AGED + topic, end)
                    noted = True
        self._steps = steps
        if noted:
            await self._shared()

    async def _limit(self, kept_ms: int) -> AgeLimit:
        ages = await self._cleaner.segment_ages()
        ends = [(segment.end, age) for segment, age in zip(self._store.log.segments, ages, strict=False) if age is not None]
        return AgeLimit.of(self._clock.now_ms(), kept_ms, ends)

    async def _expired_below(self, config: TopicConfig, limit: AgeLimit, groups: tuple[str, ...], readers: Readers, pace: Pace) -> int:
        """A log offset below which each message of the topic is old enough, and read by these groups."""
        store = self._store
        topic = config.topic_name
        # a queue may get messages after its turn
        old_end = 0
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
        """The lowest log offset that a rule needs."""
        return min((await self._needs()).values(), default=NOTHING) if self._broker.topics.with_retention else NOTHING

    def may_hold_more(self) -> bool:
        """Whether a rule may need more than the last `held_from` has said."""
        return bool(self._broker.topics.with_retention) and (self._inputs() != self._needed_with or self._readers.went_back())

    def _inputs(self) -> tuple[object, ...]:
        topics = self._broker.topics
        return self._is_working_master(), self._broker.deleted.changes, self._store.config, *map(topics.get, topics.with_retention)

    async def _needs(self) -> dict[Holder, int]:
        """One pass serves a whole round of the cleaner, unless a rule, a deletion or the role comes between."""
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
                yield Holder(topic), lambda: NOTHING  # many topics without a read must give way too
            for group in rule.groups:
                for name, queue_id in queues_to_read(topics, offsets, group, topic):
                    yield Holder(name, group), partial(readers.first_unread, group, name, queue_id)

    async def _measure(self) -> None:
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
        most = sorted(starts, key=lambda holder: (starts[holder], not holder.group))  # an unread message explains more than its time
        self.held = {holder: expired_end - starts[holder] for holder in most if starts[holder] < expired_end}
        self._held_by_topic = {}
        for (topic, group), size in self.held.items():
            self._held_by_topic.setdefault(topic, {})[group] = size

    def held_by(self, topic: str) -> dict[str, int]:
        """The topic's part of `held`, by group."""
        return dict(sorted(self._held_by_topic.get(topic, {}).items()))

    def holders_below(self, end: int) -> list[str]:
        """Those that needed the log below `end` in this round of the cleaner, in words. Groups come first."""
        needs = self._needed if self._needed_in == self._cleaner.rounds else {}
        return list(map(str, sorted((holder for holder, phy in needs.items() if phy < end), key=lambda holder: not holder.group)))

    def most_held(self) -> list[tuple[Holder, int]]:
        return list(islice(self.held.items(), HOLDERS_MAX))

    def report(self) -> dict[str, str]:
        """For GET_BROKER_RUNTIME_INFO: `topic@group:bytes` of each holder. No name has one of these separators."""
        if not self.held:
            return {}
        return {"trmqRetentionHeld": ",".join(f"{topic}@{group}:{size}" for (topic, group), size in self.most_held())}
