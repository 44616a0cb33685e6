"""# Flushing: when a message survives a power loss

A crash of the operating system or a power loss destroys either no message or a few messages, depending on the flush mode
(ref:articles#reliability). SYNC_FLUSH makes each message durable; ASYNC_FLUSH is faster (ref:articles#flush-modes). Data is *durable* if it
is on the disk, so that it would survive a power loss.

Under SYNC_FLUSH, a producer gets SEND_OK only after an fsync that covers the message. The exception is a message with the property
WAIT=false. Under ASYNC_FLUSH, a producer gets SEND_OK as soon as the message is in the operating system's page cache, unless the master
must also wait for slaves. The page cache survives a kill of the broker process, but not a power loss. To decide what is durable, the checks
on this page observe the disk, including the names of the files. They do not trust what the broker reports as flushed.

The cited articles do not say what happens if an fsync stalls or fails, or how long the asynchronous flush may be delayed. The rules for
these cases are based on the classes `GroupCommitService` and `FlushRealTimeService` in Apache RocketMQ's source code, and on the
description of Apache RocketMQ in ref:ha-semantics#C3.

**Not promised**:

- Under ASYNC_FLUSH, a power loss may destroy the newest messages (P-FLUSH-5). The commit log may lose its end; the part before that
  remains.
- The answer FLUSH_DISK_TIMEOUT does not mean "not stored". The broker may have stored the message.
- If a disk is lost, even the data that was flushed to that disk may be lost.
- trmq does not promise any particular speed of SYNC_FLUSH or ASYNC_FLUSH.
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
    """Model: an append-only log with a durable offset. The bytes below the durable offset survive a power loss. This offset only grows, and
    it moves only when the test observes on the disk that more bytes are durable."""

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
    "Under SYNC_FLUSH, SEND_OK means that every byte of the commit log up to the end of the message's record is durable (it would survive "
    "a power loss). The name of the file that contains the record is durable too. Exception: the promise does not apply to a message with "
    "the property WAIT=false, with which the producer asks the broker not to wait.",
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
    "Under SYNC_FLUSH, no consumer receives a message before its record is durable (on the disk, so that it would survive a power loss).",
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
    "The flushed offset, up to which the broker reports its commit log as flushed, never decreases until the broker restarts. The flushed "
    "offset is never beyond the end of the appended bytes, and never beyond the end of the bytes that are really durable on the disk. "
    "Exception: the flushed offset also decreases when the broker truncates its commit log to follow another master.",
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
    "Every request to store a message gets exactly one answer within the flush timeout (syncFlushTimeout) plus 0.1 s, unless the broker "
    "crashes first. If the fsync stalls under SYNC_FLUSH, the answer is FLUSH_DISK_TIMEOUT. The tests of this clause verify that each "
    "request gets one answer, in time. The tests of P-FLUSH-1 verify that the answer under SYNC_FLUSH is not SEND_OK before the fsync has "
    "ended. Exception: a send with the property WAIT=false does not wait for the fsync, and so never gets FLUSH_DISK_TIMEOUT (P-ACK-3 has "
    "the details). Exception: if the master also waits for slaves, the time limit of P-ACK-4 applies, and the answer may report the "
    "missing copies instead. Exception: the answer may come later while the operating system blocks the broker's write to the disk, or "
    "while the broker's process is paused. Exception: the answer to a send may come later while the master transfers leadership to a "
    "slave, or if the message has many or long message keys and the master's key index lags behind.",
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
        # A crash excuses only a put whose time limit had not passed at the last event that has a time.
        end = max((e.at for e in incarnation if isinstance(e, PutAccepted | PutAnswered | StoreIdle)), default=0.0)
        for id in sorted(puts.keys() - answers):
            yield puts[id], end - puts[id].at <= limit


@clause(
    "P-FLUSH-5",
    "Under ASYNC_FLUSH, a message is durable (it would survive a power loss) at the latest 0.5 s plus the duration of two fsyncs after "
    "its SEND_OK. The 0.5 s are the default of flushIntervalCommitLog. This also holds while further messages keep arriving. An idle "
    "broker reports its whole commit log as flushed.",
    source="org.apache.rocketmq.store.CommitLog$FlushRealTimeService",
    kind="eventually",
    mutants=("async_flush_never", "async_flush_waits_for_a_pause"),
    upstream="broken: with little traffic, a message may become durable only after up to 10.5 s",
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
    "After an fsync has failed, the broker answers no send with SEND_OK until it has been restarted.",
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
