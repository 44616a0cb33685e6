"""Small histories for the tests of the history checker.

Each history has one group "a" with the master "a0", one queue, messages m1, m2, ...
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from trmq_specs.history import (
    AckSent,
    AnswerReceived,
    BrokerStarted,
    Event,
    FinalRead,
    GroupRebalanced,
    LogCorrupted,
    LogRecord,
    LogSent,
    LogSnapshot,
    MessageDelivered,
    MessageHandled,
    NodePaused,
    NodeResumed,
    NodeStopped,
    OffsetAnswered,
    OffsetCommitted,
    QueueRead,
    SendAnswered,
    SendAttempted,
    SendFinished,
    SendReceived,
    SlaveConnected,
    TopicDrained,
)

Q = ("T", 0)


def master(node: str = "a0", *, sync: bool = False, pair: bool = False) -> BrokerStarted:
    return BrokerStarted(node, "a", 0, "SYNC_MASTER" if pair else "ASYNC_MASTER", sync, 2 if pair else 1)


def slave(node: str = "a1", *, sync: bool = False) -> BrokerStarted:
    return BrokerStarted(node, "a", 1, "SLAVE", sync)


def sent(number: int, offset: int | None = None, *, status: str = "OK", node: str = "a0", at: float = 1.0, attempt: int = 1) -> list[Event]:
    """All events of one send attempt."""
    id, offset = f"m{number}", number - 1 if offset is None else offset
    return [
        SendAttempted(id, "p", "a", 0, attempt, at=at),
        SendReceived(id, node, at=at),
        SendAnswered(id, node, status, offset, (offset + 1) * 100, at),
        AnswerReceived(id, node, status, at),
        SendFinished(id, status, at, False, at, "a", Q, offset),
    ]


def seen(number: int, offset: int | None = None, *, status: str = "OK", at: float = 1.0) -> list[Event]:
    """The events of one send attempt that the client sees."""
    return [event for event in sent(number, offset, status=status, at=at) if isinstance(event, SendAttempted | SendFinished)]


def given(number: int, offset: int | None = None, *, to: str = "c", **options: Any) -> MessageDelivered:
    return MessageDelivered(to, f"m{number}", Q, "a", number - 1 if offset is None else offset, **options)


def failed(number: int) -> MessageHandled:
    return MessageHandled("c", "g", f"m{number}", Q, "a", number - 1, good=False)


def three() -> list[Event]:
    """Three messages, sent and delivered."""
    return [*seen(1), *seen(2), *seen(3), given(1), given(2), given(3)]


def read(*numbers: int, start: int = 0) -> QueueRead:
    return QueueRead(Q, "a", start, tuple(f"m{number}" for number in numbers))


def found(*numbers: int) -> FinalRead:
    return FinalRead(tuple(f"m{number}" for number in numbers))


def log(node: str, *records: tuple[int, int], moment: int = 1, data: bytes = b"") -> LogSnapshot:
    """`records`: (number, queue offset)."""
    stored = tuple(LogRecord(f"m{number}", Q, offset, at * 100, 100, 0) for at, (number, offset) in enumerate(records))
    return LogSnapshot(node, "a", moment, 0, data or bytes(100 * len(records)), stored)


def both_fall(*before: Event, attached: bool = True) -> list[Event]:
    """A synchronous pair loses power at both ends: the master after its answer, the slave `before`."""
    asked, told = sent(1)[:2], sent(1)[2:]
    link = [SlaveConnected(1, "a0", "a1")] if attached else []
    return [master(pair=True), slave(), *link, *asked, *before, *told, NodeStopped("a0", "power", 1.1), master(pair=True), slave(), found()]


BAD: dict[str, tuple[str, list[Event]]] = {
    "lost though nothing happened": ("H1", [master(), *sent(1), *sent(2), found(1)]),
    "lost though only the process died": ("H1", [master(), *sent(1), NodeStopped("a0", "kill"), master(), found()]),
    "lost though it was flushed": ("H1", [master(sync=True), *sent(1), NodeStopped("a0", "power", 1.1), master(sync=True), found()]),
    "lost though flushed long ago": ("H1", [master(), *sent(1), NodeStopped("a0", "power", 20), master(), found()]),
    "lost though the slave had it": (
        "H1",
        [master(pair=True), slave(), *sent(1), NodeStopped("a0", "disk", 1.1), master("a1", pair=True), found()],
    ),
    "lost, and the first master was the only one": (
        "H1",
        [master(pair=True), slave(), *sent(1), NodeStopped("a0", "power", 1.1), master(pair=True), found()],
    ),
    "lost, and the first master had it again when it took over again": (
        "H1",
        [
            master(pair=True),
            slave(),
            *sent(1),
            NodeStopped("a0", "power", 1.1),
            master("a1", pair=True),
            NodeStopped("a1", "kill", 9),
            replace(master(pair=True), log_end=100),
            found(),
        ],
    ),
    "lost, and a fault of another group is no excuse": (
        "H1",
        [master(), BrokerStarted("b0", "b", 0, "ASYNC_MASTER", False), *sent(1), NodeStopped("b0", "disk", 1.1), found()],
    ),
    "lost, and a fault before is no excuse": ("H1", [master(), NodeStopped("a0", "disk"), master(), *sent(1), found()]),
    "lost, and the slave fell before it had written it": ("H1", both_fall(AckSent(1, 0, 0, 0, 0.8), NodeStopped("a1", "power", 0.9))),
    "lost, and the slave that fell had reported what it had not written": (
        "H1",
        both_fall(AckSent(1, 100, 0, 0, 0.8), NodeStopped("a1", "power", 0.9)),
    ),
    "lost, and only the process of the slave died": ("H1", both_fall(AckSent(1, 100, 100, 0, 0.8), NodeStopped("a1", "kill", 0.9))),
    "lost, and the slave wrote it again after it fell": (
        "H1",
        both_fall(
            AckSent(1, 100, 100, 0, 0.7),
            NodeStopped("a1", "power", 0.8),
            slave(),
            SlaveConnected(2, "a0", "a1"),
            AckSent(2, 100, 100, 0, 0.9),
        ),
    ),
    "lost, and the slave had flushed it long before it fell": (
        "H1",
        both_fall(AckSent(1, 100, 100, 0, -20.0), AckSent(1, 100, 100, 0, 0.8), NodeStopped("a1", "power", 0.9)),
    ),
    "lost, and the slave that fell flushes what it reports": (
        "H1",
        both_fall(slave(sync=True), AckSent(1, 100, 100, 100, 0.8), NodeStopped("a1", "power", 0.9)),
    ),
    "lost, and another slave had it": (
        "H1",
        both_fall(
            slave("a2"),
            SlaveConnected(2, "a0", "a2"),
            AckSent(1, 100, 100, 0, 0.8),
            AckSent(2, 100, 100, 0, 0.8),
            NodeStopped("a1", "power", 0.9),
        ),
    ),
    "lost, and what fell is a slave of the master's life before": (
        "H1",
        both_fall(AckSent(1, 100, 100, 0, 0.8), master(pair=True), NodeStopped("a1", "power", 0.9)),
    ),
    "lost, and the slave fell, but the master did not": (
        "H1",
        [
            event
            for event in both_fall(AckSent(1, 100, 100, 0, 0.8), NodeStopped("a1", "power", 0.9))
            if event != NodeStopped("a0", "power", 1.1)
        ],
    ),
    "lost, and the slave's machine alone was lost": (
        "H1",
        [
            NodeStopped("a0", "kill", 1.1) if event == NodeStopped("a0", "power", 1.1) else event
            for event in both_fall(AckSent(1, 100, 100, 0, 0.8), NodeStopped("a1", "machine", 0.9))
        ],
    ),
    "lost, as a client sees it": ("H1", [*seen(1), *seen(2), read(1)]),
    "the newest of many lost, the oldest flushed": (
        "H1",
        [master(), *sent(1, at=1), *sent(2, at=15), NodeStopped("a0", "power", 16), master(), found()],
    ),
    "another message at the acknowledged place": ("H2", [*seen(1), *seen(2), read(2, 1)]),
    "another message at the place, in the log": ("H2", [master(), *sent(1), *sent(2), log("a0", (2, 0), (1, 1)), found(1, 2)]),
    "two messages acknowledged at one place": (
        "H2",
        [SendAttempted("m1", "p", "a", 0), SendAttempted("m2", "p", "a", 0), *seen(1)[1:], *seen(2, 0)[1:]],
    ),
    "read what nobody sent": ("H3", [*seen(1), read(1, 9)]),
    "given what nobody sent": ("H3", [given(9, 0)]),
    "given before it was sent": ("H3", [given(1), *seen(1), read(1)]),
    "stored what nobody sent": ("H3", [master(), *sent(1), log("a0", (1, 0), (9, 1)), found(1)]),
    "failed for certain, and there": ("H3", [SendAttempted("m1", "p", "a", 0), SendFinished("m1", "FAILED"), read(1)]),
    "a phantom twice is no duplicate": ("H3", [*seen(1), read(1, 9, 9)]),
    "more copies than attempts": ("H4", [*seen(1), read(1, 1)]),
    "sent again after success": ("H4", [*seen(1), *seen(1, 1), read(1, 1)]),
    "sent again after success without a promise": ("H4", [*seen(1, status="FLUSH_SLAVE_TIMEOUT"), SendAttempted("m1", "p", "a", 0, 2)]),
    "two copies in one log, one attempt": ("H4", [master(), *sent(1), log("a0", (1, 0), (1, 1)), found(1)]),
    "another message where one was read": ("H5", [SendAttempted("m1", "p", "a", 0), SendAttempted("m2", "p", "a", 0), given(1), read(2)]),
    "another message, and only the process died": (
        "H5",
        [
            master(),
            SendAttempted("m1", "p", "a", 0),
            SendAttempted("m2", "p", "a", 0),
            given(1),
            NodeStopped("a0", "kill"),
            master(),
            read(2),
        ],
    ),
    "another message, and the log that rotted has no other bytes for it": (
        "H5",
        [master(), SendAttempted("m1", "p", "a", 0), SendAttempted("m2", "p", "a", 0), LogCorrupted("a0"), given(1), read(2)],
    ),
    "a hole in a queue": ("H6", [master(), *sent(1), *sent(2), log("a0", (1, 0), (2, 2))]),
    "one offset twice": ("H6", [master(), *sent(1), *sent(2), log("a0", (1, 0), (2, 0))]),
    "a group skips, and what rotted is another group's": (
        "H6",
        [BrokerStarted("b0", "b", 0, "ASYNC_MASTER", True), LogCorrupted("b0"), *seen(1), *seen(2), *seen(3), given(1), given(3)],
    ),
    "a group skips": ("H6", [*seen(1), *seen(2), *seen(3), given(1), given(3)]),
    "stored before what was acknowledged before it was sent": ("H7", [*seen(1, 5), *seen(2, 3)]),
    "the same, with the ears at the broker": ("H7", [master(), *sent(1, 5), *sent(2, 3)]),
    "given in the wrong order": ("H7", [*seen(1), *seen(2), given(2), given(1)]),
    "duplicates in the wrong order": ("H7", [*seen(1), *seen(2), *seen(3), given(1), given(2), given(3), given(1), given(3)]),
    "what did not fail is tried again out of its turn": ("H7", [*three(), failed(2), given(1), given(3)]),
    "another member tries again what one failed with": ("H7", [*three(), failed(1), given(1, to="d"), given(3, to="d")]),
    "what failed once is tried again twice": ("H7", [*three(), failed(1), given(1), given(1), given(3)]),
    "what failed before the queue went and came": (
        "H7",
        [*three(), failed(1), OffsetAnswered("c", "a0", "g", "a", Q, 0), given(1), given(3)],
    ),
    "what had failed and was committed": ("H8", [*three(), failed(1), OffsetCommitted("g", "a", Q, 3), given(1)]),
    "never given": ("H8", [*seen(1), *seen(2), given(1), TopicDrained("g"), read(1, 2)]),
    "never given, and everything is read": ("H8", [master(), *sent(1), *sent(2), given(1), TopicDrained("g"), found(1, 2)]),
    "never given, behind what was lost": (
        "H8",
        [
            master(),
            *sent(1),
            given(1),
            NodeStopped("a0", "power", 1.1),
            master(),
            *sent(2, 0),
            *sent(3, 1),
            TopicDrained("g"),
            log("a0", (2, 0), (3, 1)),
            found(2, 3),
        ],
    ),
    "never given to the second group": ("H8", [*seen(1), given(1), TopicDrained("g"), TopicDrained("h"), read(1)]),
    "again though it was committed": ("H8", [*seen(1), given(1), OffsetCommitted("g", "a", Q, 1), given(1)]),
    "again, and the member had committed it itself": (
        "H8",
        [
            *seen(1),
            *seen(2),
            OffsetAnswered("c", "a0", "g", "a", Q, 0),
            given(1),
            given(2),
            OffsetCommitted("g", "a", Q, 2, 0, "c"),
            given(1),
        ],
    ),
    "a slave acknowledges": ("H9", [master(), slave(), SendAttempted("m1", "p", "a", 0), SendAnswered("m1", "a1", "OK", 0, 100)]),
    "a replaced master acknowledges": ("H9", [master(), NodePaused("a0"), master("a1"), NodeResumed("a0"), *sent(1)]),
    "a dead master acknowledges": ("H9", [master(), NodeStopped("a0", "kill"), *sent(1)]),
    "a replaced master acknowledges, as a client sees it": (
        "H9",
        [master(), NodePaused("a0"), master("a1"), NodeResumed("a0"), SendAttempted("m1", "p", "a", 0), AnswerReceived("m1", "a0", "OK")],
    ),
    "a slave's log differs": (
        "H10",
        [
            master(),
            slave(),
            SlaveConnected(1, "a0", "a1"),
            LogSent(1, 0, 100),
            *sent(1),
            log("a0", (1, 0)),
            log("a1", (1, 0), data=b"x" * 100),
        ],
    ),
}
"""Defect -> (the only rule that must catch it, the history)."""

GOOD: dict[str, list[Event]] = {
    "nothing at all": [],
    "all is well": [master(), *sent(1), *sent(2), given(1), given(2), TopicDrained("g"), log("a0", (1, 0), (2, 1)), found(1, 2)],
    "all is well, as a client sees it": [*seen(1), *seen(2), given(1), given(2), TopicDrained("g"), read(1, 2)],
    "sent on after the group rested": [*seen(1), given(1), TopicDrained("g"), *seen(2), read(1, 2)],
    "not flushed, and the power goes": [master(), *sent(1), NodeStopped("a0", "power", 1.1), master(), found()],
    "the disk is destroyed": [master(sync=True), *sent(1), NodeStopped("a0", "disk", 20), master(sync=True), found()],
    "the slave had not got it": [master(), slave(), *sent(1), NodeStopped("a0", "kill"), master("a1"), found()],
    "both lose power": [
        master(pair=True),
        slave(),
        *sent(1),
        NodeStopped("a0", "power", 1.1),
        NodeStopped("a1", "power", 1.2),
        master(pair=True),
        slave(),
        found(),
    ],
    "both lose power, the slave just before the answer": both_fall(AckSent(1, 100, 100, 0, 0.8), NodeStopped("a1", "power", 0.9)),
    "the same, and it was written before the master knew who reports": both_fall(
        AckSent(1, 100, 100, 0, 0.8), NodeStopped("a1", "power", 0.9), SlaveConnected(1, "a0", "a1"), attached=False
    ),
    "the slave's log rots just before the answer": both_fall(AckSent(1, 100, 100, 0, 0.8), LogCorrupted("a1", 0.9)),
    "a slave whose log rotted before falls just before the answer": both_fall(
        LogCorrupted("a1", 0.7), AckSent(1, 100, 100, 0, 0.8), NodeStopped("a1", "kill", 0.9)
    ),
    "of three, the one that had it falls just before the answer": both_fall(
        slave("a2"), SlaveConnected(2, "a0", "a2"), AckSent(1, 100, 100, 0, 0.8), AckSent(2, 0, 0, 0, 0.8), NodeStopped("a1", "power", 0.9)
    ),
    "stood still before its flush": [
        master(),
        *sent(1),
        NodePaused("a0", 1.1),
        NodeResumed("a0", 30),
        NodeStopped("a0", "power", 31),
        master(),
        found(),
    ],
    "the id of a record has rotted": [master(sync=True), *sent(1), LogCorrupted("a0", 5), given(9, 0), log("a0", (1, 0)), found(1)],
    "a group passes over what has rotted": [
        master(sync=True),
        *sent(1),
        *sent(2),
        *sent(3),
        LogCorrupted("a0", 5),
        given(1),
        given(3),
        TopicDrained("g"),
        found(1, 3),
    ],
    "its log rotted": [master(sync=True), *sent(1), LogCorrupted("a0", 5), found()],
    "of two, the newer is lost": [master(), *sent(1, at=1), *sent(2, at=15), NodeStopped("a0", "power", 16), master(), found(1)],
    "did not want to be waited for": [
        master(pair=True, sync=True),
        slave(),
        SendAttempted("m1", "p", "a", 0),
        SendReceived("m1", "a0", wait=False),
        SendAnswered("m1", "a0", "OK", 0, 100, 1),
        NodeStopped("a0", "power", 1.1),
        master(pair=True, sync=True),
        found(),
    ],
    "late answers promise nothing": [master(), *sent(1, status="FLUSH_DISK_TIMEOUT"), *sent(2, status="FLUSH_SLAVE_TIMEOUT"), found()],
    "a second copy after a lost answer": [SendAttempted("m1", "p", "a", 0), *seen(1, 1), read(1, 1)],
    "the answer to the first attempt comes after the second": [
        SendAttempted("m1", "p", "a", 0),
        *seen(2, 1),
        SendAttempted("m1", "p", "a", 0, 2),
        *seen(1, 0)[1:],
        read(1, 2),
    ],
    "unknown, and there; failed, and not there": [
        SendAttempted("m1", "p", "a", 0),
        SendFinished("m1", "UNKNOWN"),
        SendAttempted("m2", "p", "a", 0),
        SendFinished("m2", "FAILED"),
        read(1),
    ],
    "what was lost makes room": [
        master(),
        *sent(1),
        given(1),
        NodeStopped("a0", "power", 1.1),
        master(),
        *sent(2, 0),
        given(2, 0),
        log("a0", (2, 0)),
        found(2),
    ],
    "it makes room in a new master's log": [
        master(),
        *sent(1),
        *sent(2),
        NodeStopped("a0", "kill"),
        master("a1"),
        *sent(3, 0, node="a1"),
        found(3),
    ],
    "a group stands behind what was stored after a loss": [
        master(),
        *sent(1),
        *sent(2),
        given(1),
        given(2),
        NodeStopped("a0", "power", 1.1),
        master(),
        *sent(3, 0),
        *sent(4, 1),
        TopicDrained("g"),
        log("a0", (3, 0), (4, 1)),
        found(3, 4),
    ],
    "retention took the beginning": [*seen(1), *seen(2), *seen(3), read(2, 3, start=1)],
    "again from the last commit, in order": [*seen(1), *seen(2), given(1), given(2), NodeStopped("a0", "kill"), given(1), given(2)],
    "again after a rebalance": [*seen(1), given(1), OffsetCommitted("g", "a", Q, 1), GroupRebalanced("g"), given(1)],
    "again, as a slave that was behind told the new member": [
        *seen(1),
        given(1),
        OffsetAnswered("d", "a1", "g", "a", Q, 0),
        OffsetCommitted("g", "a", Q, 1, 0, "c"),
        MessageDelivered("d", "m1", Q, "a", 0),
    ],
    "again, to a member that had taken the queue before the last one committed": [
        *seen(1),
        given(1),
        OffsetAnswered("d", "a0", "g", "a", Q, 0),
        OffsetCommitted("g", "a", Q, 1, 0, "c"),
        OffsetCommitted("g", "a", Q, 0, 0, "d"),
        OffsetCommitted("g", "a", Q, 1, 0, "c"),
        MessageDelivered("d", "m1", Q, "a", 0),
    ],
    "handed out after a loss of power, and pulled before": [
        master(),
        SendAttempted("m1", "p", "a", 0),
        NodeStopped("a0", "power"),
        given(1),
        master(),
        *seen(2, 0),
        MessageDelivered("d", "m2", Q, "a", 0),
        read(2),
    ],
    "two consumers overlap": [*seen(1), *seen(2), *seen(3), *seen(4), given(1), given(2), given(3), given(2), given(4), given(3), given(4)],
    "what failed is tried again alone": [*three(), failed(1), failed(3), given(1), given(3), failed(3), given(3), *seen(4), given(4)],
    "two groups": [*seen(1), *seen(2), given(1), given(1, consumer_group="h"), given(2, consumer_group="h"), given(2)],
    "the old master is back as a slave": [master(), NodeStopped("a0", "kill"), master("a1"), slave("a0"), *sent(1, node="a1"), found(1)],
    "the first master takes over again without what it lost": [
        master(pair=True),
        slave(),
        *sent(1),
        NodeStopped("a0", "power", 1.1),
        master("a1", pair=True),
        NodeStopped("a1", "kill", 9),
        master(pair=True),
        found(),
    ],
    "back and forth": [master(), *sent(1), master("a1"), master("a0"), *sent(2, 0), found(2)],
    "sent before the old master was replaced": [
        master(),
        SendAttempted("m1", "p", "a", 0),
        SendAnswered("m1", "a0", "OK", 0, 100),
        master("a1"),
        AnswerReceived("m1", "a0", "OK"),
        found(),
    ],
    "a retried message of a topic of the broker's own": [
        master(),
        *sent(1),
        LogSnapshot("a0", "a", 1, 0, bytes(200), (LogRecord("m1", Q, 0, 0, 100, 0), LogRecord("m1", ("%RETRY%g", 0), 0, 100, 100, 0))),
    ],
    "a slave that is not served any more": [master(), slave(), *sent(1), log("a0", (1, 0)), log("a1", (1, 0), data=b"x" * 100), found(1)],
}
