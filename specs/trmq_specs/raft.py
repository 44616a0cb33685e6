"""# Raft: one leader and one log

Both modes with automatic failover are based on the Raft algorithm (ref:articles#deployment-modes). In controller mode, the controller's
nodes store their state in a Raft log. In Raft mode, the brokers use the same election code, with the commit log as Raft's log. P-EL-1 to
P-EL-6 check the brokers in Raft mode. On this page, a *member* of a Raft group is a controller node or a voting broker.

The clauses of this page apply even while network messages are lost, repeated or late, while members of the Raft group (controller nodes or
voting brokers) crash before or after any write to their disks, and while members are added or removed one at a time. They also apply while
one member at a time loses its disk.

A Raft group is *calm* if no fault is active, and all members have applied the leader's log. The *election timeout* is the time without a
sign of the leader after which the members elect a new leader. For brokers, it is `voterElectionTimeoutMs` (1 s by default). A member has
*older records* than another member if its log starts at an earlier offset.

**Not promised**:

- A Raft group may have no leader while no majority of its members is available. A new Raft group may not elect its first leader until all
  members are present.
- The clauses of this page promise nothing about a member that returns with an old copy of its disk, or that sends false information.
- A member *declines* to become the leader while it is stopping, is unhealthy, lacks records, or has just failed to take over (P-RAFT-21).
  The leader need not transfer leadership to a member that declines. Normally, a member whose log starts at an earlier offset can delay an
  election in order to win it, and a new leader serves no consumers for a short time while such a member catches up to take over. Neither
  wait is promised for a member that declines.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median

from .clause import ELECTED, Witnesses, clause
from .history import CommitRaised, EntriesApplied, History, NodeStopped, RaftCalmed, RaftLogSaved, VoteGiven
from .history.event import FeatureEvent, event

CALMS_S = 60.0
REPLACED_S = 10.0
ALL_VOTES_S = 30.0
"""An election that depends on a rebooted member waits this long for all members (P-RAFT-13)."""
TRANSFER_PAUSE = 5
"""The election timeouts between a failed transfer and the leader's next attempt (P-RAFT-18)."""
INTERIM_TIMEOUTS = 10
"""The limit of P-RAFT-20, in election timeouts."""
QUORUM_S = 5.0
DECLINES_S = 10.0
"""The two times of P-RAFT-21."""
SLOW_PROMOTIONS_S = 120.0
"""The time limit of P-RAFT-22."""
HEARTBEAT = 0.1
"""In election timeouts. A leader notices the end of a wait up to this much later."""
ROUNDING = 1e-6


@event
class LeadChecked(FeatureEvent):
    """A leader began a check of its role with the heartbeat `beat`.

    If the check succeeds, the event is recorded a second time, with `confirmed` set.
    """

    term: int
    beat: int
    confirmed: bool


@event
class LeaderReplaced(FeatureEvent):
    """A calm group had to change its leader, for the reason `why`.

    After `seconds`, it had only one leader. That member was a right choice for this reason, and had committed a new entry.
    """

    why: str
    seconds: float


@event
class FollowersStruck(FeatureEvent):
    """A fault of a minority of followers began in a calm group, and has ended.

    `terms` has the leader's term before and after the fault. The second is 0 if that member no longer leads.
    """

    how: str
    terms: tuple[int, int]


@event
class VotesAwaited(FeatureEvent):
    """Of a group's `members`, so many `voters` ran with equal logs, and so many of those had `rebooted`. One won after `seconds`."""

    members: int
    voters: int
    rebooted: int
    seconds: float
    timeout_s: float


@event
class WinnerJudged(FeatureEvent):
    """A winner said whether it `trusts` its log to have all committed records. `doubtful` of the running `voters` had lost records."""

    members: int
    voters: int
    doubtful: int
    is_forced: bool
    trusts: bool


@event
class ElectionHeldUp(FeatureEvent):
    """For a while, the best log could have been missing, and the group had so many `leaders`. A member won `timeouts` after that."""

    why: str
    leaders: int
    timeouts: float
    has_best_log: bool


@event
class FirstLeaderChosen(FeatureEvent):
    """The leader of a calm group died. All logs had the same end, and one of them began earlier than the others."""

    winner: str
    with_older_records: str


@event
class FailoversTimed(FeatureEvent):
    """A calm group lost its leader several times in the same way. Each new leader came after so many election `timeouts`."""

    how: str
    timeouts: tuple[float, ...]


