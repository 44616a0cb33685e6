"""Decides whether retention may delete the oldest segment of the log, and reports the messages that a deletion has cost.

**The master decides for its group.** Any slave may be the next master, so it deletes only the files that its master has deleted. A master
deletes a file only after it has copied the file's pending timers, and none while it lacks older records (`group_file`).

**Only the group's retention deletes.** An elected master's log may have a newer retention than its tables. So it deletes nothing until it
has applied that log.

An election writes a few bytes. So if all disks of a group are completely full, it gets no master that could decide. A broker without a
master and without room for these bytes therefore deletes one file by itself, after a while.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from math import inf

import trio

from trmq.errors import DiskFull
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNUSABLE
from trmq.message import RETRY_PREFIX
from trmq.replica.standing.group_file import GroupFile
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.names import is_system_topic
from trmq.wire.retention import RetentionRule

from .attributes import is_compacted
from .offsets import OffsetTable
from .topics import TopicTable

logger = logging.getLogger("trmq.broker")

ELECTION_BYTES = 16 << 10
"""The free disk space that counts as enough for the writes of an election."""
MASTERLESS_S = 60.0
"""How long a broker without a master and without `ELECTION_BYTES` waits before it deletes a segment by itself."""
NAMED_MAX = 3
"""The most consumer groups that a report names. It names those that have missed the most messages."""


class LogStart:
    """Guards the start of one broker's log. Retention calls `may_remove` before each segment, and `removed` after its pass.

    `copied_out(end)` copies the timers below a log offset, and returns whether that has succeeded. `waiting` maps each kind of message that
    waits in the log to a function that gives its lowest log offset. `elects`: the broker group elects its master.
    """

    def __init__(
        self,
        store: Store,
        offsets: OffsetTable,
        topics: TopicTable,
        group_file: GroupFile,
        is_slave: Callable[[], bool],
        copied_out: Callable[[int], Awaitable[bool]],
        waiting: Mapping[str, Callable[[], int]],
        now_ms: Callable[[], int],
        *,
        elects: bool,
    ) -> None:
        self._elects = elects
        self._blocked = -inf, -inf
        """When retention first and last found neither a master nor room for an election.

        Both times are -inf if that has not happened, and inf after this broker has deleted a segment for that reason.
        """
        self._store = store
        self._offsets = offsets
        self._topics = topics
        self._group_file = group_file
        self._is_slave = is_slave
        self._copied_out = copied_out
        self._waiting = waiting
        self._now_ms = now_ms
        self._masters_start: Callable[[], Awaitable[int | None]] | None = None
        self._shared_end: Callable[[], int] = lambda: 0
        self._asking = trio.CancelScope()
        self._waited_below: dict[str, int] = {}
        """Kind of message -> the end of the first segment in which such messages waited, in this pass of retention."""
        self._deletions = 0
        self._last = ""
        self._last_ms = 0
        self.holders_below: Callable[[int], list[str]] = lambda end: []
        """Says for whom the retention of single topics kept the log below an offset."""
        self.has_left: Callable[[str, str], bool] = lambda group, topic: False
        """Whether a running group does not subscribe to a topic any more."""
        self.unread_deleted = 0
        """The number of deleted messages that were not consumed. A message counts once for each consumer group that missed it."""
        self.settings_pending = False
        """This broker is elected, and has not applied the changes in its log yet."""

    @contextmanager
    def following(self, masters_start: Callable[[], Awaitable[int | None]], shared_end: Callable[[], int]) -> Iterator[None]:
        """Let a slave ask its master where the log begins, inside this block. The end of the block cancels an open question.

        `masters_start()` gives the master's first log offset, or None. That master's deletions say nothing about this log beyond
        `shared_end()`.
        """
        self._masters_start = masters_start
        self._shared_end = shared_end
        try:
            yield
        finally:
            self._masters_start = None
            self._asking.cancel()

    async def may_remove(self, end: int) -> bool:
        """Whether the log below `end` may be deleted. If so, note for the report which kinds of messages still wait there."""
        if not await self._is_spare(end):
            return False
        # The log may have a newer retention than the tables, so wait. But on a full disk, applying the log may wait for this deletion.
        if self.settings_pending and self._has_room():
            return False
        for kind, needed_from in self._waiting.items():
            if await loaded(self._store.disk, needed_from) < end:
                self._waited_below.setdefault(kind, end)
        return True

    def _has_room(self) -> bool:
        """Whether the disk has room for an election. A disk of unknown size counts as having room."""
        total, free = self._store.disk.space(self._store.config.commit_log_path)
        return not total or free >= ELECTION_BYTES

    async def _is_spare(self, end: int) -> bool:
        """Whether the broker group can do without the log below `end`. A master decides that itself, and a slave asks its master."""
        if not self._is_slave():
            self._blocked = -inf, -inf
            # The role is checked again, because it may change while the timers are copied.
            return self._group_file.lacks_from is None and await self._copied_out(end) and not self._is_slave()
        if self._masters_start is not None:
            with trio.CancelScope() as self._asking:
                if (start := await self._masters_start()) is not None:
                    self._blocked = -inf, -inf
                    self._group_file.compare(start)
                    return end <= min(start, self._shared_end())
        # No master has answered.
        return self._elects and self._blocks_elections()

    def _blocks_elections(self) -> bool:
        """Whether the disk has been too full for an election for `MASTERLESS_S`. It is True only once, until there is a master again."""
        config = self._store.config
        now = trio.current_time()
        first, last = self._blocked
        if self._has_room() or first == inf:
            return False
        # After a long gap since the last call, the disk may have had room meanwhile. So the wait begins again.
        self._blocked = first if now < last + config.clean_interval_s + MASTERLESS_S else now, now
        if now < self._blocked[0] + MASTERLESS_S:
            return False
        self._blocked = inf, inf  # if one file does not help, another program takes the space
        return True

    async def removed(self, start: int, unexpired: int) -> None:
        """Count the unread messages that a pass of retention has deleted, and warn if it has deleted anything too early.

        The log began at `start` before this pass. `unexpired` is the number of segments that were deleted before their time. The consume
        queues must still have the units of the removed records.
        """
        if not start:
            self._group_file.note_queues(knows_all=True)
        await self._group_file.save()
        end = self._store.min_phy
        waited = self._waited_below
        self._waited_below = {}
        unread = await self._unread(start, end)
        kinds = [kind for kind, below in waited.items() if below <= end]
        self.unread_deleted += unread.total()
        if unexpired or unread or kinds:
            self._deletions += 1
            self._last_ms = self._now_ms()
            self._last = describe_deletion(start, end, unexpired, unread, kinds, self.holders_below(end))
            logger.warning("%s", self._last)

    async def _unread(self, start: int, end: int) -> Counter[tuple[str, str]]:
        """(group, topic) -> how many messages between the log offsets `start` and `end` the consumer group had not consumed.

        System topics and compacted topics do not count. Neither does a topic that a running group has left, unless it is a retry topic or
        its retention rule names the group.
        """
        unread = Counter[tuple[str, str]]()
        table = self._offsets.table
        pace = Pace()
        named = {key: queues async for key, queues in paced(self._named_groups(), pace)} if self._topics.with_retention else {}
        for key in [*table, *(key for key in named if key not in table)]:
            topic, _, group = key.rpartition("@")
            is_left = self.has_left(group, topic) and key not in named and not topic.startswith(RETRY_PREFIX)  # pops read retries
            counts = not is_left and not is_system_topic(topic) and not is_compacted(self._topics.get(topic))
            async for queue_id, offset in paced(list((dict.fromkeys(range(named.get(key, 0)), 0) | table.get(key, {})).items()), pace):
                with suppress(DiskFull, *UNUSABLE):
                    if counts and (count := await loaded(self._store.disk, partial(self._missed, topic, queue_id, offset, start, end))):
                        unread[group, topic] += count
        return unread

    def _named_groups(self) -> Iterator[tuple[str, int]]:
        """Yield `topic@group` and the number of queues, for each consumer group that a topic's retention rule names.

        Such a group misses messages even if it has no offset yet.
        """
        for config in filter(None, map(self._topics.get, list(self._topics.with_retention))):
            yield from ((f"{config.topic_name}@{group}", config.read_queue_nums) for group in RetentionRule.of(config.attributes).groups)

    def _missed(self, topic: str, queue_id: int, offset: int, start: int, end: int) -> int:
        """The number of a queue's messages, from queue offset `offset` on, whose records lay between the log offsets `start` and `end`."""
        index = self._store.queue(topic, queue_id)
        if index is None or offset >= index.max_offset or (first_kept := index.find(end)) <= offset:
            return 0
        return max(0, first_kept - max(offset, index.find(start), index.min_offset))  # nobody misses a hidden message

    def report(self) -> dict[str, str]:
        """For GET_BROKER_RUNTIME_INFO: the deletions of unexpired or unread messages since the store was opened."""
        if not self._deletions:
            return {}
        return {"trmqDeletions": str(self._deletions), "trmqLastDeletion": self._last, "trmqLastDeletionTimestamp": str(self._last_ms)}


