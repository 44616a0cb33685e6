"""Events of replication between a master and its slaves. A `session` numbers one replication connection."""

from __future__ import annotations

from dataclasses import field

from .event import event
from .store import QueueName


@event
class SlaveConnected:
    """A replication connection reached the master. `limit` is the largest body that the master may send on it."""

    session: int
    master: str
    slave: str
    limit: int = 32_768
    at: float = 0.0


@event
class SlaveDisconnected:
    """A replication connection ended, and the master knows it. `by` is the node that closed it, or "" for the network."""

    session: int
    by: str = ""
    at: float = 0.0


@event
class AckSent:
    """A slave sent an offset report. Its log then ended at `held`, and the bytes below `durable` would have survived a power loss."""

    session: int
    offset: int
    held: int
    durable: int
    at: float = 0.0


@event
class AckReceived:
    """The master read an offset report. Its own log then ended at `master_end`."""

    session: int
    offset: int
    master_end: int
    at: float = 0.0


@event
class LogSent:
    """The master sent a piece of its log; size 0 is a heartbeat. Its log then was [`master_min`, `master_end`)."""

    session: int
    offset: int
    size: int
    master_min: int = 0
    master_end: int = 0
    at: float = 0.0


@event
class LogEndSeen:
    """Observed on a node's disk: it holds the group's log below `end`. The bytes below `durable` survive a power loss."""

    node: str
    end: int
    durable: int
    at: float = 0.0


@event
class LogRecord:
    """A record in a `LogSnapshot`. `digest` is a checksum of its bytes, or 0 if the test computes none."""

    id: str
    queue: QueueName
    queue_offset: int
    phy_offset: int
    size: int
    digest: int

    @property
    def end(self) -> int:
        return self.phy_offset + self.size


@event
class LogSnapshot:
    """The log on a member's disk, from `start` on. Snapshots taken at the same time have the same `moment`."""

    node: str
    group: str
    moment: int
    start: int
    data: bytes = field(repr=False)
    records: tuple[LogRecord, ...] = ()
    at: float = 0.0

    @property
    def end(self) -> int:
        return self.start + len(self.data)


@event
class TailTruncated:
    """A node dropped the tail [start, end) of its log, which its master lacks.

    `dropped` has the bytes of that tail. `aside` is the content of the saved copy (the tail file), or None if there is none.
    """

    node: str
    start: int
    end: int
    dropped: bytes = field(repr=False)
    aside: bytes | None = field(repr=False)
    at: float = 0.0


@event
class ReplicasIdle:
    """Nothing was sent for `seconds`, with all links up. `ends` are the linked members' log ends. `again`: after a reconnect."""

    seconds: float
    group: str
    ends: dict[str, int] = field(hash=False)
    again: bool = False
    at: float = 0.0


@event
class StreamReplayed:
    """The two ends of a replication connection each read a fixed stream, which was cut into `pieces` pieces.

    `log` is the checksum of the log that the slave's end has got. `said` is the last report that the master's end has read.
    """

    pieces: int
    log: int
    said: int


@event
class TableChanged:
    """A master changed an entry of a table (topics, groups, offsets, delays). An empty `value` means that the entry was deleted."""

    node: str
    table: str
    key: str
    value: str
    at: float = 0.0


@event
class TableSeen:
    """`node` answered a request for a table with these entries."""

    node: str
    table: str
    entries: dict[str, str] = field(hash=False)
    at: float = 0.0


ReplicationEvent = (
    SlaveConnected
    | SlaveDisconnected
    | AckSent
    | AckReceived
    | LogSent
    | LogEndSeen
    | LogSnapshot
    | TailTruncated
    | ReplicasIdle
    | StreamReplayed
    | TableChanged
    | TableSeen
)