@event
class AppendsStopped(FeatureEvent):
    """In these `periods`, a leader tried in vain to hand over. Each has a beginning and an end, in election timeouts.

    The target `is_suitable` if an operator has named it, or if it keeps up and has the leader's older records.
    """

    periods: tuple[tuple[float, float], ...]
    is_suitable: bool


@event
class LeaderKept(FeatureEvent):
    """Something happened that is no reason for an election. `terms` is as in `FollowersStruck`."""

    why: str
    terms: tuple[int, int]


@event
class ReadsBegan(FeatureEvent):
    """So many election `timeouts` after an election, a master served consumers.

    It `lacks_older_records` if another voter has some. The winner `could_hand_over` if that voter has caught up meanwhile.
    """

    timeouts: float
    lacks_older_records: bool
    could_hand_over: bool


@event
class FailingVoterWatched(FeatureEvent):
    """The preferred voter took over from a working master in these `periods`, in seconds. It lost each vote, or `wins` and cannot commit.

    The watch was long enough for three attempts.
    """

    periods: tuple[tuple[float, float], ...]
    wins: bool
    timeout_s: float


@event
class PromotionAwaited(FeatureEvent):
    """A group had no master, and each winner needed `promotion_s` to serve. After `seconds` and so many `winners`, one had committed."""

    promotion_s: float
    shows_progress: bool
    winners: int
    seconds: float
    timeout_s: float


@event
class TransferAsked(FeatureEvent):
    """An operator asked a member to hand over to `target`. The leader had these `followers`, and a `running` transfer or none."""

    is_leader: bool
    target: str
    followers: tuple[str, ...]
    running: str | None
    has_begun: bool


@event
class FollowerDescribed(FeatureEvent):
    """A leader said whether a follower `answers`, and `declines` transfers. That one had been in its `state` for an election timeout."""

    state: str
    answers: bool
    declines: bool


@dataclass
class Committed:
    """Model: the one log of the Raft group. For each index, it has the entry that a member first applied there, and that member's term when
    it did."""

    entries: dict[int, tuple[object, int]] = field(default_factory=dict)

    def step(self, applied: EntriesApplied) -> bool:
        """Adds the applied entries to the log. Returns whether they agree with the entries that it has already."""
        numbered = enumerate(applied.entries, applied.last - len(applied.entries) + 1)
        differing = [index for index, entry in numbered if self.entries.setdefault(index, (entry, applied.term))[0] != entry]
        return not differing

    def missing_in(self, saved: RaftLogSaved) -> list[int]:
        """The indexes of the entries that were applied by the term of `saved`, and that this log lacks. Its snapshot is not checked."""
        log: dict[int, object] = dict(enumerate(saved.entries, saved.after + 1))
        return [at for at, (entry, since) in self.entries.items() if since <= saved.term and at > saved.after and log.get(at) != entry]


@clause(
    "P-RAFT-1",
    "Each Raft term has at most one leader.",
    source="ref:ha-semantics#P-RAFT-1",
    modes=ELECTED,
    mutants=("two_votes_in_one_term", "an_old_answer_counts_as_a_vote", "half_of_the_members_are_a_majority"),
)
def one_leader_per_term(history: History) -> Witnesses:
    leaders: dict[int, str] = {}
    for saved in history.all(RaftLogSaved):
        if saved.leading:
            yield saved, leaders.setdefault(saved.term, saved.member) == saved.member


@clause(
    "P-RAFT-2",
    "Before a Raft member sends its vote, it has saved its term and this vote durably, unless it has already saved a later term.",
    source="ref:ha-semantics#P-RAFT-6",
    upstream="DLedger does not fsync its vote (ref:ha#H26)",
    modes=ELECTED,
    mutants=("a_vote_is_not_saved",),
)
def votes_are_durable(history: History) -> Witnesses:
    for vote in history.all(VoteGiven):
        yield vote, vote.saved == (vote.term, vote.candidate) or vote.saved[0] > vote.term


