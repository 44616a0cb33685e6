"""`ProgressCopy`: copies a master's consumer offsets and delay progress to its slave, for `TableFollower`.

Clients can also commit offsets at a slave. This module merges those commits with the master's snapshot, and hands them back to the master.

A snapshot and the log come over different connections, so either may be ahead. Both cases would skip messages after a promotion:

* A snapshot that is ahead of the log counts messages that this slave lacks. As the master, it would give their offsets to new messages. So
  it waits until the local log has reached the end that the master names with it (apache/rocketmq #4771).
* A log that is ahead of the offsets may have a topic that was deleted and created again, if the master wrote no record of that. So the
  slave's file names the log end that its offsets are valid for (`log_end`). At the next start or promotion, the offsets of a queue that
  began after that end go back to 0.

The start times of groups are used at once. Otherwise a slave that is still copying would take the groups for new, and start them at its
end. A *round* is the broker's time in one role, and a *link* is one connection to a master. Upholds P-META-1.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from trmq.broker.base.turns import finished
from trmq.broker.features.delay import service as delay
from trmq.broker.features.timers.wheel import Checkpoint, save_apache_progress
from trmq.broker.tables import offsets
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offsets import OffsetTable
from trmq.errors import RemoteProtocolError
from trmq.log import StoreService
from trmq.log.follower import Follower
from trmq.message import TIMER_TOPIC
from trmq.replica.join_protocol import ASK_S
from trmq.replica.slave_session import CannotFollow
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_table
from trmq.wire.bodies.group import OffsetsAndResets
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.fastjson import Steps

from .table_source import TableSource, offset_in


class Snapshot(NamedTuple):
    """A table of progress that was fetched from the master, and is not in use yet.

    It has each change that the log records below the log offset `start`, and counts no message beyond `end`. `take` puts it into use.
    """

    start: int
    end: int
    take: Callable[[], Awaitable[None]]


class ProgressCopy:
    """Fetches and applies the tables of progress during one round as a slave.

    It also knows up to which log offset the slave's consumer offsets are valid (`log_end`). `source` asks the master for tables, and
    `follower` appends the master's records. `elects` says whether the group elects its master.
    """

    def __init__(
        self,
        service: StoreService,
        table: OffsetTable,
        delayed: delay.DelayService,
        deleted: DeletedTopics,
        metadata: Metadata,
        source: TableSource,
        follower: Follower,
        *,
        elects: bool,
    ) -> None:
        self._service = service
        self._store = service.store
        self._offsets = table
        self._delay = delayed
        self._deleted = deleted
        self._metadata = metadata
        self._source = source
        self._follower = follower
        self._elects = elects
        self._is_linked = False
        self._offsets_end = self._store.max_phy
        """The offsets reflect all deletions below this log offset."""
        self._consumed: dict[str, set[int]] = {}
        """topic -> queues that had messages, by the master's offsets. All may have expired before this slave joined."""
        self._is_first_merge = True
        """No offsets were merged on this link yet. The master may have crashed and lost commits, so a higher local commit wins once."""
        self._save_failed = False
        """The disk was too full for `save_offsets`."""
        self._commits = self._offsets.become_slave()
        """The commits that clients have made at this slave."""

    async def save_offsets(self) -> None:
        """Write the offset file with the present `log_end`. Call this before the first link of a round.

        The file has no `log_end` if this broker was the master, and too high a one after a truncation. After a crash, such a file would
        pass as valid for the records that are copied next.
        """
        if self._offsets.table:
            # Write the whole table, and not only the file of changes. An earlier release does not know that file, and needs the end too.
            self._offsets.dirty |= self._offsets.supplement.in_use and not self._elects
            self._metadata.mark(offsets.PATH)
            await self._metadata.write_or_wait()
            # Under elections the log itself has the deletions, so an old file does no harm.
            self._save_failed = self._metadata.full and not self._elects

    def check_saved(self) -> None:
        """Raise `CannotFollow` until the write of `save_offsets` has succeeded.

        With the old file, consumers could skip messages of a topic that is created again.
        """
        self._save_failed &= self._metadata.full
        if self._save_failed:
            raise CannotFollow(
                "this slave copies nothing from its master until it has saved its consumer offsets: free some space on its disk"
            )

    def link_began(self) -> None:
        """Forget the offsets of the previous master: they mean nothing in the next master's log."""
        self._is_linked = True
        self._is_first_merge = True
        self._offsets.master_offsets = {}

    def link_ended(self) -> None:
        self._is_linked = False
        self._is_first_merge = True
        self._offsets.lose_master()

    @property
    def has_own_commits(self) -> bool:
        """Whether the offsets may differ from the master's, because clients have committed here."""
        return self._commits.may_differ

    def records_applied(self, end: int) -> None:
        """Note that the offsets have all changes and deletions that the log records below `end`."""
        if not self._is_linked:
            self._offsets.lose_master()
        # Before its snapshot, a manual slave may have passed a part of the log whose master recorded no deletions.
        if end > self._offsets_end and (self._elects or not self._is_first_merge):
            self._reflect_log(end)

    def _reflect_log(self, end: int) -> None:
        """Note that the offsets are valid up to the log offset `end`, and forget the queues that began before it."""
        self._offsets_end = end
        self._follower.begun = {queue: phy for queue, phy in self._follower.begun.items() if phy >= end}

    def deleted(self, names: Iterable[str]) -> None:
        """Forget which queues of these deleted topics had messages."""
        for name in names:
            self._consumed.pop(name, None)

    def encode_offsets(self) -> Iterator[bytes]:
        """The text of a slave's offset file. It names the log end as it was before the first piece: the table may change meanwhile."""
        return self._offsets.encode(partial(self._log_end_from, self._copied_end()))

    def log_end(self) -> int:
        """The log offset below which the consumer offsets are valid.

        A queue that begins after it may belong to a topic that was created again.
        """
        return self._log_end_from(self._copied_end())

    def _copied_end(self) -> int:
        return min(self._offsets_end, self._store.max_phy)  # the log may have been truncated since

    def _log_end_from(self, end: int) -> int:
        """Extend `end`, up to which the offsets are valid, to the confirm offset, unless a topic was created again after `end`."""
        return end if self._recreated_after(end) else max(end, self._store.confirm)

    def _recreated_after(self, end: int) -> bool:
        """Whether a queue that had messages began at 0 again at this log offset or later."""
        return self._follower.restarted_at >= end or any(
            phy >= end and queue_id in self._consumed.get(topic, ()) for (topic, queue_id), phy in self._follower.begun.items()
        )

    async def fetch(self, path: str, known_end: int) -> Snapshot:
        """Ask the master for the table at `path`. The master's log is known to have reached `known_end`. Raises `TrmqError`."""
        return await (self._fetch_delay() if path == delay.PATH else self._fetch_offsets(known_end))

    async def _fetch_delay(self) -> Snapshot:
        """Fetch the progress of the delay levels, and from an Apache master also that of its timers.

        An Apache master keeps its timers' progress in a file, and not in its log. Without a copy of that file, a promoted slave would not
        know which timers were delivered.
        """
        answer = await self._source.ask(RequestCode.GET_ALL_DELAY_OFFSET)
        checkpoint = None
        if self._source.is_apache and self._store.queue(TIMER_TOPIC, 0) is not None:
            with suppress(RemoteProtocolError):  # its timers may be switched off
                checkpoint = Checkpoint.decode((await self._source.ask(RequestCode.GET_TIMER_CHECK_POINT)).body)
        end = await self._source.log_end_of(answer)

        async def take() -> None:
            self._delay.replace(answer.body)
            self._metadata.mark(delay.PATH)
            if checkpoint is not None:
                # The log first. After a power cut, the progress must not count deliveries whose records are lost.
                await self._service.flush()
                await save_apache_progress(self._store.disk, checkpoint)

        return Snapshot(end, end, take)

    async def _fetch_offsets(self, known_end: int) -> Snapshot:
        """Fetch the consumer offsets. The groups' start times and rewinds are used at once, and the rest waits for `Snapshot.take`."""
        answer = await self._source.ask(RequestCode.GET_ALL_CONSUMER_OFFSET, {offsets.WITH_RESETS: "true"})
        theirs = await finished(decode_table(answer.body, OffsetsAndResets))
        self._offsets.master_offsets = dict(theirs.offset_table)  # older deletions in the log must not change the snapshot itself
        await finished(self._offsets.follow_start_times(theirs))
        await finished(self._offsets.follow_rewinds(theirs.rewound))
        end = await self._source.log_end_of(answer)
        start = offset_in(answer, offsets.HAS_CHANGES_BELOW, known_end)
        return Snapshot(start, end, partial(self._take_offsets, theirs, start, end))

    async def _take_offsets(self, theirs: OffsetsAndResets, start: int, end: int) -> None:
        """Merge the master's offsets with the local ones, and hand back the local commits that are ahead of the master's."""
        await finished(self._offsets.follow_start_times(theirs))  # older records may have changed them meanwhile
        await finished(self._note_consumed(theirs.offset_table))
        self._offsets.follow_resets(theirs.resets)
        # The master died while this table waited for the log. The resets that were just copied would send consumers to it for ever.
        if not self._is_linked:
            self._offsets.lose_master()
        # If the master records all changes, the record of each deliberate move has cancelled the local commit of that queue. So a local
        # commit that is left wins if it is greater.
        greater_wins = self._is_first_merge or self._source.records_all
        ahead: dict[str, dict[int, int]] = {}
        for part in self._commits.merge(self._offsets.table, theirs.offset_table, first=greater_wins):
            ahead |= part
            await trio.lowlevel.checkpoint()
        # If the link has ended meanwhile, the next merge is the first of the next link.
        self._is_first_merge = not self._is_linked
        self._offsets.master_offsets = {}
        self._reflect_log(end)
        for key, queues in ahead.items():
            for queue_id, offset in queues.items():
                await self._hand_back(key, queue_id, offset, start)

    async def _hand_back(self, key: str, queue_id: int, offset: int, read_below: int) -> None:
        """Send the master a commit that a client made here. This slave has applied the records below `read_below`."""
        topic, _, group = key.rpartition("@")
        fields = {
            "consumerGroup": group,
            "topic": topic,
            "queueId": str(queue_id),
            "commitOffset": str(offset),
            "onlyForward": "true",
            offsets.HAS_CHANGES_BELOW: str(read_below),
            "lo": "false",  # a physical queue, also in a static topic
            **self._deleted.known(topic, group, self._store.min_phy),
        }
        answer = await self._source.request(RequestCode.UPDATE_CONSUMER_OFFSET, fields, ASK_S)
        # A refusal means that the master does not know the group yet, or the topic any more, or has a newer choice.
        # The commit then stays for the next merge.
        if answer.code == ResponseCode.SUCCESS:
            self._commits.handed_back(key, queue_id, offset)

    def _note_consumed(self, table: Mapping[str, Mapping[int, int]]) -> Steps[None]:
        """Add the queues to `_consumed` in which the master's table has an offset above 0."""
        pace = Pace()
        for key in list(table):  # a deletion may remove keys meanwhile
            topic = key.rpartition("@")[0]
            queues = table.get(key, {})
            if consumed := [queue_id for queue_id, offset in queues.items() if offset > 0]:
                self._consumed.setdefault(topic, set()).update(consumed)
            if pace.due():
                yield
