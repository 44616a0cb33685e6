"""`Spread`: groups on the same machines keep their masters on different ones (masterSpreadNumber).

A group's number chooses one of its brokers as the *home* of the role, so it need not know the other groups. A master hands over to that
broker when it has been fit and has kept up for a while. It is the planned hand-over of `trmq ha transfer`, under either elector.

While the home is away, the role stays where the election has put it: a further move would come when the group can bear no other failure.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf

import trio

from trmq.broker.services.fitness.rule import WINDOW_S, is_proven_fit
from trmq.broker.serving.switching import hand_over
from trmq.broker.state.round import Round
from trmq.errors import TrmqError
from trmq.replica.commit import CommitRule
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.replica_state import Permission
from trmq.runtime.signals import Signal

from .comparison import Report, ask_slaves

logger = logging.getLogger("trmq.replica")

ASK_EVERY_S = 2.0
"""The time between two comparisons with the home. It is shorter than `PROBING_S`, so that a slow disk is probed without a gap."""
STEADY_S = WINDOW_S
"""A slave must be ready in each answer for this long. An ailment needs that time to show."""


class Spread:
    """Hands the master's role to its home, in one round. `electable` gives the connected slaves that the elector would accept."""

    def __init__(self, round_: Round, failover: Failover, rule: CommitRule, electable: Callable[[], set[int]]) -> None:
        self._opened = round_.opened
        self._round = round_
        self._failover = failover
        self._rule = rule
        self._electable = electable
        self._number = round_.broker.config.spread_number
        self._away_from_home = Signal()
        self._looked_at = -inf
        self._earlier_commit = 0
        """The commit at the previous comparison. Under load, a slave may never have the newest one."""
        self._ready_since: dict[int, float] = {}

    def start(self, nursery: trio.Nursery) -> None:
        if self._number:
            nursery.start_soon(self._run)

    def look(self, now: float) -> None:
        """Wake `_run` if the role should move, at most every `ASK_EVERY_S`.

        The elector's heartbeats cause this call, so a master that is at home needs no timer.
        """
        if self._number and now >= self._looked_at + ASK_EVERY_S:
            self._looked_at = now
            if self._home() is not None:
                self._away_from_home.set()
            else:
                self._ready_since = {}

    def _home(self) -> int | None:
        """The slave that should have the role. None while the role must not move for its sake."""
        rule = self._rule
        me = self._failover.own_id
        lineup = self._failover.elector.lineup()
        # The operator may have moved the role because clients cannot reach the preferred broker. No probe shows that.
        is_chosen = self._failover.chosen_epoch == self._failover.serving.epoch
        if is_chosen or me not in lineup or (home := lineup[(self._number - 1) % len(lineup)]) == me:
            return None
        is_leaving = rule.over or rule.transferring or not self._failover.replica.may(Permission.TAKE_OVER)
        # The role has just left a sick broker. That one may look well only because it is idle now.
        has_just_moved = self._opened.fitness.backoff.left_s > 0
        if is_leaving or has_just_moved or not self._round.broker.rounds.serving:
            return None
        return home if home in self._electable() else None

    async def _run(self) -> None:
        """Ask the home each time that `look` says so, and hand over when it has been ready for `STEADY_S`. Never returns."""
        while True:
            await self._away_from_home.wait()
            self._opened.fitness.probe()
            home = self._home()
            if home is None or not self._is_ready(home, await ask_slaves(self._round, {home})):
                self._ready_since = {}
            elif trio.current_time() >= self._ready_since.setdefault(home, trio.current_time()) + STEADY_S:
                await self._hand_over(home)
            self._earlier_commit = self._rule.committed

    def _is_ready(self, id: int, reports: dict[int, Report]) -> bool:
        """Whether this slave is still the home, and its report shows that it can take the role now."""
        if id != self._home() or (report := reports.get(id)) is None:
            return False
        # With another number, or with the operator's own preference, the slave might hand the role back.
        agrees = report.spread_number == self._number
        # A log that begins later would make consumers skip the older records.
        has_log = report.has_log and report.log_start <= self._opened.store.min_phy
        keeps_up = self._rule.replicas.identified[id] >= self._earlier_commit
        return agrees and has_log and keeps_up and is_proven_fit(self._opened.fitness.measure(), report.measures)

    async def _hand_over(self, successor: int) -> None:
        """Tell the slave that it is the successor, and transfer the role if it is still ready.

        The slave counts the attempts, because each may come from another master.
        """
        self._ready_since = {}
        if self._is_ready(successor, await ask_slaves(self._round, {successor}, successor)):
            logger.info("this master transfers leadership to slave %d, for leader balancing (masterSpreadNumber)", successor)
            try:
                await hand_over.transfer(self._round, successor, needs_whole_log=True)
            except TrmqError as error:
                logger.warning("slave %d does not take over as the master, so leader balancing has failed this time: %s", successor, error)
