"""`Succession`: an elected master with an ailment hands its role to a slave that is clearly better. `fitness.rule` decides.

    a doubt ─▶ the master probes ─▶ an ailment ─▶ the slaves probe too ─▶ one stays better ─▶ all learn the back-off ─▶ a transfer

It is an ordinary transfer, so it works under a vote and under any controller, and loses no committed record.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Set
from math import inf

import trio
from msgspec.structs import replace

from trmq.broker.cluster.assignment import Failover
from trmq.broker.fitness import rule as fitness
from trmq.broker.fitness.rule import CERTAIN, HANGS_S, OF_NAME_SERVERS, Ailment, Measures
from trmq.broker.operations import hand_over
from trmq.broker.state import BrokerState
from trmq.broker.tables.metadata import FULL_DISK_PAUSE_S
from trmq.errors import TrmqError
from trmq.replica.commit import CommitRule, Majority
from trmq.replica.sync_state_set import SyncStateSet
from trmq.runtime.signals import Signal

from .comparison import Report, ask_slaves
from .sick_slaves import SickSlaves

logger = logging.getLogger("trmq.replica")

LOOK_S, COMPARE_S, REST_S = 0.2, 0.4, 2.0
HURRY_S = 10.0
"""If nothing has changed for this long, the comparisons rest in between. A fault of all may last for days."""
BETTER_S = 1.0
"""A slave must be better in each comparison for this long."""
ATTEMPTS = 3
FLUSH_AFTER_S = 1.0


class Succession:
    """One round as the master."""

    def __init__(self, broker: BrokerState, failover: Failover, rule: CommitRule, sick: SickSlaves) -> None:
        self._broker, self._failover, self._rule, self._sick = broker, failover, rule, sick
        self._check = broker.fitness
        self._doubt = Signal()
        self._looked_at, self._end_at_look = -inf, 0
        self._tables_saved_at = trio.current_time()
        self._ailments = frozenset[Ailment]()
        self._changed_at = self._compared_at = -inf
        self._better_since: dict[int, float] = {}
        self._answered: set[int] = set()
        if isinstance(rule, SyncStateSet):
            sick.suspects(trio.current_time())
            rule.slow = sick.slowing_acks

    def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._run)
        nursery.start_soon(self._keep_flushing)

    async def _keep_flushing(self) -> None:
        """With a long flushIntervalCommitLog, a disk that hangs would stay unnoticed for as long."""
        service, store = self._broker.store_service, self._broker.store
        while True:
            await service.written.reach(store.flushed + 1)
            await trio.sleep(FLUSH_AFTER_S if store.config.sync_flush else HANGS_S)
            service.request_flush(end := store.max_phy)
            await service.flushed.reach(end)

    async def _run(self) -> None:
        self._failover.on_beat, self._check.unfit_slaves = self._look, self._sick.reasons
        try:
            while True:
                await self._doubt.wait()
                await self._compare()
        finally:
            self._failover.on_beat, self._check.unfit_slaves = lambda: None, dict

    def _look(self) -> None:
        """The elector's heartbeats call this, so a sound master needs no timer."""
        now, rule = trio.current_time(), self._rule
        if now < self._looked_at + LOOK_S or rule.over:
            return
        if isinstance(rule, SyncStateSet):
            self._sick.note_acks({id: ack for id, ack in rule.replicas.identified.items() if id in rule.members}, self._end_at_look, now)
        self._looked_at, self._end_at_look = now, self._failover.own_end()
        if not self._broker.metadata.full:
            self._tables_saved_at = now
        is_in_doubt = self._check.is_in_doubt() or self._saves_fail()
        if is_in_doubt or self._ailments or self._sick.suspects(now):
            is_urgent = self._better_since or now < self._changed_at + HURRY_S or (is_in_doubt and not self._ailments)
            if now >= self._compared_at + (COMPARE_S if is_urgent else REST_S):
                self._compared_at = now
                self._doubt.set()

    def _saves_fail(self) -> bool:
        """One failure is too few."""
        return self._looked_at > self._tables_saved_at + FULL_DISK_PAUSE_S + 1

    def _measure(self) -> Measures:
        own = replace(self._check.measure(), has_unsaved_tables=self._saves_fail())
        if (found := fitness.ailments(own) - CERTAIN) != self._ailments:
            self._ailments, self._changed_at = found, trio.current_time()
        return own

    async def _compare(self) -> None:
        self._check.probe()
        self._measure()
        suspects = self._sick.suspects(trio.current_time())
        reports = await ask_slaves(self._broker, suspects | (self._electable() if self._ailments else set()))
        own, now = self._measure(), trio.current_time()
        self._answered.update(reports)
        for id in suspects & reports.keys():
            self._sick.note_report(id, reports[id], own, now)
        if self._rule.over or self._rule.transferring or not self._broker.rounds.serving:
            return
        better = self._better(own, reports)
        self._better_since = {id: self._better_since.get(id, now) for id in better}
        if better and now >= self._better_since[better[0]] + BETTER_S:
            await self._give_way(better[0], own, fitness.gain(own, reports[better[0]].measures))
        elif not better and own.stalled_s >= HANGS_S + BETTER_S and self._electable() - self._answered:
            self._resign()  # a slave of Apache's, or an older one, cannot show that it is better

    def _electable(self) -> set[int]:
        rule = self._rule
        return set(rule.replicas.identified).intersection(rule.members if isinstance(rule, SyncStateSet) else rule.quorum.among or ())

    def _better(self, own: Measures, reports: Mapping[int, Report]) -> list[int]:
        electable = self._electable()
        others = {id: report.measures for id, report in reports.items() if id in electable and report.has_log}
        better = [id for id in fitness.successors(own, others) if self._check.backoff.allows(fitness.gain(own, others[id]))]
        if isinstance(self._rule, Majority) and len(electable) < self._rule.quorum.size:
            # The next master would need this voter's disk for its election, and for each send.
            without_disk = {*OF_NAME_SERVERS, Ailment.NO_DESCRIPTORS, Ailment.SLOW_READ}
            return [id for id in better if fitness.gain(own, others[id]) & without_disk]
        return better

    async def _give_way(self, successor: int, own: Measures, causes: Set[Ailment]) -> None:
        """The end of the round cancels this. A transfer that fails counts as a move: it has paused the sends too."""
        broker, check = self._broker, self._check
        why = "; ".join(fitness.reasons(own).values()) or "it reaches fewer name servers: check the network"
        logger.warning("this master hands over to slave %d, which is fitter, because %s", successor, why)
        check.backoff, self._better_since = check.backoff.after_move(causes), {}
        broker.reserve.lend_for_role()
        if broker.changes is not None:
            broker.nursery.start_soon(broker.changes.write)
        try:
            await ask_slaves(broker, self._rule.replicas.identified, successor)
            await self._transfer(successor)
            if Ailment.HANGING_DISK in fitness.ailments(check.measure()):
                self._resign()
        finally:
            check.gave_way |= self._rule.over

    async def _transfer(self, successor: int) -> None:
        for _ in range(ATTEMPTS):
            if self._rule.over:
                return
            try:
                await hand_over.transfer(self._broker, successor, is_urgent=True)
                await trio.sleep(hand_over.ELECTION_S)
            except TrmqError as error:
                logger.warning("slave %d does not take over: %s", successor, error)
            await trio.sleep(COMPARE_S)

    def _resign(self) -> None:
        if not self._rule.over:
            logger.error("a call to the disk takes more than %g s, so this master lets the group elect again: check its disk", HANGS_S)
            self._check.backoff = self._check.backoff.after_move({Ailment.HANGING_DISK})
            self._check.gave_way = True
            self._failover.resign(self._rule)
