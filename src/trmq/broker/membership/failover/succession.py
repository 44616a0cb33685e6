"""`Succession`: an elected master with an ailment hands its role to a slave that is clearly better. `fitness.rule` decides.

    a doubt ─▶ the master probes ─▶ an ailment ─▶ the slaves probe too ─▶ one stays better ─▶ all learn the back-off ─▶ a transfer

It is an ordinary transfer, so it works under a vote and under any controller, and loses no committed record.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Set
from math import inf

import trio
from msgspec.structs import replace

from trmq.broker.services.fitness import rule as fitness
from trmq.broker.services.fitness.rule import CERTAIN, HANGS_S, OF_NAME_SERVERS, OUTAGES, WINDOW_S, Ailment, Measures
from trmq.broker.serving.switching import hand_over
from trmq.broker.state.round import Round
from trmq.broker.tables.metadata import FULL_DISK_PAUSE_S, Metadata
from trmq.common.disk_meter import Work
from trmq.errors import TrmqError
from trmq.log import StoreService
from trmq.replica.commit import CommitRule, Majority
from trmq.replica.standing.assignment import Failover
from trmq.replica.sync_state_set import SyncStateSet
from trmq.runtime.signals import Signal

from .comparison import Report, ask_slaves
from .sick_slaves import SickSlaves
from .spread import Spread

logger = logging.getLogger("trmq.replica")

LOOK_S = 0.2
"""The shortest time between two looks of the master at its own health."""
COMPARE_S = 0.4
"""The usual pause between two comparisons with the slaves."""
REST_S = 2.0
"""The longer pause after `HURRY_S`."""
HURRY_S = 10.0
"""If the ailments have not changed for this long, the comparisons become rarer. A fault of all brokers may last for days."""
BETTER_S = 1.0
"""A slave must be better in each comparison for this long, before it gets the role."""
RECONNECT_S = 5.0
"""The same for a slave that only reaches more name servers. Clients still find this master, so it first tries new connections."""
ATTEMPTS = 3
"""How many transfers one hand-over tries."""
RETRY_MAX_S = 120.0
"""The pause after a failed hand-over doubles up to this."""
FLUSH_AFTER_S = 1.0
"""Under synchronous flush, `_keep_flushing` asks for a flush this long after a write."""
CANNOT_VOTE = frozenset({Ailment.HANGING_DISK, Ailment.NO_DESCRIPTORS})
"""A broker with one of these ailments cannot help to elect or to commit."""


class Succession:
    """Watches an elected master's health during one round, and hands its role over if a slave is clearly better.

    It also finds the slaves that slow the sends (`SickSlaves`), and runs the `Spread` of masters.
    """

    def __init__(self, round_: Round, failover: Failover, rule: CommitRule, sick: SickSlaves, metadata: Metadata) -> None:
        self._round = round_
        self._failover = failover
        self._rule = rule
        self._sick = sick
        self._metadata = metadata
        self._check = round_.opened.fitness
        self._spread = Spread(round_, failover, rule, self._electable)
        self._doubt = Signal()
        """Set by `_look` to begin a comparison."""
        self._looked_at = -inf
        self._end_at_look = 0
        """The log's end at the last look. A slave that has not reached it by the next look is late."""
        self._tables_saved_at = trio.current_time()
        """The last look at which no save of a table had failed for lack of space."""
        self._ailments = frozenset[Ailment]()
        """This master's ailments at the last measurement, without those for which the elector itself hands over (`CERTAIN`)."""
        self._sick_since = self._changed_at = self._compared_at = -inf
        self._better_since: dict[int, float] = {}
        """Slave id -> since when that slave has been better in each comparison."""
        self._slave_stalled_at = -inf
        """When a slave last reported a late or running call to its disk."""
        self._attempts = Counter[int]()
        """The hand-overs that were tried, by slave id. The slave with the fewest is tried next."""
        self._retry_s = 0.0
        """The pause after a failed hand-over, or 0. It replaces the group's back-off, which has counted that move already."""
        self._retry_at = -inf
        """When that pause ends."""

        if isinstance(rule, SyncStateSet):
            sick.suspects(trio.current_time())
            rule.slow = sick.slowing_acks

    def start(self, nursery: trio.Nursery, service: StoreService) -> None:
        nursery.start_soon(self._run)
        nursery.start_soon(self._keep_flushing, service)
        self._spread.start(nursery)

    async def _keep_flushing(self, service: StoreService) -> None:
        """Flush soon after each write. With a long flushIntervalCommitLog, a disk that hangs would otherwise stay unnoticed for as long."""
        store = service.store
        while True:
            await service.written.reach(store.flushed + 1)
            await trio.sleep(FLUSH_AFTER_S if store.config.sync_flush else HANGS_S)
            service.request_flush(end := store.max_phy)
            await service.flushed.reach(end)

    async def _run(self) -> None:
        """Make a comparison whenever `_look` asks for one, until cancelled."""
        self._failover.on_beat = self._look
        self._check.unfit_slaves = self._sick.reasons
        try:
            while True:
                await self._doubt.wait()
                await self._compare()
        finally:
            self._failover.on_beat = lambda: None
            self._check.unfit_slaves = dict

    def _look(self) -> None:
        """Check cheaply whether this master or a slave may be sick, and ask for a comparison if one is due.

        The elector's heartbeats call this, so a healthy master needs no timer.
        """
        now = trio.current_time()
        rule = self._rule
        if now < self._looked_at + LOOK_S or rule.over:
            return
        if isinstance(rule, SyncStateSet):
            self._sick.note_acks({id: ack for id, ack in rule.replicas.identified.items() if id in rule.members}, self._end_at_look, now)
        self._end_at_look = self._failover.own_end()
        self._looked_at = now
        self._spread.look(now)
        if not self._metadata.full:
            self._tables_saved_at = now
        is_in_doubt = self._check.is_in_doubt() or self._saves_fail()
        has_question = is_in_doubt or self._ailments or self._sick.suspects(now)
        if has_question and now >= self._compared_at + self._pause_s(now, is_in_doubt=is_in_doubt):
            self._compared_at = now
            self._doubt.set()

    def _pause_s(self, now: float, *, is_in_doubt: bool) -> float:
        """The pause between two comparisons. It is short while a decision may be near, and longer while an ailment lasts unchanged."""
        if self._better_since or now < self._changed_at + HURRY_S or (is_in_doubt and not self._ailments):
            return COMPARE_S
        # Usually one name server is down, which may last. The probes must still fall into the window of the measures.
        if self._ailments == {Ailment.FEWER_NAME_SERVERS}:
            return COMPARE_S if self._check.doubts_machine() else WINDOW_S - 1
        return REST_S

    def _saves_fail(self) -> bool:
        """Whether the tables could not be saved for longer than the pause before a second attempt. One failure is not enough."""
        return self._looked_at > self._tables_saved_at + FULL_DISK_PAUSE_S + 1

    def _measure(self) -> Measures:
        """Measure this broker, update `_ailments`, and return the measures."""
        own = replace(self._check.measure(), has_unsaved_tables=self._saves_fail())
        if (found := fitness.ailments(own) - CERTAIN) != self._ailments:
            # The master has recovered, or has a new outage. The pause after earlier failed hand-overs no longer applies.
            if not found or (found - self._ailments) & OUTAGES:
                self._retry_s = 0.0
            self._sick_since = self._sick_since if self._ailments else trio.current_time()
            self._ailments = found
            self._changed_at = trio.current_time()
        return own

    async def _compare(self) -> None:
        """Measure this master and its slaves once.

        Hand over if a slave has been better for long enough, or resign if only this disk hangs.
        """
        self._check.probe()
        self._measure()
        suspects = self._sick.suspects(trio.current_time())
        reports = await ask_slaves(self._round, suspects | (self._electable() if self._ailments else set()))
        own = self._measure()
        now = trio.current_time()
        if any(one.measures.late_s or one.measures.stalled_s for one in reports.values()):
            self._slave_stalled_at = now
        for id in suspects & reports.keys():
            self._sick.note_report(id, reports[id], own, now)
        if self._rule.over or self._rule.transferring or not self._round.broker.rounds.serving:
            return
        better = self._better(own, reports)
        causes = fitness.gain(own, reports[better[0]].measures) if better else frozenset()
        # When a machine returns, the slave on it reaches the name server on it before this master does. New connections may end that.
        may_heal = causes == {Ailment.FEWER_NAME_SERVERS}
        if may_heal and not self._better_since:
            self._check.reconnect()
        self._better_since = {id: self._better_since.get(id, now) for id in better}
        if better and now >= self._better_since[better[0]] + (RECONNECT_S if may_heal else BETTER_S):
            await self._give_way(better[0], own, causes)
        elif not better and self._hangs_alone(own, now) and self._can_be_spared(reports) and self._may_move({Ailment.HANGING_DISK}):
            self._resign()

    def _hangs_alone(self, own: Measures, now: float) -> bool:
        """Whether this master's disk hangs, while no slave has recently reported trouble with its own disk.

        A slave of Apache's, an older one, or one with a full disk cannot show that it is better. But it can hardly be worse.
        """
        longest_s = max(own.timings[Work.WRITE].longest_s, own.timings[Work.FLUSH].longest_s)
        has_asked = now >= self._sick_since + 2 * BETTER_S
        return min(own.stalled_s, longest_s) >= HANGS_S + BETTER_S and has_asked and now > self._slave_stalled_at + WINDOW_S

    def _may_move(self, causes: Set[Ailment]) -> bool:
        """Whether the pause after the last move allows a move for these ailments."""
        return trio.current_time() >= self._retry_at if self._retry_s else self._check.backoff.allows(causes)

    def _can_be_spared(self, reports: Mapping[int, Report]) -> bool:
        """Whether the other brokers can elect and commit without this broker's disk and descriptors."""
        rule = self._rule

        def is_able(id: int) -> bool:
            # This slave is of an older release, or paused. Only a master that hangs has nothing to lose by counting on it.
            if id not in reports:
                return Ailment.HANGING_DISK in self._ailments and rule.replicas.identified[id] >= rule.committed
            return not fitness.ailments(reports[id].measures) & CANNOT_VOTE

        return sum(map(is_able, self._electable())) >= (rule.quorum.size if isinstance(rule, Majority) else 1)

    def _electable(self) -> set[int]:
        """The ids of the connected slaves that are voters, or members of the SyncStateSet."""
        rule = self._rule
        return set(rule.replicas.identified).intersection(rule.members if isinstance(rule, SyncStateSet) else rule.quorum.among or ())

    def _better(self, own: Measures, reports: Mapping[int, Report]) -> list[int]:
        """The ids of the slaves that are clearly better and may get the role now. The first is the one to try."""
        electable = self._electable()
        others = {id: report.measures for id, report in reports.items() if id in electable and report.has_log}
        better = [id for id in fitness.successors(own, others) if self._may_move(fitness.gain(own, others[id]))]
        if self._can_be_spared(reports):
            return sorted(better, key=self._attempts.__getitem__)
        # The next master would still need this broker's disk and descriptors. So a move helps only with name servers and slow reads.
        if self._ailments & CANNOT_VOTE:
            return []
        return [id for id in better if fitness.gain(own, others[id]) & {*OF_NAME_SERVERS, Ailment.SLOW_READ}]

    async def _give_way(self, successor: int, own: Measures, causes: Set[Ailment]) -> None:
        """Hand the role to a better slave. If that fails and the disk hangs, resign.

        A success ends the round, which cancels this call. Failed attempts become rarer too, because each pauses the sends.
        """
        round_ = self._round
        check = self._check
        why = "; ".join(fitness.reasons(own).values()) or "it reaches fewer name servers than that slave: check the network"
        logger.warning("this master transfers leadership to slave %d, which is healthier. This master's problem is that %s", successor, why)
        if not self._retry_s:
            check.backoff = check.backoff.after_move(causes)
        self._better_since = {}
        self._retry_s = min(max(1.0, 2 * self._retry_s), RETRY_MAX_S)
        round_.nursery.start_soon(round_.changes.write)
        try:
            # This tells all slaves the new back-off and the successor.
            await ask_slaves(round_, self._rule.replicas.identified, successor)
            await self._transfer(successor)
            if Ailment.HANGING_DISK in fitness.ailments(check.measure()):
                self._resign()
        finally:
            self._retry_at = trio.current_time() + self._retry_s
            if self._rule.over:
                # This broker takes no transfer back until it is free of these ailments.
                check.gave_way_for = frozenset(causes)
                check.invited_until = -inf

    async def _transfer(self, successor: int) -> None:
        """Try to transfer the role to this slave, up to `ATTEMPTS` times. A master whose disk hangs tries only once."""
        self._attempts[successor] += 1
        for _ in range(1 if Ailment.HANGING_DISK in self._ailments else ATTEMPTS):
            if self._rule.over:
                return
            try:
                await hand_over.transfer(self._round, successor, is_urgent=True, needs_whole_log=True)
                await trio.sleep(hand_over.ELECTION_S)
            except TrmqError as error:
                logger.warning("the leadership transfer has failed, and slave %d does not take over as the master: %s", successor, error)
            await trio.sleep(COMPARE_S)

    def _resign(self) -> None:
        """Give up the role because the disk hangs, without naming a successor. The group then elects again."""
        if not self._rule.over:
            logger.error(
                "a call to the disk takes more than %g s, so this master steps down and lets the group elect again: check its disk", HANGS_S
            )
            self._check.backoff = self._check.backoff.after_move({Ailment.HANGING_DISK})
            self._failover.resign(self._rule)
            self._check.gave_way_for = frozenset({Ailment.HANGING_DISK})
