"""`OwedMessages`: lets a log file go only when nothing in it is owed any more, and reports who keeps the log."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf

import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import NOTHING, BrokerServices
from trmq.log.base.retention import Pressure
from trmq.runtime.signals import paced
from trmq.wire.retention import Holder

from .carrier import FAILURES, Carrier
from .carrying import NOTHING_OWED, Load, is_worth_it, present_location
from .debts import Debts, Key, Survey, Unfinished
from .holders import Hold, LogSpace

MEASURE_S = 60.0
"""How often the holders are measured while the disk has room."""
MEASURE_SHARE = 0.02
"""Surveys that only measure take at most this share of the time."""
DRAINING_S = 10.0
HOLDERS_MAX = 20
"""Reports name at most this many holders: those that hold the most bytes."""


class OwedMessages:
    """Guards the owed messages of one open store. Only the cleaner's task calls its coroutines."""

    def __init__(self, broker: BrokerServices, debts: Debts, carrier: Carrier, is_working_master: Callable[[], bool]) -> None:
        self._broker = broker
        self._store = broker.store
        self._cleaner = broker.store_service.cleaner
        self.debts = debts
        self._carrier = carrier
        self._is_working_master = is_working_master
        self._survey: Survey | None = None
        """That of the cleaner's present round."""
        self._surveyed_with = tuple[object, ...]()
        """The `_inputs` of that survey."""
        self._blocked_below = 0
        """If debts have kept the oldest segment in this round: its end."""
        self._waiting: Holder | None = None
        """If a feature's records have kept the oldest segment in this round: their topic."""
        self._waiting_progress = 0
        self._drained_at = -inf
        self._measured_at = -inf
        self._measure_took_s = 0.0
        self._kept_from = 0
        """Below this log offset, the last measurement has found only debts that are small enough to be carried."""
        self.held: dict[Holder, int] = {}
        """The holders that an operator should know of, each with the bytes of log that it keeps, the most first."""
        self._held_by_topic: dict[str, dict[str, int]] = {}
        self.delayed_size = 0
        """About how many bytes waited for their delay level when retention last wanted a segment."""
        self.blocker: Holder | None = None
        """The holder that keeps the oldest segment, although retention wants to delete it."""

    # --- letting a segment go

    def begin_round(self) -> None:
        self._survey = None
        self._blocked_below = 0
        self._waiting = None
        self.debts.progresses.note_delayed()

    def kept_by(self, topic: str) -> None:
        """Note for the reports that the waiting records of this system topic keep the oldest segment."""
        self._waiting = Holder(topic)

    def _inputs(self) -> tuple[object, ...]:
        """What a survey depends on, besides queues and offsets: the role, the deletions, the settings and the rules."""
        topics = self._broker.topics
        return self._is_working_master(), self._broker.deleted.changes, self._store.config, *map(topics.get, topics.with_retention)

    def may_owe_more(self) -> bool:
        """Whether this round's survey may lack a debt by now."""
        return self._survey is not None and (bool(self._broker.offsets.needed_again) or self._inputs() != self._surveyed_with)

    async def _surveyed(self) -> Survey:
        """This round's survey. It covers all segments but the one with the newest dispatched record."""
        store = self._store
        if self._survey is None or self._inputs() != self._surveyed_with:
            self._surveyed_with = self._inputs()
            self._survey = await self.debts.survey(store.dispatched - store.dispatched % store.log.segment_size)
        await self.debts.add_needed_again(self._survey)
        return self._survey

    async def release(self, end: int, reach: int) -> bool:
        """Whether the oldest segment, which ends at `end`, may be deleted. A working master first carries its owed messages forward.

        Retention would go on deleting up to `reach`.
        """
        survey = await self._surveyed()
        if end > survey.limit:
            return False
        carried = self._store.carried
        load = Load(dict.fromkeys(carried.keys(), NOTHING_OWED))
        async for debt in paced(survey.debts):
            load.add(debt, present_location(self._store, debt), end, reach)
        self.delayed_size = load.delayed_size
        must_carry = load.lowest < end
        if must_carry and not await self._can_carry(load, min(reach, survey.limit)):
            self._blocked_below = end
            await self._carry(load, 0)  # this only drops finished messages, which count against the limit of carried ones
            return False
        if not (must_carry or carried.count):
            return True
        # Without a debt in this segment, the call only drops carried messages that are finished. The segment need not wait for that.
        if not await self._carry(load, end) and must_carry:
            self._blocked_below = end
            return False
        # The survey counts on the table's chunks. If those of a former master are not committed, the survey counts on too much.
        return await self._carrier.settled() or not (must_carry or self._broker.unsure())

    async def _can_carry(self, load: Load, reach: int) -> bool:
        with suppress(*FAILURES):
            return self._is_working_master() and not self._is_draining(load) and await is_worth_it(self._store, load, reach)
        return False

    def _is_draining(self, load: Load) -> bool:
        """Whether many waiting messages are leaving the oldest segment of a full disk. To carry them would need their space twice."""
        store = self._store
        if load.waiting_progress != self._waiting_progress:
            self._waiting_progress = load.waiting_progress
            self._drained_at = trio.current_time()
        has_many = load.waiting_progress > 0 and load.waiting_size > store.log.segment_size
        return has_many and not store.writable and trio.current_time() < self._drained_at + DRAINING_S

    async def _carry(self, load: Load, end: int) -> bool:
        """Carry the owed messages below `end`, and drop the finished ones. Only the queues that have such messages are read."""
        changing: dict[Key, Unfinished] = {}
        async for key, owed in paced(load.owed.items()):
            carried = self._store.carried.get(*key)
            if load.begins_below(key, end) or (carried is not None and carried.offsets[0] < owed.first):
                changing[key] = owed
        return await self._carrier.carry(changing, end)

    # --- reports

    async def measure(self) -> None:
        """Update the reports after a round of the cleaner, with the round's survey. Without one, make one now and then."""
        store = self._store
        began = trio.current_time()
        if self._survey is None and len(store.log.segments) > 1:
            pause_s = MEASURE_S if self._cleaner.level is Pressure.NONE else 0
            if began < self._measured_at + max(pause_s, self._measure_took_s / MEASURE_SHARE):
                self.blocker = self._waiting
                return
            await self._surveyed()
        holds = await self._holds() if self._survey is not None else []
        await self._report(holds)
        self._measured_at = trio.current_time()
        self._measure_took_s = self._measured_at - began

    async def _holds(self) -> list[Hold]:
        """The debts of this round's survey, by holder."""
        assert self._survey is not None
        store = self._store
        holds: dict[Holder, Hold] = {}
        async for debt in paced(self._survey.debts):
            # The round has carried this debt forward since, so it lies at the log's end.
            location = debt.location if debt.location >= store.min_phy else store.max_phy
            hold = holds.setdefault(debt.holder, Hold(debt.holder, location, debt.first_phy, debt.kept_ms, debt.can_carry))
            hold.location = min(hold.location, location)
            hold.first_phy = min(hold.first_phy, debt.first_phy)
            hold.messages += debt.messages
            hold.size += debt.size
        return list(holds.values())

    async def _report(self, holds: list[Hold]) -> None:
        store = self._store
        config = store.config
        total, free = store.disk.space(config.commit_log_path)
        room = max(0, free - round(total * (1 - config.disk_warn_ratio))) if total else NOTHING
        space = LogSpace(store.min_phy, store.max_phy, room)
        named: list[tuple[int, Holder]] = []
        blockers: list[Hold] = []
        kept_from = NOTHING
        async for hold in paced(holds):
            if space.keeps_files(hold):
                kept_from = min(kept_from, hold.location)
            if hold.location < self._blocked_below:
                blockers.append(hold)
            if hold.holder.group or space.keeps_files(hold):
                hold.age_ms = await self._age_ms(hold.first_phy)
                if space.is_named(hold, config.reserve_ms):
                    named.append((self._held_bytes(hold, space), hold.holder))
        self.blocker = max(blockers, key=lambda hold: hold.size).holder if blockers else self._waiting
        if self.blocker is not None and (self._cleaner.level is Pressure.FORCE or not store.writable):
            named.append((store.max_phy - store.min_phy, self.blocker))
        self._kept_from = kept_from
        self.held = {}
        self._held_by_topic = {}
        for size, holder in sorted(named, key=lambda one: one[0], reverse=True):
            self.held.setdefault(holder, size)
            self._held_by_topic.setdefault(holder.topic, {}).setdefault(holder.group, size)

    def _held_bytes(self, hold: Hold, space: LogSpace) -> int:
        return space.end - (hold.location - hold.location % self._store.log.segment_size) if space.keeps_files(hold) else hold.size

    async def _age_ms(self, phy: int) -> int:
        """How old the message at this log offset is at least."""
        store = self._store
        assert self._survey is not None
        if phy >= store.min_phy:
            number = (phy - store.min_phy) // store.log.segment_size
            ends = self._survey.ends
            gone = (store.min_phy - ends[0][0]) // store.log.segment_size + 1 if ends else 0
            if gone + number < len(ends):
                return ends[gone + number][1]
        with suppress(*FAILURES):
            if stored_ms := await must_read(store.disk, partial(store.time_at, phy), is_patient=False):
                return max(0, self._survey.now_ms - store.ages_from(phy, stored_ms))
        return 0

    @property
    def finished_bytes(self) -> int:
        """The size of the oldest segments that have only finished messages, and a few that can be carried."""
        store = self._store
        kept_from = min(self._kept_from, store.max_phy)
        return max(0, kept_from - kept_from % store.log.segment_size - store.min_phy)

    @property
    def freeable_bytes(self) -> int:
        """About how many bytes of its log the broker deletes when the disk fills."""
        return self.finished_bytes if self._store.config.clean_forcibly and self.blocker is None else 0

    def held_by(self, topic: str) -> dict[str, int]:
        """The topic's part of `held`, by group."""
        return dict(sorted(self._held_by_topic.get(topic, {}).items()))

    def most_held(self) -> list[tuple[Holder, int]]:
        return list(islice(self.held.items(), HOLDERS_MAX))

    def report(self) -> dict[str, str]:
        """For GET_BROKER_RUNTIME_INFO. Each holder is written as `topic@group:bytes`; no name has one of these separators."""
        total, _ = self._store.disk.space(self._store.config.commit_log_path)
        report = {"trmqFreeableRatio": f"{self.freeable_bytes / total if total else 0:.4f}", "trmqCarried": str(self._store.carried.count)}
        if self.held:
            report["trmqRetentionHeld"] = ",".join(f"{topic}@{group}:{size}" for (topic, group), size in self.most_held())
        return report
