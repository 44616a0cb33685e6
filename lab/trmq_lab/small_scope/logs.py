"""A log in a small scope. Each record has one byte: the number of the epoch in which it was written. `Failover` keeps the epochs."""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from contextlib import suppress
from itertools import combinations
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from trmq.raft.messages import Position
from trmq.replica.epochs import Epoch, EpochList
from trmq.replica.standing import assignment
from trmq.replica.standing.replica_state import ReplicaState

from .search import remembered

LOST = "a broker that can be elected lacks a committed record"
REPLACED = "a committed record was replaced"
TWO_MASTERS = "an epoch has two masters"
MISLABELLED = "a record lies in another epoch than that of its writer"


class Log(NamedTuple):
    records: bytes = b""
    epochs: tuple[Epoch, ...] = ()


class _Failover(assignment.Failover):
    """Without a disk, so that its coroutines never wait."""

    def __init__(self, log: Log, epoch: int = 0) -> None:
        self.epochs = EpochList(log.epochs)
        self.assignment = assignment.RoleAssignment(epoch)
        self._records = log.records
        self.lost_tail = cast(Any, SimpleNamespace(damaged_at=None))
        self._store = cast(Any, SimpleNamespace(min_phy=0, max_phy=len(log.records)))
        self.replica = ReplicaState(self._store, cast(Any, self))

    async def _save(self, epochs: EpochList) -> None:
        self.epochs = epochs

    def log_after(self, call: Coroutine[Any, Any, object]) -> Log:
        with suppress(StopIteration):
            call.send(None)
        return Log(self._records, tuple(self.epochs.entries))


@remembered
def position(log: Log) -> Position:
    return Position(*_Failover(log).position())


@remembered
def opened(log: Log, epoch: int) -> Log:
    failover = _Failover(log)
    return failover.log_after(failover.open_epoch(epoch))


@remembered
def restarted(log: Log, lost: int = 0) -> Log:
    """After a restart without the last `lost` records."""
    failover = _Failover(Log(log.records[: len(log.records) - lost], log.epochs))
    return failover.log_after(failover.trim())


@remembered
def appended(log: Log, epoch: int) -> Log:
    return Log(log.records + bytes([epoch]), log.epochs)


@remembered
def joining(mine: Log, masters: Log, epoch: int) -> tuple[str, Log] | None:
    """The next step of a slave before it may copy and report, or None. It may crash between two steps."""
    end = len(mine.records)
    theirs = EpochList(masters.epochs)
    common = assignment.common_end(EpochList(mine.epochs), end, theirs, len(masters.records))  # type: ignore[attr-defined]
    if common is not None and common < end:
        return "truncates", Log(mine.records[:common], mine.epochs)
    failover = _Failover(mine, epoch)
    adopted = failover.log_after(failover.adopt(epoch, theirs, len(masters.records)))
    return None if adopted == mine else ("takes the master's epochs", adopted)


def copied(mine: Log, masters: Log) -> Log | None:
    """With the master's next record, or None if there is none."""
    end = len(mine.records)
    return appended(mine, masters.records[end]) if end < len(masters.records) else None


def longer(committed: bytes, now: bytes) -> bytes | None:
    """The committed records after a master has committed `now`. None if the two contradict each other."""
    return committed if committed.startswith(now) else now if now.startswith(committed) else None


@remembered
def mismatch(logs: Sequence[Log]) -> str:
    """Raft's log matching, and the epochs that it relies on."""
    for log in logs:
        if any(EpochList(log.epochs).at(offset).number != writer for offset, writer in enumerate(log.records)):
            return MISLABELLED
    for (one, _), (other, _) in combinations(logs, 2):
        if any(one[end] == other[end] and one[:end] != other[:end] for end in range(min(len(one), len(other)))):
            return "two logs share a record, but differ before it"
    return ""
