"""Events of consumers and their groups. `group` is always the broker group, and `consumer_group` the group of consumers."""

from __future__ import annotations

from dataclasses import dataclass

from .store import QueueName


@dataclass(frozen=True)
class PullAnswered:
    """The broker `node` answered a pull at the queue offset `asked`.

    `code` is FOUND, EMPTY, RETRY or MOVED. `next` is the offset for the next pull, and `suggested` the id of the broker that should get it.
    `min_offset` and `max_offset` are the ends of the queue.

    `records` are (queue offset, log offset, digest). The broker held `behind` bytes of log beyond them. It sends a consumer to a slave when
    `behind` exceeds `comfortable`.
    """

    client: str
    node: str
    queue: QueueName
    group: str
    asked: int
    code: str
    next: int
    suggested: int
    records: tuple[tuple[int, int, int], ...] = ()
    behind: int = 0
    comfortable: int = 1 << 40
    min_offset: int = 0
    max_offset: int = 0
    at: float = 0.0


@dataclass(frozen=True)
class MessageDelivered:
    """A consumer handed this message to the application."""

    consumer: str
    id: str
    queue: QueueName
    group: str
    queue_offset: int
    at: float = 0.0
    consumer_group: str = "g"
    times: int = 0
    """How often the message was sent back before."""


@dataclass(frozen=True)
class OffsetCommitted:
    """The broker `node` accepted from `client` that its consumer group has finished all messages below `offset`."""

    consumer_group: str
    group: str
    queue: QueueName
    offset: int
    at: float = 0.0
    client: str = ""
    node: str = ""


@dataclass(frozen=True)
class GroupRebalanced:
    """The members of a consumer group, or their views of each other, may have changed. Queues may move between them."""

    consumer_group: str
    at: float = 0.0


@dataclass(frozen=True)
class TopicDrained:
    """At the end of a run, with no faults and no sends, this group had enough time to receive the whole topic."""

    consumer_group: str
    topic: str = "T"
    at: float = 0.0


@dataclass(frozen=True)
class ConsumerJoined:
    """A consumer joined a group that starts at each queue's first message. A broadcasting consumer is a group of its own."""

    consumer: str
    consumer_group: str
    orderly: bool = False
    broadcasting: bool = False
    at: float = 0.0


@dataclass(frozen=True)
class ConsumerLeft:
    """A consumer left: close (it unregistered), kill (its kernel closed the connections) or power (no peer is told)."""

    consumer: str
    consumer_group: str
    how: str
    at: float = 0.0


@dataclass(frozen=True)
class QueuesAssigned:
    """From now on a consumer holds these queues of a topic, as (broker group, queue id)."""

    consumer: str
    consumer_group: str
    topic: str
    queues: frozenset[tuple[str, int]] = frozenset()
    at: float = 0.0


@dataclass(frozen=True)
class AllocationComputed:
    """An allocation strategy divided `queues` among `members`, and gave `mine` to `me`."""

    strategy: str
    queues: tuple[str, ...]
    members: tuple[str, ...]
    me: str
    mine: tuple[str, ...]


@dataclass(frozen=True)
class MessageHandled:
    """The application finished a message, with success (`good`) or failure."""

    consumer: str
    consumer_group: str
    id: str
    queue: QueueName
    group: str
    queue_offset: int
    good: bool
    at: float = 0.0


@dataclass(frozen=True)
class OffsetAnswered:
    """A broker told a consumer its group's offset in a queue. -1: the broker has none."""

    client: str
    node: str
    consumer_group: str
    group: str
    queue: QueueName
    offset: int
    at: float = 0.0


@dataclass(frozen=True)
class QueuesLocked:
    """A broker answered a lock request: the consumer now holds these queues."""

    client: str
    node: str
    consumer_group: str
    queues: frozenset[QueueName] = frozenset()
    at: float = 0.0


@dataclass(frozen=True)
class QueuesUnlocked:
    """A broker read that a consumer releases its locks on these queues."""

    client: str
    node: str
    consumer_group: str
    queues: frozenset[QueueName] = frozenset()
    at: float = 0.0


@dataclass(frozen=True)
class SendBackReceived:
    """A broker read that a consumer sends back a message after `times` redeliveries (0: after the first delivery).

    `level` is the wanted delay level; 0 is the default, and a negative level makes a dead letter. `limit` is the number of retries that the
    consumer allows. `resent`: the request was a send to the retry topic.
    """

    client: str
    node: str
    consumer_group: str
    id: str
    times: int
    level: int
    limit: int
    resent: bool = False
    at: float = 0.0


@dataclass(frozen=True)
class SendBackAnswered:
    """A broker answered a send-back. `good`: it has accepted it. `late`: the copy is stored, but not yet as safely as requested."""

    client: str
    node: str
    consumer_group: str
    id: str
    good: bool
    at: float = 0.0
    late: bool = False


@dataclass(frozen=True)
class CopyStored:
    """A master's log has this record: a message, or a copy of it for a retry or a dead letter.

    `own` is the record's offset message id. In a later copy, `origin` is that id of the first copy, and `first_topic` is the topic of the
    first copy. `body` is a checksum.
    """

    node: str
    group: str
    id: str
    queue: QueueName
    queue_offset: int
    times: int
    own: str
    origin: str
    first_topic: str
    body: int
    at: float = 0.0


ConsumerEvent = (
    PullAnswered
    | MessageDelivered
    | OffsetCommitted
    | GroupRebalanced
    | TopicDrained
    | ConsumerJoined
    | ConsumerLeft
    | QueuesAssigned
    | AllocationComputed
    | MessageHandled
    | OffsetAnswered
    | QueuesLocked
    | QueuesUnlocked
    | SendBackReceived
    | SendBackAnswered
    | CopyStored
)
