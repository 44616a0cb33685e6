"""`Voter`: joins one broker to the Raft election of its group. No Trio: `vote` and the event simulator drive it.

`Election` chooses a *leader* for a *term*. `Voter` turns that result into the broker's `RoleAssignment`: the leader becomes the *master*,
and the term is its *epoch*. In the other direction, it tells the election how fit this broker's log is (`ReplicaState.fitness`).

Votes and heartbeats have a port of their own. The records go over the master's *HA port*, and its `Majority` rule commits them. So a
broker can win each vote and still commit nothing, for example if its HA port is blocked or its disk hangs. Raft would keep such a leader.
`Voter` makes it step down, and keeps it from taking the role back at once.

A *transfer* is Raft's leadership transfer: a working leader asks a follower to campaign. A leader begins one at an operator's command, when
it is unfit itself, for the *preferred* voter (preferredLeaderId), or for a voter with *older records*: one whose log begins earlier
than the leader's did at its election.

The driver repeats: wait for `Failover.wake` or the election's deadline, `tick`, save the vote, send the messages, and `act` unless the
term has changed meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from trmq.raft.election import COMPARE_S, Election, Role
from trmq.raft.messages import ElectionMessage, Heartbeat, HeartbeatAnswer, Message, TakeOver
from trmq.replica.commit import Majority

from .assignment import Failover, RoleAssignment

QUORUM_TIMEOUT_S = 5.0
"""A master steps down if no majority is connected to its HA port for this long. An election timeout above one second lengthens this time
in proportion."""
QUORUM_TIMEOUT_MAX_S = 80.0
"""The quorum timeout doubles up to this, each time that this voter steps down without any commit. If all disks are so slow that no
promotion fits into the timeout, the group would otherwise elect for ever."""
FAILURE_MEMORY_S = 600.0
"""A failure that is older than this does not lengthen the quorum timeout."""
INTERIM_TIMEOUTS = 10
"""For at most this many election timeouts, a winner serves no consumer while a voter with older records catches up to take over."""
DECLINE_MIN_S = 10.0
"""A voter declines transfers for this long if it stepped down without any commit, or lost the vote of a transfer. As the preferred voter,
it would otherwise depose each master that works."""
DECLINE_MAX_S = 3600.0
"""That time doubles with each failure, up to this."""


class MasterHeartbeat(Heartbeat, tag="MasterHeartbeat", frozen=True):
    """The leader's heartbeat, with the address at which its followers join it."""

    address: str


def broker_id_of(member: str) -> int:
    """A voter's id as a slave: n0 has 1, as in Apache."""
    return int(member[1:]) + 1


