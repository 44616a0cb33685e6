"""`Sweep`: a master removes what consumer groups have left behind. Each removal is an ordinary change of a table, so slaves follow it.

    idleGroupExpirySec has passed       an automatic group loses its entry, its offsets and its start times, and returns as a new group
    a group is gone                     its offsets in a topic go when retention has passed them; it returns at the first message
                                        its retry and dead-letter topics go when they are empty

A group is *gone* if it has neither an entry nor a consumer. If a table is nearly full, other groups without a consumer make room too.
A group is *automatic* if the broker has created its entry, and would do so again at its next request.

A sweep reads only the tables, so any master finishes the work of an earlier one. A group may return at each checkpoint. So each removal
checks its reasons in the step that carries it out.

**No removal voids a message that waits.** An operator's deletion voids the topic's records up to the log's end. A sweep voids them only up
to the oldest message that waits for anything. If that is a retry, its delivery creates the topic again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container
from contextlib import nullcontext, suppress
from functools import partial

import trio

from trmq.broker.base.turns import finished
from trmq.broker.features.pop.progress import Place
from trmq.broker.services.cluster.registration import TOPICS_A_PART
from trmq.broker.services.fitness.rule import OUTAGES, ailments
from trmq.broker.serving.reports.capacity import offset_usage, topic_usage
from trmq.broker.serving.reports.lag import known_topics
from trmq.broker.serving.reports.waiting import census_of
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.broker.tables import offsets
from trmq.broker.tables.attributes import is_compacted
from trmq.broker.tables.topics import width
from trmq.common import client_times
from trmq.common.usage import NEARLY_FULL, RELIEVED
from trmq.errors import RemoteProtocolError
from trmq.log import Queue
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNUSABLE
from trmq.message import DLQ_PREFIX, READ, RETRY_PREFIX, WRITE
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.codes import ResponseCode
from trmq.wire.names import is_system_group, is_system_topic
from trmq.wire.pop import RETRY_V1, real_topic
from trmq.wire.retention import RetentionRule

from .topic_removal import drop_topic

logger = logging.getLogger("trmq.broker")

GRACE_S = 2 * (client_times.ROUTE_POLL_S + client_times.HEARTBEAT_S)
"""A new master hears from each running consumer within this time: the consumer polls the route, and then sends its heartbeat."""
DELETIONS_MAX = 100
"""The most topics with queues that one sweep removes. Each costs the slaves a write of their offsets, for which a promotion would wait."""
IDLE_MAX = 100_000
"""The most groups whose idle time is measured at once. Slaves copy these times in one frame."""
COUNT_S = 60.0
"""How long a sweep waits for the census of waiting retries."""


def may_sweep(opened: OpenStore) -> bool:
    """Whether this broker is a working master, and its queues show no records that a failover can remove."""
    return bool(opened.broker.rounds.serving) and opened.delay.working and not opened.unsure()


def owner_of(topic: str) -> str | None:
    """The group in the name of a retry or dead-letter topic. None for any other topic."""
    for prefix in RETRY_PREFIX, DLQ_PREFIX:
        if topic.startswith(prefix):
            return topic.removeprefix(prefix).partition("+")[0]
    return None


class Sweep:
    """One pass through the tables: it removes idle groups, then expired offsets, then empty retry and dead-letter topics."""

    def __init__(self, round_: Round, inherited: Container[str] = ()) -> None:
        """`inherited` has the groups that existed when this broker became the master."""
        self._broker = round_.broker
        self._opened = round_.opened
        self._round = round_
        self._pace = Pace()
        self._served_s = trio.current_time() - round_.broker.rounds.serves_since
        self._may_run = inherited if self._served_s < GRACE_S else ()
        """These groups may have consumers that hold offsets, and have not found this master yet."""
        self._awaited: set[str] = set()
        """The groups that a rule of retention names."""
        self._readers: dict[str, set[str]] = {}
        """For each retry and dead-letter topic: the groups that are known to consume it, or subscribe to it."""
        self._queue_ids: dict[str, list[int]] = {}
        """For each topic that may be removed: the ids of its queues in the store. A topic without queues has no entry."""
        self._has_rest = False
        """This sweep has seen offsets or topics that a later one may be able to remove."""

    async def run(self) -> bool:
        """Do the sweep. Returns whether a later one may find more. Raises `DiskFull` or `RemoteProtocolError` if it has to stop."""
        broker = self._broker
        known = await finished(known_topics(broker.offsets, broker.topics))
        async for topic in paced(list(broker.topics.with_retention), self._pace):
            if (config := broker.topics.get(topic)) is not None:
                self._awaited.update(RetentionRule.of(config.attributes).groups)
        await self._expire_idle_groups(known)
        await self._forget_expired_offsets(known)
        await self._remove_topics(await self._unused_topics(known))
        return self._has_rest

    def _check_role(self) -> None:
        if not may_sweep(self._opened):
            raise RemoteProtocolError(
                "the cleanup of unused groups and topics has stopped, because this broker no longer serves as the master",
                ResponseCode.SYSTEM_BUSY,
            )

    def _is_offline(self, group: str) -> bool:
        """Whether the group has no consumer. A system group, and one that a rule of retention names, never counts as offline."""
        return group not in self._broker.clients.consumers and group not in self._awaited and not is_system_group(group)

    def _is_gone(self, group: str) -> bool:
        return group not in self._broker.groups.table and self._is_offline(group)

    def _is_dispensable(self, group: str) -> bool:
        """Whether the group is gone, or is offline and automatic, so that the limit of groups could remove it."""
        groups = self._broker.groups
        return (group not in groups.table or groups.is_automatic(group)) and self._is_offline(group)

    def _forget(self, group: str, topic: str, *, as_new: bool) -> None:
        """Remove the group's offsets and pop state in a topic. Unless it shall return `as_new`, it then starts at the first message."""
        self._check_role()
        for queue_id in self._broker.offsets.queues_of(group, topic):
            self._opened.pops.table.drop(Place(group, topic, queue_id))
        self._broker.offsets.forget(f"{topic}@{group}", as_new=as_new)

    # --- idle groups

    async def _expire_idle_groups(self, known: dict[str, list[str]]) -> None:
        """Start or stop each group's idle time, and remove the groups that were idle for idleGroupExpirySec.

        `known` has the topics of each group.
        """
        broker = self._broker
        opened = self._opened
        groups = self._broker.groups
        expiry_s = broker.config.idle_group_expiry_sec
        # This master has only just begun, so running consumers may not have found it yet.
        if self._served_s < min(expiry_s / 2, GRACE_S):
            return
        # During an outage, consumers may be unable to return. So all idle times begin again.
        if expiry_s and ailments(opened.fitness.measure()) & OUTAGES:
            expiry_s = 0
        async for group in paced(list({**groups.idle_since, **groups.table, **known} if expiry_s else groups.idle_since), self._pace):
            self._check_role()
            # Without its offsets in its retry topics, a returning group would get finished retries again. They go with these topics.
            topics = [topic for topic in known.get(group, ()) if not topic.startswith(RETRY_PREFIX)]
            exists = group in groups.table or bool(topics)
            if not (exists and expiry_s and broker.config.idle_group_expiry_sec and self._is_dispensable(group)):
                groups.note_idle(group, None)
            elif group not in groups.idle_since:
                if len(groups.idle_since) < IDLE_MAX:
                    groups.note_idle(group, (opened.store.max_phy - 1, broker.now_ms()))
            elif self._idle_s(group) >= broker.config.idle_group_expiry_sec:
                logger.info("consumer group %s is removed with its offsets: it had no consumer for idleGroupExpirySec", group)
                for topic in topics:
                    self._forget(group, topic, as_new=True)
                groups.delete(group)
                groups.note_idle(group, None)

    def _idle_s(self, group: str) -> float:
        """For how long the group has been idle. As for retention, neither a correction of the clock nor an outage counts."""
        broker = self._broker
        opened = self._opened
        last_phy = self._opened.store.max_phy - 1
        phy, noted_ms = broker.groups.idle_since[group]
        since_ms = max(noted_ms, opened.store.ages_from(phy, noted_ms))
        # The clock forgets a correction or an outage when retention deletes that part of the log. So save the adjusted time, with a later
        # log offset. But not while one lies at the log's end, because it would be counted again.
        if since_ms > noted_ms and opened.store.ages_from(last_phy, since_ms) == since_ms:
            broker.groups.note_idle(group, (last_phy, since_ms))
        return (broker.now_ms() - since_ms) / 1000

    # --- offsets

    async def _forget_expired_offsets(self, known: dict[str, list[str]]) -> None:
        """Remove the expired offsets of the groups that are gone. If the table is nearly full, also those of other offline groups."""
        broker = self._broker
        needs_room = offset_usage(broker.offsets).share >= NEARLY_FULL
        is_unused = self._is_offline if needs_room else self._is_gone
        async for group, topics in paced(known.items(), self._pace):
            async for topic in paced(topics if is_unused(group) and group not in self._may_run else (), self._pace):
                with suppress(*UNUSABLE):
                    if await loaded(broker.host.disk, partial(self._have_expired, group, topic, needs_room)) and is_unused(group):
                        self._forget(group, topic, as_new=False)

    def _have_expired(self, group: str, topic: str, needs_room: bool) -> bool:
        """Whether the group's offsets in this topic point at no stored message, so that the start time 0 can replace them.

        With that start time, a returning group begins at the first message. A group that has missed no message keeps its offsets while
        there is room: Apache's broker and the lag metric go only by offsets.
        """
        broker = self._broker
        table = self._broker.offsets
        key = f"{topic}@{group}"
        if key not in table.table or key in table.resets or (key not in table.began and len(table.began) >= offsets.BEGAN_MAX):
            return False
        if topic.startswith(RETRY_PREFIX) or is_system_topic(topic):  # pops read a retry topic only where they have an offset
            return False
        if topic in broker.topics.mappings or is_compacted(broker.topics.get(topic)):  # their messages outlive those of the queues
            return False
        self._has_rest = True
        places = [
            (queue, at) for queue_id, at in table.table[key].items() if (queue := self._opened.store.queue(topic, queue_id)) is not None
        ]
        has_missed = any(at < queue.kept_from for queue, at in places)
        points_at_nothing = all(at < queue.kept_from or queue.kept_from == queue.max_offset for queue, at in places)
        return points_at_nothing and (has_missed or needs_room)

    # --- topics

    async def _unused_topics(self, known: dict[str, list[str]]) -> list[str]:
        """Choose the empty retry and dead-letter topics to remove.

        These are the topics of the groups that are gone. If the table is nearly full, also the oldest topics of other automatic groups.
        A topic stays while a retry waits for its delivery there.
        """
        broker = self._broker
        subscribed = [(name, list(group.subscriptions)) for name, group in broker.clients.consumers.items()]
        async for group, topics in paced([*known.items(), *subscribed], self._pace):
            for topic in filter(owner_of, topics):
                self._readers.setdefault(topic, set()).add(group)
        unused = [topic async for topic in paced(list(broker.topics.table), self._pace) if self._is_unused(topic)]
        of_gone = {topic: None async for topic in paced(unused, self._pace) if all(map(self._is_gone, self._users(topic)))}
        usage = topic_usage(broker.config, broker.topics)
        excess = usage.used - RELIEVED * usage.limit if usage.share >= NEARLY_FULL else 0
        if not (candidates := of_gone | dict.fromkeys(unused if excess else ())):
            return []
        self._has_rest = True
        self._queue_ids = self._opened.store.indexes.of_topics(candidates)
        waiting = await census_of(self._round, "timers", COUNT_S)
        found = list[str]()
        if waiting.uncounted:
            raise RemoteProtocolError(
                "this run of the cleanup removes no unused retry or dead-letter topics, because the broker has not finished counting the "
                "scheduled retries that still need their topics",
                ResponseCode.SYSTEM_BUSY,
            )
        deletions = 0
        async for topic in paced(candidates, self._pace):
            has_queues = topic in self._queue_ids
            if has_queues and (deletions >= DELETIONS_MAX or any(group in self._may_run for group in self._users(topic))):
                continue
            is_left_behind = topic in of_gone and (has_queues or not self._may_be_prepared(topic))
            if (is_left_behind or len(found) < excess) and not waiting.count(topic):
                with suppress(*UNUSABLE):
                    if await loaded(broker.host.disk, partial(self._is_spare, topic)):
                        found.append(topic)
                        deletions += has_queues
        return found

    def _may_be_prepared(self, topic: str) -> bool:
        """Whether an operator may have created this topic, which never had a message, for a group that is still to come.

        The broker creates a dead-letter topic only for a message. It creates a retry topic with the group, and may have removed that."""
        removes_groups = self._broker.groups.is_at_limit or self._broker.config.idle_group_expiry_sec > 0
        return topic.startswith(DLQ_PREFIX) or not removes_groups

    def _users(self, topic: str) -> set[str]:
        """The group that owns this retry or dead-letter topic, and the groups that read it."""
        return {owner_of(topic) or "", *self._readers.get(topic, ())}

    def _is_unused(self, topic: str) -> bool:
        """Whether it is a topic that the broker has made for a group, and nobody needs it now."""
        if not (owner := owner_of(topic)) or (config := self._broker.topics.get(topic)) is None:
            return False
        if config.attributes or config.perm != READ | WRITE or topic in self._broker.topics.mappings:  # an operator has changed it
            return False
        users = self._users(topic)
        has_other_reader = any(not topic.startswith(real_topic("", group, RETRY_V1)) for group in users - {owner})
        return not has_other_reader and all(map(self._is_dispensable, users))

    def _queues(self, topic: str) -> list[Queue]:
        queue_ids = {*range(width(self._broker.topics.table[topic])), *self._queue_ids.get(topic, ())}
        return [queue for queue_id in sorted(queue_ids) if (queue := self._opened.store.find_queue(topic, queue_id)) is not None]

    def _is_spare(self, topic: str) -> bool:
        """Whether the topic is unused and empty now."""
        return self._is_unused(topic) and self._is_empty(topic)

    def _is_empty(self, topic: str) -> bool:
        """Whether no queue of the topic has a stored message. `next_offset` also counts the messages that are not committed yet."""
        return all(queue.index.kept_from >= queue.next_offset for queue in self._queues(topic))

    async def _remove_topics(self, topics: list[str]) -> None:
        """Remove those of these topics that are still unused and empty, with their offsets.

        The offsets leave the disk first, as in each deletion. A group that returns meanwhile does not need them: the topic is empty.
        """
        if not topics:
            return
        broker = self._broker
        disk = self._broker.host.disk
        removed = 0
        async for topic in paced(topics, self._pace):
            with suppress(*UNUSABLE):
                if topic in self._readers and await loaded(disk, partial(self._is_spare, topic)):
                    for group in sorted(self._readers[topic]):
                        self._forget(group, topic, as_new=True)
        if not self._queue_ids.keys().isdisjoint(topics):
            await self._prepare_deletions()
        removal = broker.offsets.removals(set(topics))
        async for topic in paced(topics, self._pace):
            with suppress(*UNUSABLE):
                async with broker.deleted.turn:
                    if topic in self._queue_ids:
                        await self._round.changes.check()
                    await disk.ready()
                    end = await loaded(disk, self._waiting_from) if topic in self._queue_ids else None
                    remove_new_offsets = await finished(removal(topic))
                    if await loaded(disk, partial(self._may_drop, topic, end)):
                        await self._drop(topic, end, remove_new_offsets)
                        removed += 1
        if removed:
            logger.info("%d empty retry and dead-letter topics of unused groups were removed", removed)
            # A name server drops their routes when it gets the whole table. A large one waits for its regular registration.
            if len(broker.topics.table) + removed < TOPICS_A_PART:
                broker.registration.topics_changed(broker.topics.table)

    async def _drop(self, topic: str, end: int | None, remove_offsets: Callable[[], None]) -> None:
        """Delete one topic. Its records below log offset `end` become void; None is for a topic without queues.

        Under elections the deletion is committed first. Otherwise its entry in `DeletedTopics` would outlast a failover. When this
        broker is elected again, the slaves would then remove the offsets of a group that has returned meanwhile.
        """
        broker = self._broker
        self._check_role()
        async with nullcontext() if end is None else self._round.changes.deleting(topic, end):
            # The group has returned during the commit, and its message has joined an open write. The next master applies the deletion
            # from the log, which keeps that message.
            if not self._is_empty(topic):
                raise RemoteProtocolError(
                    f"the topic {topic} got a message while the cleanup was removing it; that message is kept", ResponseCode.SYSTEM_BUSY
                )
            config = broker.topics.table[topic]
            is_wanted = not self._is_unused(topic)
            remove_offsets()
            drop_topic(self._opened, topic, end)
        # The group has returned during the commit, so create the topic again. Do that after the log's pause, so that the topic's record
        # comes before its next message.
        if is_wanted:
            broker.topics.update(config)

    async def _prepare_deletions(self) -> None:
        """Wait until the offsets are saved without the removed ones, and forget the deletions that retention has passed."""
        broker = self._broker
        broker.metadata.mark(offsets.PATH)
        await broker.metadata.confirmed()
        broker.deleted.expire(self._opened.store.min_phy)

    def _waiting_from(self) -> int:
        """The log offset below which no delayed message, timer or transaction waits. It is at most the confirm offset."""
        return min(self._opened.store.confirm, *(feature.needed_from() for feature in self._opened.features))

    def _may_drop(self, topic: str, end: int | None) -> bool:
        """Whether the topic is still unused and empty, and a deletion at log offset `end` would cover all its records.

        A topic that never had a message needs no `end`, and so leaves no entry among the deletions.
        """
        if not self._is_spare(topic):
            return False
        if end is None:
            return not self._queues(topic)
        is_news = end > max(self._opened.store.min_phy, self._broker.deleted.table.get(topic, 0))  # else the slaves would ignore it
        return is_news and all(queue.index.end_phy <= end for queue in self._queues(topic))
