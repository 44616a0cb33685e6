"""# Flushing: when a message survives a power loss

A system crash or power loss loses no message or a few, depending on the flush mode (ref:articles#reliability). SYNC_FLUSH makes each
message durable; ASYNC_FLUSH is faster (ref:articles#flush-modes).

Under SYNC_FLUSH a producer gets SEND_OK only after an fsync that covers the message. Under ASYNC_FLUSH it gets SEND_OK when the message is
in the page cache, which survives a process kill but not a power loss. Durability is observed on the disk, file names included. The store's
own claim does not count.

The articles do not cover an fsync that stalls or fails, or the delay of the asynchronous flush. The sources for these are
`GroupCommitService` and `FlushRealTimeService` of Apache RocketMQ, and ref:ha-semantics#C3.

**Not promised**:

- That the newest messages survive a power loss under ASYNC_FLUSH (P-FLUSH-5). A prefix of the log remains.
- That FLUSH_DISK_TIMEOUT means "not stored".
- That flushed data survives the loss of its disk.
- The speed of either mode.
"""

from __future__ import annotations

from trmq_specs.clause import Witnesses, clause
from trmq_specs.history import (
    Event,
    FlushReported,
    History,
    LogDurable,
    PutAccepted,
    PutAnswered,
    PutRefused,
    RecordDelivered,
    StoreIdle,
    StoreSnapshot,
    StoreStopped,
    SyncFailed,
)

EACH_IS_DURABLE = "ref:articles#flush-modes"
GROUP_COMMIT = "org.apache.rocketmq.store.CommitLog$GroupCommitService"
SLACK_S = 0.1
ASYNC_BOUND_S = 0.5
"""The time from SEND_OK until a message is durable under ASYNC_FLUSH, without the time of the fsyncs (P-FLUSH-5)."""


class DurableLog:
    """Model: an append-only log with a durable offset. The bytes below that offset survive a power loss. The offset only grows, and only
    observations of the disk move it."""

    def __init__(self) -> None:
        self.ends: dict[str, int] = {}  # message → its end, since the last start
        self.start = 0  # the log's end at the last start
        self.line = 0  # the durable offset

    def step(self, event: Event) -> None:
        match event:
            case PutAccepted(id=id):
                self.ends[id] = event.end
            case PutRefused(id=id):
                self.ends.pop(id, None)
            case StoreSnapshot(final=True):
                self.start = event.max_phy
                self.ends = {}
            case LogDurable(end=end):
                self.line = end

    @property
    def end(self) -> int:
        """The log offset after the last accepted message."""
        return max(self.ends.values(), default=self.start)

    def keeps(self, id: str) -> bool:
        """Whether the message is durable. Also False if it was answered before it was written."""
        end = self.ends.get(id)
        return end is not None and end <= self.line


@clause(
    "P-FLUSH-1",
    "Under SYNC_FLUSH, SEND_OK means that every byte up to the record's end is durable, and so is the file's name.",
    source=f"{EACH_IS_DURABLE}; {GROUP_COMMIT}",
    mutants=("ack_before_fsync", "sync_forgets_segment", "no_directory_sync"),
    faults=("os-crash", "power"),
)
def ok_means_durable(history: History) -> Witnesses:
    if not history.sync_flush:
        return
    log = DurableLog()
    for event in history.events:
        log.step(event)
        if isinstance(event, PutAnswered) and event.status == "OK":
            yield event, log.keeps(event.id)


@clause(
    "P-FLUSH-2",
    "Under SYNC_FLUSH, no consumer gets a record that is not durable.",
    source="org.apache.rocketmq.store.CommitLog#getConfirmOffset",
    mutants=("dispatch_before_fsync", "no_rewrite"),
    upstream="broken before 5.4.0",
    faults=("os-crash", "power"),
)
def nothing_served_before_durable(history: History) -> Witnesses:
    if not history.sync_flush:
        return
    log = DurableLog()
    for event in history.events:
        log.step(event)
        if isinstance(event, RecordDelivered):
            yield event, event.end <= log.line


