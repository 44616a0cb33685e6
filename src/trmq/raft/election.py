"""`Election`: Raft's choice of a leader, for any log that has a `Position`.

The *shell* is the caller, which does all I/O. It calls `step` for each message, `tick` at `deadline`, and `peer_lost` for a closed
connection. After each call it takes `ready()`, makes the vote durable, and only then sends the messages and acts on `role` and `leader`.
From the moment that `term` rises, the log must acknowledge nothing more to the leader of an older term.

**Beyond basic Raft.** A member first asks for *pre-votes*, which change no state, and raises its term only if a majority would elect it. So
a member that was cut off deposes no working leader. In a *transfer*, the leader stops appending, and sends `TakeOver` to a follower that
has caught up. A leader transfers by itself to the *preferred* member, to a member with older records, and when it is unfit (`Fitness`).
A member has *older records* if its log begins earlier, so that consumers can read more of the past there.

**A log may lose acknowledged records**, which Raft does not allow: a broker need not flush before it acknowledges. So a member that has
*rebooted* says so with its vote. A majority that needs such a vote waits a while for the votes of all members.

**A member without saved state** is *blank*. It is new, or has lost its disk. It cannot know which. It may have voted and acknowledged
records before. So it first asks *every* other member for its term and position (a *survey*), and does nothing else until all have answered.
It takes the highest term as its own, and gives no vote in that term. It takes the highest position as its *floor*. Until its own log has
reached the floor, it does not campaign, and votes only for a log that has reached it. A new group starts in the same way, so its first
leader has the best log of all.

* Guaranteed, if one member at a time is without its data: one leader per term. Every leader also has all committed records, unless the
  wait for all votes after a reboot runs out (`COMPARE_S`).
* The price: the first election of a group needs all members. A wiped member takes part again only when all others are reachable.
* With `asks_consent`, a majority that returns empty finishes no survey, and so elects nobody, until `begin_generation`.
* Not guaranteed: a record survives if all members that had it lose their disks. A member that returns with an *old copy* of its state, or
  with its vote but without its log, is not detected: remove its vote too. A wiped member must be given the current list of members.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 3.10, 4.2.3, 6.2, 6.4 and 9.6; ref:ha#7.4.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from typing import NamedTuple

from trmq.common.generations import generation_of

from .ballot import COMPARE_S, Ballot
from .consent import empty_majority, has_history, is_empty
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
from .survey import RunningSurvey
from .timing import PREFERRED_PAUSE, CampaignBackoff, Dice, Timeouts
from .transfer import Transfer

__all__ = ["COMPARE_S", "PREFERRED_PAUSE", "Dice", "Election", "Fitness", "Ready", "Role", "Timeouts"]

TRANSFER_BEATS = 10
"""Heartbeats are this many times more frequent during a transfer, because their answers show when the follower has caught up."""


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Fitness(NamedTuple):
    """What the shell knows about this member's log, beyond its position. The defaults fit a log that is flushed before each ack."""

    unfit_to_lead: bool = False
    """The member would serve badly, as with a full disk. It can win an election. But it takes no transfer, and as the leader it hands
    over."""
    log_start: int = 0
    """The offset of the oldest record (`begins` in messages). Of two logs with the same end, the one that begins earlier is better."""
    intact: bool = True
    """False while the log may lack records that this member has acknowledged, as after any crash."""
    rebooted: bool = False
    """True while the member has not caught up after a power cut. Its vote may then go to a log that lacks what it has acknowledged."""


class Ready(NamedTuple):
    """The work for the shell: first make `vote` durable, unless it is None. Then send the messages."""

    vote: Vote | None
    messages: list[Message]


