"""`DiskRoom`: whether a broker under elections lacks room (`Ailment.NO_ROOM`).

A master whose disk refuses writes offers its role, and the elector hands it to a broker with room, if there is one.

In Raft mode, a master also refuses sends while too few voters have room. Otherwise these would stop copying, and without a quorum no
consumer could finish the messages that fill their disks.

If the master lacks the group's older records (`late_log`), even a slave with a full disk takes over.
"""

from __future__ import annotations

from contextlib import suppress
from math import inf

import trio

from trmq.broker.state.open_store import OpenStore
from trmq.errors import DiskFull
from trmq.replica.slave import NO_ROOM_BYTES
from trmq.replica.standing.assignment import Failover

LOOK_S = 1.0
"""The time between an event and the look at its outcome. So no task wakes for each write."""
FULL_S = 15.0
"""A slave counts as full for this long after it has said so. It says so in each round of its cleaner."""
REFUSED_S = 30.0
"""How long a broker avoids the master's role after a write that was refused."""
SUCCESSOR_S = 3.0
"""For this long after the first refused send, a master lets clients wait for a successor. All disks may be full, so later sends fail."""


class DiskRoom:
    """Reports a lack of room to the fitness check, and keeps a reserve of space for elections.

    It lives as long as the store is open.
    """

    def __init__(self, opened: OpenStore, failover: Failover) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._failover = failover
        self._store = opened.store
        self._refused_until = -inf
        self._full_until: dict[int, float] = {}
        """By the broker ids of slaves."""
        self._gave_way_at = -inf
        """When this master first told a send to wait for a successor."""
        self._gave_way_end: int | None = None
        """The end of the log at that time. Until the log has grown, no send waits again: no successor has had room."""
        self._pause: str | None = None
        """The value of the store's `refuse_writes` that `_gives_way` has set."""
        self._broker.disk_full.gives_way = self._gives_way
        opened.fitness.lacks_room = self._lacks_room
        opened.retention_policy.elected = self

    def _lacks_room(self) -> bool:
        if trio.current_time() < self._refused_until:
            return True
        # The master lacks older records and serves no client. A full disk must not keep this slave from taking over.
        if self._failover.late_epoch == self._failover.assignment.epoch:
            return False
        return self._refuses_for_own_disk()

    def _refuses_for_own_disk(self) -> bool:
        return self._store.refuse_writes is not None and not self._opened.store_service.cleaner.refuses_for_others

    def hear_slave(self, broker_id: int, *, is_full: bool) -> None:
        rule = self._failover.serving.rule
        if rule is not None and broker_id in (rule.quorum.among or ()):
            self._full_until[broker_id] = trio.current_time() + FULL_S if is_full else -inf

    def lacks_quorum_with_room(self) -> bool:
        """Whether this is a master in Raft mode whose quorum needs a voter with a full disk."""
        rule = self._failover.serving.rule
        if rule is None or not self._broker.config.enable_dleger_commit_log:
            return False
        full = {slave for slave, until in self._full_until.items() if trio.current_time() < until}
        connected = rule.replicas.identified.keys() & (rule.quorum.among or frozenset())
        return bool(full) and 1 + len(connected - full) < rule.quorum.size

    def _gives_way(self, cause: str) -> bool:
        """Offer the role, because the disk has refused a send. Returns whether the sender should wait for a successor.

        The store refuses further writes for up to `LOOK_S`. A smaller message might still fit, and would overtake the one that waits.
        """
        rule = self._failover.serving.rule
        if rule is None or not any(slave in (rule.quorum.among or ()) for slave in rule.replicas.identified):
            return False
        if not self._is_full():  # the refusal may pass, so `_watch_refusals` decides
            return False
        now = trio.current_time()
        if now >= self._gave_way_at + REFUSED_S and self._store.max_phy != self._gave_way_end:
            self._gave_way_at = now
            self._gave_way_end = self._store.max_phy
            self._refused_until = now + REFUSED_S
            self._failover.wake.set()
            if self._store.refuse_writes is None:
                self._store.refuse_writes = self._pause = cause
        return now < self._gave_way_at + SUCCESSOR_S

    def _is_full(self) -> bool:
        """Whether the file system itself reports a lack of room now."""
        store = self._store
        total, free = store.disk.space(store.config.commit_log_path)
        return self._refuses_for_own_disk() or (total > 0 and free < NO_ROOM_BYTES + store.config.max_message_size)

    def _end_pause(self) -> None:
        if self._store.refuse_writes is self._pause:
            self._store.refuse_writes = None
        self._pause = None

    async def before_round(self) -> None:
        """Keep a reserve of disk space, and free it if an election needs it.

        Retention calls this before each of its periodic runs. The name does not mean a round of the broker.
        """
        assignment = self._failover.assignment
        # On a disk without a free byte, the reserve also takes the copies of the few messages that keep a finished file.
        if not assignment.master or assignment.epoch > self._failover.epochs.last_number or self._opened.owed.finished_bytes:
            self._broker.reserve.free_space()
        # A file system that reports no usage has no size. But with a compaction topic, no file could be deleted for an election.
        if self._store.disk.usage("") or self._opened.compaction.holds_files:
            with suppress(DiskFull):
                await self._broker.reserve.keep_space()

    def start(self, nursery: trio.Nursery) -> None:
        """Watch one round as the master."""
        nursery.start_soon(self._watch_refusals)

    async def _watch_refusals(self) -> None:
        """Note a lack of room when the disk has refused a write, and the log has not grown `LOOK_S` later.

        Retention measures the disk only now and then, and sees neither a quota nor a lack of inodes.
        This task also ends the pause of `_gives_way`.
        """
        refusal = self._broker.disk_full.refusal
        while True:
            refusal.clear()
            await refusal.wait()
            end = self._store.max_phy
            try:
                await trio.sleep(LOOK_S)
            finally:
                self._end_pause()
            if self._store.max_phy == end and self._store.refuse_writes is None:
                self._refused_until = trio.current_time() + REFUSED_S
                self._failover.wake.set()
