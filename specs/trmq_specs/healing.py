"""# Healing: from the log to the consumer

A message that the log has kept must also reach its consumers (ref:articles#consuming). A broker can hide it in two ways. It can move a
consumer past it: Java's push consumer then drops what it has fetched, and commits the new offset (ref:client#4). Or it can delete a log
file that the group still needs.

A group must also regain its copies without an operator, and must say what it cannot mend. P-LCK-4 covers the locks of orderly consumers.

A master that lives can still serve badly. It has a *grey fault* if it reaches no name server, has no free descriptor, or has a slow disk.

**Not promised**:

- That the role moves if only some clients cannot reach the master, or if the master lacks CPU time.
- That no message comes twice. A broker that doubts an offset moves the consumer back.
- A message that the master's retention has deleted.
- That a consumer without a trail is moved back, if it stays away for over fileReservedTime after the group has lost records.
- That a broadcasting consumer without a trail is moved back by a master that cannot know of the loss, such as a wiped one without a slave.
"""

from __future__ import annotations

from itertools import pairwise

from .clause import ELECTED, MODES, PAIRS, Witnesses, clause
from .elections import FAULTS, HEALS_S, is_listed
from .history import History, MasterBegan, MessageHandled, QueueListed, SendAcknowledged, TopicDrained
from .history.event import FeatureEvent, event

GROUPS = (*PAIRS, *ELECTED)
"""The deployments whose broker groups have slaves."""
EVERYWHERE = (*MODES, *ELECTED)
SAVED_S = 6.0
"""Within this time a slave saves a commit that it owes to its master."""
RELIEVED_S = 10.0
"""Within this time a master with a grey fault has given its role to a slave."""
QUICK_S = 0.1
"""A send that takes at most this long was not slowed by a fault."""
FIRST_PAUSE_S = 15.0
"""The first pause between two changes of the master, if a grey fault follows the role."""


@event
class ConsumerMoved(FeatureEvent):
    """A pull at the offset `asked` got PULL_OFFSET_MOVED, with the new offset `to`.

    The consumer has handled all messages below `finished`. The broker's queue begins at `first`.
    """

    at: float
    asked: int
    to: int
    finished: int
    first: int


@event
class LogSpans(FeatureEvent):
    """The start and the end of a running broker's log. Of the events of one moment, those of masters come first."""

    at: float
    node: str
    is_master: bool
    start: int
    end: int


@event
class ReplicaReturned(FeatureEvent):
    """A broker began to run as a slave. No fault, no send and no operator follows."""

    at: float
    node: str


@event
class SlaveTookCommit(FeatureEvent):
    """While its master was down, a slave accepted a consumer group's last commit. The slave then ran for `ran_s`."""

    offset: int
    ran_s: float


@event
class MasterShowedOffset(FeatureEvent):
    """The consumer group's offset at the master, after the slave of `SlaveTookCommit` has joined that master."""

    offset: int | None


@event
class TimersCounted(FeatureEvent):
    """All timers are due. `stored` has the log offset of each one's first record."""

    stored: tuple[tuple[str, int], ...]
    delivered: frozenset[str]


@event
class DeletionReported(FeatureEvent):
    """A broker's status names this part of the log as deleted."""

    node: str
    start: int
    end: int


@event
class StatusChecked(FeatureEvent):
    """The problems that `trmq ha status --check` found while these name servers (by address) and groups (by name) were down."""

    down: tuple[str, ...]
    problems: tuple[str, ...]


@event
class GreyFault(FeatureEvent):
    """A broker group of three had a grey fault in this period, and no other fault.

    `of` says who had it: "master", "all" brokers, or "role" if the fault follows the master's role. "load" stands for overload.
    """

    of: str
    began: float
    ended: float


@event
class SendTimed(FeatureEvent):
    """A new client asked for the route and sent one message. `took_s` is infinite unless it got SEND_OK."""

    began: float
    took_s: float


@event
class ReasonSought(FeatureEvent):
    """The problems that `trmq ha status` found during a grey fault. `cause` is the word for that fault."""

    cause: str
    problems: tuple[str, ...]


class GroupLog:
    """Model: the group has one log, and only a master moves its ends."""

    def __init__(self) -> None:
        self.start = self.end = 0

    def step(self, seen: LogSpans) -> None:
        if seen.is_master:
            self.start = max(self.start, seen.start)
            self.end = seen.end