@clause(
    "P-RAFT-3",
    "If two Raft logs have an entry with the same index and the same term, the two logs are equal up to that entry.",
    source="ref:ha-semantics#P-RAFT-3",
    modes=ELECTED,
    mutants=("entries_are_appended_to_any_log", "a_truncation_is_not_saved"),
)
def logs_match(history: History) -> Witnesses:
    """By induction, it is enough to compare each entry and the term before it."""
    known: dict[tuple[int, int], tuple[object, int]] = {}  # (index, term) → the entry, and the term of the entry before it
    for saved in history.all(RaftLogSaved):
        terms = (saved.snapshot_term, *(term for term, _ in saved.entries))
        pairs = enumerate(zip(saved.entries, terms, strict=False), saved.after + 1)
        differing = [index for index, pair in pairs if known.setdefault((index, pair[0][0]), pair) != pair]
        yield (saved, differing), not differing


@clause(
    "P-RAFT-4",
    "A Raft leader has every entry that was committed in its own term or in an earlier term. Exception: brokers in Raft mode may lose "
    "committed entries after faults that a broker group does not survive, such as power cuts at several brokers under ASYNC_FLUSH (the "
    "page `elections` lists the faults that a group survives).",
    source="ref:ha-semantics#P-RAFT-4",
    upstream="not after power cuts at several members (ref:ha#H28), nor after the loss of a disk",
    modes=ELECTED,
    mutants=(
        "a_vote_for_a_shorter_log",
        "a_wiped_member_has_no_floor",
        "a_wiped_member_asks_only_one_other",
        "two_changes_of_the_members_at_once",
    ),
)
def leaders_are_complete(history: History) -> Witnesses:
    committed = Committed()
    for one in history.of(EntriesApplied, RaftLogSaved, RaftCalmed):
        if isinstance(one, EntriesApplied):
            committed.step(one)
        elif isinstance(one, RaftCalmed):
            # The group is calm, so the leader's log must reach every index that a member has ever applied.
            yield one, one.last >= len(committed.entries)
        elif isinstance(one, RaftLogSaved) and one.leading:
            yield (one, missing := committed.missing_in(one)), not missing


@clause(
    "P-RAFT-5",
    "All members of a Raft group apply the same entry at each index, and their state machines are equal after that entry. Exception: "
    "brokers in Raft mode may apply two different entries at one index: if the group has lost the committed entry at that index, a new "
    "entry takes its place (P-RAFT-4).",
    source="ref:ha-semantics#P-RAFT-5",
    modes=ELECTED,
    mutants=("an_old_snapshot_is_installed",),
)
def state_machines_agree(history: History) -> Witnesses:
    committed = Committed()
    states = dict[int, bytes]()
    for applied in history.all(EntriesApplied):
        yield applied, committed.step(applied) and states.setdefault(applied.last, applied.state) == applied.state


@clause(
    "P-RAFT-6",
    "A Raft leader commits entries of earlier terms only together with an entry of its own term.",
    source="ref:ha-semantics#P-RAFT-7",
    upstream="DLedger commits old entries by count (ref:ha#H30)",
    modes=ELECTED,
    mutants=("an_earlier_term_is_committed_by_count",),
)
def only_the_own_term_commits(history: History) -> Witnesses:
    for raised in history.all(CommitRaised):
        yield raised, raised.entry_term == raised.term


@clause(
    "P-RAFT-7",
    f"Within {CALMS_S:g} election timeouts after the last fault has ended, a Raft group has a leader, and all members have applied the "
    "leader's log. The election timeout is the time without a sign of the leader after which the members elect a new leader. Exception: if "
    "a majority of the voters of a broker group has lost its disks, the group elects no leader until an operator confirms the possible "
    "loss with `trmq ha switch --force` (P-RAFT-15).",
    source="ref:ha-semantics#P-RAFT-9",
    kind="eventually",
    modes=ELECTED,
    mutants=("lost_entries_are_not_sent_again",),
)
def the_group_recovers(history: History) -> Witnesses:
    for calmed in history.all(RaftCalmed):
        yield calmed, calmed.seconds <= CALMS_S


