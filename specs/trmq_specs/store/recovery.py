"""# Recovery: starting after any kind of stop

A broker can restart after four kinds of stop: a clean shutdown, a crash of its process, a crash of the operating system, and a power loss.
These stops destroy either no message or a few messages, depending on the flush mode (ref:articles#reliability).

At startup, the broker reads its commit log and decides which part is valid. This step is called *recovery*. Unless a record is damaged on
disk (P-REC-4), the result is as follows. After a clean shutdown, the broker keeps all records. After a kill of its process, it keeps all
acknowledged records. After a power loss, it keeps all durable records (those that were flushed to the disk), and the records that follow
them up to some point, without a gap. Records that the broker has truncated do not return at a later startup. All records that the broker
keeps and serves after recovery are durable, in any flush mode. The page `loss` covers the loss of a machine or a disk.

The clauses of this page are also based on the methods `CommitLog#recoverNormally`, `#recoverAbnormally` and `truncateDirtyFiles` in Apache
RocketMQ's source code, and on the description of Apache RocketMQ in ref:ha-semantics#C3.

**Not promised**:

- Under ASYNC_FLUSH, a power loss may destroy the end of the commit log, which is not yet flushed.
- If a message is lost, a new message may get the lost message's queue offset.
- trmq does not promise how long a broker's startup takes.
- A single broker, which has no other broker to copy from, may start only after an operator has restored a backup or has run
  `trmq store give-up`, if a record is damaged that was proven durable. A record is *proven durable* if the broker had flushed it and had
  noted that fact. The page `damage` says what is promised for a broker group with several brokers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from trmq_specs.clause import STOPS, Witnesses, clause
from trmq_specs.history import (
    ConfigLoaded,
    ConfigSaved,
    ConfigSaving,
    Event,
    FeatureEvent,
    FlushReported,
    History,
    PutAccepted,
    PutAnswered,
    PutRefused,
    RecordCorrupted,
    RecordDelivered,
    StartRefused,
    StoreLocked,
    StoreModified,
    StoreSnapshot,
    StoreStopped,
    StoreUnlocked,
)

NONE_LOST = "ref:articles#reliability"
RECOVER = "org.apache.rocketmq.store.CommitLog#recoverAbnormally"


@dataclass(frozen=True)
class TruncationBegan(FeatureEvent):
    """The store was asked to end its flushed log at `offset`. `ends` has the id and the end of each record that the log had then."""

    offset: int
    ends: tuple[tuple[str, int], ...]


@dataclass(frozen=True)
class TruncationEnded(FeatureEvent):
    """The store reported that the truncation is done."""


@dataclass(frozen=True)
class LifeEnded(FeatureEvent):
    """A store ran until it was closed or left, or ended with this `error`. It has `refused` so many valid puts while its disk kept up."""

    error: str
    had_fault: bool
    refused: int = 0


@dataclass(frozen=True)
class LastStopReported(FeatureEvent):
    """A start said whether the last stop was clean."""

    was_clean: bool
    says_clean: bool


@dataclass(frozen=True)
class BacklogSeen(FeatureEvent):
    """A store with a quick disk had been idle for `idle_s`. After a crash, a start would have read `size` bytes of its log again.

    `size_max` and `interval_s` are its settings for writing the indexes back. The earliest time in Apache's checkpoint was
    `apache_lag_ms` before the store time of the last record.
    """

    size: int
    size_max: int
    idle_s: float
    interval_s: float
    apache_lag_ms: int = 0


class Log:
    """Model: the commit log is a list of messages, and some of these messages are promised to survive. After a crash, the list may have
    lost its end, but it still contains all promised messages."""

    def __init__(self, sync_flush: bool) -> None:
        self.sync_flush = sync_flush
        self.order: dict[str, int] = {}  # id → end, in log order
        self.owed: set[str] = set()  # the messages that must survive a kill
        self.safe: set[str] = set()  # the messages that must survive a power cut
        self.refused: dict[str, int] = {}  # id → end, of refused records that are perhaps zeroed only in the page cache
        self.stops: list[str] = []  # the `how` of each stop since the last start that served

    def step(self, event: Event) -> None:
        match event:
            case PutAccepted(id=id):
                self.order[id] = event.end
            case PutRefused(id=id):
                self.refused[id] = self.order.pop(id, 0)
            case FlushReported(end=flushed):
                self.refused = {id: end for id, end in self.refused.items() if end > flushed}
            case PutAnswered(id=id, status="OK"):
                self.owed.add(id)
                if self.sync_flush:
                    self.safe.add(id)
            case RecordCorrupted(id=id):
                # A start may cut the log at the damaged record, so all later records lose their promise too.
                lost = {i for i, end in self.order.items() if end >= self.order[id]}
                self.owed = self.owed - lost
                self.safe = self.safe - lost
            case StoreStopped(how=how):
                self.stops.append(how)
                if how == "close":
                    self.owed = self.safe = set(self.order)
                elif how == "power":
                    self.owed = set(self.safe)
            case StoreSnapshot(final=True):
                self.order = {r.id: r.end for r in event.records}
                self.owed = set(self.order)
                self.safe = set(self.order)
                self.refused = {}
                self.stops = []

    def kept(self, image: StoreSnapshot) -> list[str]:
        """The expected ids in order, without those that retention removed."""
        return [id for id, end in self.order.items() if end > image.min_phy]


def starts(history: History) -> Iterator[tuple[Log, StoreSnapshot]]:
    """Yields (the model before the start, the store after it) for each start."""
    model = Log(history.sync_flush)
    for event in history.events:
        if isinstance(event, StoreSnapshot):
            yield model, event
        model.step(event)


def ids(image: StoreSnapshot) -> list[str]:
    return [r.id for r in image.records]


@clause(
    "P-REC-1",
    "After a clean shutdown and a restart, the commit log, the end offsets of the queues and the key index are unchanged. A clean "
    "shutdown leaves no abort marker (the file that tells the next startup that the broker has crashed).",
    source=f"{NONE_LOST}; org.apache.rocketmq.store.CommitLog#recoverNormally",
    mutants=("close_forgets_tail", "abort_marker_stays", "flush_can_be_cancelled", "old_index_entries_stay"),
    faults=("close",),
)
def clean_close_keeps_all(history: History) -> Witnesses:
    for model, image in starts(history):
        if model.stops[:1] == ["close"]:
            # If further stops followed the close, one of them may have left an abort marker.
            yield image.max_phy, ids(image) == model.kept(image) and (model.stops != ["close"] or not image.abort_marker_before)
            ends = {r.queue: r.queue_offset + 1 for r in image.records}
            yield ends, all(q in image.queues and image.queues[q].max_offset == end for q, end in ends.items())
            yield "keys", all(r.by_key for r in image.records)


@clause(
    "P-REC-2",
    "After the broker process is killed and restarted, no acknowledged record is missing, in any flush mode. Exception: an acknowledged "
    "record may be missing after a restart if retention has deleted it. Exception: an acknowledged record may be missing after a restart "
    "if the record itself or an earlier record is damaged on disk (P-REC-4).",
    source=f"{NONE_LOST}; {RECOVER}",
    mutants=("recovery_cuts_too_much",),
    faults=("kill",),
)
def kill_loses_nothing_acked(history: History) -> Witnesses:
    for model, image in starts(history):
        if model.stops and set(model.stops) == {"kill"}:
            there = set(ids(image))
            for id in model.kept(image):
                if id in model.owed:
                    yield id, id in there


@clause(
    "P-REC-3",
    "After a power loss, the commit log is a prefix of the log that the broker had written: only its end may be missing, and it ends at a "
    "record boundary. The commit log still contains every record that the broker had kept and served after an earlier recovery, and under "
    "SYNC_FLUSH also every acknowledged record. Exception: a record may be missing after a power loss if retention has deleted it, or if "
    "the record itself or an earlier record is damaged on disk (P-REC-4). Exception: after a power loss, the commit log may contain a "
    "message that the broker had refused (P-LOG-5).",
    source=f"{NONE_LOST}; {RECOVER}",
    mutants=("ack_before_fsync", "no_directory_sync", "no_sync_on_recover", "stale_witness"),
    upstream="does not keep the promise in the clause's second sentence (ref:store#S15)",
    faults=("os-crash", "power"),
)
def power_cut_leaves_a_prefix(history: History) -> Witnesses:
    for model, image in starts(history):
        if "power" in model.stops:
            # A refused record may be back, because its zeros were not flushed (P-LOG-5).
            found = [id for id in ids(image) if id not in model.refused]
            wanted = model.kept(image)
            yield image.max_phy, found == wanted[: len(found)]
            pieces = sum(r.size for r in image.records) + sum(size for _, size in image.blanks)
            yield image.max_phy, image.min_phy + pieces == image.max_phy
            for id in wanted:
                if id in model.owed:
                    yield id, id in found


@clause(
    "P-REC-4",
    "The broker never delivers a record that is damaged on disk, and it keeps all records before the damaged one. If the damaged record "
    "was proven durable (the broker had flushed it and had noted that fact), the message store opens only after the damage is repaired "
    "from another broker or a backup, or an operator has given the record up with `trmq store give-up`. The same may hold for a record "
    "that was not proven durable, if intact records follow it and the damage is not what a crash leaves. Otherwise the message store "
    "opens, and its commit log ends directly before that record. Exception: the message store opens in "
    "spite of a damaged record that the broker does not read at startup. After a crash, the broker usually reads only the end of its "
    "commit log (P-REC-14), and after a clean shutdown usually nothing of it. The broker finds such damage when it later reads the "
    "record, and never delivers the damaged record. Exception: if a broker finds a damaged record at startup, and the master of its "
    "broker group has already deleted that record, or lacks it while no acknowledged message follows that only this broker has, the "
    "broker removes that part of its own commit log, and then opens its message store.",
    source="org.apache.rocketmq.store.CommitLog#checkMessageAndReturnSize",
    mutants=("no_crc", "no_private_checksum", "cuts_proven"),
    upstream="broken for a record's header and properties, because only the body has a CRC; Apache's broker also starts in spite of the "
    "damage (ref:store#S20, #S21)",
    faults=("rot", "power"),
)
def nothing_altered(history: History) -> Witnesses:
    sent: set[str] = set()
    order: list[str] = []
    damaged: RecordCorrupted | None = None
    for event in history.events:
        if isinstance(event, PutAccepted):
            sent.add(event.id)
            order.append(event.id)
        elif isinstance(event, RecordCorrupted):
            damaged = event
        elif isinstance(event, RecordDelivered):
            yield event, event.intact and event.id in sent
        elif isinstance(event, StartRefused) and damaged is not None:
            yield event, damaged.proven or damaged.id != order[-1]
            damaged = None
        elif isinstance(event, StoreSnapshot):
            for r in event.records:
                yield r, r.intact and r.id in sent
            if damaged is not None:
                # The store has started in spite of the damage. It may do so only for an unproven record, and must end right before it.
                yield damaged, not damaged.proven and ids(event) == order[: order.index(damaged.id)]
            order = ids(event)
            damaged = None


@clause(
    "P-REC-5",
    "A record that the broker has dropped during recovery at startup never reappears. After recovery, no data beyond the end of the "
    "commit log looks like a record. Exception: a slave that has dropped a record at startup copies that record again if its master has "
    "it.",
    source="Apache RocketMQ truncateDirtyFiles leaves the bytes",
    mutants=("no_zero_after_cut", "zeros_believed"),
    upstream="broken: after the next crash, the broker accepts an old, dropped record that lies at the new end of the commit log "
    "(ref:store#S6)",
    faults=STOPS,
)
def no_resurrection(history: History) -> Witnesses:
    dropped: set[str] = set()
    put: set[str] = set()
    for event in history.events:
        if isinstance(event, PutAccepted):
            put.add(event.id)
        elif isinstance(event, StoreSnapshot):
            there = set(ids(event))
            yield event.max_phy, not event.behind
            for id in sorted(dropped):
                yield id, id not in there
            if event.final:
                # Only a real start drops records. A trial start works on a copy of the disk.
                dropped |= put - there


@clause(
    "P-REC-6",
    "Recovery (the step at startup in which the broker decides which part of its commit log is valid) is idempotent: if the broker "
    "repeats it, the result is the same commit log and the same queues. This also holds if the broker crashes during the recovery. "
    "Exception: two recoveries at startup may have different results if, between them, a message was stored, a record was damaged, or "
    "retention deleted data. Exception: two recoveries at startup may have different results if the broker process was killed, and the "
    "power failed before the recovery from that kill had finished.",
    source=RECOVER,
    mutants=("recovery_cuts_too_much",),
    faults=STOPS,
)
def recovery_is_idempotent(history: History) -> Witnesses:
    last: StoreSnapshot | None = None
    fragile = False  # the trial start saw cached pages that a later power loss destroyed
    stop = ""
    for event in history.events:
        if isinstance(event, PutAccepted | RecordCorrupted):
            last = None
        elif isinstance(event, StoreStopped):
            fragile = fragile or (event.how == "power" and stop == "kill" and last is not None and not last.final)
            stop = event.how
        elif isinstance(event, StoreSnapshot):
            if last is not None and not fragile and event.min_phy == last.min_phy:
                same = (event.max_phy, event.records, event.queues) == (last.max_phy, last.records, last.queues)
                yield (last.max_phy, event.max_phy), same
            last = event
            fragile = False


@clause(
    "P-REC-7",
    "After every startup, each queue ends directly after its last record that is still in the commit log. The queue's index (its consume "
    "queue) has no missing entry and no extra entry, neither in memory nor on disk. Exception: the records of a deleted topic stay in the "
    "commit log until they expire, but belong to no queue.",
    source="org.apache.rocketmq.store.queue.ConsumeQueueStore#recover",
    mutants=("queue_overhang",),
    upstream="broken: the checkpoint can be ahead of what the consume queue files contain (ref:store#S19)",
    faults=STOPS,
)
def queues_match_log(history: History) -> Witnesses:
    for image in history.all(StoreSnapshot):
        wanted: dict[object, list[int]] = {queue: [] for queue in image.queues}
        for r in image.records:
            wanted.setdefault(r.queue, []).append(r.queue_offset)
        for queue, offsets in wanted.items():
            state = image.queues.get(queue)  # type: ignore[call-overload]
            ends = (offsets[0], offsets[-1] + 1) if offsets else None
            yield queue, state is not None and [u.queue_offset for u in state.units] == offsets
            yield queue, state is not None and (ends is None or (state.min_offset, state.max_offset) == ends)


@clause(
    "P-REC-8",
    "Two processes never recover or append to the same data directory at the same time. A process changes a data directory only while it "
    "holds that directory's lock.",
    source="ref:design#D10",
    mutants=("lock_after_recovery",),
    upstream="broken: the broker takes the lock only after recovery (ref:store#S17)",
)
def one_owner(history: History) -> Witnesses:
    owner: int | None = None
    for event in history.events:
        if isinstance(event, StoreLocked):
            yield event, owner is None
            owner = event.process
        elif isinstance(event, StoreModified):
            yield event, event.process == owner
        elif isinstance(event, StoreStopped) or (isinstance(event, StoreUnlocked) and event.process == owner):
            owner = None


@clause(
    "P-REC-9",
    "If the broker crashes at any step while it replaces a configuration file in its data directory (such as the file of its topics), the "
    "next startup can load either the old or the new content. If the broker had finished saving the file, the next startup loads the new "
    "content.",
    source="org.apache.rocketmq.common.ConfigManager#persist",
    mutants=("config_in_place",),
)
def config_survives(history: History) -> Witnesses:
    possible: set[str | None] = {None}  # the contents that a start may load; None stands for no file
    for event in history.events:
        if isinstance(event, ConfigSaving):
            possible.add(event.content)
        elif isinstance(event, ConfigSaved):
            possible = {event.content}
        elif isinstance(event, ConfigLoaded):
            yield event, event.content in possible


@clause(
    "P-REC-10",
    "If the broker truncates its commit log at an offset, it removes exactly the records from that offset on. For example, a former "
    "master does that with the records that the new master lacks. The removed records do not return after any kind of stop. If a "
    "truncation fails or is interrupted, only the end of the commit log may be missing, and all records below that offset remain. "
    "Exception: records below the offset at which the broker truncates its commit log may be missing if retention has deleted them.",
    source="ref:design#D7; org.apache.rocketmq.store.DefaultMessageStore#truncateDirtyFiles",
    mutants=("truncation_is_not_synced",),
    upstream="broken: the truncated records are back after a power loss",
    faults=STOPS,
)
def truncation_removes_the_tail(history: History) -> Witnesses:
    began: TruncationBegan | None = None
    is_done = False
    removed = set[str]()
    for event in history.of(TruncationBegan, TruncationEnded, StoreSnapshot):
        if isinstance(event, TruncationBegan):
            began = event
            is_done = False
        elif isinstance(event, TruncationEnded) and began is not None:
            is_done = True
            removed |= {id for id, end in began.ends if end > began.offset}
        elif isinstance(event, StoreSnapshot):
            found = ids(event)
            if began is not None:
                before = [id for id, end in began.ends if end > event.min_phy]
                below = [id for id, end in began.ends if event.min_phy < end <= began.offset]
                yield began, (found == below) if is_done else (found == before[: len(found)] and len(found) >= len(below))
            if removed:
                yield sorted(removed), removed.isdisjoint(found)
            # A trial start works on a copy of the disk, so the real start must be judged too.
            began = None if event.final else began


@clause(
    "P-REC-11",
    "A broker's message store starts again after any kind of stop. Exception: the message store may fail to start if a record was damaged "
    "on disk (P-REC-4). Exception: the message store may fail to start if another process is using the data directory (P-REC-8). "
    "Exception: the message store refuses to start if the configured file sizes (mappedFileSizeCommitLog, mappedFileSizeConsumeQueue) "
    "differ from those of the data directory.",
    source=NONE_LOST,
    mutants=("truncation_keeps_the_marks",),
    faults=STOPS,
)
def a_store_starts_again(history: History) -> Witnesses:
    is_damaged = is_in_use = False
    for event in history.of(RecordCorrupted, StoreSnapshot, StoreStopped, StartRefused):
        if isinstance(event, StoreSnapshot):
            yield event.max_phy, True
            is_damaged = is_damaged and not event.final
            # After a real start a process has the store, so a second start may be refused.
            is_in_use = event.final
        elif isinstance(event, StartRefused):
            yield event, is_damaged or is_in_use
        elif isinstance(event, StoreStopped):
            is_in_use = False
        else:
            is_damaged = True


@clause(
    "P-REC-12",
    "While the disk works and is fast enough for the load, a broker's message store accepts each valid message, and completes each "
    "truncation of the commit log and its shutdown without an error. The message store stops by itself only after a disk operation has "
    "failed. Exception: the message store refuses messages while the disk is too full (P-CLEAN-2).",
    source="ref:design#D5",
    mutants=("a_burst_reaches_the_write_limit",),
    upstream="not compared",
)
def a_sound_disk_serves(history: History) -> Witnesses:
    for life in history.all(LifeEnded):
        yield life, life.had_fault or not (life.error or life.refused)


@clause(
    "P-REC-13",
    "At startup, the broker knows whether its last stop was clean. The broker needs to know that because it does not trust its commit log "
    "after a crash. A stop after a failed fsync counts as a crash. If the broker stops again in the middle of a startup after a crash, "
    "the next startup still knows about that crash.",
    source=RECOVER,
    mutants=("a_close_hides_a_crash",),
    upstream="not compared",
    faults=STOPS,
)
def crashes_are_known(history: History) -> Witnesses:
    for start in history.all(LastStopReported):
        yield start, start.says_clean == start.was_clean


@clause(
    "P-REC-14",
    "If the disk is fast (it writes the indexes within 25 ms; a slower disk causes longer pauses), the broker writes its indexes to the "
    "disk (a write-back) whenever the commit log has grown by a set amount (64 MiB), and at the latest after a set interval (5 s). So "
    "after a crash, the broker reads less than that amount of the commit log again at startup, and nothing if it had been idle for "
    "longer than that interval. After such an idle time, the checkpoint file in Apache's format contains the store time of the last "
    "record. The tests of this promise look at the message store only after a flush and at least 0.1 s without a send, so that a "
    "write-back has had time to end. Exception: after the broker has truncated its commit log, it may wait for the whole interval (5 s) "
    "before it next writes its indexes to the disk, even if the log has grown by 64 MiB. Exception: after the broker has written its "
    "indexes to the disk (a write-back), it may pause before the next write-back. The pause is the longer of two times: 200 times the "
    "write-back's duration but at most 30 s, and ten times the write-back's duration. So the pause exceeds the usual interval of 5 s if "
    "a write-back takes more than 25 ms. Exception: if index files are missing or damaged, the broker reads more of the commit log at "
    "startup, to build them again.",
    source="ref:store#5",
    kind="eventually",
    mutants=("the_write_back_ignores_the_amount",),
    upstream="not compared",
    faults=STOPS,
)
def little_is_read_again(history: History) -> Witnesses:
    for backlog in history.all(BacklogSeen):
        yield backlog, backlog.size == 0 if backlog.idle_s > backlog.interval_s else backlog.size < backlog.size_max
        if backlog.idle_s > backlog.interval_s:
            yield backlog, backlog.apache_lag_ms == 0
