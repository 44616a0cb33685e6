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

import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.feature import NOTHING, BrokerServices
from trmq.broker.tables.attributes import takes_retention
from trmq.broker.tables.deletion import AGED
from trmq.broker.tables.topics import width
from trmq.log.base.index_files import UNUSABLE
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.retention import HOUR_MS, NO_RULE, RetentionRule

from .holding import Holder, expired_part, first_needed, first_unread, queues_to_read

STEP_MIN_S, STEP_MAX_S = 300.0, 3600.0
"""Between these limits, a step is a tenth of the topic's time."""
HOLDERS_MAX = 20
"""Reports name those that hold the most."""


class TopicRetention:
    """Lives as long as the open store. `is_working_master` tells whether this broker may hide messages by their age. `shared` returns when
    the disk and the connected slaves have the table of deletions, or after some seconds."""

    def __init__(self, broker: BrokerServices, is_working_master: Callable[[], bool], shared: Callable[[], Awaitable[None]]) -> None:
        self._broker, self._is_working_master, self._shared = broker, is_working_master, shared
        self._store, self._cleaner = broker.store, broker.store_service.cleaner
        self._followed = broker.deleted.changes
        self._steps: dict[str, tuple[RetentionRule, float]] = {}
        """For each topic with its own time: the rule of its last step, and when the next one is due."""
        self.held: dict[Holder, int] = {}
        """The bytes of expired files that each holder keeps, the most first. Several may keep the same file."""
        self._store.indexes.hidden_below = broker.deleted.hidden_below
        self._cleaner.held_from, self._cleaner.after_round = self.held_from, self.after_round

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
        deleted, indexes = self._broker.deleted, self._store.indexes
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
        deleted, steps, noted, pace = self._broker.deleted, dict[str, tuple[RetentionRule, float]](), False, Pace()
        async for config, rule in paced(self._rules(), pace):
            if rule.hours is None:
                continue
            topic, now = config.topic_name, trio.current_time()
            last_rule, due = steps[topic] = self._steps.get(topic, (NO_RULE, now))
            if last_rule == rule and now < due:
                continue
            steps[topic] = rule, now + min(max(rule.hours * 360, STEP_MIN_S), STEP_MAX_S)
            with suppress(*UNUSABLE):  # the damaged queue may have younger messages
                end = await self._expired_below(config, round(rule.hours * HOUR_MS), rule.groups, pace)
                is_unchanged = self._broker.topics.get(topic) is config and self._is_working_master()
                if is_unchanged and deleted.hidden_below(topic) < end <= self._store.max_phy:
                    deleted.note(AGED + topic, end)
                    noted = True
        self._steps = steps
        if noted:
            await self._shared()

    async def _expired_below(self, config: TopicConfig, kept_ms: int, groups: tuple[str, ...], pace: Pace) -> int:
        """A log offset below which each message of the topic is old enough, and read by these groups."""
        store, topic, before_ms = self._store, config.topic_name, self._cleaner.now_ms(kept_ms) - kept_ms
        old_end, kept_from = 0, store.dispatched  # a queue may get messages after its turn
        async for queue_id in paced(range(width(config)), pace):
            end, young_from = await must_read(store.disk, partial(expired_part, store, topic, queue_id, before_ms))
            old_end, kept_from = max(old_end, end), min(kept_from, young_from)
        unread = (partial(first_unread, store, self._broker.offsets, group, topic) for group in groups if old_end)
        async for read in paced((partial(one, queue_id) for one in unread for queue_id in range(config.read_queue_nums)), pace):
            kept_from = min(kept_from, await must_read(store.disk, read))
        return min(old_end, kept_from)

    # --- holding

    async def held_from(self) -> int:
        """The lowest log offset that a rule needs."""
        return min((await self._needs()).values(), default=NOTHING) if self._broker.topics.with_retention else NOTHING

    async def _needs(self) -> dict[Holder, int]:
        needs = dict[Holder, int]()
        async for holder, read in paced(self._reads()):
            with suppress(*UNUSABLE):  # nobody can read a damaged queue
                needs[holder] = min(needs.get(holder, NOTHING), await must_read(self._store.disk, read))
        return needs

    def _reads(self) -> Iterator[tuple[Holder, Callable[[], int]]]:
        """For each queue that a rule is about: the holder, and the read that gives the log offset which it needs there."""
        store, topics, offsets = self._store, self._broker.topics, self._broker.offsets
        for config, rule in self._rules():
            topic = config.topic_name
            if rule.hours is not None and rule.hours * HOUR_MS > store.config.reserve_ms:
                yield from ((Holder(topic), partial(first_needed, store, topic, queue_id)) for queue_id in range(width(config)))
            else:
                yield Holder(topic), lambda: NOTHING  # many topics without a read must give way too
            for group in rule.groups:
                for queue in queues_to_read(topics, offsets, group, topic):
                    yield Holder(topic, group), partial(first_unread, store, offsets, group, *queue)

    async def _measure(self) -> None:
        store, expired_end = self._store, await self._cleaner.expired_end()
        needs = await self._needs() if expired_end > store.min_phy else {}
        starts = {holder: max(store.min_phy, phy - phy % store.log.segment_size) for holder, phy in needs.items() if phy < expired_end}
        most = sorted(starts, key=lambda holder: (starts[holder], not holder.group))  # an unread message explains more than its time
        self.held = {holder: expired_end - starts[holder] for holder in most if starts[holder] < expired_end}

    def most_held(self) -> list[tuple[Holder, int]]:
        return list(islice(self.held.items(), HOLDERS_MAX))

    def report(self) -> dict[str, str]:
        """For GET_BROKER_RUNTIME_INFO: `topic@group:bytes` of each holder. No name has one of these separators."""
        if not self.held:
            return {}
        return {"trmqRetentionHeld": ",".join(f"{topic}@{group}:{size}" for (topic, group), size in self.most_held())}
