"""The values that `Admin` returns."""

from __future__ import annotations

import attrs

from trmq.message import MessageQueue


@attrs.frozen
class BrokerInfo:
    """One broker process as the name server knows it."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str
    standby: bool = False
    """Clients do not find it: it is a standby, or a forced switch has replaced it. In the latter case it may still have the id 0."""


@attrs.frozen
class QueueStats:
    """One queue: its first and next offset, and when its newest message was stored (ms, 0 if never)."""

    queue: MessageQueue
    min_offset: int
    max_offset: int
    last_update_ms: int


@attrs.frozen
class QueueProgress:
    """A group's progress in one queue. `lag` messages are not consumed yet. `last_ms`: when the last consumed message was stored."""

    queue: MessageQueue
    broker_offset: int
    consumer_offset: int
    pull_offset: int
    last_ms: int

    @property
    def lag(self) -> int:
        return self.broker_offset - self.consumer_offset
