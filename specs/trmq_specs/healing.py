"""# Healing: from the log to the consumer

A message that is still in the commit log must also reach its consumers (ref:articles#consuming). A broker can keep a message from its
consumers in two ways. First, the broker can *move* a consumer past the message, which means that it tells the consumer to continue at
another offset. Java's push consumer then drops the messages that it has fetched, and commits the new offset (ref:client#4). Second, the
broker can delete a log file that the consumer group still needs.

A broker group must also restore its replicas without an operator, and must report what it cannot repair. P-LCK-4 covers the locks of
orderly consumers.

A master can run and still serve its clients badly. Such an unhealthy master has a *grey fault*: it reaches no name server, has no free file
descriptor, or has a slow disk.

**Not promised**:

- A master may keep its role if only some clients cannot reach it, or if it lacks CPU time.
- A message may be delivered twice. If a broker is not sure that a consumer's offset belongs to its current log, it moves the consumer back
  to an earlier offset.
- A consumer may never get a message that the master's retention has deleted.
- A master that cannot know that records were lost may fail to move a broadcasting consumer back to an earlier offset, if that consumer
  sends no trail (a sample of the messages that it has read). An example is a master that has no slave, and whose disk was erased
  together with its name servers' disks.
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
    """Model: the broker group has one commit log, and only a master changes where that log starts and ends."""

    def __init__(self) -> None:
        self.start = self.end = 0

    def step(self, seen: LogSpans) -> None:
        if seen.is_master:
            self.start = max(self.start, seen.start)
            self.end = seen.end


# --- consumers


@clause(
    "P-HEAL-1",
    "A broker never moves a push consumer's offset past a message that is still in the queue and that the consumer has not handled. To "
    "move an offset means to tell the consumer to continue at another offset. Only a reset of the offset, as by an operator's `trmq group "
    "reset`, may move a consumer past such a message.",
    source="ref:client#4",
    upstream="a consumer that pulls beyond the queue's end is moved to that end, whatever it has handled",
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
    "A consumer group eventually gets each acknowledged message that a broker still has. This is also true if a power cut has destroyed "
    "other messages, and the broker has given their offsets to new messages.",
    source="ref:articles#consuming",
    upstream="a consumer that has read the lost messages skips the new messages that get the same offsets",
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
    "If a consumer commits an offset at a slave while the master is down, that offset later reaches the master. This is true even if the "
    f"slave restarts {SAVED_S:g} s or more after the commit. Exception: the master keeps its own offset for a queue if that offset is "
    "higher than the offset that was committed at the slave.",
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
    "A slave deletes only those old parts of the commit log that a master has already deleted, even if the slave's own disk is nearly "
    "full. Exception: in a broker group with elections, a broker deletes one commit log file by itself if it has had no master, and less "
    "than 16 KiB of free disk space, for 60 s. The broker needs that space to take part in an election. Exception: a slave deletes its "
    "whole log if it must copy its master's log again (P-HA-13, P-EL-13, P-EL-20).",
    source="ref:store#8",
    upstream="each broker deletes files according to its own disk usage, and can then be elected",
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
    "A scheduled message is delivered even if a nearly full disk made the master delete the log file in which the message was stored. "
    "This is true however few files the commit log has.",
    source="ref:store#8",
    upstream="the deletion of files on a nearly full disk does not wait for scheduled messages",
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
    "If a master deletes messages that have not expired, its status (`trmq ha status`) shows which part of the commit log it has deleted. "
    "The status also shows a deletion of expired messages that a consumer group had not read. It describes only the latest deletion of "
    "either kind, and the master forgets that deletion when it restarts.",
    source="ref:store#8",
    upstream="only the broker's log output names the deleted files",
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
    f"A slave that starts again after an absence, and has only a short log to copy, has the same log as its master within {HEALS_S:g} s, "
    "without an operator. This includes a broker of a group with elections that was away for longer than the retention time. It also "
    "includes a broker that restarted as the master with an empty data directory, accepted some messages, and was then made a slave, if "
    "its log has fewer messages than the new master's log. That broker replaces its whole log, with these messages, by a copy of the new "
    "master's log. Exception: a slave waits for an operator to run `trmq store resync` if its log may have the only copy of some "
    "messages, in the cases that P-HA-12, P-HA-13 and P-EL-20 describe.",
    source="ref:ha#3",
    upstream="an operator must empty the replica's data directory",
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
    "`trmq ha status --check` reports each name server that is down. It also reports each broker group whose brokers have all gone down "
    "while a name server was running. Exception: `trmq ha status --check` does not report a broker group that an operator has removed from "
    "the name servers with `trmq ha retire`. Exception: Apache's name servers forget a broker group that is down, so `trmq ha status "
    "--check` may not report that group.",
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
    "In a broker group with elections, an unhealthy master that has two healthy slaves transfers leadership to one of these slaves. "
    f"Unhealthy means that the master reaches no name server, has no free file descriptor, or has a slow disk. From {RELIEVED_S:g} s after "
    "the beginning of that fault, no send fails or is slow because of it. Exception: an unhealthy master keeps its role for longer if the "
    "broker group has recently changed its master for the same reason (P-HEAL-11).",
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
    "If all brokers of a broker group are unhealthy for the same reason, such as a slow disk, the master does not change, not even when "
    "that fault ends. The master also does not change if its disk is slow only because its readers keep the disk busy. Exception: an "
    "unhealthy master may transfer leadership to a slave that has the same problem, if that slave is clearly better: its disk is at least "
    "three times as fast, its nearly full disk has more room, or it reaches more name servers.",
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
    "If each broker becomes unhealthy (for example, its disk becomes slow) as soon as it is the master, the broker group changes its "
    "master less and less often. The group keeps a minimum interval between two changes, during which the master goes on serving. This "
    f"interval begins at about {FIRST_PAUSE_S:g} s, and doubles until it is 2 minutes or more. It is counted from the decision to change "
    "the master, and the new master takes over up to 2 s after that decision. So a master's time in its role may be up to 2 s shorter "
    "than the interval. If the disk hangs (it does not answer at all, instead of slowly), the interval does not grow, so the master may "
    f"change every {FIRST_PAUSE_S:g} s while that lasts. Exception: a master transfers leadership without waiting for the minimum interval "
    "between two changes of the master, if it is unhealthy for a reason that caused none of the earlier changes.",
    source="ref:ha#5.4",
    upstream="the master does not change",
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
    "`trmq ha status` reports why a master is unhealthy (for example, it has a slow disk), also in a broker group without elections. The "
    "command also reports a proxy that cannot reach a master.",
    source="ref:client#1",
    upstream="no tool reports an unhealthy master, or a proxy that cannot reach a master",
    modes=GROUPS,
    visible="client",
    mutants=("the_status_ignores_fitness",),
)
def the_status_names_the_cause(history: History) -> Witnesses:
    for sought in history.all(ReasonSought):
        yield sought, any(sought.cause in problem for problem in sought.problems)
