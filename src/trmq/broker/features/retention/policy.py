"""`BrokerRetention`: the broker's answers to the cleaner. It says which part of the broker decides which question."""

from __future__ import annotations

from typing import Protocol

from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices, Features
from trmq.broker.services.fitness.reserve import Reserve
from trmq.broker.tables.log_start import LogStart
from trmq.log.durability.retention_policy import RetentionPolicy
from trmq.message import SCHEDULE_TOPIC
from trmq.wire.retention import Holder

from .carrier import Carrier
from .elsewhere import Elsewhere
from .expiry import TopicExpiry
from .owed import OwedMessages


class ElectedDisk(Protocol):
    """A broker under elections keeps a reserve of disk space for them, and needs room on most disks. See `failover.disk_room`."""

    async def before_round(self) -> None: ...
    def hear_slave(self, broker_id: int, *, is_full: bool) -> None: ...
    def lacks_quorum_with_room(self) -> bool: ...


class BrokerRetention(RetentionPolicy):
    """`RetentionPolicy` describes the methods."""

    def __init__(
        self,
        *,
        broker: BrokerServices,
        features: Features,
        log_start: LogStart,
        expiry: TopicExpiry,
        owed: OwedMessages,
        elsewhere: Elsewhere,
        carrier: Carrier,
        reserve: Reserve,
    ) -> None:
        super().__init__()
        self._broker = broker
        self._features = features
        self._log_start = log_start
        self._expiry = expiry
        self._owed = owed
        self._elsewhere = elsewhere
        self._carrier = carrier
        self._reserve = reserve
        self._is_filling = False
        self._slave_needs_below = 0
        """A slave with a filling disk has asked to delete the log below this offset."""
        self._decided_as_slave = False
        """The role in which `may_remove` was last answered."""
        self.elected: ElectedDisk | None = None
        """None unless an election chooses the master."""

    async def before_round(self) -> None:
        """Let an elected broker tend its reserve of disk space. If descriptors are short, lend the reserved ones to the cleaner."""
        if self.elected is not None:
            await self.elected.before_round()
        self._reserve.lend_for_cleaning()
        await self._carrier.catch_up()
        await self._owed.debts.subscribers.watch()

    def hear_slave(self, broker_id: int, free_below: int, *, is_full: bool) -> None:
        """A slave has told this master how full its disk is: see `SlaveRoom`."""
        if self.elected is not None:
            self.elected.hear_slave(broker_id, is_full=is_full)
        self._slave_needs_below = max(self._slave_needs_below, free_below)
        self._broker.store_service.cleaner.free_below(free_below)

    def refusal(self) -> str | None:
        if self.elected is None or not self.elected.lacks_quorum_with_room():
            return None
        limit = f"{self._broker.store.config.disk_warn_ratio:.0%} (diskSpaceWarningLevelRatio)"
        remedy = f"{why}; or free some space there" if (why := self.why_kept()) else "free some space there"
        return f"the disks of too many voters are full, sends are refused above {limit}; {remedy}"

    def begin_round(self, *, is_filling: bool) -> None:
        self._is_filling = is_filling
        self._owed.begin_round()
        for feature in self._features if is_filling else ():
            feature.disk_is_filling()

    async def kept_from(self, wanted: int) -> int:
        kept_from, topic = min([(await feature.kept_from(wanted), feature.topic) for feature in self._features])
        if topic and kept_from < self._broker.store.log.segments[0].end:
            self._owed.kept_by(topic)
        return kept_from

    async def may_remove(self, end: int, reach: int) -> bool:
        """A master decides for its group. A slave follows it, and decides by itself only to make room for an election."""
        self._decided_as_slave = self._broker.is_slave
        if not self._decided_as_slave:
            if not self._elsewhere.lets_delete(needs_room=self._is_filling or end <= self._slave_needs_below):
                return False
            return self._log_start.master_may_remove() and await self._owed.release(end, reach) and await self._copied_out(end)
        if await self._log_start.master_has_removed(end):
            return await self._carrier.catch_up()
        return self._log_start.blocks_elections() and await self._is_finished(end, reach)

    async def _copied_out(self, end: int) -> bool:
        """Ask each feature, also after one has refused. Returns whether all let the log below `end` go."""
        refusing = [feature for feature in self._features if not await feature.copied_out(end)]
        for feature in refusing:
            # A feature that copies only a few records needs no operator.
            if feature.fills_the_log:
                self._owed.kept_by(feature.topic)
        return not refusing

    async def _is_finished(self, end: int, reach: int) -> bool:
        """Whether a slave's own tables show that nothing below `end` is owed, or waits."""
        waiting_from = [await must_read(self._broker.store.disk, feature.needed_from) for feature in self._features]
        return min(waiting_from) >= end and await self._owed.release(end, reach)

    def may_keep_more(self) -> bool:
        return self._decided_as_slave != self._broker.is_slave or self._owed.may_owe_more()

    async def on_removed(self, start: int, unexpired: int) -> None:
        await self._log_start.removed(start, unexpired)
        await self._carrier.forget_deleted_chunks()

    async def end_round(self) -> None:
        await self._owed.measure()

    def why_kept(self) -> str:
        blocker = self._owed.blocker
        return "" if blocker is None else f"{blocker}: {blocker.remedy()}"

    def waits_for_deliveries(self) -> bool:
        return self._owed.blocker == Holder(SCHEDULE_TOPIC)

    def is_full_of_waiting(self) -> bool:
        has_delayed = self._owed.blocker is not None and self._owed.delayed_size > self._broker.store.log.segment_size
        return has_delayed or any(feature.fills_the_log for feature in self._features)

    async def after_round(self) -> None:
        self._reserve.keep_descriptors()
        await self._expiry.after_round()