class Election:
    """One member's part in the elections of its group. `saved` is the last durable vote, None if there is none.

    `position` returns the term of the log's last record, and the log's end.

    This class has what Raft's safety argument needs in one place: the role, the term, the vote and the floor. Its parts count the votes
    (`Ballot`), collect a survey's answers (`RunningSurvey`), time the campaigns (`CampaignBackoff`), and follow a `Transfer` and the
    `Followers`. They send nothing, and change no role.

    Invariants:

    * A member gives at most one real vote in a term, and only to a log that has reached its own position and its floor.
    * The term never falls. A blank member is a follower, and neither votes nor follows a leader.
    * Only a leader transfers, and only a candidate or a pre-candidate has an open ballot.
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
        self.saves_slowly = False
        """Set by the shell of the preferred member: saving a vote may take longer than an election timeout."""
        self.timeouts = timeouts or Timeouts()
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.term = saved.term if saved else 0
        self.blank = saved is None
        """This member has no saved state, and still waits for the answers of the members in `awaited`."""
        self.fitness = Fitness()
        """The state of this member's log. The shell keeps it up to date."""
        self.won_intact = True
        """For a leader: only intact members have elected it, so it has all committed records. Otherwise consumers' offsets are in doubt."""
        self.asks_consent = False
        """A majority that returns empty must wait for consent. The shell sets this if an operator can make it call `begin_generation`."""
        self.witnesses: tuple[str, ...] = ()
        """The standbys, which copy the log without a vote. If all members are blank, only the witnesses can tell a new group from one that
        has lost its disks."""
        self.empty_majority: tuple[str, ...] = ()
        """The members that have returned empty, while the group waits for consent."""
        self.held_back = False
        """This member must not campaign. The shell sets this while the member's list of members may have been replaced."""
        self.deadline = now
        """The time for the next `tick`. Any call may change it."""
        self._voted_for = saved.voted_for if saved else None
        self._floor = saved.floor if saved else None
        """A position that covers all that this member may have acknowledged and lost. None once its log has reached it."""
        self._emptied = saved is not None and saved.emptied
        """This member has returned without its log to a group that has had a campaign, and has not reached its floor since."""
        self._saved = saved
        self._read_position = position
        self._outbox: list[Message] = []
        self._ballot = Ballot(dice)
        self._survey = RunningSurvey(dice)
        self._backoff = CampaignBackoff(dice, self.timeouts)
        self._transfer = Transfer(self.timeouts)
        self._log_start_at_election = 0
        """A follower whose log begins before this offset should take over. 0 after a transfer."""
        self._followers = Followers(now)
        self._leader_heard_at = NEVER
        self._started_at = now
        self._declines_until = NEVER
        """This member takes no transfer before this time."""
        self._resigned = False
        """This member is stopping. See `resign`."""
        if not self.blank and self._others:
            self._schedule_campaign(now)

    # --- what the shell reads

    @property
    def position(self) -> Position:
        return Position(*self._read_position())

    @property
    def majority(self) -> int:
        return len(self.members) // 2 + 1

    @property
    def transferring(self) -> str | None:
        """The member that is taking over. Meanwhile the leader must append nothing."""
        return self._transfer.target

    @property
    def awaited(self) -> list[str]:
        """The members that a blank member has not heard from yet."""
        return self._unanswered() if self.blank else []

    @property
    def eligible(self) -> bool:
        """Whether this member may become leader."""
        abstains = self.blank or self._resigned or self.held_back
        return not abstains and self.me in self.members and self._best_position() == self.position

    @property
    def confirmed(self) -> int:
        """For a leader: the last heartbeat that a majority has answered. See `confirm`."""
        return self._followers.confirmed(self._others, self.majority - 1) if self.role is Role.LEADER else 0

    def answering(self, now: float) -> list[str]:
        """For a leader: the connected followers that have answered within an election timeout."""
        return [member for member, answer in self._followers.answers.items() if answer.sent > now - self.timeouts.election]

    def declines(self, member: str) -> bool:
        """For a leader: whether the last answer of this follower says that it takes no transfer."""
        return member in self._followers.answers and not self._followers.answers[member].eligible

    def follower_with_older_records(self, now: float) -> str | None:
        """For a leader: a follower with older records than this member had at its election. It takes over when it has caught up."""
        start = self._log_start_at_election
        return self._followers.with_older_records(start, now - self.timeouts.election) if start else None

    def ready(self) -> Ready:
        """Take the work that the calls so far have caused."""
        assert self.role is Role.FOLLOWER or not self.blank, "a blank member campaigns or leads"
        assert self.role is Role.LEADER or self._transfer.target is None, "only a leader transfers"
        assert not self._ballot.token or self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE), "only a candidate counts votes"
        # The log has caught up with all that this member may have lost.
        if self._floor is not None and self.position >= self._floor:
            self._floor = None
            self._emptied = False
            self.empty_majority = ()
        vote = None if self.blank else Vote(self.term, self._voted_for, self._floor, self._emptied)
        changed = vote != self._saved
        self._saved = vote
        messages = self._outbox
        self._outbox = []
        return Ready(vote if changed else None, messages)

    def take_heartbeats(self) -> list[Message]:
        """Take the heartbeats and their answers ahead of `ready`. They may be sent during a write: a leader's term was durable before it
        asked for votes, and an answer gives no vote and acknowledges no record."""
        beats: list[Message] = [one for one in self._outbox if isinstance(one, Heartbeat | HeartbeatAnswer)]
        self._outbox = [one for one in self._outbox if not isinstance(one, Heartbeat | HeartbeatAnswer)]
        return beats

    # --- what the shell calls

    def tick(self, now: float) -> None:
        """Do what is due at `deadline`: send heartbeats as the leader, repeat a survey, or begin a campaign. Does nothing earlier."""
        if now < self.deadline:
            return
        if self.role is Role.LEADER:
            self._lead(now)
        elif self.blank:
            self.deadline = now + self.timeouts.heartbeat
            self._send_survey(now)
        else:
            if self.leader is not None:
                self._backoff.leader_fell_silent()
            self._follow(None)
            self._backoff.wait_ran_out()
            self._schedule_campaign(now)
            if self.eligible:
                self._campaign(now, Role.PRE_CANDIDATE)
            elif self._floor is not None:
                # No leader is in sight. A power cut may have taken the end of the log that set the floor. Then no log reaches it, and
                # this member would never vote again. A new survey lowers the floor to the best log that still exists.
                self._send_survey(now)

    def step(self, message: ElectionMessage, now: float) -> None:
        """Handle one message from another member. An answer goes into the next `Ready`."""
        if isinstance(message, Survey):
            self._on_survey(message)
        elif isinstance(message, SurveyAnswer):
            self._on_survey_answer(message, now)
        elif self.blank:
            # Before it lost its disk, it may have voted in this term, or in a later one than the sender's. So it neither votes nor follows.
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
            # A late answer to an earlier campaign, or to the pre-vote, is no vote in this one.
            if message.granted and message.token == self._ballot.token:
                self._count(message.sender, now, intact=message.intact, rebooted=message.rebooted)
        # The remaining kind of message is `HeartbeatAnswer`.
        elif self.see_term(message.term, now) and self.role is Role.LEADER and message.sender in self.members:
            self._followers.answered(message)
            self._consider_transfer(message, now)

    def see_term(self, term: int, now: float) -> bool:
        """Take another member's term if it is newer, and become a follower. Returns whether `term` is the current term now.

        A blank member takes no term, and returns False.
        """
        if term > self.term and not self.blank:
            self.term = term
            self._voted_for = None
            self._step_down(now)
        return term == self.term and not self.blank

    def from_leader(self, message: Message, now: float) -> bool:
        """Note a message that only a leader sends. Returns whether its sender is the current leader.

        If it is, this member follows the sender, and puts off its own campaign.
        """
        if not self.see_term(message.term, now) or self.role is Role.LEADER:
            return False
        self._follow(message.sender)
        self._ballot.leader_is_known()
        self._leader_heard_at = now
        self.deadline = now + self._backoff.leader_heard()
        return True

    def peer_lost(self, member: str, now: float) -> None:
        """Handle a closed connection to `member`: end a transfer to it, or campaign soon if it was the leader.

        If the leader is in fact alive, the others refuse the pre-vote, and no term changes.
        """
        self._followers.answers.pop(member, None)
        if member == self.transferring:
            self._give_up_transfer(now)
        elif member == self.leader and member != self.me:
            # The leader's process has probably died. Campaigning at once saves the group an election timeout without a leader.
            self._follow(None)
            self._backoff.restart_at(self.timeouts.hurry)
            self._schedule_campaign(now)

    def confirm(self, now: float) -> int:
        """For a leader: send a heartbeat now, and return its number. When `confirmed` reaches it in the same term, no newer leader existed
        at the time of this call."""
        assert self.role is Role.LEADER
        self._beat(now)
        return self._followers.beat

    def transfer(self, member: str, now: float) -> bool:
        """Hand the leadership to `member` when it has caught up. Gives up after one election timeout. Returns whether it has begun.

        It does not begin while a transfer to another member is running.
        """
        if self.role is not Role.LEADER or member not in self._others:
            return False
        if not self._transfer.begin(member, now):
            return False
        self._beat(now)
        return True

    def resign(self, now: float) -> None:
        """For an orderly stop: never campaign again, and hand over to the best follower. The member still votes. The shell should go on
        until `role` is no longer LEADER, which takes at most one election timeout, and then send the last messages."""
        self._resigned = True
        successor = self.transferring or self._followers.best(now - self.timeouts.election)
        is_handing_over = successor is not None and self.transfer(successor, now)
        if self.role is not Role.FOLLOWER and not is_handing_over:
            self._step_down(now)

    def decline(self, until: float, *, delay_campaign: bool) -> None:
        """Take no transfer before `until`, because this member could not win or serve.

        With `delay_campaign`, its next campaign is put off, so that the others campaign first.
        """
        self._declines_until = until
        if delay_campaign:
            self.deadline += PREFERRED_PAUSE * self.timeouts.election

    def lost(self, floor: Position, now: float) -> None:
        """Note that the log has lost its end, which was at `floor`. A leader or a candidate steps down.

        That position is the member's floor, until a survey of all others shows that the best log ends elsewhere.
        """
        self._floor = max(floor, self._floor or floor)
        self._survey.restart()
        if self.role is not Role.FOLLOWER:
            self._step_down(now)

    def begin_generation(self, term: int, now: float) -> None:
        """Prepare the first election after an operator has forced the present members on the group, from this term on.

        No majority of them is known to have the committed records. So this member takes a floor above all earlier logs, and its survey
        lowers that to the best log among them.
        """
        self.see_term(term, now)
        self.lost(Position(term, 0), now)
        self._emptied = False
        self.empty_majority = ()
        self._backoff.restart_at(self.timeouts.hurry)
        self.deadline = now

    def forget(self, now: float) -> None:
        """Become blank and begin a survey, because the saved state has turned out to be old."""
        self._follow(None)
        self.blank = True
        self.deadline = now
        self._survey.restart()

    def end_campaign(self) -> None:
        """Give up the running campaign, if there is one. Votes that still arrive for it are ignored."""
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self._follow(None)

    def set_members(self, members: Iterable[str], now: float) -> None:
        """Change the voters. This is safe only for one member at a time, and after the previous change is committed."""
        before = self.members
        self.members = tuple(sorted(members))
        self._followers.keep(self._others, [member for member in self._others if member not in before], now)
        if self.role is not Role.FOLLOWER and self.me not in self.members:
            self._step_down(now)
        elif self.transferring is not None and self.transferring not in self.members:
            self._give_up_transfer(now)

    # --- all roles

    @property
    def _others(self) -> list[str]:
        return [member for member in self.members if member != self.me]

    def _best_position(self) -> Position:
        """The position that a leader needs for this member's vote. Its own log alone would let a wiped member vote for any log."""
        return self.position if self._floor is None else max(self.position, self._floor)

    def _schedule_campaign(self, now: float) -> None:
        self.deadline = now + self._backoff.draw()

    def _follow(self, leader: str | None) -> None:
        """Become a follower of `leader`, or of nobody. That ends a campaign or a transfer, and leaves `deadline` as it is."""
        self.role = Role.FOLLOWER
        self.leader = leader
        self._transfer.end()
        self._ballot.close()
        self._followers.answers.clear()

    def _step_down(self, now: float) -> None:
        """Become a follower without a leader. A former leader waits at least an election timeout before it campaigns."""
        if self.role is Role.LEADER:
            self._backoff.restart_at(self.timeouts.election)
            self._schedule_campaign(now)
        self._follow(None)

    def _on_heartbeat(self, message: Heartbeat, now: float) -> None:
        """Follow the sender if it is the current leader, and answer it."""
        if self.from_leader(message, now):
            beat = message.beat
            sent = message.sent
        else:
            # A deposed leader gets an answer too, and learns the new term from it. But that answer repeats no heartbeat: its receiver may
            # have won the new term meanwhile, and would take the old number for the confirmation of a new heartbeat.
            beat = 0
            sent = NEVER
        answer = HeartbeatAnswer(
            sender=self.me,
            to=message.sender,
            term=self.term,
            beat=beat,
            sent=sent,
            position=self.position,
            saves_slowly=self.saves_slowly,
            eligible=self._accepts_transfer(now),
            begins=self.fitness.log_start,
        )
        self._outbox.append(answer)

    def _accepts_transfer(self, now: float) -> bool:
        """Whether this member would take over from the leader now."""
        return self.eligible and not self.fitness.unfit_to_lead and now >= self._declines_until

    # --- a member without saved state

    def _send_survey(self, now: float) -> None:
        """Ask those whose answers are still needed for their terms and positions."""
        for member in self._survey.to_ask(self._others, self.witnesses, is_blank=self.blank):
            self._outbox.append(Survey(self.me, member, self.term, self._survey.token))
        self._finish_survey(now)

    def _unanswered(self) -> list[str]:
        """Whose answers the survey still needs."""
        return self._survey.missing(self._others, self.witnesses, is_blank=self.blank)

    def _survey_answer(self, to: str, token: int) -> SurveyAnswer:
        return SurveyAnswer(self.me, to, self.term, token=token, position=self.position, blank=self.blank, emptied=self._emptied)

    def _on_survey(self, message: Survey) -> None:
        """Answer with this member's term and position. Any member does, also a blank one."""
        self._outbox.append(self._survey_answer(message.sender, message.token))
        # The sender has just started, and has missed this member's question. `in_return` keeps two members from asking back for ever.
        if message.sender in self.awaited and not message.in_return:
            self._outbox.append(Survey(self.me, message.sender, self.term, self._survey.token, in_return=True))

    def _on_survey_answer(self, message: SurveyAnswer, now: float) -> None:
        was_asked = message.sender in self._others or message.sender in self.witnesses
        if was_asked and self._survey.add(message):
            self._finish_survey(now)

    def _finish_survey(self, now: float) -> None:
        """If all have answered, take the best position of the other members as the floor. A blank member then takes the highest term.

        If the group needs an operator's consent, only `empty_majority` is set, and the survey begins again.
        """
        if self._unanswered():
            return
        answers = [answer for member, answer in self._survey.answers.items() if member in self.members]
        with_own = self._survey.answers | {self.me: self._survey_answer(self.me, 0)}
        self._survey.restart()
        if self.asks_consent:
            self.empty_majority = empty_majority(self.members, with_own)
            if self.empty_majority:
                return
            self._emptied = is_empty(with_own[self.me]) and has_history(with_own)
        self._floor = max((answer.position for answer in answers), default=None)
        if self.blank:
            self.blank = False
            self.term = max(answer.term for answer in with_own.values())
            # It may have voted in this term before it lost its disk. A second vote could elect a second leader.
            self._voted_for = self.me
            self._backoff.restart_at(self.timeouts.hurry)
            self._schedule_campaign(now)
            # The only member of a group has nobody to wait for.
            if not answers:
                self.deadline = now

    # --- voting

    def _on_vote_request(self, request: VoteRequest, now: float) -> None:
        """Grant or refuse a vote or a pre-vote, and answer the candidate."""
        hears_leader = self.leader is not None and now < self._leader_heard_at + self.timeouts.election
        has_leader = self.role is Role.LEADER or hears_leader
        granted = False
        # A member that has lost only its own link to the leader must not depose it. In a transfer, the leader itself wants the election.
        if request.transfer or not has_leader:
            if not request.pre:
                self.see_term(request.for_term, now)
            is_up_to_date = request.position >= self._best_position()
            granted = self._may_vote(request) and is_up_to_date and not self._is_better_candidate(request, now)
        if granted and not request.pre:
            self._voted_for = request.sender
            self._follow(None)
            self._wait_for_votes(now)
        elif granted and self.role is Role.PRE_CANDIDATE and (request.position > self.position or request.sender < self.me):
            # Two members campaign at once, and would split the vote. The one with the worse log, or else the higher name, gives way.
            self._follow(None)
        fitness = self.fitness
        answer = VoteAnswer(self.me, request.sender, self.term, request.token, granted, intact=fitness.intact, rebooted=fitness.rebooted)
        self._outbox.append(answer)

    def _is_better_candidate(self, request: VoteRequest, now: float) -> bool:
        """Whether to refuse a pre-vote because this member would be the better leader.

        That is so if both logs end at the same position, and this one has older records. Under the sender, consumers would skip those.
        """
        has_older_records = request.begins > self.fitness.log_start and request.position == self.position
        # This member may be unable to win, because it reaches no majority. If it refused for ever, the group might get no leader.
        objects_until = max(self._leader_heard_at, self._started_at) + PREFERRED_PAUSE * self.timeouts.election
        return request.pre and has_older_records and self._accepts_transfer(now) and now < objects_until

    def _may_vote(self, request: VoteRequest) -> bool:
        """Whether this member's vote in the requested term is still free, or has gone to the same candidate."""
        return request.for_term > self.term or (request.for_term == self.term and self._voted_for in (None, request.sender))

    def _wait_for_votes(self, now: float) -> None:
        """Put off the next campaign while a real vote is under way."""
        self._backoff.vote_began()
        self._schedule_campaign(now)

    def _campaign(self, now: float, role: Role, *, transfer: bool = False) -> None:
        """Ask the others for their pre-votes or their votes, according to `role`. Only a real vote raises the term.

        With `transfer`, the leader has asked for this campaign. The others then vote although they still hear that leader.
        """
        position = self.position
        fitness = self.fitness
        pre = role is Role.PRE_CANDIDATE
        # The log may have been written while an outside controller chose the masters, with terms that this election never had. New
        # records need a higher one.
        term = max(self.term, position.last_term) + 1
        self.role = role
        self.leader = None
        self._ballot.open()
        if not pre:
            self.term = term
            self._voted_for = self.me
            self._wait_for_votes(now)
        for member in self._others:
            request = VoteRequest(
                sender=self.me,
                to=member,
                term=self.term,
                token=self._ballot.token,
                for_term=term,
                position=position,
                pre=pre,
                transfer=transfer,
                begins=fitness.log_start,
            )
            self._outbox.append(request)
        # The first leader after a forced list may lack what the former members have committed.
        self.won_intact = generation_of(position.last_term) == generation_of(term)
        # Only the start at this moment counts: a leader's retention deletes before its followers' does, and that is no reason to hand over.
        # The target of a transfer keeps the role whatever its start, because an operator may have chosen it.
        self._log_start_at_election = 0 if transfer else fitness.log_start
        self._count(self.me, now, intact=fitness.intact, rebooted=fitness.rebooted)

    def _count(self, voter: str, now: float, *, intact: bool, rebooted: bool) -> None:
        """Count a granted vote. With enough votes, a pre-candidate begins the real vote, and a candidate becomes the leader."""
        self._ballot.add(voter, rebooted=rebooted)
        if not intact:
            self.won_intact = False
        if not self._ballot.is_won(self.members, self.majority, now):
            return
        if self.role is Role.PRE_CANDIDATE:
            self._campaign(now, Role.CANDIDATE)
        elif self.role is Role.CANDIDATE:
            self.role = Role.LEADER
            self.leader = self.me
            self._ballot.close()
            self._ballot.leader_is_known()
            self._backoff.vote_won()
            self._followers = Followers(now)
            self._beat(now)

    # --- leading

    def _lead(self, now: float) -> None:
        """The leader's `tick`: end an overdue transfer, and then send heartbeats, or step down if no majority answers."""
        if self._transfer.is_overdue(now):
            self._give_up_transfer(now)
        # This leader is cut off from the majority, which may have elected another. Its clients should learn that, and look for that one.
        if not self._has_quorum(now):
            self._step_down(now)
        if self.role is Role.LEADER:
            self._beat(now)

    def _has_quorum(self, now: float) -> bool:
        """Whether a majority, this leader included, has answered a heartbeat that was sent within the last election timeout.

        A follower that has not answered yet counts as heard at this leader's election.
        """
        return self._followers.answered_since(now - self.timeouts.election, self._others, self.majority - 1)

    def _beat(self, now: float) -> None:
        """Send a heartbeat to each follower, and set the time for the next `tick`."""
        if not self._has_quorum(now):
            # Each call of `confirm` comes here. If each moved the deadline, a busy leader that is cut off would never step down.
            self.deadline = now
        elif self._transfer.target is None:
            self.deadline = now + self.timeouts.heartbeat
        else:
            self.deadline = now + self.timeouts.heartbeat / TRANSFER_BEATS
        beat = self._followers.next_beat(self.position)
        self._outbox += [Heartbeat(self.me, member, self.term, beat=beat, sent=now) for member in self._others]

    def _consider_transfer(self, answer: HeartbeatAnswer, now: float) -> None:
        """Go on with the transfer to the sender, or begin one if the sender should lead."""
        if not answer.eligible:
            return
        if answer.sender == self.transferring:
            # With a shorter log, the follower would depose this leader by its higher term, and could then lose the vote.
            if answer.position >= self.position:
                self._outbox.append(TakeOver(self.me, answer.sender, self.term))
            return
        # A preferred member whose log begins later would make readers skip the older records.
        is_preferred = answer.sender == self.preferred and answer.begins <= self.fitness.log_start and not answer.saves_slowly
        should_lead = self.fitness.unfit_to_lead or answer.sender == self.follower_with_older_records(now) or is_preferred
        # A transfer stops all appends. So none begins to a follower that is far behind.
        if should_lead and self._transfer.may_begin_unasked(now) and self._followers.keeps_up(answer):
            self.transfer(answer.sender, now)

    def _give_up_transfer(self, now: float) -> None:
        """Give up a failed transfer: its target is gone, or has not taken over in time."""
        self._transfer.fail(now)
        # The leader is stopping, so it cannot wait for another attempt. The others elect as after a crash.
        if self._resigned:
            self._step_down(now)