@clause(
    "P-FLUSH-3",
    "Between restarts the flushed offset only grows. It never passes the appended bytes or the durable bytes.",
    source="org.apache.rocketmq.store.MappedFileQueue#flush",
    mutants=("sync_forgets_segment",),
)
def mark_only_grows(history: History) -> Witnesses:
    for incarnation in history.incarnations():
        last = -1
        appended = 0
        durable = 0
        for event in incarnation:
            if isinstance(event, PutAccepted):
                appended = max(appended, event.end)
            elif isinstance(event, StoreSnapshot):
                appended = max(appended, event.max_phy)
            elif isinstance(event, LogDurable):
                durable = event.end
            elif isinstance(event, FlushReported):
                yield event, last <= event.end <= min(appended, durable)
                last = event.end


@clause(
    "P-FLUSH-4",
    "Every put gets exactly one answer within the flush timeout, unless the broker crashes first. If fsync stalls, the answer is "
    "FLUSH_DISK_TIMEOUT.",
    source="org.apache.rocketmq.store.FlushDiskWatcher",
    kind="eventually",
    mutants=("flush_timeout_forgotten", "late_answer_twice"),
    faults=("link",),
)
def everyone_is_answered(history: History) -> Witnesses:
    limit = history.flush_timeout_s + SLACK_S
    for incarnation in history.incarnations():
        puts = {e.id: e for e in incarnation if isinstance(e, PutAccepted)}
        answers = [e.id for e in incarnation if isinstance(e, PutAnswered | PutRefused)]
        for event in incarnation:
            if isinstance(event, PutAnswered):
                yield event, answers.count(event.id) == 1 and event.at - puts[event.id].at <= limit
        # Only a clean close must answer every put. A crash may leave some without an answer.
        if isinstance(incarnation[-1], StoreStopped) and incarnation[-1].how == "close":
            for put in puts.values():
                yield put, put.id in answers


@clause(
    "P-FLUSH-5",
    "Under ASYNC_FLUSH a message is durable 0.5 s after its SEND_OK, plus the time of two fsyncs, also while further puts come. "
    "An idle store reports its whole log as flushed.",
    source="org.apache.rocketmq.store.CommitLog$FlushRealTimeService",
    kind="eventually",
    mutants=("async_flush_never", "async_flush_waits_for_a_pause"),
    upstream="broken: with little traffic it takes up to 10.5 s",
)
def async_flush_catches_up(history: History) -> Witnesses:
    if history.sync_flush:
        return
    log = DurableLog()
    answered = list[PutAnswered]()
    for event in history.events:
        log.step(event)
        if isinstance(event, PutAnswered) and event.status == "OK":
            answered.append(event)
        elif isinstance(event, StoreIdle):
            bound_s = ASYNC_BOUND_S + 2 * event.sync_s
            # `log.ends` has only the messages since the last start, so earlier ones are not judged.
            yield from ((one, log.keeps(one.id)) for one in answered if one.id in log.ends and one.at + bound_s < event.at)
            if event.seconds > bound_s:
                yield event, event.flushed == log.end <= log.line


@clause(
    "P-FLUSH-6",
    "Once an fsync has failed, no put is answered SEND_OK until the next start.",
    source="ref:design#D5: a failed fsync stops the broker",
    mutants=("retry_fsync",),
    upstream="broken: the next fsync may report success",
    faults=("io-error",),
)
def failed_sync_is_final(history: History) -> Witnesses:
    for incarnation in history.incarnations():
        failed = next((at for at, e in enumerate(incarnation) if isinstance(e, SyncFailed)), None)
        if failed is None:
            continue
        before = {e.id for e in incarnation[:failed] if isinstance(e, PutAnswered)}
        ok_after = {e.id for e in incarnation[failed:] if isinstance(e, PutAnswered) and e.status == "OK"}
        for event in incarnation:
            if isinstance(event, PutAccepted) and event.id not in before:
                yield event, event.id not in ok_after
