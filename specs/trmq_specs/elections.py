"""# Elections: a new master without an operator

A broker group may switch its master automatically (ref:articles#deployment-modes). In *controller mode*, a controller chooses the master
(`enableControllerMode`). In *Raft mode*, the brokers vote (`enableDLegerCommitLog`); the details below each clause call this mode "vote".
Each election begins an *epoch*: the part of the commit log that one master writes. A record is *committed* when every broker that can be
elected next has it. A send that waits for replication, as sends do by default, gets a *success code* (an answer such as SEND_OK, which says
that the message is stored) only for a committed record. Consumers read only committed records.

A broker group is *whole* when no fault is active and all its brokers have caught up with one master. Many clauses apply only if the group
*survives* its faults, which means that the faults are of a kind and number that lose no committed record. The table shows which faults the
group survives between two moments at which it is whole:

| Fault | Controller mode | Raft mode |
| --- | --- | --- |
| clean stop, kill, pause, network cut, connection reset, clock jump, full disk, leadership transfer | any number | any number |
| power cut under SYNC_FLUSH | any number | any number |
| power cut under ASYNC_FLUSH | one, and no other fault | one, and no other fault |
| lost disk | one, and no other fault | one, with any faults of the first two rows |
| damaged files (see the page `damage`) | the files of one broker, with any faults of the first two rows | the same as in controller mode |

The controller's nodes and the name servers may also have power cuts, and the faults in the first row of the table above. In Raft mode with
ASYNC_FLUSH, a machine must take at least 5 s to restart after a power cut, so that the other brokers have elected a master by then. A fault
may last longer than the retention time. The affected broker then copies the master's log again.

**Not promised**:

- Even a record that was acknowledged or read may be lost, if faults follow that the broker group does not survive (P-EL-R2). The table on
  this page lists the faults that a group survives.
- A record or a change of metadata from before a forced switch may be lost. In a *forced switch* (`trmq ha switch --force`), an operator
  makes other brokers the voters without the help of a master. A forced switch counts as a fault that the group does not survive. The page
  `sites` says what is promised after a forced switch.
- The clauses of this page promise nothing about records under `allAckInSyncStateSet=false` or `enableElectUncleanMaster=true`, or about a
  send with `WAIT=false`, with which the producer asks the master not to wait.
- A broker need not have a message, and a consumer need not get it, after retention has deleted that message.
- In controller mode, a broker group may have no master while every member of its SyncStateSet (the master and the slaves that are in sync
  with it) is down, or after all members have lost their disks. Under Apache's controller, a new master is the only member of the set until
  a slave has caught up. So if that new master fails first, even before it has begun to serve, the group has no master until that broker is
  back.
- While a master runs with a full disk, its broker group may fail to elect a new master.
- After a majority of the voters has lost its disks, the broker group may have no master until an operator confirms the possible loss of
  messages with `trmq ha switch --force` (P-SITE-5).
- A message may be stored even though its send got no success code, such as SEND_OK (P-EL-R1).
- If the master is an Apache broker, a change of a topic, a consumer group or an offset may be lost, and that master may not know of earlier
  changes.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations

from .clause import ELECTED, STOPS, Witnesses, clause, once_per_history, reachable
from .history import (
    EntryChanged,
    EntryRead,
    EpochsSeen,
    FaultBegan,
    FaultsHealed,
    GroupFormed,
    GroupWhole,
    History,
    MasterBegan,
    MessageHandled,
    NodeStopped,
    QueueListed,
    RecordRead,
    SendAcknowledged,
    SyncStateSetChanged,
    TopicDrained,
)
from .history.event import FeatureEvent
from .history.event import event as recorded

HEALS_S = 20.0
"""The time within which a group must serve again (P-EL-10, P-EL-14, P-EL-18)."""
JOINS_S = 3.0
NEAR_S = 0.25
"""The two times of P-EL-24."""
AT_ONCE_S = 0.2
"""The time that a master may take to change its SyncStateSet "at once"."""
CONTROLLER = ("controller",)
VOTE = ("vote",)
FAULTS = (*STOPS, "disk", "pause", "cut", "link", "disk-full", "clock")
ONLY_AT_L2 = tuple(f"P-EL-{number}" for number in range(13, 25))
"""The clauses that only level L2 judges: the simulation of the decision classes, without Trio (docs/internals/verification.md).

The stories of whole servers do not record the events of these clauses.
"""


@recorded
class SendOkGiven(FeatureEvent):
    """Under a controller, this success code was SEND_OK. `copies` is the master's inSyncReplicas."""

    ack: SendAcknowledged
    copies: int


@recorded
class TailTruncated(FeatureEvent):
    """A slave truncated its log at the offset `end`. `log` has its bytes from before that."""

    node: str
    end: int
    log: bytes = field(repr=False)


@recorded
class ServiceResumed(FeatureEvent):
    """A whole group met one fault that does not end, or a transfer. After `seconds`, a new send had got SEND_OK.

    `seconds` is infinite if the scenario has waited in vain. After a transfer, its target must first be the only master. With a single
    slow slave, the SEND_OK must come within that slave's delay. With slow slaves, `seconds` begins a few seconds after the fault.
    """

    why: str
    seconds: float


@recorded
class MasterWatched(FeatureEvent):
    """A whole group ran for a while, with a fault of one slave or with none. `epochs` has those of all masters, before and after.

    `dropped` has the sound brokers that left the SyncStateSet meanwhile. `failed_sends` is 0 if there was a fault.
    """

    fault: str
    epochs: tuple[tuple[int, ...], tuple[int, ...]]
    dropped: frozenset[str]
    failed_sends: int = 0


@recorded
class LogCommitted(FeatureEvent):
    """Under a vote, the master of `epoch` has committed its log up to a record of `record_epoch`. `term` is the highest that it knows.

    `holders` are the brokers that have the log up to there; under SYNC_FLUSH, durably.
    """

    node: str
    epoch: int
    term: int
    record_epoch: int
    holders: frozenset[str]