@clause(
    "P-RAFT-8",
    "A Raft leader commits an entry only after a majority of the members has saved that entry durably. A member removes no entry of its "
    "current term from its log, unless it loses its disk. Exception: for brokers in Raft mode with ASYNC_FLUSH, a copy of an entry counts "
    "when it is written, even if it is not yet flushed to disk. So a power cut can remove that copy. Exception: a broker in Raft mode may "
    "remove entries from a damaged log, in order to copy them from the leader again.",
    source="ref:ha-semantics#P-RAFT-2, #P-RAFT-4",
    upstream="DLedger commits before any fsync (ref:ha#H28)",
    modes=ELECTED,
    mutants=("a_leader_counts_itself_twice", "a_late_message_truncates"),
)
def a_majority_has_saved_it(history: History) -> Witnesses:
    logs: list[RaftLogSaved] = []
    latest: dict[str, RaftLogSaved] = {}
    for one in history.of(RaftLogSaved, CommitRaised, NodeStopped):
        if isinstance(one, RaftLogSaved):
            # The member's previous log ended with an entry of its present term. The new log must still have that entry.
            if (before := latest.get(one.member)) and before.entries and before.entries[-1][0] == one.term:
                yield (before, one), has_entry(one, before.after + len(before.entries), one.term)
            logs.append(one)
            latest[one.member] = one
        elif isinstance(one, NodeStopped) and one.how == "disk":
            latest.pop(one.node, None)
        elif isinstance(one, CommitRaised):
            holders = {log.member for log in logs if has_entry(log, one.index, one.entry_term)}
            yield (one, holders), 2 * len(holders.intersection(one.members)) > len(one.members)


def has_entry(log: RaftLogSaved, index: int, term: int) -> bool:
    """Whether the log has an entry of `term` at `index`. An index within its snapshot counts, whatever the term."""
    return index <= log.after or (index <= log.after + len(log.entries) and log.entries[index - log.after - 1][0] == term)


@clause(
    "P-RAFT-9",
    "A Raft member votes for at most one candidate in each term. Exception: a candidate that loses its disk may forget that it voted for "
    "itself.",
    source="ref:ha-semantics#P-RAFT-1, #P-RAFT-6",
    upstream="DLedger does not fsync its vote (ref:ha#H26)",
    modes=ELECTED,
    mutants=("two_votes_in_one_term",),
)
def one_vote_per_term(history: History) -> Witnesses:
    votes: dict[tuple[str, int], str] = {}
    for one in history.of(VoteGiven, NodeStopped):
        if isinstance(one, VoteGiven):
            yield one, votes.setdefault((one.member, one.term), one.candidate) == one.candidate
        elif isinstance(one, NodeStopped) and one.how == "disk":
            # The exception of the clause: forget only the votes that this member gave to itself.
            votes = {(member, term): chosen for (member, term), chosen in votes.items() if not member == chosen == one.node}


@clause(
    "P-RAFT-10",
    "When a Raft leader checks whether it is still the leader, the check fails if a later term already had a leader when the check began. "
    "So a controller node that has been replaced as the leader decides no request of a broker or an operator. It answers with the error "
    "CONTROLLER_NOT_LEADER.",
    source="ref:ha-semantics#P-CTL-4",
    modes=ELECTED,
    mutants=("a_leader_confirms_itself",),
)
def the_deposed_are_not_confirmed(history: History) -> Witnesses:
    newest = 0  # the highest term that has had a leader
    newest_at_check = dict[tuple[int, int], int]()  # (term, heartbeat) → `newest` when that check began
    for one in history.of(RaftLogSaved, LeadChecked):
        if isinstance(one, RaftLogSaved) and one.leading:
            newest = max(newest, one.term)
        elif isinstance(one, LeadChecked) and one.confirmed:
            yield one, newest_at_check[one.term, one.beat] <= one.term
        elif isinstance(one, LeadChecked):
            newest_at_check[one.term, one.beat] = newest


@clause(
    "P-RAFT-11",
    f"A Raft group that had no fault and no lagging member gets a new leader within {REPLACED_S:g} election timeouts in each of these "
    "cases. First, a minority that includes the leader dies or is cut off. Second, the leader resigns or is unhealthy. Third, an "
    "operator has chosen another member as the leader, or another member is the preferred leader (preferredLeaderId), or another member "
    "still has old records that the leader lacks (its log starts at an earlier offset). By the end of that time, the old leader has "
    "stepped down. Exception: a member normally replaces a working leader if it is configured as the preferred leader, or if its log "
    "starts at an earlier offset than the leader's. It does not do so in the cases that P-RAFT-18 and P-RAFT-19 list.",
    source="ref:ha-semantics#P-RAFT-8, #P-RAFT-9",
    kind="eventually",
    modes=ELECTED,
    mutants=("a_leader_without_a_majority_stays",),
)
def the_leader_is_replaced(history: History) -> Witnesses:
    for replaced in history.all(LeaderReplaced):
        yield replaced, replaced.seconds <= REPLACED_S


