"""`Election`: Raft's choice of a leader, for any log that has a `Position`.

The shell calls `step` for each message, `tick` at `deadline`, and `peer_lost` for a closed connection. After each call it takes `ready()`,
makes the vote durable, and only then sends the messages and acts on `role` and `leader`. From the moment that `term` rises, the log must
acknowledge nothing more to the leader of an older term.

**A member without saved state** is new, or has lost its disk. It cannot know which. It may have voted and acknowledged records before. So
it first asks *every* other member for its term and position, and does nothing else until all have answered. It takes the highest term as
its own, and gives no vote in that term. It takes the highest position as its *floor*. Until its own log has reached the floor, it does not
campaign, and votes only for a log that has reached it. A new group starts in the same way, so its first leader has the best log of all.

* Guaranteed: one leader per term, and every leader has all committed records, if one member at a time is without its data.
* The price: the first election of a group needs all members. A wiped member takes part again only when all others are reachable.
* Not guaranteed: a record survives if all members that had it lose their disks. A member that returns with an *old copy* of its state, or
  with its vote but without its log, is not detected: remove its vote too. A wiped member must be given the current list of members.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 3.10, 4.2.3, 6.2, 6.4 and 9.6; ref:ha#7.4.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from typing import NamedTuple, Protocol

import attrs

from .followers import NEVER, Followers
from .messages import (
    ElectionMessage,
    Heartbeat,
    HeartbeatAnswer,
    Message,
    Position,
    Survey,
    SurveyAnswer,
    TakeOver,
    Vote,
    VoteAnswer,
    VoteRequest,
)

HEARTBEATS_PER_TIMEOUT = 10
TRANSFER_BEATS = 10
"""Heartbeats are this many times more frequent during a transfer, because their answers show when the follower has caught up."""
PREFERRED_PAUSE = 5
"""After a failed transfer, the leader waits this many election timeouts before it tries the preferred leader again."""
VOTE_WAIT_MIN, VOTE_WAIT_MAX = 0.25, 16
"""The wait for the result of a real vote, in election timeouts."""
COMPARE_S = 30.0
"""An election that depends on a rebooted member waits this long for all members. Then it goes on, because the missing one may be gone."""


class Dice(Protocol):
    def uniform(self, a: float, b: float) -> float: ...
    def getrandbits(self, k: int, /) -> int: ...


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@attrs.frozen
class Timeouts:
    """In seconds. Each wait for an election is random, between its value and twice that."""

    heartbeat: float = 0.1
    election: float = 1.0
    """A follower campaigns after this much silence. A leader steps down if no majority has answered for this long."""
    hurry: float = 0.03
    """The wait when the leader is known to be gone. It doubles with each failed attempt, up to `election`."""

    @classmethod
    def of_ms(cls, election_ms: int) -> Timeouts:
        return cls(election_ms / 1000 / HEARTBEATS_PER_TIMEOUT, election_ms / 1000)


class Ready(NamedTuple):
    """First make `vote` durable, unless it is None. Then send the messages."""

    vote: Vote | None
    messages: list[Message]


class Election:
    """One member's part in the elections of its group. `saved` is the last durable vote, None if there is none.

    The roles share the term, the vote and one timer, and Raft's safety argument needs them in one place.
    """

    def __init__(
        self,
        me: str,
        members: Iterable[str],
        saved: Vote | None,
        position: Callable[[], tuple[int, int]],
        dice: Dice,
        now: float,
        timeouts: Timeouts | None = None,
        preferred: str | None = None,
    ) -> None:
        self.me = me
        self.members = tuple(sorted(members))
        self.preferred = preferred
        self.timeouts = timeouts or Timeouts()
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.term = saved.term if saved else 0
        self.blank = saved is None
        """It has no saved state, and still waits for the answers of the members in `awaited`."""
        self.transferring: str | None = None
        """The member that is taking over. Meanwhile the leader must append nothing."""
        self.reluctant = False
        """Set while this member would serve badly. It takes no transfer, and as the leader it hands over to any willing follower."""
        self.intact = True
        """Cleared while this member's log may lack records that it has acknowledged, as after a power cut."""
        self.rebooted = False
        """Set while this member has not caught up after a power cut. Its vote may go to a log that lacks what it has acknowledged."""
        self.won_intact = True
        """For a leader: only intact members have elected it, so it has all committed records."""
        self.begins = 0
        """The start of the log. Of two logs with the same end, the one that begins earlier is preferred."""
        self.deadline = now
        """The time for the next `tick`. Any call may change it."""
        self._voted_for = saved.voted_for if saved else None
        self._floor = saved.floor if saved else None
        self._saved = saved
        self._read_position = position
        self._dice = dice
        self._outbox: list[Message] = []
        self._token = 0  # of the running campaign
        self._granted: dict[str, bool] = {}  # voter -> whether it has rebooted
        self._compares_until: float | None = None
        self._began = 0  # `begins` at the campaign: what a leader deletes later is no reason to hand over
        self._survey_token = dice.getrandbits(62)
        self._survey: dict[str, SurveyAnswer] = {}
        self._followers = Followers(now)
        self._leader_heard, self._started = NEVER, now
        self._patience = self.timeouts.hurry
        self._vote_wait = VOTE_WAIT_MIN
        self._transfer_ends = self._preferred_after = self._declines_until = NEVER
        self._resigned = False
        if not self.blank and self._others:
            self._wait(now)

    # --- what the shell reads

    @property
    def position(self) -> Position:
        return Position(*self._read_position())

    @property
    def majority(self) -> int:
        return len(self.members) // 2 + 1

    @property
    def awaited(self) -> list[str]:
        """The members that a blank member has not heard from yet."""
        return [member for member in self._others if member not in self._survey] if self.blank else []

    @property
    def eligible(self) -> bool:
        """Whether this member may become leader."""
        return not self.blank and not self._resigned and self.me in self.members and self._best_position() == self.position

    @property
    def positions(self) -> dict[str, Position]:
        """For a leader: the last position that each connected follower has reported."""
        return {member: answer.position for member, answer in self._followers.answers.items()}

    @property
    def confirmed(self) -> int:
        """For a leader: the last heartbeat that a majority has answered. See `confirm`."""
        return self._followers.confirmed(self._others, self.majority - 1) if self.role is Role.LEADER else 0

    def answering(self, now: float) -> list[str]:
        """For a leader: the connected followers that have answered within an election timeout."""
        return [member for member, answer in self._followers.answers.items() if answer.sent > now - self.timeouts.election]

    def declines(self, member: str) -> bool:
        """For a leader: the last answer of this follower says that it takes no transfer."""
        return member in self._followers.answers and not self._followers.answers[member].eligible

    def heir(self, now: float) -> str | None:
        """For a leader: a follower with older records than this member had at its election. It takes over when it has caught up."""
        return self._followers.with_older_records(self._began, now - self.timeouts.election) if self._began else None

    def ready(self) -> Ready:
        """Take the work that the calls so far have caused."""
        if self._floor is not None and self.position >= self._floor:
            self._floor = None
        vote = None if self.blank else Vote(self.term, self._voted_for, self._floor)
        changed, self._saved = vote != self._saved, vote
        messages, self._outbox = self._outbox, []
        return Ready(vote if changed else None, messages)

    # --- what the shell calls

    def tick(self, now: float) -> None:
        """Does nothing before `deadline`."""
        if now < self.deadline:
            return
        if self.role is Role.LEADER:
            self._lead(now)
        elif self.blank:
            self.deadline = now + self.timeouts.heartbeat
            self._ask_all(now)
        else:
            self._follow(None)
            self._patience = min(2 * self._patience, self.timeouts.election)
            self._wait(now)
            if self.eligible:
                self._campaign(now, Role.PRE_CANDIDATE)
            elif self._floor is not None:  # a power cut may have taken the end of the log that set the floor
                self._ask_all(now)

    def step(self, message: ElectionMessage, now: float) -> None:
        if isinstance(message, Survey):
            self._on_survey(message)
        elif isinstance(message, SurveyAnswer):
            self._on_survey_answer(message, now)
        elif self.blank:
            return
        elif isinstance(message, VoteRequest):
            self._on_vote_request(message, now)
        elif isinstance(message, Heartbeat):
            self._on_heartbeat(message, now)
        elif isinstance(message, TakeOver):
            if self.from_leader(message, now) and self.eligible:
                self._campaign(now, Role.CANDIDATE, transfer=True)
        elif isinstance(message, VoteAnswer):
            self.see_term(message.term, now)
            if message.granted and message.token == self._token:
                self._count(message.sender, message.intact, message.rebooted, now)
        elif self.see_term(message.term, now) and self.role is Role.LEADER and message.sender in self.members:
            self._followers.answered(message)
            self._hand_over(message, now)

    def see_term(self, term: int, now: float) -> bool:
        """Another member has this term: follow it if it is newer. Returns whether it is the current term now."""
        if term > self.term and not self.blank:
            self.term, self._voted_for = term, None
            self._step_down(now)
        return term == self.term and not self.blank

    def from_leader(self, message: Message, now: float) -> bool:
        """Note a message that only a leader sends. Returns whether its sender is the current leader."""
        if not self.see_term(message.term, now) or self.role is Role.LEADER:
            return False
        self._follow(message.sender)
        self._compares_until = None
        self._leader_heard, self._patience, self._vote_wait = now, self.timeouts.election, VOTE_WAIT_MIN
        self._wait(now)
        return True

    def peer_lost(self, member: str, now: float) -> None:
        """A connection to `member` has closed. If the leader is in fact alive, the others refuse the pre-vote, and no term changes."""
        self._followers.answers.pop(member, None)
        if member == self.transferring:
            self._end_transfer(now)
        elif member == self.leader != self.me:
            self._follow(None)
            self._patience = self.timeouts.hurry
            self._wait(now)

    def confirm(self, now: float) -> int:
        """For a leader: send a heartbeat now, and return its number. When `confirmed` reaches it in the same term, no newer leader existed
        at the time of this call."""
        assert self.role is Role.LEADER
        self._beat(now)
        return self._followers.beat

    def transfer(self, member: str, now: float) -> bool:
        """Hand the leadership to `member` when it has caught up. Gives up after one election timeout. Returns whether it has begun.

        A running transfer keeps its member, which may be campaigning already. A second one would compete with it for the votes.
        """
        if self.role is not Role.LEADER or member not in self._others or self.transferring not in (None, member):
            return False
        self.transferring, self._transfer_ends = member, now + self.timeouts.election
        self._beat(now)
        return True

    def resign(self, now: float) -> None:
        """For an orderly stop: never campaign again, and hand over to the best follower. The member still votes. The shell should go on
        until `role` is no longer LEADER, which takes at most one election timeout, and then send the last messages."""
        self._resigned = True
        successor = self.transferring or self._followers.best(now - self.timeouts.election)
        if self.role is not Role.FOLLOWER and (successor is None or not self.transfer(successor, now)):
            self._step_down(now)

    def decline(self, until: float, *, pause: bool) -> None:
        """For a member that could not win or serve: ask for no transfer before `until`. With `pause`, let the others campaign first."""
        self._declines_until = until
        if pause:
            self.deadline += PREFERRED_PAUSE * self.timeouts.election

    def lost(self, floor: Position, now: float) -> None:
        """The log has lost its end, which was at `floor`. That is the member's floor now, until all others have shown a lower one."""
        self._floor = max(floor, self._floor or floor)
        self._survey, self._survey_token = {}, self._dice.getrandbits(62)
        if self.role is not Role.FOLLOWER:
            self._step_down(now)

    def forget(self, now: float) -> None:
        """The saved state has turned out to be old. Begin again like a member without one."""
        self._follow(None)
        self.blank, self.deadline, self._survey, self._survey_token = True, now, {}, self._dice.getrandbits(62)

    def end_campaign(self) -> None:
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self._follow(None)

    def set_members(self, members: Iterable[str], now: float) -> None:
        """Change the voters. This is safe only for one member at a time, and after the previous change is committed."""
        before, self.members = self.members, tuple(sorted(members))
        self._followers.keep(self._others, [member for member in self._others if member not in before], now)
        if self.role is not Role.FOLLOWER and self.me not in self.members:
            self._step_down(now)
        elif self.transferring is not None and self.transferring not in self.members:
            self._end_transfer(now)

    # --- all roles

    @property
    def _others(self) -> list[str]:
        return [member for member in self.members if member != self.me]

    def _to(self, member: str) -> tuple[str, str, int]:
        return self.me, member, self.term

    def _best_position(self) -> Position:
        return self.position if self._floor is None else max(self.position, self._floor)

    def _wait(self, now: float) -> None:
        self.deadline = now + self._dice.uniform(self._patience, 2 * self._patience)

    def _follow(self, leader: str | None) -> None:
        self.role, self.leader, self.transferring, self._token = Role.FOLLOWER, leader, None, 0
        self._followers.answers.clear()

    def _step_down(self, now: float) -> None:
        if self.role is Role.LEADER:
            self._patience = self.timeouts.election
            self._wait(now)
        self._follow(None)

    def _on_heartbeat(self, message: Heartbeat, now: float) -> None:
        """An old leader learns the new term from the answer. That answer confirms no heartbeat: its receiver may lead the new term too."""
        beat, sent = (message.beat, message.sent) if self.from_leader(message, now) else (0, NEVER)
        self._outbox.append(HeartbeatAnswer(*self._to(message.sender), beat, sent, self.position, self._willing(now), self.begins))

    def _willing(self, now: float) -> bool:
        return self.eligible and not self.reluctant and now >= self._declines_until

    # --- a member without saved state

    def _ask_all(self, now: float) -> None:
        self._outbox += [Survey(*self._to(member), self._survey_token) for member in self._others if member not in self._survey]
        self._finish_survey(now)

    def _on_survey(self, message: Survey) -> None:
        self._outbox.append(SurveyAnswer(*self._to(message.sender), message.token, self.position))
        if message.sender in self.awaited and not message.in_return:  # it has just started, and has missed our question
            self._outbox.append(Survey(*self._to(message.sender), self._survey_token, in_return=True))

    def _on_survey_answer(self, message: SurveyAnswer, now: float) -> None:
        if message.token == self._survey_token and message.sender in self._others:
            self._survey[message.sender] = message
            self._finish_survey(now)

    def _finish_survey(self, now: float) -> None:
        if any(member not in self._survey for member in self._others):
            return
        answers, self._survey, self._survey_token = self._survey.values(), {}, self._dice.getrandbits(62)
        self._floor = max((answer.position for answer in answers), default=None)
        if self.blank:
            self.blank, self.term, self._voted_for = False, max([self.term, *(answer.term for answer in answers)]), self.me
            self._patience = self.timeouts.hurry
            self._wait(now)
            if not answers:
                self.deadline = now

    # --- voting

    def _on_vote_request(self, request: VoteRequest, now: float) -> None:
        has_leader = self.role is Role.LEADER or (self.leader is not None and now < self._leader_heard + self.timeouts.election)
        granted = False
        if request.transfer or not has_leader:
            if not request.pre:
                self.see_term(request.for_term, now)
            granted = self._may_vote(request) and request.position >= self._best_position() and not self._goes_first(request, now)
        if granted and not request.pre:
            self._voted_for = request.sender
            self._follow(None)
            self._wait_for_votes(now)
        elif granted and self.role is Role.PRE_CANDIDATE and (request.position > self.position or request.sender < self.me):
            self._follow(None)  # two members campaign at once: one gives way, or they would split the vote
        self._outbox.append(VoteAnswer(*self._to(request.sender), request.token, granted, self.intact, self.rebooted))

    def _goes_first(self, request: VoteRequest, now: float) -> bool:
        """This member has the sender's log and older records too. It insists only for a while, because it may be unable to win."""
        has_more = request.begins > self.begins and request.position == self.position
        until = max(self._leader_heard, self._started) + PREFERRED_PAUSE * self.timeouts.election
        return request.pre and has_more and self._willing(now) and now < until

    def _may_vote(self, request: VoteRequest) -> bool:
        return request.for_term > self.term or (request.for_term == self.term and self._voted_for in (None, request.sender))

    def _wait_for_votes(self, now: float) -> None:
        """A real vote needs two disks, so it gets more time than a pre-vote. The time doubles until a leader is known: all may be slow."""
        self._patience = max(self._patience, self._vote_wait * self.timeouts.election)
        self._vote_wait = min(2 * self._vote_wait, VOTE_WAIT_MAX)
        self._wait(now)

    def _campaign(self, now: float, role: Role, *, transfer: bool = False) -> None:
        position, pre = self.position, role is Role.PRE_CANDIDATE
        term = max(self.term, position.last_term) + 1  # the log may come from another mode, with its own epochs
        self.role, self.leader, self._token, self._granted = role, None, 1 + self._dice.getrandbits(62), {}
        if not pre:
            self.term, self._voted_for = term, self.me
            self._wait_for_votes(now)
        self._outbox += [VoteRequest(*self._to(member), self._token, term, position, pre, transfer, self.begins) for member in self._others]
        self.won_intact, self._began = True, 0 if transfer else self.begins
        self._count(self.me, self.intact, self.rebooted, now)

    def _count(self, voter: str, intact: bool, rebooted: bool, now: float) -> None:
        self._granted[voter] = rebooted
        self.won_intact &= intact
        if len(self._granted.keys() & self.members) < self.majority or self._compares(now):
            return
        if self.role is Role.PRE_CANDIDATE:
            self._campaign(now, Role.CANDIDATE)
        elif self.role is Role.CANDIDATE:
            self.role, self.leader, self._token, self._followers = Role.LEADER, self.me, 0, Followers(now)
            self._vote_wait, self._compares_until = VOTE_WAIT_MIN, None
            self._beat(now)

    def _compares(self, now: float) -> bool:
        """Whether a majority is too little. If it needs a rebooted member, only the votes of all show that no log is better."""
        rebooted = [self._granted[member] for member in self.members if member in self._granted]
        if not any(rebooted) or rebooted.count(False) >= self.majority or len(rebooted) == len(self.members):
            return False
        self._compares_until = self._compares_until or now + COMPARE_S
        return now < self._compares_until

    # --- leading

    def _lead(self, now: float) -> None:
        if self.transferring is not None and now >= self._transfer_ends:
            self._end_transfer(now)
        if not self._followers.answered_since(now - self.timeouts.election, self._others, self.majority - 1):
            self._step_down(now)
        if self.role is Role.LEADER:
            self._beat(now)

    def _beat(self, now: float) -> None:
        if not self._followers.answered_since(now - self.timeouts.election, self._others, self.majority - 1):
            self.deadline = now  # frequent calls of `confirm` must not put off the check of the quorum
        else:
            self.deadline = now + self.timeouts.heartbeat / (1 if self.transferring is None else TRANSFER_BEATS)
        beat = self._followers.next_beat(self.position)
        self._outbox += [Heartbeat(*self._to(member), beat, now) for member in self._others]

    def _hand_over(self, answer: HeartbeatAnswer, now: float) -> None:
        if not answer.eligible:
            return
        wanted = self.reluctant or answer.sender == self.heir(now) or (answer.sender == self.preferred and answer.begins <= self.begins)
        if answer.sender == self.transferring:
            if answer.position >= self.position:
                self._outbox.append(TakeOver(*self._to(answer.sender)))
        elif wanted and not self.transferring and now >= self._preferred_after and self._followers.keeps_up(answer):
            self.transfer(answer.sender, now)

    def _end_transfer(self, now: float) -> None:
        self.transferring, self._preferred_after = None, now + PREFERRED_PAUSE * self.timeouts.election
        if self._resigned:
            self._step_down(now)
