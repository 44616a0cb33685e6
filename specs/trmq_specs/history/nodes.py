"""Events of nodes: starts, stops, faults and bad input."""

from __future__ import annotations

from .event import event


@event
class BrokerStarted:
    """A broker began to serve. A master has the `broker_id` 0.

    `need` is the number of members, itself included, that must have written a record before SEND_OK (0: all that are present). A slave that
    is `gap` bytes behind is not in sync. `log_min` and `log_end` are the ends of the broker's log at the start.
    """

    node: str
    group: str
    broker_id: int
    role: str
    sync_flush: bool
    need: int = 1
    min_in_sync: int = 1
    gap: int = 1 << 28
    slave_timeout_s: float = 3.0
    flush_timeout_s: float = 5.0
    segment_size: int = 1 << 30
    from_last_segment: bool = False
    log_min: int = 0
    log_end: int = 0
    plain: bool = False
    """The broker speaks only Apache's replication protocol and does not identify itself."""
    at: float = 0.0


@event
class NodeStopped:
    """A node stopped.

    `how` is close, kill (the page cache survives), os (the page cache is lost), power (sectors may also be torn), machine (the node
    does not return) or disk (its data is destroyed; it may return empty).
    """

    node: str
    how: str
    at: float = 0.0


@event
class NodePaused:
    """A node's process is suspended, as by SIGSTOP. Its operating system keeps running."""

    node: str
    at: float = 0.0


@event
class NodeResumed:
    """A suspended process runs again."""

    node: str
    at: float = 0.0


@event
class FaultBegan:
    """A lasting fault of a node began: a link is cut or slow, its disk is full, failing or slow, or its wall clock is wrong (jump)."""

    node: str
    why: str
    at: float = 0.0


@event
class NodeRestarted:
    """A stopped node's process began again. It ends the stop where no `BrokerStarted` or `NameServerStarted` is recorded."""

    node: str
    at: float = 0.0


@event
class FaultEnded:
    """One fault has ended. `FaultBegan` has announced it with the same `node` and `why`."""

    node: str
    why: str
    at: float = 0.0


@event
class FaultsHealed:
    """Every fault announced by `FaultBegan` ended."""

    at: float = 0.0


@event
class LogCorrupted:
    """Bytes of a broker's log were altered on disk or written to the wrong place, without the broker's knowledge."""

    node: str
    at: float = 0.0


@event
class RoleChangeRequested:
    """A running broker was asked to change its role. It closes its connections; `NodeStopped` and `BrokerStarted` follow."""

    node: str
    at: float = 0.0


@event
class StepApplied:
    """A scenario step was applied to the cluster. A step may have no effect."""

    what: str
    at: float = 0.0


@event
class BadInputReceived:
    """A server has read everything that a rogue peer sent on one connection.

    `visit` numbers that connection; `ErrorAnswered` and `Disconnected` refer to it. `port` is clients, names or slaves. `due` is the
    expected reaction: end (the input is no frame), answer (a frame, but no valid request), half (an unfinished frame) or silence (nothing
    is wrong).
    """

    visit: int
    node: str
    port: str
    what: str
    due: str
    at: float = 0.0


@event
class ErrorAnswered:
    """The server sent an answer to a rogue peer."""

    visit: int
    code: int
    at: float = 0.0


@event
class Disconnected:
    """The server closed a rogue peer's connection."""

    visit: int
    at: float = 0.0


@event
class NeighbourServed:
    """At `began` a regular client tried to connect and send a valid request. `answered`: it had the answer at `at`."""

    node: str
    port: str
    began: float
    answered: bool
    at: float = 0.0


@event
class ServerExited:
    """A server exited by itself, without a fault or a request to stop."""

    node: str
    at: float = 0.0


NodeEvent = (
    BrokerStarted
    | NodeStopped
    | NodePaused
    | NodeResumed
    | FaultBegan
    | FaultEnded
    | NodeRestarted
    | FaultsHealed
    | LogCorrupted
    | RoleChangeRequested
    | StepApplied
    | BadInputReceived
    | ErrorAnswered
    | Disconnected
    | NeighbourServed
    | ServerExited
)
