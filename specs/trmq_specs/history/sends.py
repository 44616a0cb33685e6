"""Events of a send, from the first attempt to the final read."""

from __future__ import annotations

from dataclasses import field

from .event import event
from .store import QueueName

LATE = frozenset({"FLUSH_DISK_TIMEOUT", "FLUSH_SLAVE_TIMEOUT", "SLAVE_NOT_AVAILABLE"})
"""Answers that mean: stored, but not yet as safely as requested."""
NOT_ENOUGH = "IN_SYNC_REPLICAS_NOT_ENOUGH"
"""The answer of a master that refuses a send because too few replicas are in sync."""


@event
class SendAttempted:
    """A producer sent the message `id` for the `attempt`-th time, to the broker group `group`.

    `writable` has what it could choose from: broker group → number of queues. `bad` are the broker groups that it knew to be unreachable or
    isolated. `chosen`: the caller named the queue.
    """

    id: str
    producer: str
    group: str
    queue_id: int
    attempt: int = 1
    topic: str = "T"
    writable: dict[str, int] = field(default_factory=dict, hash=False)
    bad: frozenset[str] = frozenset()
    chosen: bool = False
    at: float = 0.0


@event
class SendReceived:
    """A broker read a send. `wait` is False if the message asked the broker not to wait for flush or replication."""

    id: str
    node: str
    wait: bool = True
    at: float = 0.0


@event
class SendAbandoned:
    """The connection of a send ended before the broker answered."""

    id: str
    node: str
    at: float = 0.0


@event
class SendAnswered:
    """A broker sent its answer to a send. `end` is the log offset of the record's end, or 0 if the broker stored none."""

    id: str
    node: str
    status: str
    queue_offset: int = -1
    end: int = 0
    at: float = 0.0


@event
class AnswerReceived:
    """The producer read the answer to a send."""

    id: str
    node: str
    status: str
    at: float = 0.0


@event
class SendFinished:
    """The result of a send for the caller: OK, one of `LATE`, FAILED (definitely not stored) or UNKNOWN.

    `chosen`: the caller named the queue. `group`, `queue` and `queue_offset` are the position in the answer, if there was one.
    """

    id: str
    status: str
    began: float = 0.0
    chosen: bool = False
    at: float = 0.0
    group: str = ""
    queue: QueueName | None = None
    queue_offset: int = -1


@event
class DelayRequested:
    """A broker read a send with this delay level."""

    id: str
    node: str
    topic: str
    level: int
    at: float = 0.0


@event
class FinalRead:
    """At the end of a run: every id that is still readable somewhere, once per copy."""

    ids: tuple[str, ...]
    lost_for_now: frozenset[str] = frozenset()
    """Nodes that did not return."""
    at: float = 0.0


@event
class QueueRead:
    """At the end of a run a client read a whole queue. `ids` are the messages at `start`, `start` + 1, ..."""

    queue: QueueName
    group: str
    start: int = 0
    ids: tuple[str, ...] = ()
    at: float = 0.0


SendEvent = (
    SendAttempted | SendReceived | SendAbandoned | SendAnswered | AnswerReceived | SendFinished | DelayRequested | FinalRead | QueueRead
)
