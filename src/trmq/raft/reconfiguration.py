"""`Reconfiguration`: changes the voters of an `Election` whose log has no records for that, and follows them to new addresses.

Brokers in Raft mode use it. The *roster* lists the voters. A *seat* has one broker's address and the *life* of its store: a number that is
higher for each new store under the same id. A *view* is a broker's roster with all seats that it knows. Each message carries one.

Each voter takes the newest roster that it sees, and gives no vote to a candidate with an older one. The leader adds or removes one voter,
so any majorities of the old and the new roster overlap. Before that, a majority of the present roster must have

1. saved that roster with the leader's term. No older roster, and no unfinished change of a former leader, can then elect anybody.
2. all committed records. The next roster need not overlap with the one that has committed them.

A broker outside the roster is a *guest*: one that is not added yet, or was removed. It copies the log, but it does not count.
A *standby* is a guest that is meant to stay: the settings declare it, or a switch has retired it.

An operator can `force` a roster on a group without a leader. It begins a new generation, so it is newer than all that the former voters
can make. One broker saves it, and the others take it like any newer roster. So a crash leaves no half-done change.

The shell passes each message through `hear`. It saves `view` together with the vote, and sends only a view that it has saved.

Source: Schultz, Zhou, Dardik and Tripakis, "Design and Analysis of a Logless Dynamic Reconfiguration Protocol" (MongoDB).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from enum import Enum, auto

from msgspec.structs import replace

from trmq.common.generations import GENERATION_MAX, LANES, first_term, generation_of, next_generation
from trmq.errors import ConfigError

from .election import Election, Role
from .messages import Heartbeat, HeartbeatAnswer, Message, Survey, SurveyAnswer, VoteRequest
from .roster import Roster, Seat, View

SEATS_MAX = 64
"""With this many seats, a further broker gets one only if a roster names it: as a voter, a future voter or a retired one."""


class Verdict(Enum):
    """What `hear` has decided about a message."""

    HEARD = auto()
    """The election gets the message."""
    OUTDATED = auto()
    """The message is dropped, and its sender gets this voter's view."""
    FOREIGN = auto()
    """The sender belongs to another group."""


