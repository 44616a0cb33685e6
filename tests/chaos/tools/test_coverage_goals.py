"""Coverage goals: each is detected in the shortest history that reaches it, and not in a history that nearly reaches it."""

from __future__ import annotations

from typing import Any

import pytest

from trmq_lab.coverage_goals import BY_HAND, ENOUGH, SOMETIMES, goals_reached, never
from trmq_specs.history import (
    AckReceived,
    AnswerReceived,
    BrokerStarted,
    DelayRequested,
    Event,
    FaultBegan,
    FaultsHealed,
    FinalRead,
    History,
    LogSent,
    MessageDelivered,
    NodePaused,
    NodeResumed,
    NodeStopped,
    PullAnswered,
    SendAnswered,
    SendAttempted,
    SendBackAnswered,
    SendFinished,
    SendReceived,
    SlaveConnected,
    SlaveDisconnected,
    StepApplied,
    TailTruncated,
)

Q = ("T", 0)
UP = BrokerStarted("a0", "a", 0, "SYNC_MASTER", False, segment_size=100)
SLAVE = BrokerStarted("a1", "a", 1, "SLAVE", False)
LINK = SlaveConnected(1, "a0", "a1", at=1)


def pulled(node: str) -> PullAnswered:
    return PullAnswered("c", node, Q, "a", 0, "FOUND", 1, 0, ((0, 0, 0),))


YES: dict[str, list[Event]] = {
    "a send was answered late": [SendFinished("m", "UNKNOWN"), AnswerReceived("m", "a0", "OK")],
    "an ack was lost after the write": [SendAnswered("m", "a0", "OK"), SendFinished("m", "UNKNOWN")],
    "a message is stored twice": [FinalRead(("m", "n", "m"))],
    "a send's outcome is unknown": [SendFinished("m", "UNKNOWN")],
    "a send failed for certain": [SendFinished("m", "FAILED")],
    "stored, but not as safely as was asked": [SendFinished("m", "FLUSH_SLAVE_TIMEOUT")],
    "a send was tried again": [SendAttempted("m", "p", "a", 0, 2)],
    "disk-full refusal": [UP, FaultBegan("a0", "disk-full"), SendAnswered("m", "a0", "REFUSED 14")],
    "a segment rolled during replication": [UP, LINK, LogSent(1, 90, 10), LogSent(1, 100, 10)],
    "two connections of one slave": [UP, LINK, SlaveConnected(2, "a0", "a1")],
    "a silent peer was dropped": [UP, LINK, AckReceived(1, 0, 0, 2), SlaveDisconnected(1, "a0", 22)],
    "a fake slave was refused": [UP, SlaveConnected(1, "a0", "stranger"), AckReceived(1, 200, 100), SlaveDisconnected(1, "a0")],
    "an old master saved its diverged tail": [TailTruncated("a0", 0, 10, b"x", b"x")],
    "a broker stopped because its disk failed": [UP, FaultBegan("a0", "sync-fails"), NodeStopped("a0", "kill")],
    "a resumed process found a backlog": [UP, NodePaused("a0", 1), NodeResumed("a0", 5), SendReceived("m", "a0", at=5.01)],
    "two nodes stopped": [UP, SLAVE, NodeStopped("a0", "kill"), NodeStopped("a1", "kill")],
    "a message was delivered again": [MessageDelivered("c", "m", Q, "a", 0), MessageDelivered("d", "m", Q, "a", 0)],
    "a slave was read from": [UP, SLAVE, pulled("a1")],
    "a message was given back": [SendBackAnswered("c", "a0", "g", "m", True)],
    "a delayed message waited while the power failed": [UP, DelayRequested("m", "a0", "T", 2), NodeStopped("a0", "power")],
}
NO: dict[str, list[Event]] = {
    "a send was answered late": [AnswerReceived("m", "a0", "OK"), SendFinished("m", "OK")],
    "an ack was lost after the write": [SendAnswered("m", "a0", "REFUSED 14"), SendFinished("m", "UNKNOWN")],
    "disk-full refusal": [UP, FaultBegan("a0", "disk-full"), FaultsHealed(), SendAnswered("m", "a0", "REFUSED 14")],
    "a segment rolled during replication": [UP, LINK, LogSent(1, 80, 10), LogSent(1, 90, 10)],
    "two connections of one slave": [UP, LINK, SlaveDisconnected(1), SlaveConnected(2, "a0", "a1")],
    "a silent peer was dropped": [UP, LINK, AckReceived(1, 0, 0, 15), SlaveDisconnected(1, "a0", 22)],
    "a fake slave was refused": [UP, LINK, AckReceived(1, 200, 100), SlaveDisconnected(1, "a0")],
    "an old master saved its diverged tail": [TailTruncated("a0", 0, 10, b"x", None)],
    "a broker stopped because its disk failed": [UP, FaultBegan("a0", "sync-fails"), StepApplied("kill a0"), NodeStopped("a0", "kill")],
    "a resumed process found a backlog": [UP, NodePaused("a0", 1), NodeResumed("a0", 5), SendReceived("m", "a0", at=6)],
    "two nodes stopped": [UP, NodeStopped("a0", "kill"), UP, NodeStopped("a0", "kill")],
    "a message was delivered again": [MessageDelivered("c", "m", Q, "a", 0), MessageDelivered("d", "m", Q, "a", 0, consumer_group="h")],
    "a slave was read from": [UP, SLAVE, pulled("a0")],
    "a message was given back": [SendBackAnswered("c", "a0", "g", "m", False)],
    "a delayed message waited while the power failed": [
        UP,
        DelayRequested("m", "a0", "T", 2),
        MessageDelivered("c", "m", Q, "a", 0),
        NodeStopped("a0", "power"),
    ],
}


@pytest.mark.parametrize("name", YES)
def test_it_is_counted_when_it_came_about_and_only_then(name: str) -> None:
    assert goals_reached(History(tuple(YES[name])))[name] == 1
    assert not goals_reached(History(tuple(NO.get(name, ()))))[name]


def test_every_situation_of_the_shell_is_counted_here_or_by_its_player() -> None:
    by_the_player = {
        "a slave was promoted",
        "a running broker changed its role",
        "a broker stopped during a role change",
        "recovery cut a torn record",
        "unsynced bytes were at risk",
        "start refused",
        "a damaged record was not delivered",
        *BY_HAND,
    }
    others = {name for name in (*SOMETIMES["shell"], *BY_HAND) if not name.endswith("a send was in flight")} - by_the_player
    assert others <= set(YES)


@pytest.mark.parametrize("level", SOMETIMES)
def test_what_never_came_about_is_named(level: str) -> None:
    some: dict[str, Any] = dict.fromkeys(SOMETIMES[level][1:], 3)
    assert never(level, some) == [SOMETIMES[level][0]]
    assert never(level, {**some, SOMETIMES[level][0]: 1}) == []
    assert ENOUGH[level] > 0