@recorded
class MajorityServed(FeatureEvent):
    """Since `began`, only the brokers of a `minority` have had a fault. After `seconds`, the group had taken a send and delivered it.

    `unready` has the voters that had never reached all others, or had not caught up with a commit since their last power cut
    under ASYNC_FLUSH.
    """

    minority: frozenset[str]
    fault: str
    began: float
    seconds: float
    unready: frozenset[str] = frozenset()


@recorded
class WholeAwaited(FeatureEvent):
    """In the middle of a run, all faults ended. The group was whole within `HEALS_S`, or not."""

    is_whole: bool


@recorded
class EpochsListed(FeatureEvent):
    """A broker's list of epochs was asked about its `log`, which has the epoch of each byte. Retention has removed it below `start`.

    `found` has the listed epoch of each kept byte, and that epoch's end. The log has forced switches at the offsets `forced`.
    """

    log: tuple[int, ...]
    start: int
    found: tuple[tuple[int, int], ...]
    last_epoch: int
    forced: tuple[int, ...]
    found_forced: tuple[int, ...]


@recorded
class EpochFileRead(FeatureEvent):
    """A broker `read` these epochs from a file, each with its start. None: it refused the file."""

    written: tuple[tuple[int, int], ...]
    read: tuple[tuple[int, int], ...] | None
    is_damaged: bool


@recorded
class EpochsCompared(FeatureEvent):
    """A slave chose the `end` of its log by the epochs. None: it compares records instead. The logs are as in `EpochsListed`."""

    log: tuple[int, ...]
    of_master: tuple[int, ...]
    end: int | None


@recorded
class FrameCopied(FeatureEvent):
    """A slave got a frame with the master's `confirm` offset. Its appends had these `ends`, and it dispatched up to `committed`.

    `is_current` is False once it knows of a later election.
    """

    ends: tuple[int, ...]
    confirm: int
    committed: int
    has_records: bool
    is_current: bool
    reports: bool


@recorded
class SendConsidered(FeatureEvent):
    """An elected master's `answer` to a send was "stored", "too few" or "refused". The other fields are the cases of P-EL-22."""

    answer: str
    is_leaving: bool
    has_too_few: bool
    is_cut_off: bool


@recorded
class MemberWatched(FeatureEvent):
    """A member of the SyncStateSet left it so many `seconds` after its `fault`, or never. `lag_s` is haMaxTimeSlaveNotCatchup.

    It `is_spare` if the other members are at least two, and at least inSyncReplicas.
    """

    fault: str
    is_spare: bool
    lag_s: float
    seconds: float
    others_stay: bool


@recorded
class OutsiderWatched(FeatureEvent):
    """A slave that was `behind_s` behind its master joined the SyncStateSet after `seconds`, or never."""

    behind_s: float
    is_learner: bool
    seconds: float


@recorded
class LogDamaged(FeatureEvent):
    """The fault "damage" has struck the log of a broker, and not only its other files."""

    node: str
    at: float


@dataclass
class Survival:
    """Model: the faults that a broker group survives without losing a committed record. After worse faults, the tests expect the group
    to keep only the records that were sent or read after all faults had ended and all brokers had caught up."""

    group: GroupFormed
    promised_from: float = -math.inf  # infinite from faults that the group does not survive until it is whole again
    faults: int = 0  # since the group was last whole, like the next two
    forgot: list[NodeStopped] = field(default_factory=list)  # the faults that took data from a broker
    damaged: dict[str, bool] = field(default_factory=dict)  # the brokers with damaged files -> whether the log is among them

    def step(self, event: object) -> None:
        match event:
            case GroupWhole():
                self.promised_from = event.at if self.promised_from == math.inf else self.promised_from
                self.faults = 0
                self.forgot = []
                self.damaged = {}
            case LogDamaged():
                self.damaged[event.node] = True
            case FaultBegan() | NodeStopped():
                self.faults += 1
                if isinstance(event, NodeStopped) and self.takes_data(event):
                    self.forgot.append(event)
                if isinstance(event, FaultBegan) and event.why == "damage":
                    self.damaged.setdefault(event.node, False)
                if not self.survives():
                    self.promised_from = math.inf

    def takes_data(self, stop: NodeStopped) -> bool:
        """Whether this stop may cost a broker records: its disk is lost, or under ASYNC_FLUSH its page cache, also in a crash ("os")."""
        return stop.node in self.group.brokers and (stop.how == "disk" or (stop.how in ("os", "power") and not self.group.sync_flush))

    def survives(self) -> bool:
        """Whether the table on this page allows all the faults since the group was last whole.

        No branch deals with a forced switch: the clauses of `sites` judge that.
        """
        # The row "damaged files". It counts brokers, not files.
        if self.damaged:
            return len(self.damaged) == 1 and not self.forgot
        # The rows "power cut under ASYNC_FLUSH" and "lost disk". Only a lost disk under a vote allows other faults beside it.
        if len(self.forgot) == 1:
            return self.faults == 1 or (self.group.mode == "vote" and self.forgot[0].how == "disk")
        # The first two rows allow any number of faults that take no data. No row allows two that do.
        return not self.forgot


def lacking_records(model: Survival) -> set[str]:
    """The brokers that may lack records which they once had: a fault took their data, or damaged their log."""
    return {stop.node for stop in model.forgot} | {node for node, in_log in model.damaged.items() if in_log}


def with_survival(history: History) -> Iterator[tuple[object, Survival]]:
    """Each fault, answer, commit and change of the set, with the model after it. Nothing if the group has no elections."""
    judged = SendAcknowledged, SyncStateSetChanged, LogCommitted, MajorityServed
    for group in history.all(GroupFormed):
        model = Survival(group)
        for event in history.of(GroupFormed, GroupWhole, FaultBegan, LogDamaged, NodeStopped, *judged):
            model.step(event)
            yield event, model


@once_per_history
def promised_from(history: History) -> float:
    """The time after which a send or read must have begun to be promised, given all faults of the history. Infinite if none is."""
    return next((model.promised_from for _, model in reversed(list(with_survival(history)))), math.inf)


