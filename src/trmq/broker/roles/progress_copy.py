"""A slave copies its master's consumer offsets and delay progress, and hands back the commits that clients made at the slave.

The start times of groups are used at once. Otherwise a slave that is still copying would take the groups for new, and start them at its
end. Upholds P-META-1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial

import trio

from trmq.broker.base.turns import finished
from trmq.broker.cluster.join_protocol import ASK_S
from trmq.broker.delay import service as delay
from trmq.broker.state import BrokerState
from trmq.broker.tables import offsets
from trmq.broker.timers.wheel import Checkpoint, save_apache_progress
from trmq.log.follower import Follower
from trmq.message import TIMER_TOPIC
from trmq.replica.slave_session import CannotFollow
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_table
from trmq.wire.bodies.group import OffsetsAndResets
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.fastjson import Steps

from .table_source import TableSource


class ProgressCopy:
    def __init__(self, broker: BrokerState, source: TableSource, follower: Follower) -> None:
        self._broker = broker
        self._source = source
        self._follower = follower
        self._early_offsets: list[tuple[int, OffsetsAndResets]] = []
        self._early_delay: list[tuple[int, bytes]] = []
        self._early_timers: list[tuple[int, bytes]] = []
        """Tables that are ahead of the local log, oldest first, each with the log end that it needs."""
        self._offsets_end = broker.store.max_phy
        """The offsets reflect all deletions below this log offset."""
        self._consumed: dict[str, set[int]] = {}
        """topic -> queues that had messages, by the master's offsets. All may have expired before this slave joined."""
        self._first = True
        self._unsaved = False
        self._commits = broker.offsets.become_slave()

    async def save_offsets(self) -> None:
        """Call this before the first link of a round. The file may have no `log_end`, or a truncated one."""
        broker = self._broker
        if broker.offsets.table:
            broker.metadata.mark(offsets.PATH)
            await broker.metadata.write_or_wait()
            self._unsaved = broker.metadata.full and broker.failover is None  # under elections, the log has the deletions

    def check_saved(self) -> None:
        """Raises `CannotFollow` until that write has succeeded. The old file could hide messages of a topic that is created again."""
        self._unsaved &= self._broker.metadata.full
        if self._unsaved:
            raise CannotFollow("this slave copies nothing before it has saved its consumer offsets: free some space on its disk")

    def link_began(self) -> None:
        """Forget the tables of the previous master: they mean nothing in the next master's log."""
        self._first = True
        self.forget_early()
        self._broker.offsets.heard = {}

    def link_ended(self) -> None:
        self._first = True
        self._broker.offsets.lose_master()

    def forget_early(self) -> None:
        self._early_offsets, self._early_delay, self._early_timers = [], [], []

    def follows_log(self, end: int) -> None:
        """The offsets have the changes and deletions that the log records below `end`."""
        self._offsets_end = max(self._offsets_end, end)

    def deleted(self, names: Iterable[str]) -> None:
        self._early_offsets.clear()
        for name in names:
            self._consumed.pop(name, None)

    def encode_offsets(self) -> Iterator[bytes]:
        """The text of a slave's offset file. It names the log end as it was before the first piece: the table may change meanwhile."""
        return self._broker.offsets.encode(partial(self._log_end_from, self._copied_end()))

    def log_end(self) -> int:
        """The offsets are valid for the log below this. A queue that begins after it may belong to a topic that was created again."""
        return self._log_end_from(self._copied_end())

    def _copied_end(self) -> int:
        return min(self._offsets_end, self._broker.store.max_phy)  # the log may have been truncated since

    def _log_end_from(self, end: int) -> int:
        return end if self._recreated_after(end) else max(end, self._broker.store.confirm)

    def _recreated_after(self, end: int) -> bool:
        """Whether a queue that had messages began at 0 again at this log offset or later."""
        return self._follower.restarted_at >= end or any(
            phy >= end and queue_id in self._consumed.get(topic, ()) for (topic, queue_id), phy in self._follower.begun.items()
        )

    async def copy_delay(self) -> None:
        answer = await self._source.ask(RequestCode.GET_ALL_DELAY_OFFSET)
        _, text = await self._source.newest_with_log(answer, bytes(answer.body), self._early_delay)
        if text is not None:
            self._broker.delay.replace(text)
            self._broker.metadata.mark(delay.PATH)
        if self._source.is_apache and self._broker.store.queue(TIMER_TOPIC, 0) is not None:
            await self._copy_timer_progress()

    async def _copy_timer_progress(self) -> None:
        """Apache's progress is not in its log."""
        answer = await self._source.ask(RequestCode.GET_TIMER_CHECK_POINT)
        _, data = await self._source.newest_with_log(answer, bytes(answer.body), self._early_timers)
        if (checkpoint := Checkpoint.decode(data or b"")) is not None:
            await self._broker.store_service.flush()
            await save_apache_progress(self._broker.host.disk, checkpoint)

    async def copy_offsets(self) -> None:
        broker = self._broker
        answer = await self._source.ask(RequestCode.GET_ALL_CONSUMER_OFFSET, {offsets.WITH_RESETS: "true"})
        first = self._first
        newest = await finished(decode_table(answer.body, OffsetsAndResets))
        broker.offsets.heard = newest.offset_table
        await finished(broker.offsets.follow_beginnings(newest))
        await finished(broker.offsets.follow_rewinds(newest.rewound))
        end, found = await self._source.newest_with_log(answer, newest, self._early_offsets)
        if found is None:
            return
        await finished(self._note_consumed(found.offset_table))
        ahead: dict[str, dict[int, int]] = {}
        broker.offsets.follow_resets(found.resets)
        if not broker.replication.link_is_up:  # the master may be gone by now
            broker.offsets.lose_master()
        for part in self._commits.merge(broker.offsets.table, found.offset_table, first=first):
            ahead |= part
            await trio.lowlevel.checkpoint()
        self._first, self._offsets_end = False, end
        self._follower.begun = {queue: phy for queue, phy in self._follower.begun.items() if phy >= end}
        await self._hand_back_all(ahead, found, newest)
        if broker.offsets.unsaved_rewind and found is newest:  # the master's answer to the seek waits for this
            broker.metadata.mark(offsets.PATH)
            await broker.metadata.confirmed()
            broker.offsets.unsaved_rewind = False

    async def _hand_back_all(self, ahead: dict[str, dict[int, int]], found: OffsetsAndResets, newest: OffsetsAndResets) -> None:
        for key, queues in ahead.items():
            for queue_id, offset in queues.items():
                if newest.offset_table.get(key, {}).get(queue_id, -1) < found.offset_table.get(key, {}).get(queue_id, -1):
                    continue  # the group was reset since
                await self._hand_back(key, queue_id, offset)

    async def _hand_back(self, key: str, queue_id: int, offset: int) -> None:
        broker, (topic, _, group) = self._broker, key.rpartition("@")
        fields = {
            "consumerGroup": group,
            "topic": topic,
            "queueId": str(queue_id),
            "commitOffset": str(offset),
            "onlyForward": "true",
            "lo": "false",  # a physical queue, also in a static topic
            **broker.deleted.known(topic, group, broker.store.min_phy),
        }
        answer = await self._source.request(RequestCode.UPDATE_CONSUMER_OFFSET, fields, ASK_S)
        if answer.code == ResponseCode.SUCCESS:  # else the master does not know the group yet, or the topic any more
            self._commits.handed_back(key, queue_id, offset)

    def _note_consumed(self, table: Mapping[str, Mapping[int, int]]) -> Steps[None]:
        pace = Pace()
        for key in list(table):  # a deletion may remove keys meanwhile
            topic, queues = key.rpartition("@")[0], table.get(key, {})
            self._consumed.setdefault(topic, set()).update([queue_id for queue_id, offset in queues.items() if offset > 0])
            if pace.due():
                yield