@clause(
    "P-RAFT-12",
    "The leader of a Raft group keeps its role and its term while a minority of followers restarts, or is cut off and returns. This "
    "applies if, just before that event, no fault was active and no member was lagging. Exception: the leader may transfer leadership to "
    "a follower that has returned, if that follower is the preferred leader or has older records (its log starts at an earlier offset), "
    "or if the leader is unhealthy (P-RAFT-11).",
    source="ref:ha#7.4",
    modes=ELECTED,
    mutants=("a_campaign_needs_no_pre_vote",),
)
def followers_depose_no_leader(history: History) -> Witnesses:
    for struck in history.all(FollowersStruck):
        yield struck, struck.terms[0] == struck.terms[1]


# --- members that may lack records


@clause(
    "P-RAFT-13",
    "If a majority of a Raft group needs the vote of a member whose machine has rebooted, and which has not caught up since, the group "
    f"elects no leader for {ALL_VOTES_S:g} s, unless all members vote. The 30 s begin when a candidate first has the votes of such a "
    "majority. The reason is that an absent member may have records that the rebooted member has lost. Any majority elects a leader "
    f"within {REPLACED_S:g} election timeouts, counted from the end of that wait if the wait applies. Exception: even a majority elects "
    "no leader in the three cases of P-RAFT-15. The reason is that, in these cases, the member with the most up-to-date log may be one "
    "that is down or unreachable.",
    source="ref:ha#H28",
    upstream="DLedger does not wait after a reboot",
    modes=ELECTED,
    mutants=("a_rebooted_vote_counts_at_once",),
)
def rebooted_votes_wait_for_all(history: History) -> Witnesses:
    for one in history.all(VotesAwaited):
        needs_rebooted = 2 * (one.voters - one.rebooted) <= one.members
        wait_s = ALL_VOTES_S if needs_rebooted and one.voters < one.members else 0.0
        yield one, wait_s <= one.seconds <= wait_s + REPLACED_S * one.timeout_s


@clause(
    "P-RAFT-14",
    "The winner of an election trusts that the consumers' offsets still fit its log only if more than half of all voters have voted for "
    "it and have lost no records. A winner that trusts the offsets assumes that its own log has all committed records. A winner that "
    "does not trust them may move consumers back to earlier offsets, so that they skip no new message. A voter counts as having lost "
    "records after each unclean stop, truncation of a damaged log, or move to another address, until it has caught up with a master. The "
    "winner never trusts the offsets in the first election after a forced switch (an operator's change of the voters with `trmq ha "
    "switch --force`). In any other election, the winner does trust them if no voter has lost records.",
    source="ref:ha#H28",
    upstream="a new master always trusts the consumers' offsets",
    modes=ELECTED,
    mutants=("a_winner_trusts_any_voter",),
)
def winners_know_their_doubts(history: History) -> Witnesses:
    for one in history.all(WinnerJudged):
        if one.is_forced or 2 * (one.voters - one.doubtful) <= one.members:
            yield one, not one.trusts
        elif not one.doubtful:
            yield one, one.trusts


@clause(
    "P-RAFT-15",
    "A Raft group elects no leader while the member that has the best (most up-to-date) log of all members may be absent. That is so in "
    "three cases. First, a new group has not yet made contact with all its members and standbys (brokers that copy the log without a "
    "vote). Second, a voter that is needed for the majority has lost records, and has not yet made contact with all other members. "
    "Third, a majority of the voters of a broker group has restarted with empty data directories, and no operator has confirmed the "
    f"possible loss of messages with `trmq ha switch --force`. Within {REPLACED_S:g} election timeouts after such a case has ended, a "
    "member with the best log of all members is the leader.",
    source="ref:ha#7.4",
    kind="eventually",
    upstream="DLedger lets an empty member vote at once",
    modes=ELECTED,
    mutants=("a_survey_overlooks_an_empty_majority",),
)
def the_best_log_is_awaited(history: History) -> Witnesses:
    for one in history.all(ElectionHeldUp):
        yield one, not one.leaders and one.timeouts <= REPLACED_S and one.has_best_log


