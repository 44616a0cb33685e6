"""The events of a run, of one store or of a cluster. A history lists them in the order in which they happened.

Physical offsets count bytes, queue offsets count entries, and ends are exclusive. `at` is monotonic seconds. Each sent message has a
unique `id`. A `node` is a machine, and a broker group has several. A `session` numbers one replication connection.

The store's claims (`FlushReported`) and observations of its disk (`LogDurable`, `StoreSnapshot`) are different events. In a cluster the
observer trusts no claim of a broker: it records the network traffic in its real order (`SendReceived`, `SendAnswered`, `LogSent`,
`AckSent`, `AckReceived`, `PullAnswered`) and reads the disks (`LogEndSeen`, `LogSnapshot`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeVar

from .consensus import (
    BrokerHeard,
    CommitRaised,
    ConsensusEvent,
    EntriesApplied,
    GroupDecided,
    IdClaimed,
    IdRemoved,
    RaftCalmed,
    RaftLogSaved,
    SetProposed,
    VoteGiven,
)
from .consumers import (
    AllocationComputed,
    ConsumerEvent,
    ConsumerJoined,
    ConsumerLeft,
    CopyStored,
    GroupRebalanced,
    MessageDelivered,
    MessageHandled,
    OffsetAnswered,
    OffsetCommitted,
    PullAnswered,
    QueuesAssigned,
    QueuesLocked,
    QueuesUnlocked,
    SendBackAnswered,
    SendBackReceived,
    TopicDrained,
)
from .elections import (
    ElectionEvent,
    EntryChanged,
    EntryRead,
    EpochsSeen,
    GroupFormed,
    GroupWhole,
    MasterBegan,
    QueueListed,
    RecordRead,
    SendAcknowledged,
    SyncStateSetChanged,
    TableEvent,
)
from .event import FeatureEvent
from .nodes import (
    BadInputReceived,
    BrokerStarted,
    Disconnected,
    ErrorAnswered,
    FaultBegan,
    FaultEnded,
    FaultsHealed,
    LogCorrupted,
    NeighbourServed,
    NodeEvent,
    NodePaused,
    NodeRestarted,
    NodeResumed,
    NodeStopped,
    RoleChangeRequested,
    ServerExited,
    StepApplied,
)
from .replication import (
    AckReceived,
    AckSent,
    LogEndSeen,
    LogRecord,
    LogSent,
    LogSnapshot,
    ReplicasIdle,
    ReplicationEvent,
    SlaveConnected,
    SlaveDisconnected,
    StreamReplayed,
    TableChanged,
    TableSeen,
    TailTruncated,
)
from .routes import (
    BrokerLinkLost,
    BrokerRegistered,
    BrokerUnregistered,
    NameServerStarted,
    RouteEvent,
    RouteSeen,
    TopicCreated,
    TopicDeleted,
)
from .sends import (
    LATE,
    NOT_ENOUGH,
    AnswerReceived,
    DelayRequested,
    FinalRead,
    QueueRead,
    SendAbandoned,
    SendAnswered,
    SendAttempted,
    SendEvent,
    SendFinished,
    SendReceived,
)
from .store import (
    ConfigLoaded,
    ConfigSaved,
    ConfigSaving,
    DiskRecord,
    FlushReported,
    KeyQueried,
    LogDurable,
    MessageViewed,
    PutAccepted,
    PutAnswered,
    PutRefused,
    QueueEntry,
    QueueName,
    QueuesRemoved,
    QueueState,
    RecordCorrupted,
    RecordDelivered,
    RetentionRan,
    StartRefused,
    StoreEvent,
    StoreIdle,
    StoreLocked,
    StoreModified,
    StoreSnapshot,
    StoreStopped,
    StoreUnlocked,
    SyncFailed,
    TimeSearched,
)
from .windows import BrokerRemembers, ConsumerRemembers, CopyDropped, ProducerStays, WindowEvent

__all__ = [
    "LATE",
    "NOT_ENOUGH",
    "AckReceived",
    "AckSent",
    "AllocationComputed",
    "AnswerReceived",
    "BadInputReceived",
    "BrokerHeard",
    "BrokerLinkLost",
    "BrokerRegistered",
    "BrokerRemembers",
    "BrokerStarted",
    "BrokerUnregistered",
    "ClusterEvent",
    "CommitRaised",
    "ConfigLoaded",
    "ConfigSaved",
    "ConfigSaving",
    "ConsumerJoined",
    "ConsumerLeft",
    "ConsumerRemembers",
    "CopyDropped",
    "CopyStored",
    "DelayRequested",
    "Disconnected",
    "DiskRecord",
    "EntriesApplied",
    "EntryChanged",
    "EntryRead",
    "EpochsSeen",
    "ErrorAnswered",
    "Event",
    "FaultBegan",
    "FaultEnded",
    "FaultsHealed",
    "FeatureEvent",
    "FinalRead",
    "FlushReported",
    "GroupDecided",
    "GroupFormed",
    "GroupRebalanced",
    "GroupWhole",
    "History",
    "IdClaimed",
    "IdRemoved",
    "KeyQueried",
    "LogCorrupted",
    "LogDurable",
    "LogEndSeen",
    "LogRecord",
    "LogSent",
    "LogSnapshot",
    "MasterBegan",
    "MessageDelivered",
    "MessageHandled",
    "MessageViewed",
    "NameServerStarted",
    "NeighbourServed",
    "NodePaused",
    "NodeRestarted",
    "NodeResumed",
    "NodeStopped",
    "OffsetAnswered",
    "OffsetCommitted",
    "ProducerStays",
    "PullAnswered",
    "PutAccepted",
    "PutAnswered",
    "PutRefused",
    "QueueEntry",
    "QueueListed",
    "QueueName",
    "QueueRead",
    "QueueState",
    "QueuesAssigned",
    "QueuesLocked",
    "QueuesRemoved",
    "QueuesUnlocked",
    "RaftCalmed",
    "RaftLogSaved",
    "RecordCorrupted",
    "RecordDelivered",
    "RecordRead",
    "ReplicasIdle",
    "RetentionRan",
    "RoleChangeRequested",
    "RouteSeen",
    "SendAbandoned",
    "SendAcknowledged",
    "SendAnswered",
    "SendAttempted",
    "SendBackAnswered",
    "SendBackReceived",
    "SendFinished",
    "SendReceived",
    "ServerExited",
    "SetProposed",
    "SlaveConnected",
    "SlaveDisconnected",
    "StartRefused",
    "StepApplied",
    "StoreIdle",
    "StoreLocked",
    "StoreModified",
    "StoreSnapshot",
    "StoreStopped",
    "StoreUnlocked",
    "StreamReplayed",
    "SyncFailed",
    "SyncStateSetChanged",
    "TableChanged",
    "TableSeen",
    "TailTruncated",
    "TimeSearched",
    "TopicCreated",
    "TopicDeleted",
    "TopicDrained",
    "VoteGiven",
]

ClusterEvent = NodeEvent | ReplicationEvent | SendEvent | RouteEvent | ConsumerEvent | WindowEvent
Event = StoreEvent | ClusterEvent | ElectionEvent | TableEvent | ConsensusEvent | FeatureEvent
E = TypeVar("E")


@dataclass(frozen=True)
class History:
    """The events of one run. `sync_flush` and `flush_timeout_s` are the settings of the store under test."""

    events: tuple[Event, ...]
    sync_flush: bool = False
    flush_timeout_s: float = 5.0
    origin: str = field(default="", compare=False)
    """How to reproduce this history: a seed and a crash point."""
    _by_kind: dict[type, list[Any]] = field(default_factory=dict, init=False, compare=False, repr=False)
    _derived: dict[object, Any] = field(default_factory=dict, init=False, compare=False, repr=False)

    def derived(self, build: Callable[[History], E]) -> E:
        """`build(self)`, computed once. All clauses share the result, so none may change it."""
        if build not in self._derived:
            self._derived[build] = build(self)
        result: E = self._derived[build]
        return result

    def all(self, kind: type[E]) -> Iterator[E]:
        """The events of exactly this class, in their order. They are cached, because some clauses ask once per event."""
        if not self._by_kind:
            for one in self.events:
                self._by_kind.setdefault(type(one), []).append(one)
        return iter(self._by_kind.get(kind, ()))

    def of(self, *kinds: type[Event]) -> list[Event]:
        """The events of these classes, in their order. This is much faster than a `match` that fails for most events."""
        wanted = frozenset(kinds)
        return [one for one in self.events if type(one) in wanted]

    def last_time(self, *kinds: type[Any]) -> float:
        """The time of the latest event of these kinds, 0 if there is none."""
        return max((one.at for kind in kinds for one in self.all(kind)), default=0.0)

    def incarnations(self) -> Iterator[list[Event]]:
        """Splits the events into incarnations. An incarnation is one run of the store, up to and including its `StoreStopped`."""
        incarnation: list[Event] = []
        for event in self.events:
            incarnation.append(event)
            if isinstance(event, StoreStopped):
                yield incarnation
                incarnation = []
        if incarnation:
            yield incarnation
