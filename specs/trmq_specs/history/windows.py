"""Events that say which protections against duplicates are switched on, and which messages a consumer has dropped as duplicates."""

from __future__ import annotations

from .event import event
from .store import QueueName


@event
class BrokerRemembers:
    """The broker `node` has a window over its last `keys` messages, each for `seconds`."""

    node: str
    keys: int
    seconds: float
    at: float = 0.0


@event
class ProducerStays:
    """A producer repeats a send with an unknown outcome at the same broker group, for `seconds`."""

    producer: str
    seconds: float
    at: float = 0.0


@event
class ConsumerRemembers:
    """A consumer that has just started has a window over its last `keys` acknowledged messages, each for `seconds`."""

    consumer: str
    keys: int
    seconds: float
    at: float = 0.0


@event
class CopyDropped:
    """A consumer finished a message without the application, because it took it for a copy. The fields are those of `MessageDelivered`."""

    consumer: str
    id: str
    queue: QueueName
    group: str
    queue_offset: int
    at: float = 0.0
    consumer_group: str = "g"
    times: int = 0


WindowEvent = BrokerRemembers | ProducerStays | ConsumerRemembers | CopyDropped