def promised(history: History) -> list[SendAcknowledged]:
    """The acknowledged sends that the group must still have at the end."""
    return [ack for ack in history.all(SendAcknowledged) if ack.began > promised_from(history)]


def is_listed(record: SendAcknowledged | RecordRead, queue: QueueListed) -> bool:
    """Whether the final queue has this message at the same queue offset and the same log offset."""
    return queue.records[record.queue_offset : record.queue_offset + 1] == ((record.id, record.log_offset),)


def record_at(log: bytes, at: int) -> bytes:
    """The bytes of the record at the log offset `at`. A record begins with its size."""
    return log[at : at + int.from_bytes(log[at : at + 4], "big")]


def holds(log: bytes, ack: SendAcknowledged) -> bool:
    """Whether the log has the acknowledged message at the log offset that the answer named."""
    return ack.id.encode() in record_at(log, ack.log_offset)


def holds_an_earlier_try(log: bytes, ack: SendAcknowledged, of_its_master: EpochsSeen | None) -> bool:
    """Whether the log's record is not the acknowledged one, but an earlier try of that send. `of_its_master` is the log of `ack.node`.

    A former master stored the message and lost the ack, and its successor stored the retry at the same offset. Both records have the id,
    but they name different store hosts. The first stays until its log is truncated.
    """
    if of_its_master is None or not holds(of_its_master.data, ack):
        return False
    return record_at(log, ack.log_offset) != record_at(of_its_master.data, ack.log_offset)


def last_seen(history: History) -> dict[str, EpochsSeen]:
    """The last observed log of each broker."""
    return {seen.node: seen for seen in history.all(EpochsSeen)}


# --- epochs


@clause(
    "P-EL-1",
    "At most one broker serves as the master of an epoch (the period that one election begins). After a restart, that broker does not "
    "serve as the master of the same epoch again.",
    source="ref:ha-semantics#P-CTL-1, #P-RAFT-1",
    upstream="DLedger does not fsync its vote (ref:ha#H26), and a restarted master resumes its epoch",
    modes=ELECTED,
    mutants=("votes_are_not_saved", "a_master_resumes_its_epoch"),
)
def one_master_per_epoch(history: History) -> Witnesses:
    masters: dict[int, tuple[str, int]] = {}
    stops: Counter[str] = Counter()
    for event in history.of(MasterBegan, NodeStopped):
        if isinstance(event, NodeStopped):
            stops[event.node] += 1
        elif isinstance(event, MasterBegan):
            process = event.node, stops[event.node]
            yield event, masters.setdefault(event.epoch, process) == process


@clause(
    "P-EL-2",
    "An elected master saves its epoch (the number of its election, with the log offset at which its records begin) durably before it "
    "begins to serve. In every broker's log, each acknowledged record lies in the part that the acknowledging master wrote: between the "
    "start of one of that master's epochs and the start of the next epoch. The tests verify this at the end of each run. This covers the "
    "records that the broker group must keep (P-EL-4). Exception: a master may acknowledge a record that an earlier master wrote. That "
    "happens if it recognises the send as a retry, for example with its duplicate window (a list of recent message ids). It then stores "
    "no second copy, and answers with the position of the first copy.",
    source="ref:ha-semantics#P-EP-1",
    upstream="an epoch that starts where the last one starts is dropped (ref:ha#H15)",
    modes=ELECTED,
    mutants=("an_equal_start_is_dropped", "a_returning_master_opens_no_epoch", "epochs_are_not_saved", "slaves_copy_no_epochs"),
)
def records_carry_their_epoch(history: History) -> Witnesses:
    masters = {began.epoch: began.node for began in history.all(MasterBegan)}
    for began in history.all(MasterBegan):
        yield began, began.saved == began.epoch
    logs = last_seen(history)
    for seen in logs.values():
        for ack in promised(history):
            if ack.node and not ack.repeats and holds(seen.data, ack) and not holds_an_earlier_try(seen.data, ack, logs.get(ack.node)):
                epoch = max((number for number, start in seen.epochs if start <= ack.log_offset), default=0)
                yield (ack, seen), masters.get(epoch) == ack.node


@clause(
    "P-EL-3",
    "If the logs of two brokers both have records of the same epoch (the part of the commit log that one elected master wrote), that epoch "
    "starts at the same offset in both logs. The two logs are also equal byte for byte up to the offset at which the epoch first ends in "
    "one of them.",
    source="ref:ha-semantics#P-EP-2, #P-RAFT-3",
    upstream="two masters can write under one epoch number (ref:ha#H15)",
    modes=ELECTED,
    mutants=("a_diverged_tail_stays",),
)
def equal_epochs_have_equal_bytes(history: History) -> Witnesses:
    # For each epoch, the longest log seen up to that epoch's end. Logs that agree with it also agree with each other.
    longest: dict[int, tuple[EpochsSeen, int, bytes]] = {}
    for seen in history.all(EpochsSeen):
        ends = [start for _, start in seen.epochs[1:]] + [len(seen.data)]
        for (number, start), end in zip(seen.epochs, ends, strict=False):
            if start < len(prefix := seen.data[:end]):
                other, its_start, its_prefix = longest.setdefault(number, (seen, start, prefix))
                yield (number, seen, other), start == its_start and prefix[: len(its_prefix)] == its_prefix[: len(prefix)]
                if len(prefix) > len(its_prefix):
                    longest[number] = seen, start, prefix


# --- commit


@clause(
    "P-EL-4",
    "If a send got a success code (such as SEND_OK), every broker of the broker group has the message in its queue at the end of the test "
    "run. The message has the queue offset and the log offset that the master's answer named. This requires that the broker group survives "
    "the faults after the send (the page `elections` lists the faults that a group survives).",
    source="ref:ha-semantics#P-RAFT-4, #P-EP-3",
    upstream="not with the defaults of the controller mode (ref:ha#H18), nor after power cuts under DLedger (ref:ha#H28)",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
    mutants=(
        "a_timeout_is_a_success",
        "votes_ignore_the_log",
        "the_floor_ends_before_the_flush",
        "a_wiped_voter_votes_at_once",
        "any_broker_may_be_elected",
        "a_master_resumes_its_epoch",
        "a_lost_tail_is_not_saved",
        "a_voter_ignores_its_lost_tail",
    ),
)
def acknowledged_is_kept(history: History) -> Witnesses:
    for queue in history.all(QueueListed):
        for ack in promised(history):
            yield (ack, queue), is_listed(ack, queue)


