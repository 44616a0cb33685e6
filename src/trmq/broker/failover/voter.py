"""`Voter`: turns the state of an `Election` into assignments. No Trio: `vote` and the event simulator drive it.

The driver repeats: wait for `Failover.wake` or the election's deadline, `tick`, save the vote, send the messages, and `act` unless the
term has changed meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from trmq.broker.cluster.assignment import Failover, RoleAssignment
from trmq.broker.cluster.replica_state import Permission
from trmq.broker.cluster.side_by_side import same
from trmq.raft.election import COMPARE_S, Election, Role
from trmq.raft.messages import ElectionMessage, Heartbeat, Message, TakeOver
from trmq.replica.commit import Majority

LONELY_S, LONELY_MAX_S = 5.0, 80.0
"""A master steps down if no majority is connected to its HA port for this long, although the votes reach it. If it had no commit, the time
doubles for its next election, because all may be slow. A transfer gets no more time, because another master works. An election timeout
above one second lengthens these times in proportion."""
INTERIM_TIMEOUTS = 10
"""For this many election timeouts, a winner serves no consumer while a voter with older records catches up to take over."""
FORGET_S = 600.0
"""A failure that is older than this does not lengthen that time."""
DECLINE_MIN_S, DECLINE_MAX_S = 10.0, 3600.0
"""A voter declines transfers for a time that doubles, if it gave up as the master without any commit, or lost the vote of a transfer. As
the preferred voter, it would otherwise depose each master that works."""


class MasterHeartbeat(Heartbeat, tag="MasterHeartbeat", frozen=True):
    """The leader's heartbeat, with the address at which its followers join it."""

    address: str


def broker_id_of(member: str) -> int:
    """A voter's id as a slave: n0 has 1, as in Apache."""
    return int(member[1:]) + 1


class Voter:
    """`address` gives this broker's client address."""

    def __init__(self, election: Election, failover: Failover, address: Callable[[], str]) -> None:
        self._election, self._failover, self._address = election, failover, address
        self._leader_at = 0, ""
        """A term, and the client address of its leader."""
        self._rule: Majority | None = None
        self._majority_seen = self._interim_until = 0.0
        self._decline_s = DECLINE_MIN_S
        self._lonely_s, self._failed_at = LONELY_S, 0.0
        self._taking_over = 0
        """The term of the campaign that a transfer began, until this voter is the master or has lost."""

    def on_message(self, message: ElectionMessage, now: float) -> None:
        if isinstance(message, MasterHeartbeat) and message.term >= self._leader_at[0]:
            self._leader_at = message.term, message.address
        term, self._election.intact, self._election.rebooted = self._election.term, self._failover.intact, self._failover.rebooted
        self._election.step(message, now)
        if isinstance(message, TakeOver) and self._election.term > term and self._election.role is Role.CANDIDATE:
            self._taking_over = self._election.term
        self._fence()
        self._failover.wake.set()

    def on_lost(self, member: str, now: float) -> None:
        self._election.peer_lost(member, now)
        self._failover.wake.set()

    def tick(self, now: float) -> None:
        election, rule = self._election, self._rule
        election.reluctant, election.begins = self._failover.lacks_room or self._failover.stopping, self._failover.begins
        same("take over", not election.reluctant, self._failover.replica.may(Permission.TAKE_OVER))
        self._failover.note_reboot()
        election.intact, election.rebooted = self._failover.intact, self._failover.rebooted
        self._failover.interim = now < self._interim_until and election.heir(now) is not None
        self._failover.replica.interim_changed(self._failover.interim)
        if rule is not None and election.role is Role.LEADER:
            if rule.has_majority:
                self._majority_seen = now
            if rule.committed:
                self._decline_s, self._lonely_s = DECLINE_MIN_S, LONELY_S
            if rule.over or now > self._majority_seen + self._lonely_s * max(1.0, election.timeouts.election):
                election.see_term(election.term + 1, now)
                if not rule.committed:
                    self._lonely_s, self._failed_at = min(2 * self._lonely_s, LONELY_MAX_S), now
                    self._decline(now, pause=True)
        election.tick(now)
        if self._taking_over and (election.term != self._taking_over or election.role not in (Role.CANDIDATE, Role.LEADER)):
            self._taking_over = 0
            self._decline(now, pause=False)
        self._fence()

    def _others(self) -> frozenset[int]:
        return frozenset(broker_id_of(member) for member in self._election.members if member != self._election.me)

    def recount(self) -> None:
        """Call this in the step in which a leader has changed the voters."""
        if self._rule is not None:
            self._rule.set_others(self._others())

    def _decline(self, now: float, *, pause: bool) -> None:
        self._election.decline(now + self._decline_s, pause=pause)
        self._decline_s = min(2 * self._decline_s, DECLINE_MAX_S)

    def _fence(self) -> None:
        """Stop acknowledging in the step in which the term rises, because a vote may follow in the same step."""
        election, assignment = self._election, self._failover.assignment
        if self._rule is not None:
            self._rule.set_transferring(election.transferring is not None)
        if election.term > assignment.epoch or (self._rule is not None and election.role is not Role.LEADER):
            self._rule = None
            self._failover.assign(RoleAssignment(election.term))

    def act(self, now: float) -> None:
        """Take the role that the election shows. Its term is durable."""
        election, failover = self._election, self._failover
        term, address = self._leader_at
        if election.role is Role.LEADER and self._rule is None:
            self._rule, self._majority_seen = Majority(failover.own_end, self._others()), now
            self._interim_until = now + INTERIM_TIMEOUTS * election.timeouts.election
            if self._taking_over or now > self._failed_at + FORGET_S:
                self._taking_over, self._lonely_s = 0, LONELY_S
            failover.assign(RoleAssignment(election.term, self._address(), self._rule, election.won_intact))
        elif term == election.term and not failover.assignment.master and election.leader is not None:
            failover.assign(RoleAssignment(term, address))
        if election.awaited:
            failover.problem = f"this voter is new, so it waits until it reaches {', '.join(election.awaited)} (dLegerPeers)"
        elif election.me not in election.members and not election.leader:
            failover.problem = f"{election.me} is no voter, and finds no master among {', '.join(election.members)}"
        elif election.rebooted and not election.leader:
            failover.problem = f"this voter may lack records after a reboot or a move, so an election waits up to {COMPARE_S:g} s for all"
        else:
            failover.problem = "" if election.leader else "no majority of dLegerPeers has elected a master"

    def with_address(self, message: Message) -> Message:
        if isinstance(message, Heartbeat):
            return MasterHeartbeat(**msgspec.structs.asdict(message), address=self._address())
        return message
