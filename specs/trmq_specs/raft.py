"""# Raft: one leader and one log

Both automatic modes rest on Raft (ref:articles#deployment-modes). The nodes of a controller keep their state in a Raft log. Brokers that
vote use the same election, with the commit log as Raft's log: P-EL-1 to P-EL-6 judge them.

These clauses hold while messages are lost, repeated and late, members crash before or after a write, and the members change one at a time.
They also hold while one member at a time loses its disk.

**Not promised**:

- A leader without a majority, or a first leader without all members.
- Anything about a member that returns with an old copy of its disk, or that lies.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from .clause import ELECTED, Witnesses, clause
from .history import CommitRaised, EntriesApplied, History, RaftCalmed, RaftLogSaved, VoteGiven

CALMS_S = 60.0


@dataclass
class Committed:
    """Model: the one log of the group. Each index has the entry that was first applied there, and the term of that moment."""

    entries: dict[int, tuple[object, int]] = field(default_factory=dict)

    def step(self, applied: EntriesApplied) -> bool:
        """Returns whether the entries agree with the log."""
        numbered = enumerate(applied.entries, applied.last - len(applied.entries) + 1)
        differing = [index for index, entry in numbered if self.entries.setdefault(index, (entry, applied.term))[0] != entry]
        return not differing

    def missing_in(self, saved: RaftLogSaved) -> list[int]:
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
    known: dict[tuple[int, int], tuple[object, int]] = {}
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
        "a_late_message_truncates",
        "two_changes_of_the_members_at_once",
    ),
)
def leaders_are_complete(history: History) -> Witnesses:
    committed = Committed()
    for event in history.of(EntriesApplied, RaftLogSaved, RaftCalmed):
        if isinstance(event, EntriesApplied):
            committed.step(event)
        elif isinstance(event, RaftCalmed):
            yield event, event.last >= len(committed.entries)
        elif isinstance(event, RaftLogSaved) and event.leading:
            yield (event, missing := committed.missing_in(event)), not missing


@clause(
    "P-RAFT-5",
    "All members apply the same entry at each index, and their state machines are equal after it.",
    source="ref:ha-semantics#P-RAFT-5",
    modes=ELECTED,
    mutants=("an_old_snapshot_is_installed",),
)
def state_machines_agree(history: History) -> Witnesses:
    committed, states = Committed(), dict[int, bytes]()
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