@clause(
    "P-EL-5",
    "If a consumer has read a record from a master or a slave, the record is still in the queue at the end of the test run, with the same "
    "queue offset and log offset. This requires that the broker group survives the faults that happen after the consumer has read the "
    "record (the page `elections` lists the faults that a group survives).",
    source="ref:ha-semantics#P-RAFT-5, #P-RAFT-7, #P-SSS-3",
    upstream="not with the defaults of the controller mode (ref:ha#H18), and DLedger commits old records by count (ref:ha#H30)",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
    mutants=(
        "masters_show_uncommitted_records",
        "slaves_show_uncommitted_records",
        "the_confirm_offset_is_the_end_of_the_log",
        "recovered_records_count_as_committed",
        "old_records_are_committed_by_count",
    ),
)
def read_is_kept(history: History) -> Witnesses:
    for queue in history.all(QueueListed):
        for read in history.all(RecordRead):
            if read.began > promised_from(history):
                yield (read, queue), is_listed(read, queue)


@clause(
    "P-EL-6",
    "In Raft mode, a majority of the voters has a record when the producer gets a success code (such as SEND_OK) for that record. Under "
    "SYNC_FLUSH, the copies of these voters are durable. Exception: the majority that has an acknowledged record may include a broker "
    "that has since lost its copy (by a lost disk, a power cut under ASYNC_FLUSH, or a damaged log). So the record may have one copy "
    "fewer until all faults have ended and all brokers have caught up. This requires that the broker group survives its faults (the page "
    "`elections` lists the faults that a group survives).",
    source="ref:ha-semantics#P-RAFT-4",
    upstream="DLedger answers before any fsync (ref:ha#H28)",
    modes=VOTE,
    mutants=("half_is_a_majority", "slaves_report_before_the_flush"),
)
def a_majority_has_it(history: History) -> Witnesses:
    forgot: dict[str, float] = {}  # broker → when it last lost data
    for event, model in with_survival(history) if any(group.mode == "vote" for group in history.all(GroupFormed)) else ():
        forgot |= {stop.node: stop.at for stop in model.forgot}
        if isinstance(event, SendAcknowledged) and event.began > model.promised_from:
            counted = event.holders | {node for node, at in forgot.items() if at >= event.began} | lacking_records(model)
            yield event, 2 * len(counted) > len(model.group.brokers)


# --- the SyncStateSet


@clause(
    "P-EL-7",
    "In controller mode, every member of the SyncStateSet (the master and the slaves that are in sync with it) has every acknowledged "
    "record, from the moment at which it is added to the set. Under SYNC_FLUSH, the member's copy is durable. Exception: a member of the "
    "SyncStateSet may lack an acknowledged record if the member has lost data (by a lost disk, or a power cut under ASYNC_FLUSH), or its "
    "log was damaged, since the last moment at which no fault was active and all brokers had caught up. This requires that the broker "
    "group survives its faults (the page `elections` lists the faults that a group survives).",
    source="ref:ha-semantics#P-SSS-2",
    upstream="the master stops waiting for a slave before the controller has removed it (ref:ha#H17)",
    modes=CONTROLLER,
    mutants=(
        "the_set_shrinks_before_the_controller_agrees",
        "an_unanswered_proposal_is_forgotten",
        "a_slave_joins_before_it_has_caught_up",
        "one_slave_is_enough",
    ),
)
def members_have_everything(history: History) -> Witnesses:
    # `holders` and `logs` say what the brokers had at the moment of the event. Under SYNC_FLUSH, only durable bytes are recorded there.
    # A history without a SyncStateSet has nothing to judge, so the loop skips it.
    members: tuple[str, ...] = ()
    acks: list[SendAcknowledged] = []
    for event, model in with_survival(history) if any(history.all(SyncStateSetChanged)) else ():
        excused = lacking_records(model)
        if isinstance(event, SendAcknowledged):
            acks.append(event)
            if members and event.began > model.promised_from:
                yield (event, members), event.holders | excused >= set(members)
        elif isinstance(event, SyncStateSetChanged):
            members = event.members
            for member, log in zip(members, event.logs, strict=True):
                # The first promised send that this member's log lacks, or None.
                lacks = next((ack for ack in acks if ack.began > model.promised_from and not holds(log, ack)), None)
                yield (event, member, lacks), lacks is None or member in excused


@clause(
    "P-EL-8",
    "In controller mode, the SyncStateSet (the master and the slaves that are in sync with it) always contains the broker group's master, "
    "and each change of the set increases the set's epoch (its version number). A new master comes from the set, and has a higher master "
    "epoch (the number of its election) than the previous master. If trmq's controller elects a trmq broker, the election removes no "
    "member from the set. Exception: a new master may come from outside the SyncStateSet, and is then its only member, in three cases: in "
    "the broker group's first election, under enableElectUncleanMaster=true, and after an operator has removed all members of the set with "
    "`trmq ha forget`.",
    source="ref:ha-semantics#P-SSS-1, #P-CTL-1",
    upstream="an election leaves the winner alone in the set (ref:ha#5.4)",
    modes=CONTROLLER,
    mutants=("two_sets_have_one_epoch", "any_broker_may_be_elected", "the_winner_is_alone_in_its_set"),
)
def the_set_changes_in_order(history: History) -> Witnesses:
    before: SyncStateSetChanged | None = None
    for now in history.all(SyncStateSetChanged):
        yield now, now.master in (None, *now.members)
        if before is not None and before.members:
            least_set_epoch = before.set_epoch if now.members == before.members else before.set_epoch + 1
            least_master_epoch = before.master_epoch if now.master == before.master else before.master_epoch + 1
            yield (before, now), now.set_epoch >= least_set_epoch
            yield (before, now), now.master_epoch >= least_master_epoch
            yield (before, now), now.master in (None, *before.members)
            yield (before, now), now.master_epoch == before.master_epoch or now.members == before.members
        before = now