class Reconfiguration:
    """One broker's view, with the rules by which it changes. It keeps the members of `election` equal to the roster.

    `wall_ms` is the wall clock, from which a new store takes its life. `declared` are the brokers of both sites, if the settings have a
    standby site.
    """

    def __init__(self, election: Election, view: View, wall_ms: Callable[[], int], declared: Iterable[str] = ()) -> None:
        self._election = election
        self._wall_ms = wall_ms
        self.roster = view.roster
        self._seats = dict(view.seats)
        self._founded = view.founded
        """The roster is that of an existing group, and not only the setting of an empty store."""
        self.displaced_by: Seat | None = None
        """Another store has this voter's id at another address. This one must stop."""
        self._saved_by: dict[str, tuple[int, int]] = {}
        """By follower: the stamp (term and version) of the roster that it has saved, as its last answer to a heartbeat shows."""
        self._called: dict[str, float] = {}
        """By broker: when its last accepted message arrived. `_views` has the view of that message."""
        self._listed = view.listed
        """The ids of the voters in this broker's settings."""
        self._edited = view.edited
        """An operator has edited that list to change the voters, and the roster has not reached it yet."""
        self._views: dict[str, View] = {}
        self._next_call = self._next_call_of_silent = -math.inf
        self._declared = frozenset(declared)
        self._preferred = election.preferred
        self._asks_standbys_until = math.inf if self.expected_standbys and not self.is_guest else None
        """While this voter was down, the standbys may have become the voters. So after a start it asks them before it campaigns, for at
        most one election timeout. Infinite until the first `hold_back` sets the time, and None when it does not ask."""
        election.asks_consent = True
        self._tell_election()

    @property
    def generation(self) -> int:
        """The highest generation that the roster, the election's term or the log shows."""
        return generation_of(max(self.roster.term, self._election.term, self._election.position.last_term))

    @property
    def view(self) -> View:
        return View(self.roster, dict(self._seats), self._founded or not self._election.blank, self._listed, self._edited)

    # --- the others' views

    def hear(self, message: Message, theirs: View, now: float) -> Verdict:
        """Take what is newer in the sender's view, `theirs`, and decide whether the election gets the message."""
        election = self._election
        sender = message.sender
        founded = self._founded or not election.blank
        # A founded and an unfounded view are not compared: an empty store has only its settings, and learns the roster from the group.
        if founded == theirs.founded and (theirs.roster.founders != self.roster.founders or (founded and self._has_other_stores(theirs))):
            return Verdict.FOREIGN
        # An empty store joins only a group that it has asked in its survey.
        if theirs.founded and not founded and not isinstance(message, SurveyAnswer):
            return Verdict.OUTDATED
        # The sender's id belongs to a newer store by now, or its store has moved to another address.
        if sender in self._seats and theirs.seats[sender].stamp < self._seats[sender].stamp:
            return Verdict.OUTDATED
        self._take_seats(sender, theirs, now)
        if theirs.founded and (not founded or theirs.roster.stamp > self.roster.stamp):
            self._founded = True
            election.see_term(theirs.roster.term, now)
            # A broker that is still the leader after `see_term` keeps its own roster. With the leader's term, that roster wins over an
            # unfinished change of a former leader.
            self._use(replace(self.roster, term=election.term) if election.role is Role.LEADER else theirs.roster, now)
        if self.displaced_by or (isinstance(message, VoteRequest) and theirs.roster.stamp < self.roster.stamp):
            return Verdict.OUTDATED
        if sender in self._seats:
            self._called[sender] = now
            self._views[sender] = theirs
            # A standby has shown its roster, or the group has a leader. That ends the questions to the standbys after a start.
            if sender in self.standbys or isinstance(message, Heartbeat):
                self._asks_standbys_until = None
            if isinstance(message, HeartbeatAnswer) and message.term == election.term:
                self._saved_by[sender] = theirs.roster.stamp
        return Verdict.HEARD

    def _has_other_stores(self, theirs: View) -> bool:
        """Whether the other view describes another group's stores: at least two lives are known to both views, and all of those differ.

        Another group may have the same name and ids. In this group, stores are replaced one at a time, and all voters learn of it.
        """
        lives = [(seat.life, theirs.seats[member].life) for member, seat in self._seats.items() if member in theirs.seats]
        same = [mine == told for mine, told in lives if mine and told]
        return len(same) > 1 and not any(same)

    def _take_seats(self, sender: str, theirs: View, now: float) -> None:
        """Copy the new seats (see `SEATS_MAX`) and the newer ones from the sender's view. The sender's own seat need not be newer."""
        for member, seat in theirs.seats.items():
            if member == self._election.me:
                self._check_own(seat, now)
            elif member not in self._seats:
                if len(self._seats) < SEATS_MAX or member in (*theirs.roster.members, *theirs.roster.goal, *theirs.roster.retired):
                    self._seats[member] = seat
            elif member == sender or seat.stamp > self._seats[member].stamp:
                self._seats[member] = seat

    def _check_own(self, told: Seat, now: float) -> None:
        """Compare this broker's seat with the one that another broker has `told` for its id.

        A newer seat means that another store has had this id since. This store knows neither the votes nor the records of that one. If that
        seat has another address, this broker must stop. Otherwise it begins again like a wiped one, with a higher life.

        A blank store never stops: it only takes a higher life. A new store gets its first life here too.
        """
        election = self._election
        own = self._seats[self._election.me]
        if told.stamp > own.stamp and not election.blank:
            if told.address != own.address:
                self.displaced_by = told
                return
            election.forget(now)
        if told.stamp > own.stamp or not own.life:
            self._seats[election.me] = Seat(max(told.life + 1, self._wall_ms()), 0, own.address)

    def _use(self, roster: Roster, now: float) -> None:
        """Make `roster` the present one, and give its voters to the election. A forced roster also begins its generation there."""
        election = self._election
        generation = generation_of(roster.term)
        is_forced = generation > generation_of(self.roster.term) and election.role is not Role.LEADER
        self.roster = roster
        self._edited = self._edited and roster.members != self._listed and not roster.goal and not is_forced
        election.end_campaign()  # its votes were for the former roster
        election.set_members(roster.members, now)
        self._tell_election()
        if is_forced:
            self._asks_standbys_until = None
            election.begin_generation(first_term(generation), now)

    def _tell_election(self) -> None:
        """Update the election's witnesses and its preferred member from the roster."""
        election = self._election
        goal = self.roster.goal
        election.witnesses = tuple(sorted(self.standbys - {election.me}))
        # A preferred voter that a switch is about to remove would take the role back.
        election.preferred = None if goal and self._preferred not in goal else self._preferred

    # --- generations

    def force(self, members: tuple[str, ...], known_generation: int, now: float) -> None:
        """Make these the voters without the present ones. `known_generation` is the highest that others know. Raises `ConfigError`."""
        election = self._election
        me = self._election.me
        self.check_known(members)
        if me not in members or election.blank:
            remedy = "ask one of the new voters whose data directory is not empty"
            raise ConfigError(
                f"{me} cannot begin a forced switch, because it is not one of the new voters, or its data directory is empty: {remedy}"
            )
        if election.leader is not None and known_generation <= self.generation:
            raise ConfigError(f"the master {election.leader} answers: switch without --force, which loses nothing")
        numbers = [int(member[1:]) for member in (*self.roster.members, *self.standbys)]
        # An operator may have forced a switch at a surviving voter, which died before any other broker heard of it. The operator now gives
        # that site up. The new generation skips all that this voter can have chosen, so that the voter does not win when it returns.
        unheard = LANES if set(members).isdisjoint(self.roster.members) else 0
        generation = next_generation(max(known_generation, self.generation) + unheard, int(me[1:]), numbers)
        if generation > GENERATION_MAX:
            raise ConfigError(
                "this group has reached the highest possible number (generation) of a forced switch: run `trmq ha retire`, and restore "
                "its backup"
            )
        election.see_term(first_term(generation), now)
        self._use(replace(self.roster.changed(members, (), retires=True), term=first_term(generation)), now)

    def check_known(self, members: tuple[str, ...]) -> None:
        """Raises `ConfigError` if the list is empty, or if this broker knows no address of one of its members."""
        if not members or not set(members) <= self._seats.keys():
            known = ", ".join(sorted(self._seats))
            raise ConfigError(
                f"{self._election.me} knows only the brokers {known}: choose the new voters among these, or start the others first"
            )

    def hold_back(self, routed_generation: int, now: float) -> None:
        """Keep this voter from campaigning while its roster may have been replaced. Call this before each tick.

        `routed_generation` is the generation that the name servers know. They may know of a forced switch that has not reached this voter.
        The voter is also held back while it asks the standbys after a start.
        """
        election = self._election
        if self._asks_standbys_until is not None:
            until = min(self._asks_standbys_until, now + election.timeouts.election)
            self._asks_standbys_until = until if now < until else None
        is_replaced = routed_generation > 0 and routed_generation > self.generation
        election.held_back = is_replaced or self._asks_standbys_until is not None
        # The leader or a candidate of a replaced generation must give up its role. A higher term makes it a follower.
        if is_replaced and election.role is not Role.FOLLOWER:
            election.see_term(election.term + 1, now)

    # --- guests

    @property
    def is_guest(self) -> bool:
        return self._election.me not in self.roster.members

    @property
    def expected_standbys(self) -> frozenset[str]:
        """The brokers that the settings declare, and that are no voters at present."""
        return self._declared.difference(self.roster.members)

    @property
    def standbys(self) -> frozenset[str]:
        return self.expected_standbys.union(self.roster.retired)

    @property
    def deadline(self) -> float:
        """The time for the next `calls`. A leader's own heartbeats wake it often enough."""
        return self._next_call if self.is_guest or self._asks_standbys_until is not None else math.inf

    def callers(self, now: float) -> set[str]:
        """The members and guests from which a message was accepted within the last election timeout."""
        return {member for member, at in self._called.items() if now < at + self._election.timeouts.election}

    def calls(self, now: float) -> list[Message]:
        """Return the messages that are due beside those of the election, at most once in a heartbeat's time.

        The leader sends heartbeats to its guests. A voter that has just started asks the standbys. A guest without a leader asks the
        voters. These questions are surveys, which serve only to exchange views.
        """
        election = self._election
        if now < self._next_call:
            return []
        self._next_call = now + election.timeouts.heartbeat
        if election.role is Role.LEADER:
            guests = self.callers(now) - set(self.roster.members)
            # A silent standby may take itself for a voter, or may have become one. One side then learns of the newer roster.
            if now >= self._next_call_of_silent:
                self._next_call_of_silent = now + election.timeouts.election
                guests |= self.standbys
            return [Heartbeat(election.me, guest, election.term, 0, now) for guest in sorted(guests)]
        if self._asks_standbys_until is not None:
            return [Survey(election.me, standby, election.term, 0, in_return=True) for standby in election.witnesses]
        if self.is_guest and election.leader is None:
            return [Survey(election.me, member, election.term, 0, in_return=True) for member in self.roster.members]
        return []

    # --- the leader

    def asked_for(self, now: float) -> tuple[str, ...] | None:
        """Return the next voters on the way to a list that an operator has edited in the settings. None if no change is due.

        All brokers of that list must run with it. The result differs from the roster in one voter. Removals come first, because those
        voters are stopped.
        """
        members = set(self.roster.members)
        listed = set(self._listed)
        # After a switch, dLegerPeers lists the standby site. An edit there asks nothing of the voters.
        if self.roster.goal or self._election.me not in listed:
            return None
        if members == listed or not (others := listed - {self._election.me}) <= self.callers(now):
            return None
        views = [self.view, *(self._views[member] for member in others)]
        if any(view.listed != self._listed for view in views) or not any(view.edited for view in views):
            return None
        return tuple(sorted(members ^ {min(members - listed or listed - members)}))

    def advance(self, members: tuple[str, ...], now: float, *, holds_committed: bool, goal: tuple[str, ...] | None = None) -> bool:
        """Take the next step towards these members, if it is safe. Returns whether they are the voters for good.

        `holds_committed`: this leader has committed a record of its term, and a majority of the present roster has all committed ones.
        `goal` replaces that of the roster.
        """
        election = self._election
        roster = self.roster
        goal = roster.goal if goal is None else goal
        assert election.role is Role.LEADER
        assert len(set(members) ^ set(roster.members)) <= 1
        # A new leader first gives the present roster its own term. The change waits until a majority has saved that.
        if roster.term != election.term:
            self._use(replace(roster, term=election.term), now)
        elif holds_committed and 1 + sum(self._saved_by.get(member) == roster.stamp for member in roster.members) >= election.majority:
            if (members, goal) == (roster.members, roster.goal):
                return True
            self._use(roster.changed(members, goal, retires=bool(goal)), now)
        return False
