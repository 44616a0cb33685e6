"""`Unanswered`: the sends of one client that a broker may have stored, although the client has got no OK.

Each later try has the queue and the born time of the first, and the mark of `wire.repeat`. So the broker group stores the message once.
That includes the client's own retry after a long failover, which has the same message id but a new born time.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

import trio

from trmq.client.values.retry import STORED, is_definite
from trmq.errors import RemoteRefused, TrmqError
from trmq.message import MessageQueue
from trmq.wire.hand_over import NotTheMaster

KEPT_S = 15.0
"""Longer than the three tries of a client with its defaults."""
KEPT_MAX = 10_000


def may_be_stored(error: TrmqError) -> bool:
    """Whether a send that has failed like this may be in the log."""
    if isinstance(error, RemoteRefused) and not isinstance(error, NotTheMaster):
        return error.code in STORED or not is_definite(error.code, error.remark)
    return not error.definite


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
    repeat_failed: bool = False


class Unanswered:
    def __init__(self) -> None:
        self.tries: OrderedDict[SendName, FirstTry] = OrderedDict()

    def note(self, name: SendName, queue: MessageQueue, born_ms: int, call_number: int) -> FirstTry:
        """This try may be stored. Returns the first such try."""
        if len(self.tries) >= KEPT_MAX:
            self.tries.popitem(last=False)
        return self.tries.setdefault(name, FirstTry(queue, born_ms, call_number, trio.current_time()))

    def note_failed_repeat(self, name: SendName) -> None:
        """The group fails the repeat too, say because its slave is down. It must not use up the client's last try."""
        if name in self.tries:
            self.tries[name] = self.tries[name]._replace(repeat_failed=True)

    def expire(self, now: float) -> None:
        while self.tries and next(iter(self.tries.values())).lost_at + KEPT_S < now:
            self.tries.popitem(last=False)