# --- fencing


@clause(
    "P-EL-9",
    "After a new master has begun to serve, no master of an earlier epoch (an earlier election) gives a success code (such as SEND_OK) to "
    "a send that begins later. Exception: a master of an earlier epoch may give a success code to a retry whose first copy it has already "
    "committed (P-EL-4). Exception: a master of an earlier epoch may give success codes if an operator has replaced the voters in a forced "
    "switch (`trmq ha switch --force`), and this master has not heard of the switch (P-SITE-3).",
    source="ref:ha-semantics#P-FENCE-1, #P-FENCE-2",
    upstream="a master that is cut off goes on acknowledging (ref:ha#H20)",
    modes=ELECTED,
    faults=("pause", "cut"),
    mutants=("an_isolated_master_goes_on_alone",),
)
def the_deposed_acknowledge_nothing(history: History) -> Witnesses:
    masters: list[MasterBegan] = []
    for event in history.of(MasterBegan, SendAcknowledged):
        if isinstance(event, MasterBegan):
            masters.append(event)
        elif isinstance(event, SendAcknowledged) and event.node and not event.repeats:
            own = max((master.epoch for master in masters if master.node == event.node), default=-1)
            yield event, own >= max((master.epoch for master in masters if master.at < event.began), default=0)


# --- liveness


@clause(
    "P-EL-10",
    f"Within {HEALS_S:g} s after the last fault has ended, all brokers of the broker group have caught up with one master, and a producer "
    "gets a success code (such as SEND_OK) for a send. When the sends stop, the logs of all brokers become equal, and every broker serves "
    "the same messages in each queue. Exception: a broker group may wait for an operator if a majority of its voters, or all members of "
    "its SyncStateSet, have lost their disks.",
    source="ref:ha-semantics#P-CTL-5, #P-SSS-5, #P-RAFT-9",
    kind="eventually",
    modes=ELECTED,
    faults=FAULTS,
    mutants=("a_former_master_waits_for_the_operator", "a_dead_master_stays", "slaves_never_join_the_set"),
)
def the_group_heals(history: History) -> Witnesses:
    yield from ((awaited, awaited.is_whole) for awaited in history.all(WholeAwaited))
    for group in history.all(GroupFormed):
        healed = history.last_time(FaultsHealed)
        yield "whole", any(healed <= whole.at <= healed + HEALS_S for whole in history.all(GroupWhole))
        yield "a send", any(healed <= ack.began and ack.at <= healed + HEALS_S for ack in history.all(SendAcknowledged))
        logs = last_seen(history)
        queues = {queue.node: queue.records for queue in history.all(QueueListed)}
        for one, other in combinations(group.brokers, 2):
            yield ("equal logs", one, other), one in logs and other in logs and logs[one].data == logs[other].data
            yield ("equal queues", one, other), one in queues and queues[one] == queues.get(other)


@clause(
    "P-EL-11",
    "A consumer group eventually gets every message whose send got a success code (such as SEND_OK). This requires that the broker group "
    "survives the faults after the send (the page `elections` lists the faults that a group survives).",
    source="ref:articles#consuming",
    kind="eventually",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
    mutants=("a_timeout_is_a_success",),
)
def the_consumers_get_everything(history: History) -> Witnesses:
    handled = {(one.consumer_group, one.id) for one in history.all(MessageHandled)}
    for drained in history.all(TopicDrained):
        for ack in promised(history):
            yield ack, (drained.consumer_group, ack.id) in handled


# --- tables


@clause(
    "P-EL-12",
    "If a master has confirmed a change of a topic, a consumer group or a consumer offset, the newest master of that broker group never "
    "shows an older value. This requires that the broker group survives the faults after the change (the page `elections` lists the "
    "faults that a group survives). Exception: a change of a topic, a consumer group or a consumer offset that no master has confirmed "
    "may still take effect at any time. Exception: if no master has confirmed a consumer's commit of an offset, a slave may lower that "
    "offset. If the offset is beyond the slave's copy of the queue, the slave may lower it to the end of that copy. After a change of "
    "master, the slave may also lower it to the queue offset of the first message that may differ between the old and the new master. "
    "Exception: the promise does not apply while one of Apache's brokers is the master.",
    source="ref:ha#3",
    upstream="slaves copy topics, consumer groups and offsets every few seconds, so a new master may lack the last changes",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
    mutants=(
        "a_new_master_applies_no_changes",
        "changes_are_answered_before_their_commit",
        "offsets_are_answered_before_their_commit",
        "a_start_skips_the_changes_in_its_log",
        "slaves_confirm_offsets",
    ),
)
def answered_changes_are_kept(history: History) -> Witnesses:
    last: dict[str, EntryChanged] = {}
    unanswered: list[EntryChanged] = []
    for event in history.of(EntryChanged, EntryRead):
        if isinstance(event, EntryChanged) and event.answered:
            last[event.entry] = event
            unanswered = [one for one in unanswered if (one.entry, one.began) != (event.entry, event.began)]
        elif isinstance(event, EntryChanged):
            unanswered.append(event)
        elif isinstance(event, EntryRead) and (change := last.get(event.entry)) is not None:
            newest = max(master.epoch for master in history.all(MasterBegan) if master.at <= event.began)
            # Judge only a read at the newest master that began after the answer to a promised change.
            if promised_from(history) < change.began and change.at <= event.began and event.epoch == newest:
                yield (event, change), event.value in [one.value for one in (change, *unanswered) if one.entry == event.entry]


# --- what only L2 judges


