"""The group's own vote. `Election` decides about terms, votes and floors, and `Majority` about the commit.

A pre-vote is always granted, and no voter waits for a timeout. A report commits at once, because a later commit would only promise less.
A power cut takes a record that is not committed. The record with which a master begins its epoch counts like any other.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import permutations
from typing import NamedTuple

import attrs

from trmq.raft.election import Election, Role
from trmq.raft.messages import Position, Survey, SurveyAnswer, Vote, VoteAnswer, VoteRequest
from trmq.replica.commit import Majority

from . import logs
from .logs import Log
from .search import Step, remembered

ME, PEER, THIRD = MEMBERS = "me", "peer", "third"
"""Each decision sees the brokers under these names. So a state has no names, and sorting makes it canonical."""
NO_FLOOR = Position(0, 0)
FOLLOWER, CANDIDATE, MASTER, BLANK = range(4)
LATER = 1000.0


class Voter(NamedTuple):
    """A `BLANK` voter keeps the first answer to its survey in `term` and `floor`. The voter that gave it has `answered`."""

    role: int = FOLLOWER
    term: int = 0
    voted: bool = False
    floor: Position = NO_FLOOR
    log: Log = Log()
    answered: bool = False


class State(NamedTuple):
    """`led` has a bit for each epoch that has had a master."""

    voters: tuple[Voter, ...]
    committed: bytes = b""
    led: int = 0
    wipes: int = 0
    error: str = ""


def _election(voter: Voter) -> Election:
    saved = Vote(voter.term, THIRD if voter.voted else None, None if voter.floor == NO_FLOOR else voter.floor)
    return Election(ME, MEMBERS, None if voter.role == BLANK else saved, lambda: logs.position(voter.log), random.Random(0), 0.0)


def _saved(voter: Voter, vote: Vote | None) -> Voter:
    """Only what `ready` asks to save is kept, so a voter may restart after any step."""
    if vote is None:
        return voter
    return voter._replace(term=vote.term, voted=vote.voted_for is not None, floor=vote.floor or NO_FLOOR)


def _campaigning(voter: Voter) -> tuple[Election, Voter, VoteRequest | None]:
    election = _election(voter)
    election.tick(LATER)
    for request in election.ready().messages[:1]:
        if isinstance(request, VoteRequest):
            election.step(VoteAnswer(PEER, ME, 0, request.token, True), LATER)
            vote, (real, *_) = election.ready()
            assert isinstance(real, VoteRequest)
            return election, _saved(voter, vote)._replace(role=CANDIDATE), real
    return election, voter, None


@remembered
def campaign(voter: Voter) -> Voter | None:
    """The voter as a candidate of the next term, or None if it may not stand."""
    _, candidate, request = _campaigning(voter)
    return None if request is None else candidate


@remembered
def wins_with(votes: int) -> bool:
    election, _, request = _campaigning(Voter())
    assert request is not None
    for sender in (PEER, THIRD)[:votes]:
        election.step(VoteAnswer(sender, ME, request.for_term, request.token, True), LATER)
    return election.role is Role.LEADER


@remembered
def asked(voter: Voter, term: int, position: Position) -> tuple[Voter, bool]:
    """The voter after a request for its vote, and whether it gives it."""
    election = _election(voter)
    election.step(VoteRequest(PEER, ME, term, 1, term, position, pre=False), LATER)
    vote, answers = election.ready()
    granted = any(isinstance(answer, VoteAnswer) and answer.granted for answer in answers)
    return _saved(voter, vote)._replace(role=FOLLOWER if granted or election.term > voter.term else voter.role), granted


@remembered
def following(voter: Voter, term: int, log: Log) -> Voter | None:
    """The voter with this log, when it has heard from the master of `term`. None if it does not follow that master."""
    voter = voter._replace(log=log)
    election = _election(voter)
    return _saved(voter, election.ready().vote)._replace(role=FOLLOWER) if election.see_term(term, LATER) else None


@remembered
def surveyed(voter: Voter, *answers: tuple[int, Position]) -> Voter:
    """The voter after these answers to its survey. It stays as it is while it waits for more."""
    election = _election(voter)
    election.tick(LATER)
    for survey, (term, position) in zip(election.ready().messages, answers, strict=False):
        if isinstance(survey, Survey):
            election.step(SurveyAnswer(survey.to, ME, term, survey.token, position), LATER)
    vote = election.ready().vote
    return voter if vote is None else _saved(voter, vote)._replace(role=FOLLOWER)


@remembered
def commit(log: Log, report: int) -> bytes:
    """The records that a master commits when one slave reports this offset."""
    rule = Majority(lambda: len(log.records), frozenset({1, 2}))
    rule.start = log.epochs[-1].start
    rule.replicas.report(1, "", 0, report)
    return log.records[: rule.advance()]


def _with(state: State, index: int, voter: Voter) -> State:
    voters = state.voters
    return State((*voters[:index], voter, *voters[index + 1 :]), *state[1:])


@attrs.frozen
class VoteModel:
    """Each log has up to `records` records. With `flushes_floor` off, a voter gives up its floor before its log is durable."""

    records: int = 3
    epochs: int = 3
    wipes: int = 0
    flushes_floor: bool = True

    def start(self) -> State:
        return State((Voter(),) * 3)

    def canonical(self, state: State) -> State:
        return State(tuple(sorted(state.voters)), *state[1:])

    def steps(self, state: State) -> Iterator[Step[State]]:
        for index, voter in enumerate(state.voters):
            if voter.role != BLANK:
                yield from self._alone(state, index, voter)
            if voter.role == BLANK or voter.floor != NO_FLOOR:
                yield from self._survey(state, index, voter)
        for (index, voter), (its_index, other) in permutations(enumerate(state.voters), 2):
            if other.role == CANDIDATE and voter.role != BLANK:
                yield from self._vote(state, index, its_index)
            elif other.role == MASTER and voter.role != BLANK:
                yield from self._follow(state, index, other)

    def _alone(self, state: State, index: int, voter: Voter) -> Iterator[Step[State]]:
        log = voter.log
        if voter.role == MASTER and len(log.records) < self.records:
            written = voter._replace(log=logs.appended(log, voter.term))
            yield "writes", index, self._committing(_with(state, index, written), written, 0)
        if voter.role != MASTER and (candidate := campaign(voter)) is not None and candidate.term <= self.epochs:
            after = _with(state, index, candidate)
            yield "campaigns", index, self._elected(after, index) if wins_with(0) else after
        if voter.role != FOLLOWER or logs.restarted(log) != log:
            yield "restarts", index, _with(state, index, voter._replace(role=FOLLOWER, log=logs.restarted(log)))
        if not state.committed.startswith(log.records):
            yield "loses power", index, _with(state, index, voter._replace(role=FOLLOWER, log=logs.restarted(log, 1)))
        if state.wipes < self.wipes and all(one.role != BLANK and one.floor == NO_FLOOR for one in state.voters):
            yield "loses its disk", index, _with(state, index, Voter(BLANK))._replace(wipes=state.wipes + 1)

    def _survey(self, state: State, index: int, voter: Voter) -> Iterator[Step[State]]:
        """A blank voter gets its answers one after the other. A later survey only lowers the floor."""
        others = {at: (one.term, logs.position(one.log)) for at, one in enumerate(state.voters) if at != index}
        first = [at for at in others if state.voters[at].answered]
        if voter.role != BLANK:
            yield "asks again", index, _with(state, index, surveyed(voter, *others.values()))
        elif first:
            del others[first[0]]
            after = _with(state, first[0], state.voters[first[0]]._replace(answered=False))
            yield "gets the last answer", index, _with(after, index, surveyed(Voter(BLANK), (voter.term, voter.floor), *others.values()))
        else:
            for at, (term, position) in others.items():
                if (done := surveyed(voter, (term, position))).role == BLANK:
                    after = _with(state, at, state.voters[at]._replace(answered=True))
                    yield "gets an answer", index, _with(after, index, Voter(BLANK, term, floor=position))
                else:
                    yield "gets the last answer", index, _with(state, index, done)

    def _vote(self, state: State, index: int, its_index: int) -> Iterator[Step[State]]:
        """The answer arrives at once, or never."""
        candidate = state.voters[its_index]
        voter, granted = asked(state.voters[index], candidate.term, logs.position(candidate.log))
        if granted and wins_with(1):
            after = _with(state, index, voter)
            yield "votes in vain", index, after
            yield "is elected", its_index, self._elected(after, its_index)
        elif voter != state.voters[index]:
            yield "refuses its vote", index, _with(state, index, voter)

    def _elected(self, state: State, index: int) -> State:
        voter = state.voters[index]
        error = logs.TWO_MASTERS if state.led >> voter.term & 1 else "" if voter.log.records.startswith(state.committed) else logs.LOST
        state = _with(state, index, voter._replace(role=MASTER, log=logs.opened(voter.log, voter.term)))
        return state._replace(led=state.led | 1 << voter.term, error=error)

    def _follow(self, state: State, index: int, master: Voter) -> Iterator[Step[State]]:
        before = state.voters[index]
        if (voter := following(before, master.term, before.log)) is None:
            return
        if step := logs.joining(voter.log, master.log, master.term):
            yield step[0], index, _with(state, index, voter._replace(log=step[1]))
            return
        if (after := self._committing(_with(state, index, voter), master, len(voter.log.records))) != state:
            yield "reports", index, after
        if (log := logs.copied(voter.log, master.log)) and (grown := following(voter, master.term, log)):
            yield "copies", index, _with(state, index, grown)
            if not self.flushes_floor:
                yield "copies and loses power", index, _with(state, index, grown._replace(log=logs.restarted(log, 1)))

    def _committing(self, state: State, master: Voter, report: int) -> State:
        now = commit(master.log, report)
        if (committed := logs.longer(state.committed, now)) is None:
            return state._replace(error=logs.REPLACED)
        if any(one.role == MASTER and one.term > master.term and not one.log.records.startswith(now) for one in state.voters):
            return state._replace(error=logs.LOST)
        return state._replace(committed=committed)

    def broken(self, state: State) -> str:
        """It also looks at the election after the last epoch of the scope."""
        voters = state.voters
        term = self.epochs + 1
        for one, other in permutations(voters, 2):
            lacks = BLANK not in (one.role, other.role) and not one.log.records.startswith(state.committed)
            if lacks and campaign(one) is not None and asked(other, term, logs.position(one.log))[1]:
                return state.error or logs.LOST
        return state.error or logs.mismatch(tuple(voter.log for voter in voters))
