"""`BrokerRetention`: the broker's answers to the cleaner. It says which part of the broker decides which question."""

from __future__ import annotations

from typing import Protocol

from trmq.broker.features.feature import Features
from trmq.broker.services.fitness.reserve import Reserve
from trmq.broker.tables.log_start import LogStart
from trmq.log.durability.retention_policy import RetentionPolicy

from .service import TopicRetention


class ElectedDisk(Protocol):
    """In a group that elects its master, a broker with a full disk rather hands over than deletes. See `failover.disk_room`."""

    async def before_round(self) -> None: ...
    async def may_force(self) -> bool: ...


class BrokerRetention(RetentionPolicy):
    """`RetentionPolicy` describes the methods."""

    def __init__(self, features: Features, log_start: LogStart, topics: TopicRetention, reserve: Reserve) -> None:
        super().__init__()
        self._reserve = reserve
        self._features = features
        self._log_start = log_start
        self._topics = topics
        self.needs += [feature.needed_from for feature in features if feature.waiting]
        self.elected: ElectedDisk | None = None
        """None unless an election chooses the master."""

    @property
    def can_refuse_force(self) -> bool:
        return self.elected is not None

    async def before_round(self) -> None:
        """Let an elected broker tend its reserve of disk space. If descriptors are short, lend the reserved ones to the cleaner."""
        if self.elected is not None:
            await self.elected.before_round()
        self._reserve.lend_for_cleaning()

    def on_pressure(self) -> None:
        """Tell each feature that the disk is filling."""
        for feature in self._features:
            feature.disk_is_filling()

    async def held_from(self) -> int:
        """The lowest log offset that the retention of a single topic needs."""
        return await self._topics.held_from()

    def may_hold_more(self) -> bool:
        """Whether the last answer of `held_from` may be too high by now."""
        return self._topics.may_hold_more()

    async def kept_from(self, wanted: int) -> int:
        """The lowest log offset that a feature must keep even on a full disk. The cleaner wants to remove the log below `wanted`."""
        return min([await feature.kept_from(wanted) for feature in self._features])

    async def may_force(self) -> bool:
        """Whether a segment may be removed only because the disk is full. Only a broker under elections can say no."""
        return self.elected is None or await self.elected.may_force()

    async def may_remove(self, end: int) -> bool:
        """Whether the oldest segment, which ends at `end`, may go. False keeps it even on a full disk."""
        return await self._log_start.may_remove(end)

    async def on_removed(self, start: int, unexpired: int) -> None:
        """Tell `LogStart` that the cleaner has removed the log below `start`."""
        await self._log_start.removed(start, unexpired)

    async def after_round(self) -> None:
        self._reserve.keep_descriptors()
        await self._topics.after_round()
