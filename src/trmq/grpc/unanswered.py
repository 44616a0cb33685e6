"""`Unanswered`: the sends of one client that a broker may have stored without answering.

Each later try has the queue and the born time of the first, and the mark of `wire.repeat`. So the broker group stores the message once.
That includes the client's own retry after a long failover, which has the same message id but a new born time.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

import trio

from trmq.message import MessageQueue

KEPT_S = 15.0
"""Longer than the three tries of a client with its defaults."""
KEPT_MAX = 10_000


class SendName(NamedTuple):
    topic: str
    message_id: str
    key: str | None
    """Its message group or lite topic, which decides its queue."""


class FirstTry(NamedTuple):
    queue: MessageQueue
    born_ms: int
    call_number: int
    lost_at: float


class Unanswered:
    def __init__(self) -> None:
        self.tries: OrderedDict[SendName, FirstTry] = OrderedDict()

    def note(self, name: SendName, queue: MessageQueue, born_ms: int, call_number: int) -> FirstTry:
        """This try has lost its connection. Returns the first one that did."""
        if len(self.tries) >= KEPT_MAX:
            self.tries.popitem(last=False)
        return self.tries.setdefault(name, FirstTry(queue, born_ms, call_number, trio.current_time()))

    def expire(self, now: float) -> None:
        while self.tries and next(iter(self.tries.values())).lost_at + KEPT_S < now:
            self.tries.popitem(last=False)