@clause(
    "P-EL-13",
    "When a slave truncates its log, it never removes its copy of a record whose send got a success code (such as SEND_OK). This requires "
    "that the broker group survives the faults after the send (the page `elections` lists the faults that a group survives). Exception: a "
    "slave may remove acknowledged records in order to copy them from its master again, if its own log is damaged or lacks the broker "
    "group's older records. Exception: a slave deletes its whole log if that log ends before its master's log begins.",
    source="ref:ha-semantics#P-EP-3",
    upstream="not with the defaults of the controller mode (ref:ha#H18)",
    modes=ELECTED,
    mutants=("a_slave_truncates_a_whole_epoch",),
)
def only_uncommitted_tails_are_truncated(history: History) -> Witnesses:
    acks: list[SendAcknowledged] = []
    for one in history.of(SendAcknowledged, TailTruncated):
        if isinstance(one, SendAcknowledged) and one.began > promised_from(history):
            acks.append(one)
        elif isinstance(one, TailTruncated):
            lost = [ack for ack in acks if one.node in ack.holders and ack.log_offset >= one.end and holds(one.log, ack)]
            yield (one, lost), not lost


@clause(
    "P-EL-14",
    f"In a broker group of three or more brokers, a send gets SEND_OK within {HEALS_S:g} s although one broker stays dead, paused or cut "
    "off. The group must have been whole before: no fault was active, and all brokers had caught up. A send also gets SEND_OK within that "
    "time in three other cases: at the new master after a leadership transfer, while all slaves are slow, and in Raft mode while the "
    f"master's replication port is blocked. If a single slave becomes slow, sends stop waiting for it within {HEALS_S:g} s. Exception: in "
    "controller mode, a send need not get SEND_OK if inSyncReplicas or minInSyncReplicas is a number above the number of brokers that "
    "still work.",
    source="ref:ha-semantics#P-CTL-5, #P-SSS-5, #P-RAFT-9",
    kind="eventually",
    modes=ELECTED,
    mutants=("a_silent_slave_stays_in_the_set", "a_master_without_slaves_stays"),
)
def one_lasting_fault_stops_no_sends(history: History) -> Witnesses:
    # Only the time is judged here. The scenario sets up each case of the clause, and decides which SEND_OK counts: see `ServiceResumed`
    # and tests/property/decisions/failover_drills.py.
    for resumed in history.all(ServiceResumed):
        yield resumed, resumed.seconds <= HEALS_S


@clause(
    "P-EL-15",
    "A broker group of three or more brokers keeps its master while one slave is dead, paused or cut off. In controller mode, no other "
    "broker leaves the SyncStateSet (the master and the slaves that are in sync with it) during that fault. Without any fault, each send "
    "gets SEND_OK. All this applies if no broker is configured as the preferred master, and the group was whole before: no fault was "
    "active, and all brokers had caught up. Exception: the master may transfer leadership to a slave for a reason that is not the fault "
    "of a slave: an operator has run `trmq ha transfer`, the master is unhealthy (P-HEAL-9), leader balancing (masterSpreadNumber) moves "
    "the role, or the slave's log starts earlier and has old messages that the master has never copied.",
    source="ref:ha-semantics#P-SSS-5, #P-RAFT-9",
    modes=ELECTED,
    mutants=("a_master_ignores_its_majority",),
)
def a_sound_master_stays(history: History) -> Witnesses:
    for watched in history.all(MasterWatched):
        yield watched, watched.epochs[0] == watched.epochs[1] and not watched.dropped and not watched.failed_sends


@clause(
    "P-EL-16",
    "In controller mode, at least inSyncReplicas brokers have a record when the producer gets its SEND_OK. Exception: the inSyncReplicas "
    "brokers that have an acknowledged record may include a broker that has since lost its copy (by a lost disk, or a power cut under "
    "ASYNC_FLUSH). So the record may have one copy fewer until all faults have ended and all brokers have caught up. This requires that "
    "the broker group survives its faults (the page `elections` lists the faults that a group survives).",
    source="ref:ha#4.6",
    upstream="not with the defaults of the controller mode (ref:ha#H18)",
    modes=CONTROLLER,
    mutants=("a_lone_master_answers_send_ok",),
)
def enough_brokers_have_it(history: History) -> Witnesses:
    copies = {given.ack: given.copies for given in history.all(SendOkGiven)}
    for one, model in with_survival(history) if copies else ():
        if isinstance(one, SendAcknowledged) and one in copies and one.began > model.promised_from:
            yield one, len(one.holders | {stop.node for stop in model.forgot}) >= copies[one]


@clause(
    "P-EL-17",
    "In Raft mode, a master commits its log only up to a record that is of its own epoch (a record that it has written since its "
    "election), and that a majority of the voters has. The master commits only while it knows of no later term (no later election). Under "
    "SYNC_FLUSH, the copies of that majority are durable. Exception: the majority with which a master commits a record may include a "
    "broker that has since lost its copy (by a lost disk, or a power cut under ASYNC_FLUSH). So the committed record may have one copy "
    "fewer until all faults have ended and all brokers have caught up. This requires that the broker group survives its faults (the page "
    "`elections` lists the faults that a group survives).",
    source="ref:ha-semantics#P-RAFT-4, #P-RAFT-5",
    upstream="DLedger commits old records by count (ref:ha#H30)",
    modes=VOTE,
    mutants=("a_new_master_commits_what_it_has_inherited", "a_master_counts_its_unflushed_copy", "a_deposed_master_goes_on_committing"),
)
def commits_are_safe(history: History) -> Witnesses:
    for one, model in with_survival(history) if any(history.all(LogCommitted)) else ():
        if isinstance(one, LogCommitted) and model.promised_from < math.inf:
            counted = one.holders | {stop.node for stop in model.forgot}
            yield one, one.record_epoch == one.epoch == one.term and 2 * len(counted) > len(model.group.brokers)


def has_no_heir(history: History, served: MajorityServed) -> bool:
    """Whether the last master from before the fault has left no successor: its SyncStateSet has only brokers of the minority.

    A proposal may have been on its way, so a change of that set after the beginning of the fault counts too. False for a slow minority, and
    under a vote.
    """
    sets = [one for one in history.all(SyncStateSetChanged) if one.at <= served.began + min(served.seconds, HEALS_S)]
    epoch = max((one.master_epoch for one in sets if one.at <= served.began), default=0)
    of_that_master = [one for one in sets if one.master_epoch == epoch]
    return served.fault != "slow" and epoch > 0 and served.minority.issuperset(of_that_master[-1].members)


