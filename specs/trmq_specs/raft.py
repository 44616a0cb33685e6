"""# Raft: one leader and one log

Both automatic modes rest on Raft (ref:articles#deployment-modes). The nodes of a controller keep their state in a Raft log. Brokers that
vote use the same election, with the commit log as Raft's log: P-EL-1 to P-EL-6 judge them.

These clauses hold while messages are lost, repeated and late, members crash before or after a write, and the members change one at a time.
They also hold while one member at a time loses its disk. A group is *calm* if no fault is in force, and all members have applied the
leader's log.

**Not promised**:

- A leader without a majority, or a first leader without all members.
- Anything about a member that returns with an old copy of its disk, or that lies.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from .clause import ELECTED, Witnesses, clause
from .history import CommitRaised, EntriesApplied, History, NodeStopped, RaftCalmed, RaftLogSaved, VoteGiven
from .history.event import FeatureEvent, event

CALMS_S = 60.0
REPLACED_S = 10.0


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


@dataclass
class Committed:
    """Model: the one log of the group. Each index has the entry that was first applied there, and the term of that moment."""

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
    "A term has at most one leader.",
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
    "A member's term and vote are durable before it sends the vote, unless a later term is durable by then.",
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
    "If two logs have an entry with the same index and term, they are equal up to that entry.",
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
    "A leader has every entry that was committed in its term or an earlier one.",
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
    "All members apply the same entry at each index, and their state machines are equal after it.",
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
    "A leader commits entries of earlier terms only together with an entry of its own term.",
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
    f"Within {CALMS_S:g} election timeouts after the last fault has ended, the group has a leader, and all members have applied its log.",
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
    "A leader commits an entry only after a majority of the members has made it durable. While a member keeps its disk, it drops no entry"
    " of its present term.",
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
    "A member votes for one candidate in a term. Exception: a candidate that loses its disk may forget its vote for itself.",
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
    "A leader's check of its role fails if a later term had a leader when the check began. So a deposed controller answers nothing.",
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
    f"A calm group replaces its leader within {REPLACED_S:g} election timeouts: if a minority with the leader dies or is cut off, if the"
    " leader resigns or is unfit, and for a member that is named, is preferred or has older records. The old leader has stepped down.",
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
    "The leader of a calm group keeps its role and its term while a minority of followers restarts, or is cut off and returns.",
    source="ref:ha#7.4",
    modes=ELECTED,
    mutants=("a_campaign_needs_no_pre_vote",),
)
def followers_depose_no_leader(history: History) -> Witnesses:
    for struck in history.all(FollowersStruck):
        yield struck, struck.terms[0] == struck.terms[1]
