"""Planned and forced switches of the voters. `Reconfiguration`, `next_step`, `Election` and `Majority` decide.

A broker saves its vote and its roster in one write, and sends nothing before. So a crash before that write is a lost message, or a lost
request of an operator. Only a master acts earlier: its new roster counts for commits at once. Its save is therefore a step of its own.

Any voter may campaign at any time, which includes each hand-over. An operator knows of no other force, and no master keeps it from forcing.
A log is the list of the terms of its records; the module `vote` checks how the shipped epochs truncate it.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import permutations
from typing import NamedTuple

import attrs
from msgspec.structs import replace

from trmq.common.generations import TERMS_A_GENERATION, first_term, generation_of
from trmq.raft.election import Election, Role
from trmq.raft.messages import (
    ElectionMessage,
    Heartbeat,
    HeartbeatAnswer,
    Position,
    Survey,
    SurveyAnswer,
    TakeOver,
    Vote,
    VoteAnswer,
    VoteRequest,
)
from trmq.raft.reconfiguration import Reconfiguration, Verdict
from trmq.raft.roster import Roster, Seat, View
from trmq.raft.switching import next_step
from trmq.replica.commit import Majority

from .logs import LOST, TWO_MASTERS
from .search import NAMES, Step, remembered

NOT_THE_BEST = "the first master of a forced list has a worse log than another broker of that list"
HALF_FORCED = "a broker has the term of one generation, and the voters of another"
IDS = tuple(f"n{number}" for number in range(len(NAMES)))
SEATS = {id: Seat(1, 0, (id, 0)) for id in IDS}
SOMEBODY = "somebody"
"""Each vote is saved under this name, because no candidate asks twice."""
LATER = 1000.0
Ids = tuple[str, ...]
Log = tuple[int, ...]


class Broker(NamedTuple):
    """The first four fields are durable. Only a candidate has `votes`. Only a master has `committed` records, or an `unsaved` roster."""

    id: str
    vote: Vote
    roster: Roster
    log: Log
    votes: frozenset[str] = frozenset()
    is_master: bool = False
    committed: int = 0
    unsaved: Roster | None = None

    @property
    def position(self) -> Position:
        return Position(self.log[-1] if self.log else 0, len(self.log))

    @property
    def generation(self) -> int:
        return generation_of(self.vote.term)

    def restarted(self) -> Broker:
        return Broker(self.id, self.vote, self.roster, self.log)


class State(NamedTuple):
    """`goals`, `forces` and `writes` are still to come. `led` are the terms with a master. `committed` has a log for each generation."""

    brokers: tuple[Broker, ...]
    goals: tuple[str, ...]
    forces: frozenset[str]
    writes: int
    led: frozenset[int] = frozenset({1})
    committed: tuple[tuple[int, Log], ...] = ((0, (1,)),)
    error: str = ""

    def having(self, changed: Broker) -> State:
        return self._replace(brokers=tuple(changed if one.id == changed.id else one for one in self.brokers))


def _ids(names: str) -> Ids:
    return tuple(IDS[NAMES.index(name)] for name in sorted(names))


def _view(roster: Roster) -> View:
    return View(roster, SEATS, founded=True)


def _has(log: Log, prefix: Log) -> bool:
    return log[: len(prefix)] == prefix


# --- the shipped decisions


def _running(broker: Broker) -> tuple[Election, Reconfiguration]:
    roster = broker.unsaved or broker.roster
    election = Election(broker.id, roster.members, broker.vote, lambda: broker.position, random.Random(0), 0.0)
    if broker.is_master:
        election.role = Role.LEADER
        election.leader = broker.id
    elif broker.votes:
        election.role = Role.CANDIDATE
    return election, Reconfiguration(election, _view(roster), int, IDS)


def _saved(broker: Broker, election: Election, voters: Reconfiguration) -> tuple[Broker, bool]:
    """The broker after its write, and whether it then sends a vote."""
    changed, messages = election.ready()
    vote = changed or broker.vote
    broker = broker._replace(vote=replace(vote, voted_for=vote.voted_for and SOMEBODY), roster=voters.roster, unsaved=None)
    granted = any(isinstance(message, VoteAnswer) and message.granted for message in messages)
    return (broker.restarted() if election.role is Role.FOLLOWER else broker), granted


@remembered
def told(broker: Broker, message: ElectionMessage, roster: Roster) -> tuple[Broker, bool]:
    """Like `_saved`, after a message from a broker with this roster."""
    election, voters = _running(broker)
    if voters.hear(message, _view(roster), LATER) is Verdict.HEARD:
        election.step(message, LATER)
    return _saved(broker, election, voters)


def asked(voter: Broker, candidate: Broker, term: int) -> tuple[Broker, bool]:
    return told(voter, VoteRequest(candidate.id, voter.id, term, 1, term, candidate.position, pre=False, transfer=True), candidate.roster)


@remembered
def campaign(broker: Broker) -> Broker | None:
    """The broker as a candidate of the next term, or None if it may not stand."""
    election, voters = _running(broker.restarted())
    election.step(TakeOver(SOMEBODY, broker.id, broker.vote.term), LATER)
    candidate, _ = _saved(broker.restarted()._replace(votes=frozenset({broker.id})), election, voters)
    return candidate if candidate.votes else None


@remembered
def wins(candidate: Broker) -> bool:
    election, _ = _running(candidate)
    return len(candidate.votes.intersection(election.members)) >= election.majority


@remembered
def forced(broker: Broker, members: Ids) -> Broker:
    election, voters = _running(broker)
    voters.force(members, 0, LATER)
    return _saved(broker, election, voters)[0]


@remembered
def surveyed(broker: Broker, answers: tuple[tuple[str, int, Position], ...]) -> Broker:
    election, voters = _running(broker)
    election.tick(LATER)
    vote, messages = election.ready()
    tokens = {message.to: message.token for message in messages if isinstance(message, Survey)}
    for sender, term, position in answers:
        if sender in tokens:
            election.step(SurveyAnswer(sender, broker.id, term, tokens[sender], position), LATER)
    return _saved(broker._replace(vote=vote or broker.vote), election, voters)[0]


@remembered
def counted(master: Broker, reports: tuple[tuple[str, int], ...]) -> tuple[int, int]:
    """How many records these reports commit, and how many a majority of the present voters holds."""
    others = frozenset(IDS.index(id) for id in (master.unsaved or master.roster).members if id != master.id)
    rule = Majority(lambda: len(master.log), others)
    rule.start = master.log.index(master.vote.term)
    for id, end in reports:
        rule.replicas.report(IDS.index(id), "", 0, end)
    return rule.advance(), rule.replicas.held(rule.quorum)


@remembered
def next_voters(roster: Roster, master: str) -> list[Ids]:
    """With all brokers running, and with each other one stopped."""
    cases = [set(IDS) - {stopped} | {master} for stopped in IDS]
    return sorted({step.members for running in cases if (step := next_step(roster, master, running, running)).members})


@remembered
def advanced(master: Broker, members: Ids, goal: Ids | None, answers: tuple[tuple[str, Roster], ...], holds_committed: bool) -> Roster:
    _, voters = _running(master)
    for id, roster in answers:
        voters.hear(HeartbeatAnswer(id, master.id, master.vote.term, 1, LATER, master.position, True), _view(roster), LATER)
    if voters.roster == master.roster:  # otherwise it saves first
        voters.advance(members, LATER, holds_committed=holds_committed, goal=goal)
    return voters.roster


# --- the steps


@attrs.frozen
class SiteModel:
    """At first, A is the master of the `voters`, and has committed one record. The others of the `size` brokers are empty standbys.

    Operators ask for the `goals` one after the other. They send each list of `forces`, in any order, to the broker that it names first.
    The first generation has `elections` further terms, and each other one `forced_elections`. Each master writes a record when it begins,
    and all together write `writes` more.
    """

    size: int = 3
    voters: str = "A"
    goals: tuple[str, ...] = ()
    forces: tuple[str, ...] = ()
    elections: int = 1
    forced_elections: int = 1
    writes: int = 0

    def start(self) -> State:
        voters = _ids(self.voters)
        brokers = [Broker(id, Vote(1, SOMEBODY), Roster(voters, voters), (1,) if id in voters else ()) for id in IDS[: self.size]]
        return State((brokers[0]._replace(is_master=True, committed=1), *brokers[1:]), self.goals, frozenset(self.forces), self.writes)

    def canonical(self, state: State) -> State:
        """The names matter here: they decide the lanes, and the order of a switch."""
        return state

    def steps(self, state: State) -> Iterator[Step[State]]:
        for index, broker in enumerate(state.brokers):
            for kind, after in self._lead(state, broker) if broker.is_master else self._alone(state, broker):
                yield kind, index, after
        for (index, broker), (_, sender) in permutations(enumerate(state.brokers), 2):
            for kind, after in self._hear(state, broker, sender):
                yield kind, index, after

    def _alone(self, state: State, broker: Broker) -> Iterator[tuple[str, State]]:
        terms = self.forced_elections if broker.generation else 1 + self.elections
        if broker.vote.term % TERMS_A_GENERATION < terms and (candidate := campaign(broker)):
            yield "campaigns", self._tally(state, candidate)
        for names in sorted(state.forces):
            if _ids(names[0]) == (broker.id,):
                yield f"is forced to {names}", state.having(forced(broker, _ids(names)))._replace(forces=state.forces - {names})
        if broker.vote.floor is not None and broker.id in broker.roster.members:
            # Question and answer both carry a roster. `_hear` takes that as an earlier step.
            answers = tuple((one.id, one.vote.term, one.position) for one in state.brokers if one.roster == broker.roster)
            if (after := surveyed(broker, answers)) != broker:
                yield "compares the logs", state.having(after)

    def _lead(self, state: State, master: Broker) -> Iterator[tuple[str, State]]:
        yield "crashes before its save" if master.unsaved else "crashes", state.having(master.restarted())
        if state.writes:
            yield "writes", state.having(master._replace(log=(*master.log, master.vote.term)))._replace(writes=state.writes - 1)
        followers = [one for one in state.brokers if one.vote.term == master.vote.term and one.id != master.id]
        committed, held = counted(master, tuple((one.id, len(one.log)) for one in followers if _has(master.log, one.log)))
        if committed > master.committed:
            yield "commits", self._commit(state, master._replace(committed=committed))
        if master.unsaved:
            yield "saves", state.having(master._replace(roster=master.unsaved, unsaved=None))
        else:
            yield from self._switch(state, master, tuple((one.id, one.roster) for one in followers), 0 < master.committed <= held)

    def _switch(self, state: State, master: Broker, answers: tuple[tuple[str, Roster], ...], holds: bool) -> Iterator[tuple[str, State]]:
        """As `SiteSwitch.begin` and `go_on` do."""
        roster = master.roster
        wishes: list[tuple[str, Ids, Ids | None]] = [("takes a goal", roster.members, _ids(goal)) for goal in state.goals[:1]]
        for members in next_voters(roster, master.id) if roster.goal and master.committed else ():
            wishes.append(("finishes the switch", members, ()) if members == roster.members else ("changes the voters", members, None))
        for kind, members, goal in wishes:
            unsaved = advanced(master, members, goal, answers, holds)
            if unsaved.term != roster.term:
                yield "confirms the voters", state.having(master._replace(unsaved=unsaved))
            elif unsaved != roster:
                yield kind, state.having(master._replace(unsaved=unsaved))._replace(goals=state.goals[1:] if goal else state.goals)

    def _hear(self, state: State, broker: Broker, sender: Broker) -> Iterator[tuple[str, State]]:
        term = sender.vote.term
        if sender.roster.stamp > broker.roster.stamp:
            kind = "leaves a forced generation" if 0 < broker.generation < sender.generation else "learns of a roster"
            yield kind, state.having(told(broker, Survey(sender.id, broker.id, term, 0, in_return=True), sender.roster)[0])
        if sender.votes and broker.id in sender.roster.members:
            voter, granted = asked(broker, sender, term)
            if granted:
                yield "votes", self._tally(state.having(voter), sender._replace(votes=sender.votes | {broker.id}))
            elif voter != broker:
                yield "refuses its vote", state.having(voter)
        if sender.is_master:
            beat = Heartbeat(sender.id, broker.id, term, 1, LATER)
            if broker.vote.term != term or broker.votes:
                if (follower := told(broker, beat, sender.roster)[0]) != broker:
                    yield "follows", state.having(follower)
            elif broker.log != sender.log:
                shared = max(end for end in range(len(broker.log) + 1) if _has(sender.log, broker.log[:end]))
                # Records carry no roster. The heartbeat only lets the broker see whether it has reached its floor.
                copied, _ = told(broker._replace(log=sender.log[: shared + 1]), beat, broker.roster)
                yield "truncates" if shared < len(broker.log) else "copies", state.having(copied)

    def _tally(self, state: State, candidate: Broker) -> State:
        if not wins(candidate):
            return state.having(candidate)
        term = candidate.vote.term
        generation = candidate.generation
        listed = [one for one in state.brokers if one.id in candidate.roster.members and one.generation <= generation]
        if term in state.led:
            state = state._replace(error=TWO_MASTERS)
        elif generation not in map(generation_of, state.led) and any(one.position > candidate.position for one in listed):
            state = state._replace(error=NOT_THE_BEST)
        master = candidate.restarted()._replace(is_master=True, log=(*candidate.log, term))
        return state.having(master)._replace(led=state.led | {term})

    def _commit(self, state: State, master: Broker) -> State:
        committed = dict(state.committed)
        shorter, longer = sorted((committed.get(master.generation, ()), master.log[: master.committed]), key=len)
        committed[master.generation] = longer
        return state.having(master)._replace(committed=tuple(sorted(committed.items())), error="" if _has(longer, shorter) else LOST)

    def broken(self, state: State) -> str:
        """A commit binds only the masters of its generation. This also looks at the election after the last one of the scope."""
        if state.error:
            return state.error
        committed = dict(state.committed)
        for broker in state.brokers:
            if broker.generation != generation_of(broker.roster.term):
                return HALF_FORCED
            if _has(broker.log, promised := committed.get(broker.generation, ())):
                continue
            if broker.is_master and broker.vote.term > promised[-1]:
                return LOST
            if candidate := campaign(broker):
                term = first_term(broker.generation + 1) - 1
                votes = {one.id for one in state.brokers if one.id != broker.id and asked(one, candidate, term)[1]}
                if wins(candidate._replace(votes=candidate.votes | votes)):
                    return LOST
        return ""
