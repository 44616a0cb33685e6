"""`Transfer`: the state of a leadership transfer, in which the leader stops appending, and passes its role to one follower."""

from __future__ import annotations

from .followers import NEVER
from .timing import PREFERRED_PAUSE, Timeouts


class Transfer:
    """To whom a leader is handing over, until when it tries, and when it may try again.

    Invariant: there is at most one `target`, and it stays until the transfer ends. It may be campaigning already, and a second one would
    compete with it for the votes.
    """

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        self.target: str | None = None
        """The member that is taking over. None if no transfer is running."""
        self._ends_at = NEVER
        self._next_at = NEVER
        """The leader begins no transfer by itself before this time."""

    def begin(self, target: str, now: float) -> bool:
        """Begin a transfer, or give the running one to `target` its full time again. Returns False if one to another member is running."""
        if self.target not in (None, target):
            return False
        self.target = target
        self._ends_at = now + self._timeouts.election
        return True

    def may_begin_unasked(self, now: float) -> bool:
        """Whether the leader may begin a transfer by itself. A transfer stops all appends, so none begins soon after one has failed."""
        return not self.target and now >= self._next_at

    def is_overdue(self, now: float) -> bool:
        """Whether a transfer is running, and its target has not taken over within an election timeout."""
        return self.target is not None and now >= self._ends_at

    def fail(self, now: float) -> None:
        """End the transfer while the leader still leads."""
        self.target = None
        self._next_at = now + PREFERRED_PAUSE * self._timeouts.election

    def end(self) -> None:
        """End the transfer, if there is one, because the member does not lead any more."""
        self.target = None
