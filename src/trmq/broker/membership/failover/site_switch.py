"""`SiteSwitch`: moves a group's vote to other brokers, step by step under a master, or by force without one."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from trmq.broker.base.latest import Latest
from trmq.broker.serving.switching import hand_over
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import ConfigError, OutcomeUnknown, TrmqError
from trmq.host import address_text
from trmq.raft.election import PREFERRED_PAUSE, Election
from trmq.raft.reconfiguration import Reconfiguration
from trmq.raft.switching import Step, next_step
from trmq.replica.commit import CommitRule
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.voter import broker_id_of
from trmq.wire.bodies.sites import SiteState

logger = logging.getLogger("trmq.replica")

ANSWER_S = 20.0
"""A request is answered within this time, before the client gives up."""
CAUGHT_UP_S = 1.0
"""A broker that is further behind does not become a voter, because sends would wait for it."""


class Driver(Protocol):
    """The part of `GroupVote` that a switch needs."""

    changing: trio.Lock
    """Held while a request changes the roster."""
    next_turn: Callable[[], Awaitable[object]]

    def advance(self, members: tuple[str, ...], rule: CommitRule, goal: tuple[str, ...] | None = None) -> bool: ...

    async def save_now(self) -> None: ...


class SiteSwitch:
    """Carries out an operator's switch of the voters. `assignment.Sites` describes the requests."""

    def __init__(
        self,
        opened: OpenStore,
        latest_round: Latest[Round],
        failover: Failover,
        election: Election,
        voters: Reconfiguration,
        driver: Driver,
    ) -> None:
        self._opened = opened
        self._latest_round = latest_round
        self._failover = failover
        self._election = election
        self._voters = voters
        self._driver = driver
        self._obstacle = ""
        self._recent_commit = 0
        """The commit mark of at most `CAUGHT_UP_S` ago. Under load, a distant broker never has the present one."""
        self._recent_until = -math.inf
        self._next_transfer_at = -math.inf
        """The earliest time for the next hand-over. It is `inf` while one is under way."""
        self._transfers = 0

    def state(self) -> SiteState:
        election = self._election
        voters = self._voters
        return SiteState(
            member=election.me,
            voters=list(voters.roster.members),
            standbys=sorted(voters.standbys),
            expected_standbys=sorted(voters.expected_standbys),
            goal=list(voters.roster.goal),
            obstacle=self._obstacle,
            generation=voters.generation,
            master=election.leader or "",
            blank=election.blank,
            empty_majority=list(election.empty_majority),
            last_epoch=election.position.last_term,
            log_start=self._opened.store.min_phy,
            log_end=election.position.end,
            problem=self._failover.problem,
            peers={member: address_text(*seat.address) for member, seat in voters.view.seats.items()},
            is_machine=self._opened.broker.config.is_machine,
        )

    # --- under a master

    async def begin(self, goal: tuple[str, ...]) -> None:
        """Enter `goal` into the roster, and return when that is confirmed. `go_on` then takes the steps towards it.

        Raises `ConfigError` if the master does not hear a new voter, and `OutcomeUnknown` if there is no confirmation in time.
        """
        rule = self._failover.assignment.rule
        voters = self._voters
        voters.check_known(goal)
        if silent := set(goal) - set(voters.roster.members) - voters.callers(trio.current_time()):
            raise ConfigError(f"the master receives nothing from {min(silent)}: start that broker, or leave it out of the new voters")
        with trio.move_on_after(ANSWER_S):
            async with self._driver.changing:
                while rule is not None and not rule.over:
                    if self._driver.advance(voters.roster.members, rule, goal):
                        return
                    await self._driver.next_turn()
        raise OutcomeUnknown(
            "the switch to the new voters is not confirmed, and may still take place: repeat the command when the voters run and have a "
            "master"
        )

    def go_on(self) -> None:
        """Take the next step towards the roster's goal: change the voters, or hand over. Call this in each turn of the vote."""
        rule = self._failover.assignment.rule
        roster = self._voters.roster
        now = trio.current_time()
        if not roster.goal or rule is None or not rule.committed or rule.on_change is None:  # the master does not serve
            self._obstacle = ""
            return
        if self._driver.changing.locked() or rule.transferring:
            return
        step = self._next_step(rule, now)
        if not step.successors:
            self._obstacle = step.obstacle
        if step.members:
            self._driver.advance(step.members, rule, () if step.members == roster.members else None)
        elif step.successors and now >= self._next_transfer_at and self._driver.advance(roster.members, rule):
            self._next_transfer_at = math.inf
            self._latest_round.require().nursery.start_soon(self._hand_over, step.successors)

    def _next_step(self, rule: CommitRule, now: float) -> Step:
        """Find out which brokers run and have caught up, and let `next_step` choose the step."""
        me = self._election.me
        acks = rule.replicas.identified
        if now >= self._recent_until:
            self._recent_commit = rule.committed
            self._recent_until = now + CAUGHT_UP_S
        # A broker whose HA link is down answers heartbeats, but helps no majority to commit.
        running = {member for member in self._voters.callers(now) if broker_id_of(member) in acks}
        caught_up = {member for member in running if acks[broker_id_of(member)] >= self._recent_commit}
        return next_step(self._voters.roster, me, running | {me}, caught_up | {me})

    async def _hand_over(self, successors: tuple[str, ...]) -> None:
        """Transfer the master's role to one of `successors`.

        Each attempt pauses the sends. So the next attempt waits, and tries another successor.
        """
        willing = [member for member in successors if not self._election.declines(member)] or list(successors)
        self._transfers += 1
        self._obstacle = ""
        try:
            await hand_over.transfer(self._latest_round.require(), broker_id_of(willing[(self._transfers - 1) % len(willing)]))
        except TrmqError as error:
            self._obstacle = str(error)
        finally:
            self._next_transfer_at = trio.current_time() + PREFERRED_PAUSE * self._election.timeouts.election

    # --- without a master

    async def force(self, members: tuple[str, ...], known_generation: int) -> None:
        """Make `members` the voters, in a new generation, and save that. Raises `OutcomeUnknown` if the saving takes too long."""
        voters = self._voters
        voters.force(members, max(known_generation, self._failover.routed_generation()), trio.current_time())
        logger.warning(
            "an operator has forced a switch of this broker group to the voters %s (generation %d): acknowledged messages that these "
            "voters lack are lost",
            ", ".join(members),
            voters.generation,
        )
        with trio.move_on_after(ANSWER_S):
            return await self._driver.save_now()
        raise OutcomeUnknown(
            f"{self._election.me} has not saved the new voters yet, and may still do so: check its disk, and repeat the command"
        )
