"""The times of an election: the configured `Timeouts`, and the random waits before a campaign."""

from __future__ import annotations

from typing import Protocol

import attrs

HEARTBEATS_PER_TIMEOUT = 10
"""Heartbeats in one election timeout. With so many, a few lost or late ones cause no election."""
SILENCE_MAX = 1.5
"""A follower campaigns after a random silence of 1 to this many election timeouts. The rest of a send's timeout is for the election."""
PREFERRED_PAUSE = 5
"""After a failed transfer, the leader waits this many election timeouts before it begins another one by itself. A member that steps
back for others, or objects to a candidate, does so for the same time: it is enough for several campaigns."""

VOTE_WAIT_MIN = 0.25
"""The first wait for the result of a real vote, in election timeouts. It doubles with each vote that brings no leader."""
VOTE_WAIT_MAX = 16
"""The limit of that doubling, in election timeouts."""


class Dice(Protocol):
    """A source of random numbers, such as `random.Random`."""

    def uniform(self, a: float, b: float) -> float: ...
    def getrandbits(self, k: int, /) -> int: ...


@attrs.frozen
class Timeouts:
    """The times of an election, in seconds. Each wait for an election is random, between its value and at most twice that."""

    heartbeat: float = 0.1
    election: float = 1.0
    """A follower campaigns after this much silence. A leader steps down if no majority has answered for this long."""
    hurry: float = 0.03
    """The wait when the leader is known to be gone. It doubles with each failed attempt, up to `election`."""

    @classmethod
    def of_ms(cls, election_ms: int) -> Timeouts:
        """The timeouts for this election timeout, with `HEARTBEATS_PER_TIMEOUT` heartbeats in it."""
        return cls(election_ms / 1000 / HEARTBEATS_PER_TIMEOUT, election_ms / 1000)


class CampaignBackoff:
    """How long a member waits before its next campaign. The wait is random, so that members rarely campaign at once and split the vote.

    It only affects how soon there is a leader, and never who may lead.
    """

    def __init__(self, dice: Dice, timeouts: Timeouts) -> None:
        self._dice = dice
        self._timeouts = timeouts
        self._wait = timeouts.hurry
        """The next campaign begins after a random time between this many seconds and twice that."""
        self._vote_wait = VOTE_WAIT_MIN
        """The wait for the result of the next real vote, in election timeouts."""

    def draw(self) -> float:
        """Return the seconds until the next campaign."""
        return self._dice.uniform(self._wait, 2 * self._wait)

    def restart_at(self, seconds: float) -> None:
        """Let the next waits begin at this length."""
        self._wait = seconds

    def leader_heard(self) -> float:
        """Note a sign of life of the leader. Returns the seconds of silence after which this member campaigns."""
        self._wait = self._timeouts.election
        self._vote_wait = VOTE_WAIT_MIN
        return self._dice.uniform(self._timeouts.election, SILENCE_MAX * self._timeouts.election)

    def leader_fell_silent(self) -> None:
        """Note that this silence has passed.

        The first pre-vote may be lost, or reach a member that has heard the leader a moment later. It changes no state, so it is repeated
        soon. The real vote keeps a whole timeout: a slow disk may be what has silenced the leader.
        """
        self._wait = self._timeouts.heartbeat
        self._vote_wait = 1.0

    def wait_ran_out(self) -> None:
        """Double the wait, up to an election timeout, because the last one has brought no leader."""
        self._wait = min(2 * self._wait, self._timeouts.election)

    def vote_began(self) -> None:
        """Lengthen the wait while a real vote is under way.

        A real vote is written to two disks, the candidate's and the voter's, so it gets more time than a pre-vote. The time doubles until a
        leader is known, because all disks may be slow.
        """
        self._wait = max(self._wait, self._vote_wait * self._timeouts.election)
        self._vote_wait = min(2 * self._vote_wait, VOTE_WAIT_MAX)

    def vote_won(self) -> None:
        """Note that this member has become the leader."""
        self._vote_wait = VOTE_WAIT_MIN