@clause(
    "P-RAFT-16",
    "If the leader of a Raft group dies, and one follower's log has older records than the logs of the other followers (it starts at an "
    "earlier offset), that follower becomes the next leader. Under any other leader, consumers would skip those older records. This "
    "applies if, just before the leader's death, no fault was active and no member was lagging. Exception: a follower whose log starts "
    "at an earlier offset than the other followers' logs need not become the next leader if its requests for votes do not reach a "
    "majority of the members.",
    source="ref:ha#H1",
    upstream="an election ignores where a log starts",
    modes=ELECTED,
    mutants=("older_records_do_not_count",),
)
def older_records_lead_first(history: History) -> Witnesses:
    for one in history.all(FirstLeaderChosen):
        yield one, one.winner == one.with_older_records


# --- the times of a failover


@clause(
    "P-RAFT-17",
    "In most failovers, a Raft group has a new leader within half an election timeout if the old leader resigns or its process dies. If "
    "the old leader goes silent without closing its connections, most failovers take at most two election timeouts. The election timeout "
    "is the time without a sign of the leader after which the members elect a new leader. These times apply if the group's disks are "
    "fast, and if, just before the failover, no fault was active and no member was lagging.",
    source="ref:ha#7.4",
    kind="eventually",
    upstream="not compared",
    modes=ELECTED,
    mutants=("a_closed_connection_is_ignored",),
)
def failovers_are_quick(history: History) -> Witnesses:
    for one in history.all(FailoversTimed):
        yield one, median(one.timeouts) <= (2.0 if one.how == "falls silent" else 0.5)


@clause(
    "P-RAFT-18",
    "If the target of a leadership transfer does not take over, the leader gives up the transfer after one election timeout, and appends "
    "nothing to its log during that time. A leader also begins transfers without an operator's request, for example to the preferred "
    f"member (preferredLeaderId). After a failed transfer, it waits {TRANSFER_PAUSE} election timeouts before the next such automatic "
    "transfer. It begins no automatic transfer to the preferred member if that member is far behind, or lacks older records that the "
    "leader has (the member's log starts at a later offset). Exception: the leader gives up a leadership transfer before one election "
    "timeout has passed if the connection to its target closes, or the target is removed from the group.",
    source="ref:ha#7.4",
    upstream="not compared",
    modes=ELECTED,
    mutants=("a_failed_transfer_is_repeated_at_once",),
)
def transfers_stop_appends_briefly(history: History) -> Witnesses:
    for one in history.all(AppendsStopped):
        yield one, bool(one.periods) == one.is_suitable
        yield from ((one, abs(end - begin - 1) <= HEARTBEAT) for begin, end in one.periods)
        yield from ((one, later[0] - former[1] >= TRANSFER_PAUSE - ROUNDING) for former, later in pairwise(one.periods))


@clause(
    "P-RAFT-19",
    "A Raft leader keeps its role and its term if its network traffic to the followers is interrupted for half an election timeout, or "
    "if the target of a leadership transfer cannot take over. A follower that has older records (its log starts at an earlier offset "
    "than the leader's) normally replaces the leader, so that consumers can read those records. It does not in two cases: an operator "
    "has chosen this leader, as with `trmq ha transfer`, or the leader's own retention has deleted those records since its election. If "
    "an earlier leader had asked a member to take over, and that request arrives late, the current leader also stays.",
    source="ref:ha#7.4",
    upstream="not compared",
    modes=ELECTED,
    mutants=("a_member_that_is_behind_takes_over",),
)
def a_sound_leader_stays(history: History) -> Witnesses:
    for one in history.all(LeaderKept):
        yield one, one.terms[0] == one.terms[1]


# --- a broker that has won the vote


@clause(
    "P-RAFT-20",
    "In Raft mode, the winner of an election serves no consumer while another voter, which has older records (its log starts at an "
    "earlier offset), catches up in order to become the master. Under the winner, consumers would skip those older records. The winner "
    f"waits for that voter for {INTERIM_TIMEOUTS} election timeouts. If that voter has not caught up by then, the winner serves consumers "
    f"at the latest {INTERIM_TIMEOUTS + 1} election timeouts after the election. If no other voter has older records, the winner serves "
    "consumers within one election timeout. Exception: in three cases, the winner of an election serves consumers without waiting for a "
    "voter whose log starts at an earlier offset to take over: the winner got its role by a leadership transfer, that voter does not "
    "answer, or that voter's log ends before the winner's log begins. Consumers may then skip the old records that the winner lacks.",
    source="ref:ha#H1",
    upstream="an election ignores where a log starts",
    modes=("vote",),
    mutants=("an_interim_master_serves_reads",),
)
def interim_masters_serve_no_reads(history: History) -> Witnesses:
    for one in history.all(ReadsBegan):
        if one.lacks_older_records:
            yield one, not one.could_hand_over and INTERIM_TIMEOUTS - ROUNDING <= one.timeouts <= INTERIM_TIMEOUTS + 1
        else:
            yield one, one.timeouts <= (INTERIM_TIMEOUTS if one.could_hand_over else 1)