# --- consumers


@clause(
    "P-HEAL-1",
    "Without a reset, a broker never moves a push consumer past a message that its queue has and the consumer has not handled.",
    source="ref:client#4",
    upstream="a pull beyond the end is moved to the end, whatever the consumer has handled",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
    mutants=("a_new_master_moves_consumers_to_its_epoch",),
)
def a_move_skips_nothing(history: History) -> Witnesses:
    for moved in history.all(ConsumerMoved):
        yield moved, moved.to <= max(moved.finished, moved.first)


@clause(
    "P-HEAL-2",
    "A consumer group eventually gets each acknowledged message that a broker still has. This also holds after power cuts that lost other"
    " messages, whose offsets were then used again.",
    source="ref:articles#consuming",
    upstream="a consumer that has read the lost messages skips those that get their offsets",
    kind="eventually",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
    mutants=("only_the_first_master_knows_of_a_loss", "a_new_master_moves_consumers_to_its_epoch"),
)
def what_is_kept_is_consumed(history: History) -> Witnesses:
    handled = {(one.consumer_group, one.id) for one in history.all(MessageHandled)}
    kept = [ack for ack in history.all(SendAcknowledged) if any(is_listed(ack, queue) for queue in history.all(QueueListed))]
    for drained in history.all(TopicDrained):
        for ack in kept:
            yield (drained.consumer_group, ack), (drained.consumer_group, ack.id) in handled


@clause(
    "P-HEAL-3",
    f"A commit that a slave took while its master was down reaches the master, even if the slave restarts {SAVED_S:g} s or more after it.",
    source="ref:client#4.2",
    upstream="a slave overwrites its offsets with those of the returning master",
    kind="eventually",
    modes=PAIRS,
    faults=("close", "kill"),
    visible="client",
    mutants=("a_slave_forgets_what_it_owes",),
)
def owed_commits_arrive(history: History) -> Witnesses:
    owed: SlaveTookCommit | None = None
    for one in history.of(SlaveTookCommit, MasterShowedOffset):
        if isinstance(one, SlaveTookCommit):
            owed = one
        elif isinstance(one, MasterShowedOffset) and owed is not None and owed.ran_s >= SAVED_S:
            yield (owed, one), one.offset == owed.offset


# --- the log's beginning


@clause(
    "P-HEAL-4",
    "A slave deletes only what a master has deleted, even if its own disk is nearly full.",
    source="ref:store#8",
    upstream="each broker deletes by its own disk, and can then be elected",
    modes=GROUPS,
    faults=("disk-full",),
    mutants=("a_slave_deletes_by_its_own_disk",),
)
def the_master_decides_the_beginning(history: History) -> Witnesses:
    log = GroupLog()
    for seen in history.all(LogSpans):
        log.step(seen)
        if not seen.is_master:
            yield seen, seen.start <= log.start


@clause(
    "P-HEAL-5",
    "A timer is delivered although a nearly full disk made the master delete the file of its record, however few files the log has.",
    source="ref:store#8",
    upstream="forced deletion does not wait for timers",
    kind="eventually",
    modes=EVERYWHERE,
    faults=("disk-full",),
    mutants=("a_file_goes_with_its_timers",),
)
def timers_outlive_their_file(history: History) -> Witnesses:
    start = max((seen.start for seen in history.all(LogSpans) if seen.is_master), default=0)
    for counted in history.all(TimersCounted):
        yield from ((id, id in counted.delivered) for id, log_offset in counted.stored if log_offset < start)


@clause(
    "P-HEAL-6",
    "A master that deletes unexpired messages names that part of the log in its status.",
    source="ref:store#8",
    upstream="only its log file names the deleted files",
    modes=EVERYWHERE,
    faults=("disk-full",),
    mutants=("a_forced_deletion_is_silent",),
)
def deletions_are_reported(history: History) -> Witnesses:
    """Takes each deletion for one of unexpired messages. So the history must be shorter than `fileReservedTime`."""
    starts: dict[str, int] = {}
    for seen in history.all(LogSpans):
        if seen.is_master and seen.start > starts.get(seen.node, seen.start):
            yield seen, DeletionReported(seen.node, starts[seen.node], seen.start) in history.all(DeletionReported)
        starts[seen.node] = seen.start


# --- servers that were away