def describe_deletion(start: int, end: int, unexpired: int, unread: Counter[tuple[str, str]], kinds: list[str], holders: list[str]) -> str:
    """The warning about a deletion: what was deleted, who has missed messages, and the remedy."""
    text = f"retention deleted the log from offset {start} to {end}"
    if unexpired:
        text += f", {unexpired} of its files before they expired, because the disk is too full (diskSpaceCleanForciblyRatio)"
    named = [f"{count} of topic {topic} by group {group}" for (group, topic), count in unread.most_common(NAMED_MAX)]
    if len(unread) > NAMED_MAX:
        named.append(f"{unread.total() - sum(count for _, count in unread.most_common(NAMED_MAX))} more")
    text += f"; messages that were not consumed: {', '.join(named)}" if named else "; no consumer group's offset was in that part"
    if kinds:
        text += f"; {' and '.join(kinds)} may have waited there"
    if unexpired and holders:
        more = f", and for {len(holders) - NAMED_MAX} more" if len(holders) > NAMED_MAX else ""
        remedy = "free some space, start the group's consumers, change the topic's --until-read or --keep, or purge the topic"
        return f"{text}; the files were kept {', '.join(holders[:NAMED_MAX])}{more}; {remedy}"
    remedy = "free some space, or lower fileReservedTime" if unexpired or kinds else "start the consumers, or raise fileReservedTime"
    return f"{text}; {remedy}"