@clause(
    "P-EL-18",
    f"A broker group accepts a send and delivers the message within {HEALS_S:g} s after a majority of its brokers is free of faults again, "
    "and in controller mode its controller too. This is true whatever faults came before, and although the other brokers stay dead, "
    "paused, cut off or slow. A slow broker may remain the master. Exception: a broker group need not serve again if its fault-free "
    "majority of brokers includes a new voter that has not yet reached all other voters. Exception: a broker group need not serve again if "
    "its fault-free majority includes a broker that has lost data (by a lost disk, or a power cut under ASYNC_FLUSH) since the last moment "
    "at which no fault was active and all brokers had caught up. Exception: a broker group need not serve again if its fault-free majority "
    "includes a voter that has not caught up with a master's committed log since its last power cut under ASYNC_FLUSH. Exception: in "
    "controller mode, a broker group need not serve again if its last master is dead, paused or cut off, and this master's SyncStateSet "
    "(the master and the slaves that are in sync with it) contains no broker of the group's fault-free majority.",
    source="ref:ha-semantics#P-CTL-5, #P-SSS-5, #P-RAFT-9",
    kind="eventually",
    upstream="not compared",
    modes=ELECTED,
    mutants=("a_candidate_waits_for_all_votes",),
)
def a_sound_majority_serves(history: History) -> Witnesses:
    for one, model in with_survival(history) if any(history.all(MajorityServed)) else ():
        if isinstance(one, MajorityServed):
            unsound = one.unready | {stop.node for stop in model.forgot}
            if unsound <= one.minority and not has_no_heir(history, one):
                yield one, one.seconds <= HEALS_S


# --- epochs and truncation, each decision alone


@clause(
    "P-EL-19",
    "A broker's list of epochs correctly gives the epoch of each byte that is still in the log, and the end of that epoch. An epoch is the "
    "part of the commit log that one elected master wrote. The list also records each forced switch (an operator's change of the voters "
    "with `trmq ha switch --force`). The broker can read the list back from its own file, and from the file of an Apache broker. The "
    "broker refuses a damaged file in which the list has changed.",
    source="ref:ha#4.3",
    upstream="an epoch that starts where the last one starts is dropped (ref:ha#H15), and a truncation leaves a stale end (ref:ha#H16)",
    modes=ELECTED,
    mutants=("a_changed_epoch_file_is_believed",),
)
def epochs_describe_the_log(history: History) -> Witnesses:
    for one in history.all(EpochsListed):
        size = len(one.log)
        ends = {epoch: offset + 1 for offset, epoch in enumerate(one.log)}
        # The last epoch is open, so any end from the log's end on is right.
        yield one, [(epoch, min(end, size)) for epoch, end in one.found] == [(epoch, ends[epoch]) for epoch in one.log[one.start :]]
        yield one, one.last_epoch == max(one.log, default=0)
        yield one, {at for at in one.forced if at > one.start or not one.start} <= set(one.found_forced) <= set(one.forced)
    for file in history.all(EpochFileRead):
        yield file, file.read == file.written or (file.is_damaged and file.read is None)


@clause(
    "P-EL-20",
    "In a broker group with elections, a slave truncates its log exactly at the offset where the log diverges from its master's log. The "
    "slave finds that offset by comparing the epochs of the two logs (an epoch is the part of a log that one elected master wrote). The "
    "slave compares the records instead only if its log has no epoch at all. Exception: a log that was written before the broker took "
    "part in elections has no epoch. If a slave has such a log, and it diverges from the master's log, the slave does not truncate it, "
    "but waits for an operator to run `trmq store resync --master-too` on the slave's data directory. (The option permits this for a data "
    "directory that was last used by a master. It does not touch the current master.) Exception: a slave deletes its whole log and copies "
    "its master's log again if the two logs diverge before the slave's oldest record, or if a forced switch (`trmq ha switch --force`) "
    "has undone the deletion or the purge of a topic. Exception: a slave does not truncate its log while its disk has no room to save the "
    "removed records in a file.",
    source="ref:ha#4.4",
    upstream="two masters can write under one epoch number (ref:ha#H15)",
    modes=ELECTED,
    mutants=("the_shorter_log_counts_as_shared",),
)
def epochs_find_the_divergence(history: History) -> Witnesses:
    for one in history.all(EpochsCompared):
        equal = [mine == theirs for mine, theirs in zip(one.log, one.of_master, strict=False)]
        yield one, one.end == ([*equal, False].index(False) if any(one.log) else None)


@clause(
    "P-EL-21",
    "In a broker group with elections, a slave lets its consumers read each piece of the log that it has copied as soon as it learns that "
    "its master has committed that whole piece, and no sooner. A piece is the group of records that the slave appends to its log at once. "
    "The slave acknowledges each piece to the master until it learns of a later election. After that, it acknowledges nothing to that "
    "master. Exception: a slave remembers the ends of at most 10,000 uncommitted pieces (groups of records that it has appended to its "
    "log at once). If it has more, its consumers may be unable to read the oldest pieces as soon as the master has committed them, and "
    "must wait until the master has also committed a later piece.",
    source="ref:ha#4.2",
    upstream="not compared",
    modes=ELECTED,
    mutants=("a_slave_acknowledges_to_a_deposed_master",),
)
def slaves_follow_the_commit(history: History) -> Witnesses:
    for one in history.all(FrameCopied):
        yield one, one.committed == max((end for end in one.ends if end <= one.confirm), default=0)
        if one.has_records or not one.is_current:
            yield one, one.reports == one.is_current


# --- an elected master's sends and its SyncStateSet, each decision alone


