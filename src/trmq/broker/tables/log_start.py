"""Decides for one broker of a group whether retention may delete the oldest segment of the log.

**The master decides for its group.** Any slave may be the next master, so it deletes only the files that its master has deleted, and only
when it has the copies that the master has made of their messages. A slave whose disk fills first asks the master to delete finished
files. A master deletes no file while it lacks older records (`group_file`).

**Only the group's retention deletes.** An elected master's log may have a newer retention than its tables. So it deletes nothing until it
has applied that log.

An election writes a few bytes. So if all disks of a group are completely full, it gets no master that could decide. A broker without a
master and without room for these bytes therefore deletes one finished file by itself, after a while.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from math import ceil, inf

import trio

from trmq.errors import OffsetOutOfRange
from trmq.log import StoreService
from trmq.log.base.retention import copying_stops
from trmq.replica.standing.group_file import GroupFile

logger = logging.getLogger("trmq.broker")

ELECTION_BYTES = 16 << 10
"""The free disk space that counts as enough for the writes of an election."""
MASTERLESS_S = 60.0
"""How long a broker without a master and without `ELECTION_BYTES` waits before it deletes a segment by itself."""
COMMIT_S = 0.1
"""A slave usually learns within this time that its master has committed a record."""
COPIES_S = 1.0
"""How long a slave waits for the end of its master's log, before it keeps the segment for another round."""
TELL_S = 3600.0
"""The interval between two log lines about files that were deleted before their time."""

MastersLog = Callable[[int], Awaitable[range | None]]
"""Gives the log offsets that the master has, or None if no master answers. It asks that master to free its log below the argument."""


class LogStart:
    """Guards the start of one broker's log. `elects`: the broker group elects its master."""

    def __init__(self, service: StoreService, group_file: GroupFile, *, elects: bool) -> None:
        self._elects = elects
        self._blocked = -inf, -inf
        """When retention first and last found neither a master nor room for an election.

        Both times are -inf if that has not happened, and inf after this broker has deleted a segment for that reason.
        """
        self._service = service
        self._store = service.store
        self._group_file = group_file
        self._masters_log: MastersLog | None = None
        self._shared_end: Callable[[], int] = lambda: 0
        self._heard = range(0)
        """The master's log, from the first answer that had the start which this slave is about to follow."""
        self._heard_at = 0.0
        self._has_master = False
        self._asking = trio.CancelScope()
        self._told_at = -inf
        self.settings_pending = False
        """This broker is elected, and has not applied the changes in its log yet."""

    @contextmanager
    def following(self, masters_log: MastersLog, shared_end: Callable[[], int]) -> Iterator[None]:
        """Let a slave ask its master where the log begins, inside this block. The end of the block cancels an open question.

        That master's deletions say nothing about this log beyond `shared_end()`.
        """
        self._masters_log = masters_log
        self._shared_end = shared_end
        try:
            yield
        finally:
            self._masters_log = None
            self._heard = range(0)
            self._asking.cancel()

    def master_may_remove(self) -> bool:
        """Whether this master knows enough to delete a segment."""
        self._blocked = -inf, -inf
        # The log may have a newer retention than the tables, so wait. But on a full disk, applying the log may wait for this deletion.
        return self._group_file.lacks_from is None and not (self.settings_pending and self._has_room())

    async def master_has_removed(self, end: int) -> bool:
        """Whether this slave may follow its master in deleting the log below `end`."""
        masters_log = None
        if self._masters_log is not None:
            with trio.CancelScope() as self._asking:
                masters_log = await self._masters_log(self._needs_gone())
        self._has_master = masters_log is not None
        if masters_log is None:
            return False
        self._blocked = -inf, -inf
        self._group_file.compare(masters_log.start)
        # A busy master's log is always ahead, so keep the end from the earlier answer. Another master may have a shorter log.
        if self._heard.start < end or masters_log.stop < self._heard.stop:
            self._heard = masters_log
            self._heard_at = trio.current_time()
        is_removed = end <= masters_log.start and await self._has_copies()
        return is_removed and end <= self._shared_end()

    def _needs_gone(self) -> int:
        """The log offset below which this slave must delete its log to get under its limit. 0 if its master will get there first."""
        config = self._store.config
        total, _ = self._store.disk.space(config.commit_log_path)
        usage = self._store.disk.usage(config.commit_log_path)
        # With equal disks, the slave passes the limit for a moment before it follows its master's deletion.
        excess = usage - config.disk_force_ratio - (config.disk_warn_ratio - config.disk_force_ratio) / 4
        if excess <= 0:
            return 0
        return self._store.min_phy + ceil(excess * total / config.segment_size) * config.segment_size

    async def _has_copies(self) -> bool:
        """Whether this slave has what the master has copied out of the deleted part, on its disk and in its queues.

        A slave that is too full to copy must make room first.
        """
        store = self._store
        end = self._heard.stop
        with trio.move_on_at(self._heard_at + COPIES_S), suppress(OffsetOutOfRange):  # the log may be truncated meanwhile
            await self._service.written.reach(end)
            self._service.request_flush(end)
            await self._service.flushed.reach(end)
            if store.dispatched < end:
                await trio.sleep(COMMIT_S)
        is_too_full = copying_stops(store.config, store.disk.usage(store.config.commit_log_path)) is not None
        return min(store.flushed, store.dispatched) >= end or is_too_full or not self._has_room()

    def _has_room(self) -> bool:
        """Whether the disk has room for an election. A disk of unknown size counts as having room."""
        total, free = self._store.disk.space(self._store.config.commit_log_path)
        return not total or free >= ELECTION_BYTES

    def blocks_elections(self) -> bool:
        """Whether no master has answered, and the disk has been too full for an election for `MASTERLESS_S`.

        After a deletion for that reason it is False, until there is a master again.
        """
        config = self._store.config
        now = trio.current_time()
        first, last = self._blocked
        if self._has_master or not self._elects or self._has_room() or first == inf:
            return False
        # After a long gap since the last call, the disk may have had room meanwhile. So the wait begins again.
        self._blocked = first if now < last + config.clean_interval_s + MASTERLESS_S else now, now
        if now < self._blocked[0] + MASTERLESS_S:
            return False
        self._blocked = inf, inf  # if one file does not help, another program takes the space
        return True

    async def removed(self, start: int, unexpired: int) -> None:
        """Retention has deleted the log from `start` on. `unexpired` is the number of segments that it has deleted before their time."""
        if not start:
            self._group_file.note_queues(knows_all=True)
        await self._group_file.save()
        if unexpired and trio.current_time() >= self._told_at + TELL_S:
            self._told_at = trio.current_time()
            logger.info(
                "finished messages are deleted before their retention time ends, because the disk is more than %.0f%% full "
                "(diskSpaceCleanForciblyRatio): a consumer group that is reset or new cannot get them",
                self._store.config.disk_force_ratio * 100,
            )