class Voter:
    """Feeds one broker's `Election` with messages and time, and turns its results into role assignments.

    `address` gives this broker's client address, and `retired` the voters that a switch has replaced.
    """

    def __init__(
        self, election: Election, failover: Failover, address: Callable[[], str], retired: Callable[[], Collection[str]] = tuple
    ) -> None:
        self._election = election
        self._failover = failover
        self._replica = failover.replica
        self._address = address
        self._retired = retired
        self._leader_term = 0
        """The highest term of a heartbeat so far."""
        self._leader_address = ""
        """The client address of the leader of `_leader_term`."""
        self._rule: Majority | None = None
        """Set from the moment that this voter's victory is durable, until the step in which it stops being the leader."""
        self._quorum_seen_at = 0.0
        """For a master: the last time at which a majority was connected to its HA port, or the time of its election."""
        self._quorum_timeout_s = QUORUM_TIMEOUT_S
        self._failed_at = 0.0
        """When this voter last stepped down without any commit."""
        self._decline_s = DECLINE_MIN_S
        """How long it will decline transfers after its next failure."""
        self._interim_until = 0.0
        """Until this time, a winner serves no reads while a voter with older records catches up. See `INTERIM_TIMEOUTS`."""
        self._transfer_term = 0
        """The term of the campaign that a transfer to this voter began, until it is the master or has lost. Otherwise 0."""

    def on_message(self, message: ElectionMessage, now: float) -> None:
        """Pass another voter's message to the election, and wake the driver if there may be something to save or to send."""
        election = self._election
        # A late heartbeat of a deposed leader must not replace the address of the present one.
        if isinstance(message, MasterHeartbeat) and message.term >= self._leader_term:
            self._leader_term = message.term
            self._leader_address = message.address
        # A vote may leave in this step, and must say what holds for the log now. The rest of the fitness can wait for the next tick.
        election.fitness = self._replica.fitness_for_a_vote(election.fitness)
        former_term = election.term
        election.step(message, now)
        began_campaign = election.term > former_term and election.role is Role.CANDIDATE
        if isinstance(message, TakeOver) and began_campaign:
            self._transfer_term = election.term
        self.fence()
        # These answers are most of an idle master's work. It has nothing to send or to save for one, and its next heartbeat ticks anyway.
        is_settled_master = self._rule is not None and self._rule.committed > 0 and election.transferring is None
        if not (is_settled_master and isinstance(message, HeartbeatAnswer)):
            self._failover.wake.set()

    def on_lost(self, member: str, now: float) -> None:
        """The connection to another voter has closed."""
        self._election.peer_lost(member, now)
        self._failover.wake.set()

    def tick(self, now: float) -> None:
        """Tell the election the log's fitness and the time. A master that cannot commit steps down here."""
        election = self._election
        election.fitness = self._replica.fitness()
        self._failover.update_reboot_marker()
        # This voter won because its log was the longest, but it begins late. Its consumers would skip the older records that another voter
        # has. So it serves no reads while that voter catches up; but only for a while, because the transfer may never succeed.
        self._replica.interim_changed(now < self._interim_until and election.follower_with_older_records(now) is not None)
        if self._rule is not None and election.role is Role.LEADER:
            self._check_own_service(self._rule, now)
        election.tick(now)
        may_still_win = election.term == self._transfer_term and election.role in (Role.CANDIDATE, Role.LEADER)
        # A transfer has deposed a working master, and this voter then lost the vote, as with a slow disk. If it is the preferred voter, the
        # next master would hand over to it again, and each attempt leaves the group without a master for a while.
        if self._transfer_term and not may_still_win:
            self._transfer_term = 0
            self._decline_transfers(now, delay_campaign=False)
        self.fence()

    def _check_own_service(self, rule: Majority, now: float) -> None:
        """For the master: step down if it cannot commit, although the election still has it as the leader."""
        election = self._election
        is_busy = not rule.committed and self._failover.has_advanced()
        if rule.has_majority or is_busy:
            self._quorum_seen_at = now
        if rule.committed:
            self._decline_s = DECLINE_MIN_S
            self._quorum_timeout_s = QUORUM_TIMEOUT_S
        # The broker itself gave up its role (`Failover.resign`), for example because its disk hangs.
        has_resigned = rule.over
        # The heartbeats are answered, but the slaves do not reach the HA port. Each send would time out, and no follower would campaign.
        quorum_timed_out = now > self._quorum_seen_at + self._quorum_timeout_s * max(1.0, election.timeouts.election)
        if has_resigned or quorum_timed_out:
            # Entering the next term makes this voter a follower.
            election.see_term(election.term + 1, now)
            # It has never served in this epoch. With its higher term it would often win again, so the others get several attempts first.
            # If it is elected all the same, all may be slow, and it gets more time.
            if not rule.committed:
                self._quorum_timeout_s = min(2 * self._quorum_timeout_s, QUORUM_TIMEOUT_MAX_S)
                self._failed_at = now
                self._decline_transfers(now, delay_campaign=True)

    def _other_ids(self) -> frozenset[int]:
        return frozenset(broker_id_of(member) for member in self._election.members if member != self._election.me)

    def recount(self) -> None:
        """Make the commit rule count the present voters. Call this in the step in which a leader has changed them."""
        if self._rule is not None:
            self._rule.set_others(self._other_ids())

    def _decline_transfers(self, now: float, *, delay_campaign: bool) -> None:
        """Decline transfers to this voter for a while. The next such time is twice as long, up to `DECLINE_MAX_S`."""
        self._election.decline(now + self._decline_s, delay_campaign=delay_campaign)
        self._decline_s = min(2 * self._decline_s, DECLINE_MAX_S)

    def fence(self) -> None:
        """End the broker's assignment in the very step in which the election has left it behind."""
        election = self._election
        if self._rule is not None:
            self._rule.set_transferring(election.transferring is not None)
        has_newer_term = election.term > self._failover.assignment.epoch
        # Raft steps a leader down within its term if no majority answers it.
        is_deposed = self._rule is not None and election.role is not Role.LEADER
        # This cannot wait for `act`. A slave that had voted in the new term could still acknowledge a record of the old master. That record
        # would count as committed, and the winner, whose log was compared without it, would have it truncated.
        if has_newer_term or is_deposed:
            self._rule = None
            self._failover.assign(RoleAssignment(election.term))

    def act(self, now: float) -> None:
        """Take the role that the election shows. Its term must be durable: after a crash, this voter could otherwise vote in it again."""
        election = self._election
        knows_leader = election.leader is not None and self._leader_term == election.term
        if election.role is Role.LEADER and self._rule is None:
            self._become_master(now)
        elif knows_leader and not self._failover.assignment.master:
            self._failover.assign(RoleAssignment(election.term, self._leader_address))
        self._failover.problem = self._problem()

    def _become_master(self, now: float) -> None:
        election = self._election
        self._rule = Majority(self._failover.own_end, self._other_ids())
        self._quorum_seen_at = now
        self._interim_until = now + INTERIM_TIMEOUTS * election.timeouts.election
        # The longer timeout is for a group in which no master succeeds. A transfer shows that another master works. If this voter cannot
        # serve, the group should get that one back soon.
        if self._transfer_term or now > self._failed_at + FAILURE_MEMORY_S:
            self._transfer_term = 0
            self._quorum_timeout_s = QUORUM_TIMEOUT_S
        self._failover.assign(RoleAssignment(election.term, self._address(), self._rule, election.won_intact))

    def _problem(self) -> str:
        """For the operator: why this voter knows no master, or ""."""
        election = self._election
        if election.empty_majority:
            return (
                f"{', '.join(election.empty_majority)} have returned with empty data directories, so acknowledged messages may be lost: "
                "bring one of their former data directories back, or confirm the possible loss with `trmq ha switch --force`"
            )
        if election.awaited:
            why = (
                "(dLegerPeers)"
                if election.awaited[0] in election.members
                else ("(standbyPeers): start these, or remove that setting for now")
            )
            if any(member in self._retired() for member in election.awaited):
                why = "(a former voter may have the log): start these, with empty data directories only if theirs are gone"
            return f"this voter is new, so it waits until it reaches {', '.join(election.awaited)} {why}"
        if election.leader:
            return ""
        if self._failover.routed_generation() > self._failover.generation:
            return (
                "a name server says that a forced switch has replaced these voters: connect this broker to the new ones; "
                "if you have restored the group instead, run `trmq ha retire` with --force"
            )
        if election.me not in election.members:
            return f"{election.me} is not a voter, and finds no master among {', '.join(election.members)}"
        if election.fitness.rebooted:
            return f"this voter may lack records after a reboot or a move, so an election waits up to {COMPARE_S:g} s for all voters"
        return "no majority of dLegerPeers has elected a master"

    def with_address(self, message: Message) -> Message:
        """The message to send: a heartbeat gets this broker's client address, and any other message stays as it is."""
        if isinstance(message, Heartbeat):
            return MasterHeartbeat(**msgspec.structs.asdict(message), address=self._address())
        return message