@clause(
    "P-EL-22",
    "An elected master refuses a send because of its role or its replicas in only three cases. First, it has been replaced as the master, "
    "or is transferring leadership. Second, it has too few replicas: in controller mode, the SyncStateSet (the master and the slaves that "
    "are in sync with it) has fewer than minInSyncReplicas members, or, in Raft mode, no majority of the voters is connected to the "
    "master. In Raft mode, this case applies only once a majority has confirmed a first record of this master. Before that, the master "
    "stores a send and lets it wait. Third, a member of its SyncStateSet is disconnected or lags, and the master has not reached the "
    "controller for one heartbeat timeout (controllerHeartBeatTimeoutMills). In each of these cases, the master refuses every send that "
    "would wait for replicas. The refusal reports too few replicas if and only if the second case applies and the first case does not. "
    "Exception: a master that is transferring leadership may forward a send to the new master, instead of returning the refusal to the "
    "producer.",
    source="ref:ha#4.6, #H20",
    upstream="a master that is cut off goes on acknowledging (ref:ha#H20)",
    modes=ELECTED,
    mutants=("a_master_that_is_cut_off_takes_sends",),
)
def refusals_have_a_reason(history: History) -> Witnesses:
    for one in history.all(SendConsidered):
        if one.has_too_few and not one.is_leaving:
            yield one, one.answer == "too few"
        else:
            yield one, one.answer == ("refused" if one.is_leaving or one.is_cut_off else "stored")


def leaves_after_s(member: MemberWatched) -> float:
    """When a member with this fault must leave the SyncStateSet. Infinite if it must stay."""
    match member.fault:
        case "disconnects" | "loses its tail" | "is a learner":
            return 0.0
        case "has a slow disk" if member.is_spare:
            return 0.0
        case "stalls":
            return member.lag_s
        case "misses a new master":
            return member.lag_s if member.is_spare else 4 * member.lag_s
    return math.inf


@clause(
    "P-EL-23",
    "In controller mode, a slave leaves the SyncStateSet (the master and the slaves that are in sync with it) at once if it disconnects, "
    "loses committed records, or is a learner (a slave with asyncLearner=true, for which no send waits). A slave with a slow disk also "
    "leaves at once, if the other members are enough: at least two including the master, and at least inSyncReplicas. A slave that stops "
    "making progress leaves after haMaxTimeSlaveNotCatchup (1.5 s by default). After an election, a member that is running but has not "
    "connected to the new master leaves after that same time, or after four times as long if the other members are not enough. Until it "
    "connects or leaves, sends wait for it. A member to which none of these cases applies stays in the set. Exception: a slave with a "
    "slow disk stays in the SyncStateSet if fewer than minInSyncReplicas members would remain. Exception: no slave leaves the "
    "SyncStateSet while the master cannot reach the controller, which must confirm each change of the set. Exception: if the controller "
    "refuses the removal of a slave from the SyncStateSet, the master next proposes a set that contains only itself. (The controller "
    "refuses any proposed set that contains a broker whose heartbeats it lacks.) The master is then the only member until the healthy "
    "slaves have joined again.",
    source="ref:ha#4.5",
    kind="eventually",
    upstream="not compared",
    modes=CONTROLLER,
    mutants=("a_new_master_waits_for_no_member",),
)
def members_leave_in_time(history: History) -> Witnesses:
    for one in history.all(MemberWatched):
        due_s = leaves_after_s(one)
        yield one, due_s <= one.seconds <= due_s + AT_ONCE_S and one.others_stay


@clause(
    "P-EL-24",
    f"In controller mode, a slave that is at most {NEAR_S:g} s behind its master joins the SyncStateSet (the master and the slaves that "
    f"are in sync with it) within {JOINS_S:g} s. This is also true under load, and while the controller refuses to add one particular "
    "other slave of the group. A learner (a slave with asyncLearner=true, for which no send waits) stays outside the set. A slave that "
    f"stays at least twice as far behind as {NEAR_S:g} s also stays outside, because each send would wait for it. Exception: a slave stays "
    "outside the SyncStateSet while the master cannot reach the controller, or while the controller refuses to add this slave, for "
    "example because it gets no heartbeats from the slave. Exception: a slave with a slow disk stays outside the SyncStateSet while the "
    "set has enough other members (P-EL-23).",
    source="ref:ha#4.5",
    kind="eventually",
    upstream="not compared",
    modes=CONTROLLER,
    mutants=("a_refused_slave_keeps_another_out",),
)
def slaves_join_in_time(history: History) -> Witnesses:
    for one in history.all(OutsiderWatched):
        if one.is_learner or one.behind_s >= 2 * NEAR_S:
            yield one, one.seconds == math.inf
        elif one.behind_s <= NEAR_S:
            yield one, one.seconds <= JOINS_S


# --- what may happen


@reachable(
    "P-EL-R1",
    "If the answer to a send is lost in a failover, the message may still be stored. If the client then sends the message again, the "
    "message is stored twice, unless the master recognises the retry: with its duplicate window (a list of recent message ids, P-ONCE-1), "
    "or because trmq's client or proxy has marked the send as a repeat (P-ONCE-6). The client gets a success code (such as SEND_OK) for "
    "only one of the copies.",
    source="ref:ha#H10",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
)
def stored_twice(history: History) -> Iterator[str]:
    answered = {(ack.id, ack.log_offset) for ack in history.all(SendAcknowledged)}
    for queue in history.all(QueueListed):
        successes = Counter(id for id, offset in queue.records if (id, offset) in answered)
        yield from (id for id, count in Counter(id for id, _ in queue.records).items() if count > 1 and successes[id] <= 1)


@reachable(
    "P-EL-R2",
    "Under ASYNC_FLUSH, an acknowledged message may be lost if the power fails at several brokers.",
    source="ref:ha#H28",
    modes=ELECTED,
    faults=("os-crash", "power"),
    visible="client",
)
def lost_beyond_the_table(history: History) -> Iterator[SendAcknowledged]:
    for queue in history.all(QueueListed):
        yield from (ack for ack in history.all(SendAcknowledged) if ack.began <= promised_from(history) and not is_listed(ack, queue))
