"""`PopDecisions`: sends the acks and nacks that `Delivery` has only recorded.

Each broker group has one task while decisions wait. The acks that gather during one request go out together in the next.
Dead letters have a task of their own: they wait for a master, while a slave takes the other decisions.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import attrs

from trmq.client.core.parallel import ask_together
from trmq.client.fetch.group_policy import GroupPolicy
from trmq.client.values.delivery import Delivery
from trmq.errors import TrmqError
from trmq.runtime.signals import Broadcast

from .pop_requests import PopRequests

logger = logging.getLogger("trmq.client")

INVISIBLE_S_MAX = 3 * 86_400
ACKS_MAX = 256
"""The most acks in one request."""
Request = Callable[[], Awaitable[None]]
Lane = tuple[str, bool]
"""A broker group, and whether the decisions are dead letters."""


@attrs.define
class _Waiting:
    acks: list[Delivery] = attrs.Factory(list)
    others: list[Request] = attrs.Factory(list)


class PopDecisions:
    """Queues the decisions of one consumer, and sends them in the background.

    A decision is tried for `timeout` seconds. If it fails, its message comes again after the invisible time.
    """

    def __init__(self, requests: PopRequests, timeout: float) -> None:
        self._requests = requests
        self._timeout = timeout
        self._waiting: dict[Lane, _Waiting] = {}
        self._sent = Broadcast()
        self._policy = GroupPolicy(requests.instance, requests.group)

    def ack(self, message: Delivery) -> None:
        self._of(message).acks.append(message)

    def delay(self, message: Delivery, invisible_ms: int, *, by_policy: bool) -> None:
        """Nack a message: it comes again after `invisible_ms`.

        `by_policy`: the group's retry policy, if it has one, replaces `invisible_ms`.
        """

        async def change() -> None:
            own_ms = await self._policy.delay_ms(message.queue, message.reconsume_times) if by_policy else None
            await self._requests.change(message, invisible_ms if own_ms is None else min(own_ms, INVISIBLE_S_MAX * 1000), self._timeout)

        self._of(message).others.append(change)

    def give_back(self, message: Delivery) -> None:
        """Make the message visible at once, without counting an attempt."""
        self._of(message).others.append(partial(self._requests.change, message, 0, self._timeout, counts=False))

    def dead_letter(self, message: Delivery) -> None:
        self._of(message, dead=True).others.append(partial(self._requests.dead_letter, message, self._timeout))

    async def sent(self) -> None:
        """Wait until each queued decision has been sent or has failed."""
        while self._waiting:
            await self._sent.wait()

    def _of(self, message: Delivery, *, dead: bool = False) -> _Waiting:
        """The waiting decisions of the message's lane, to which the caller adds one. This starts the lane's task if it has none."""
        instance = self._requests.instance
        lane = (message.queue.broker_name, dead)
        if instance.remoting.closed:
            logger.warning("%r got its ack or nack after its client had closed: it will be delivered again", message)
            return _Waiting()
        if lane not in self._waiting:
            self._waiting[lane] = _Waiting()
            instance.nursery.start_soon(self._send_all, lane)
        return self._waiting[lane]

    async def _send_all(self, lane: Lane) -> None:
        """The task of one lane: send its decisions until none waits."""
        try:
            while (taken := self._waiting[lane]).acks or taken.others:
                self._waiting[lane] = _Waiting()
                parts = [taken.acks[first : first + ACKS_MAX] for first in range(0, len(taken.acks), ACKS_MAX)]
                acks: list[Request] = [partial(self._requests.ack, part, self._timeout) for part in parts]
                await ask_together(acks + taken.others, self._send)
        finally:
            del self._waiting[lane]
            self._sent.notify_all()

    async def _send(self, request: Request) -> None:
        try:
            await request()
        except TrmqError as error:
            logger.warning("an ack or nack of group %s had no effect, so messages may be delivered again: %s", self._requests.group, error)
