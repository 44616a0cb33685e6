"""`Ballot`: the votes that a candidate has got, and whether they elect it."""

from __future__ import annotations

from collections.abc import Sequence

from .timing import Dice

COMPARE_S = 30.0
"""An election that depends on a rebooted member waits this long for all members. Then it goes on, because the missing one may be gone."""


class Ballot:
    """Counts the votes, or the pre-votes, of one member's running campaign.

    A voter has *rebooted* if it has not caught up since a power cut, so that its log may lack records that it has acknowledged.

    Invariant: each campaign begins without votes, and with a new `token`. So a vote counts only in the campaign that asked for it.
    """

    def __init__(self, dice: Dice) -> None:
        self._dice = dice
        self.token = 0
        """The random number of the running campaign, or 0. An answer repeats it."""
        self._granted: dict[str, bool] = {}
        """The votes of the running campaign: voter -> whether it has rebooted."""
        self._all_votes_until: float | None = None
        """When the wait for the votes of all ends. It lasts across campaigns, until a leader is known."""

    def open(self) -> None:
        """Begin the count of a new campaign."""
        self.token = 1 + self._dice.getrandbits(62)
        self._granted = {}

    def close(self) -> None:
        """End the campaign. The answers that still arrive do not match `token`."""
        self.token = 0

    def leader_is_known(self) -> None:
        """Let a later election wait anew for the votes of all."""
        self._all_votes_until = None

    def add(self, voter: str, *, rebooted: bool) -> None:
        self._granted[voter] = rebooted

    def is_won(self, members: Sequence[str], majority: int, now: float) -> bool:
        """Whether the votes so far elect the candidate. Only those of the present `members` count."""
        voters = self._granted.keys() & members
        if len(voters) < majority:
            return False
        rebooted = [self._granted[voter] for voter in voters]
        return not self._needs_all_votes(rebooted, len(members), majority, now)

    def _needs_all_votes(self, rebooted: list[bool], member_count: int, majority: int, now: float) -> bool:
        """Whether a candidate that has a majority must still wait. The first such call starts the time of that wait.

        `rebooted` has one value for each vote.

        A and B have committed a record. B loses it in a power cut, and A is down. B and C are a majority, but their leader would lack the
        record, and A would have to truncate it. If all members vote, A has seen that the candidate's log is no worse than its own.
        """
        has_majority_without_rebooted = rebooted.count(False) >= majority
        all_have_voted = len(rebooted) == member_count
        if not any(rebooted) or has_majority_without_rebooted or all_have_voted:
            return False
        # The missing member may be gone for good. After the wait, the group accepts the possible loss, so that it has a leader again.
        self._all_votes_until = self._all_votes_until or now + COMPARE_S
        return now < self._all_votes_until
