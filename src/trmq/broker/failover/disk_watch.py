"""`DiskWatch`: an elected master makes way for a broker with a better disk.

its disk                               the master
hangs in a write or a flush            resigns
refuses writes                         offers its role: the elector hands it to a broker with room, if there is one
still fails the read that stopped it   offers its role, and takes no transfer until that file is gone
is so full that unexpired files go     offers its role if a slave has more room, because all would delete these files
lacks the group's older records        offers its role, and takes no transfer (`late_log`); even a slave with a full disk takes over
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import shake_128
from math import inf

import trio

from trmq.broker.base.reading_rule import unreadable_file
from trmq.broker.cluster.assignment import Failover
from trmq.broker.cluster.join_protocol import ASK_S
from trmq.broker.state import BrokerState
from trmq.broker.tables.log_start import ELECTION_BYTES
from trmq.errors import DiskFull, TrmqError
from trmq.log.base.retention import Pressure
from trmq.replica.commit import CommitRule
from trmq.runtime.durable_file import replace_file
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode

logger = logging.getLogger("trmq.replica")

LOOK_S = 1.0
"""The time between an event and the look at its outcome. So no task wakes for each write."""
STALLED_S = 5.0
"""A write or a flush that takes longer hangs."""
JOIN_S = 10.0
"""A new master deletes no unexpired file for this time, because its slaves may not have joined yet."""
OFFER_S = 60.0
"""How long a master that refuses sends waits for an emptier slave to take over. While it takes sends, it waits without a limit."""
EMPTIER = 0.02
"""A slave must have this much more of its disk free. Equal disks pass the ratio with each new file, which must not move the role."""
UNFIT_S = 30.0
"""How long a broker avoids the master's role after a write that hung or was refused."""
RESERVE_PATH, RESERVE_BYTES = "trmq/reserve", 256 << 10


class DiskWatch:
    """Lives as long as the store is open."""

    def __init__(self, broker: BrokerState, failover: Failover) -> None:
        self._broker, self._failover = broker, failover
        self._service, self._store = broker.store_service, broker.store
        self._unfit_until = -inf
        self._unreadable = unreadable_file(self._store.disk)
        self._began: tuple[CommitRule | None, float] = None, 0.0
        self._offered_at: float | None = None
        """Since when a deletion waits for an emptier slave."""
        failover.replica.disk_is_bad = self._disk_is_bad
        broker.retention_policy.elected = self

    def _disk_is_bad(self) -> bool:
        if self._unreadable is not None or trio.current_time() < self._unfit_until:
            return True
        if self._failover.late_epoch == self._failover.assignment.epoch:
            return False
        must_force = self._service.cleaner.level is Pressure.FORCE and (self._broker.is_slave or self._offered_at is not None)
        return must_force or self._store.refuse_writes is not None

    async def may_force(self) -> bool:
        if (rule := self._failover.serving.rule) is None:
            return True  # `LogStart` asks the master
        if self._began[0] is not rule or rule.over or self._broker.rounds.closes_store:
            return False
        if await self._has_emptier_slave():
            self._offered_at = self._offered_at or trio.current_time()
            self._failover.wake.set()
            return not rule.over and not self._store.writable and trio.current_time() >= self._offered_at + OFFER_S
        self._offered_at = None
        return not rule.over and trio.current_time() >= self._began[1] + JOIN_S

    async def _has_emptier_slave(self) -> bool:
        """A connected slave that does not answer may be one. One that lacks older records never takes over."""
        config, master = self._store.config, self._broker.replication.master
        if master is None:
            return False
        limit = min(config.disk_force_ratio, config.disk_warn_ratio, self._store.disk.usage(config.commit_log_path) - EMPTIER)
        for slave in sorted(master.sessions.admitted(), key=lambda slave: slave.broker_id):
            if master.sessions.connected(slave.broker_id) != slave or slave.broker_id in master.sessions.learners():
                continue
            try:
                answer = await self._broker.remoting.request(slave.address, RequestCode.GET_BROKER_RUNTIME_INFO, timeout=ASK_S)
                table = decode_body(answer.body, KVTable).table
                if "trmqLacksFrom" not in table and float(table["commitLogDiskRatio"]) < limit:
                    return True
            except (TrmqError, OSError, KeyError, ValueError):
                return True
        return False

    async def before_round(self) -> None:
        if self._service.cleaner.level is not Pressure.FORCE:
            self._offered_at = None
        if self._unreadable is not None and not self._store.disk.exists(self._unreadable):
            self._unreadable = None
        await self._keep_reserve()

    async def _keep_reserve(self) -> None:
        """An election writes a few bytes. A broker with a compaction topic cannot delete a file for them, so it sets some room aside."""
        disk, assignment = self._store.disk, self._failover.assignment
        with suppress(DiskFull):
            if disk.exists(RESERVE_PATH):
                is_electing = not assignment.master or assignment.epoch > self._failover.epochs.last_number
                if is_electing and disk.space("")[1] < ELECTION_BYTES:
                    disk.remove(RESERVE_PATH)
            elif self._broker.compaction.holds_files and disk.space("")[1] > 4 * RESERVE_BYTES:
                await replace_file(disk, RESERVE_PATH, shake_128().digest(RESERVE_BYTES))  # a file system would compress zeros

    def start(self, nursery: trio.Nursery, rule: CommitRule) -> None:
        """Watch one round as the master."""
        self._began, self._offered_at = (rule, trio.current_time()), None
        nursery.start_soon(self._watch_refusals)
        nursery.start_soon(self._resign_after, self._until_a_write_hangs, "write", rule)
        nursery.start_soon(self._resign_after, self._until_a_flush_hangs, "flush", rule)

    async def _watch_refusals(self) -> None:
        """Retention measures the disk only now and then, and sees neither a quota nor a lack of inodes."""
        refusal = self._broker.disk_full.refusal
        while True:
            refusal.clear()
            await refusal.wait()
            end = self._store.max_phy
            await trio.sleep(LOOK_S)
            if self._store.max_phy == end and self._store.refuse_writes is None:
                self._unfit_until = trio.current_time() + UNFIT_S
                self._failover.wake.set()

    async def _resign_after(self, hang: Callable[[], Awaitable[None]], what: str, rule: CommitRule) -> None:
        await hang()
        logger.error("a %s takes more than %g s, so this master lets the group elect again: check its disk", what, STALLED_S)
        self._unfit_until = trio.current_time() + UNFIT_S
        self._failover.resign(rule)

    async def _until_a_write_hangs(self) -> None:
        while True:
            await self._broker.write_blocked.wait()
            await trio.sleep(LOOK_S)
            if (blocked := self._store.log.blocked) is not None:
                with trio.move_on_after(STALLED_S):
                    await blocked.over()
                if not blocked.done:
                    return

    async def _until_a_flush_hangs(self) -> None:
        """Under ASYNC_FLUSH sends succeed meanwhile, and the look costs a flush. So it is rarer."""
        service, store = self._service, self._store
        while True:
            await service.written.reach(store.flushed + 1)
            await trio.sleep(LOOK_S if store.config.sync_flush else STALLED_S)
            service.request_flush(end := store.max_phy)
            with trio.move_on_after(STALLED_S):
                await service.flushed.reach(end)
            if store.flushed < end:
                return
