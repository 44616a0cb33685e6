"""The messages that a reader collects for one `getmany`, and the order in which it asks the brokers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from trmq.client.values.messages import Received
from trmq.message import MessageQueue
from trmq.wire.trail import Trail

REST = 10.0
"""A broker that did not fill the batch in its turn gets no head start for this many seconds."""


class Batch:
    """The result of one `getmany`, and the next position of each queue. The reader's state changes only when the batch is returned."""

    def __init__(self, positions: Mapping[MessageQueue, int], count: int) -> None:
        self.messages: list[Received] = []
        self.moved: dict[MessageQueue, int] = {}
        self.last: dict[MessageQueue, Received] = {}
        self.trails: dict[MessageQueue, Trail] = {}
        """New trails, for queues whose position moved without a message being read."""
        self._positions = positions
        self._count = count

    @property
    def room(self) -> int:
        return self._count - len(self.messages)

    def position(self, queue: MessageQueue) -> int:
        return self.moved.get(queue, self._positions[queue])

    def add(self, queue: MessageQueue, messages: Sequence[Received], next_offset: int) -> bool:
        """Add the messages that fit; the rest stays unread. Returns True if messages were added or the batch is full."""
        if len(messages) > self.room:
            next_offset = messages[self.room].offset
            messages = messages[: self.room]
        if messages:
            self.last[queue] = messages[-1]
        self.messages += messages
        self.moved[queue] = next_offset
        return bool(messages) or not self.room


class BrokerTurns:
    """Decides which broker a reader asks first.

    While batches are full, one broker gets a head start. Otherwise the fastest broker would fill every batch.
    """

    def __init__(self) -> None:
        self._full = False
        self._rests_until: dict[str, float] = {}

    def begin(self, broker_name: str, now: float) -> bool:
        """Whether this broker gets the head start."""
        if not self._full or now < self._rests_until.get(broker_name, now):
            return False
        self._rests_until[broker_name] = now + REST
        return True

    def end(self, batch: Batch) -> None:
        self._full = not batch.room
        names = {queue.broker_name for queue in batch.last}
        if self._full and len(names) == 1:
            self._rests_until.pop(names.pop(), None)