@clause(
    "P-RAFT-21",
    "In Raft mode, if a voter becomes the master and cannot commit records of its log (get them confirmed by a majority), it steps down "
    f"within {QUORUM_S:g} s after its election, or within {QUORUM_S:g} election timeouts if that is longer. After that, or after it has "
    f"lost the election of a leadership transfer, this voter replaces no working master for {DECLINES_S:g} s, even if it is the preferred "
    "master. That waiting time doubles each time this voter fails in one of these two ways, up to one hour, and returns to 10 s once the "
    "voter commits as the master. Exception: the winner of an election that has not committed a record yet does not step down while its "
    "promotion (its work before it can serve as the master) still advances (P-RAFT-22). Exception: a new master that commits no record "
    "normally steps down after 5 s. If a voter has stepped down for that reason, and wins again within 10 minutes without a leadership "
    "transfer, it gets twice as much time as before, up to 16 times the usual limit.",
    source="ref:ha#7.4",
    kind="eventually",
    upstream="not compared",
    modes=("vote",),
    mutants=("a_failed_voter_takes_over_again",),
)
def failing_voters_give_way(history: History) -> Witnesses:
    for one in history.all(FailingVoterWatched):
        limit_s = QUORUM_S * max(1.0, one.timeout_s) + 2 * HEARTBEAT * one.timeout_s
        yield one, len(one.periods) > 1
        yield from ((one, end - begin <= limit_s) for begin, end in one.periods if one.wins)
        for failures, (former, later) in enumerate(pairwise(one.periods)):
            yield one, later[0] - former[1] >= DECLINES_S * 2**failures - ROUNDING


@clause(
    "P-RAFT-22",
    "In Raft mode, the winner of an election remains the Raft leader while its promotion to master (its work before it can serve as the "
    f"master) makes progress, or if the promotion takes less than {QUORUM_S:g} s. The broker group then commits a record within the time "
    f"of that promotion plus {REPLACED_S:g} election timeouts. Both promises also apply to an election that follows after a master has "
    "given up its role. A winner whose promotion stalls for longer may step down, and another election follows. Even if the promotion of "
    f"every winner stalls for up to 12 s, the group commits a record within {SLOW_PROMOTIONS_S:g} s after it lost its master.",
    source="ref:ha#7.4",
    kind="eventually",
    upstream="not compared",
    modes=("vote",),
    mutants=("a_slow_winner_gets_no_more_time",),
)
def slow_winners_get_time(history: History) -> Witnesses:
    for one in history.all(PromotionAwaited):
        if one.shows_progress or one.promotion_s < QUORUM_S:
            yield one, one.winners == 1 and one.seconds <= one.promotion_s + REPLACED_S * one.timeout_s
        else:
            yield one, one.seconds <= SLOW_PROMOTIONS_S


# --- what an operator is told


@clause(
    "P-RAFT-23",
    "A leadership transfer that an operator requests, as with `trmq ha transfer`, begins if and only if the request goes to the leader, "
    "the target is a follower, and no transfer to another member is running. The transfer ends when its target is lost or is removed "
    "from the group. The leader can report which followers have answered within the last election timeout, and which followers decline "
    "to become the leader. Neither fact prevents a requested transfer from beginning. Exception: a master in Raft mode refuses a second "
    "request for a leadership transfer while it still carries out the first request, even if both name the same voter.",
    source="ref:ha#7.4",
    upstream="not compared",
    modes=ELECTED,
    mutants=("two_transfers_run_at_once",),
)
def operators_get_true_answers(history: History) -> Witnesses:
    for asked in history.all(TransferAsked):
        yield asked, asked.has_begun == (asked.is_leader and asked.target in asked.followers and asked.running in (None, asked.target))
    for one in history.all(FollowerDescribed):
        yield one, one.answers == (one.state not in ("silent", "dead")) and one.declines == (one.state in ("unfit", "declining"))
