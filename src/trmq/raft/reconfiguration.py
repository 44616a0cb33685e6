"""`Reconfiguration`: changes the voters of an `Election` whose log has no records for that, and follows them to new addresses.

Each voter takes the newest roster that it sees, and gives no vote to a candidate with an older one. The leader adds or removes one voter,
so any majorities of the old and the new roster overlap. Before that, a majority of the present roster must have

1. saved that roster with the leader's term. No older roster, and no unfinished change of a former leader, can then elect anybody.
2. all committed records. The next roster need not overlap with the one that has committed them.

A broker outside the roster is a *guest*: one that is not added yet, or was removed. It copies the log, but it does not count.

The shell passes each message through `hear`. It saves `view` together with the vote, and sends only a view that it has saved.

Source: Schultz, Zhou, Dardik and Tripakis, "Design and Analysis of a Logless Dynamic Reconfiguration Protocol" (MongoDB).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto

from msgspec.structs import replace

from .election import Election, Role
from .messages import Heartbeat, HeartbeatAnswer, Message, Survey, SurveyAnswer, VoteRequest
from .roster import Roster, Seat, View

SEATS_MAX = 64
"""Beyond this number, only members get a seat."""


class Verdict(Enum):
    HEARD = auto()
    """The election gets the message."""
    OUTDATED = auto()
    """The message is dropped, and its sender gets this voter's view."""
    FOREIGN = auto()
    """The sender belongs to another group."""


class Reconfiguration:
    """`wall_ms` numbers the life of a new store."""

    def __init__(self, election: Election, view: View, wall_ms: Callable[[], int]) -> None:
        self._election, self._wall_ms = election, wall_ms
        self.roster, self._seats, self._founded = view.roster, dict(view.seats), view.founded
        self.displaced_by: Seat | None = None
        """Another store has this voter's id at another address. This one must stop."""
        self._saved_by: dict[str, tuple[int, int]] = {}  # follower -> the stamp of its roster
        self._called: dict[str, float] = {}
        self._listed, self._edited = view.listed, view.edited
        self._views: dict[str, View] = {}
        self._next_call = -math.inf

    @property
    def view(self) -> View:
        return View(self.roster, dict(self._seats), self._founded or not self._election.blank, self._listed, self._edited)

    # --- the others' views

    def hear(self, message: Message, theirs: View, now: float) -> Verdict:
        election, sender = self._election, message.sender
        founded = self._founded or not election.blank
        if founded == theirs.founded and (theirs.roster.founders != self.roster.founders or (founded and self._has_other_stores(theirs))):
            return Verdict.FOREIGN
        if theirs.founded and not founded and not isinstance(message, SurveyAnswer):  # an empty store joins only a group that it has asked
            return Verdict.OUTDATED
        if sender in self._seats and theirs.seats[sender].stamp < self._seats[sender].stamp:
            return Verdict.OUTDATED
        self._take_seats(sender, theirs, now)
        if theirs.founded and (not founded or theirs.roster.stamp > self.roster.stamp):
            self._founded = True
            election.see_term(theirs.roster.term, now)
            self._use(replace(self.roster, term=election.term) if election.role is Role.LEADER else theirs.roster, now)
        if self.displaced_by or (isinstance(message, VoteRequest) and theirs.roster.stamp < self.roster.stamp):
            return Verdict.OUTDATED
        if sender in self._seats:
            self._called[sender], self._views[sender] = now, theirs
            if isinstance(message, HeartbeatAnswer) and message.term == election.term:
                self._saved_by[sender] = theirs.roster.stamp
        return Verdict.HEARD

    def _has_other_stores(self, theirs: View) -> bool:
        """Another group may have the same name and ids. In this group, stores are replaced one at a time, and all voters learn of it."""
        lives = [(seat.life, theirs.seats[member].life) for member, seat in self._seats.items() if member in theirs.seats]
        same = [mine == told for mine, told in lives if mine and told]
        return len(same) > 1 and not any(same)

    def _take_seats(self, sender: str, theirs: View, now: float) -> None:
        for member, seat in theirs.seats.items():
            if member == self._election.me:
                self._check_own(seat, now)
            elif member not in self._seats:
                if len(self._seats) < SEATS_MAX or member in theirs.roster.members:
                    self._seats[member] = seat
            elif member == sender or seat.stamp > self._seats[member].stamp:
                self._seats[member] = seat

    def _check_own(self, told: Seat, now: float) -> None:
        """If another store has had this id since, this one knows neither its votes nor its records. It is as good as wiped."""
        election, own = self._election, self._seats[self._election.me]
        if told.stamp > own.stamp and not election.blank:
            if told.address != own.address:
                self.displaced_by = told
                return
            election.forget(now)
        if told.stamp > own.stamp or not own.life:
            self._seats[election.me] = Seat(max(told.life + 1, self._wall_ms()), 0, own.address)

    def _use(self, roster: Roster, now: float) -> None:
        self.roster, self._edited = roster, self._edited and roster.members != self._listed
        self._election.end_campaign()  # its votes were for the former roster
        self._election.set_members(roster.members, now)

    # --- guests

    @property
    def is_guest(self) -> bool:
        return self._election.me not in self.roster.members

    @property
    def deadline(self) -> float:
        """The time for the next `calls`. A leader's own heartbeats wake it often enough."""
        return self._next_call if self.is_guest else math.inf

    def callers(self, now: float) -> set[str]:
        """The members and guests that have just sent their view."""
        return {member for member, at in self._called.items() if now < at + self._election.timeouts.election}

    def calls(self, now: float) -> list[Message]:
        """A guest looks for the leader, and the leader sends heartbeats to its guests."""
        election = self._election
        if now < self._next_call:
            return []
        self._next_call = now + election.timeouts.heartbeat
        if election.role is Role.LEADER:
            return [Heartbeat(election.me, guest, election.term, 0, now) for guest in sorted(self.callers(now) - set(self.roster.members))]
        if self.is_guest and election.leader is None:
            return [Survey(election.me, member, election.term, 0, in_return=True) for member in self.roster.members]
        return []

    # --- the leader

    def asked_for(self, now: float) -> tuple[str, ...] | None:
        """The next roster on the way to an edited list, if all its voters run with it. Removals come first: those voters are stopped."""
        members, listed = set(self.roster.members), set(self._listed)
        if members == listed or not (others := listed - {self._election.me}) <= self.callers(now):
            return None
        views = [self.view, *(self._views[member] for member in others)]
        if any(view.listed != self._listed for view in views) or not any(view.edited for view in views):
            return None
        return tuple(sorted(members ^ {min(members - listed or listed - members)}))

    def advance(self, members: tuple[str, ...], now: float, *, holds_committed: bool) -> bool:
        """Take the next step towards these members, if it is safe. Returns whether they are the voters for good.

        `holds_committed`: this leader has committed a record of its term, and a majority of the present roster has all committed ones.
        """
        election, roster = self._election, self.roster
        assert election.role is Role.LEADER
        assert len(set(members) ^ set(roster.members)) <= 1
        if roster.term != election.term:
            self._use(replace(roster, term=election.term), now)
        elif holds_committed and 1 + sum(self._saved_by.get(member) == roster.stamp for member in roster.members) >= election.majority:
            if members == roster.members:
                return True
            self._use(replace(roster, members=members, version=roster.version + 1), now)
        return False