@clause(
    "P-HEAL-7",
    f"A replica with a short log to copy has its master's log within {HEALS_S:g} s, without an operator. That includes a broker of an"
    " electing group that outlived retention, and a former master that came back empty and took fewer messages than its successor has.",
    source="ref:ha#3",
    upstream="an operator must empty the replica's store",
    kind="eventually",
    modes=GROUPS,
    faults=("kill", "disk"),
    mutants=("an_outlived_log_waits_for_the_operator", "an_emptied_master_waits_for_the_operator"),
)
def a_replica_returns(history: History) -> Witnesses:
    for returned in history.all(ReplicaReturned):
        log = GroupLog()
        is_copy = False
        for seen in history.all(LogSpans):
            log.step(seen)
            if seen.node == returned.node and returned.at <= seen.at <= returned.at + HEALS_S:
                is_copy |= (seen.start, seen.end) == (log.start, log.end)
        yield returned, is_copy


@clause(
    "P-HEAL-8",
    "`trmq ha status --check` names each name server that is down, and each group that lost all its brokers while a name server ran.",
    source="ref:client#1",
    upstream="a tool asks one name server, which lists only running brokers",
    modes=EVERYWHERE,
    faults=("kill",),
    visible="client",
    mutants=("the_status_ignores_dead_name_servers",),
)
def the_status_names_the_dead(history: History) -> Witnesses:
    for checked in history.all(StatusChecked):
        for name in checked.down:
            yield (name, checked), any(name in problem for problem in checked.problems)


# --- a sick master


def _moves(history: History, fault: GreyFault, after_s: float = 0.0) -> list[float]:
    """The times at which a master began to serve during the fault, or up to `after_s` after its end."""
    return [one.at for one in history.all(MasterBegan) if fault.began < one.at <= fault.ended + after_s]


@clause(
    "P-HEAL-9",
    f"A master with a grey fault gives way to one of two sound slaves. After {RELIEVED_S:g} s, the fault fails or slows no send.",
    source="ref:ha#5.4",
    upstream="a master keeps its role while it sends heartbeats",
    kind="eventually",
    modes=ELECTED,
    mutants=("a_master_never_doubts_itself", "a_slow_former_master_stays_in_the_set"),
)
def a_sick_master_gives_way(history: History) -> Witnesses:
    for fault in (one for one in history.all(GreyFault) if one.of == "master"):
        yield fault, len(_moves(history, fault)) == 1
        for send in history.all(SendTimed):
            if fault.began + RELIEVED_S <= send.began < fault.ended:
                yield send, send.took_s <= QUICK_S


@clause(
    "P-HEAL-10",
    "A grey fault that all brokers have moves no role, not even at its end. Neither does a disk that the master's readers keep busy.",
    source="ref:ha#5.4",
    modes=ELECTED,
    mutants=("any_slave_is_better", "a_busy_disk_counts_as_slow"),
)
def a_fault_of_all_moves_nothing(history: History) -> Witnesses:
    for fault in history.all(GreyFault):
        if fault.of in ("all", "load"):
            yield fault, not _moves(history, fault, RELIEVED_S)


@clause(
    "P-HEAL-11",
    f"If a grey fault follows the role, the pause between two moves begins at about {FIRST_PAUSE_S:g} s, and doubles to 2 minutes or more."
    " For a disk that hangs, it does not grow.",
    source="ref:ha#5.4",
    upstream="the role does not move",
    modes=ELECTED,
    mutants=("the_back_off_stays_with_the_former_master",),
)
def useless_moves_become_rare(history: History) -> Witnesses:
    """A pause begins with the decision to move the role, up to two seconds before the next master serves."""
    for fault in (one for one in history.all(GreyFault) if one.of == "role"):
        for number, (earlier, later) in enumerate(pairwise(_moves(history, fault))):
            yield (earlier, later), later - earlier + 2 >= min(FIRST_PAUSE_S * 2**number, 120)


@clause(
    "P-HEAL-12",
    "`trmq ha status` names the cause of a master's grey fault, also in a manual group. It names a proxy that cannot reach a master.",
    source="ref:client#1",
    upstream="no tool knows of these faults",
    modes=GROUPS,
    visible="client",
    mutants=("the_status_ignores_fitness",),
)
def the_status_names_the_cause(history: History) -> Witnesses:
    for sought in history.all(ReasonSought):
        yield sought, any(sought.cause in problem for problem in sought.problems)
