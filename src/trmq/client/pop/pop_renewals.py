"""`PopRenewals`: keeps a popped message invisible while the application has it, by changing its invisible time again and again.

That is the request of `SimpleConsumer.change_invisible_time`, so Apache's broker knows it too. Each change gives the message a new handle.
So no other request about a message may start while its renewal is under way.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Collection

import trio

from trmq.client.core.calls import API_TIMEOUT
from trmq.client.values.delivery import OPEN, Delivery
from trmq.errors import RequestTimeout, TrmqError
from trmq.runtime.signals import Broadcast, Signal

from .pop_requests import PopRequests

logger = logging.getLogger("trmq.client")

RENEWALS_PER_LEASE = 3
"""A renewal comes after a third of the invisible time. So two thirds are left for a slow broker or a failover."""


class PopRenewals:
    """Renews each message for up to `renew_for` seconds after the application got it. With 0, it does nothing."""

    def __init__(self, requests: PopRequests, invisible_ms: int, renew_for: float) -> None:
        self._requests = requests
        self._invisible_ms = invisible_ms
        self._renew_for = renew_for
        self._period = invisible_ms / 1000 / RENEWALS_PER_LEASE
        self._waiting: OrderedDict[Delivery, tuple[float, float]] = OrderedDict()
        """Message -> the time of its next renewal, and the time at which its renewals end. The message that is due first comes first."""
        self._under_way: dict[Delivery, list[Callable[[], None]]] = {}
        """Message whose renewal is under way -> the functions to call after it. If there are none, the next renewal is scheduled."""
        self._added = Signal()
        self._ended = Broadcast()

    def begin(self, messages: list[Delivery]) -> None:
        """Begin to renew these messages, which the application gets now."""
        if self._renew_for:
            for message in messages:
                self._schedule(message, trio.current_time() + self._renew_for)

    def end(self, message: Delivery, then: Callable[[], None] = lambda: None) -> None:
        """Renew the message no more. `then` is called as soon as its handle is final."""
        if message in self._under_way:
            self._under_way[message].append(then)
        else:
            self._waiting.pop(message, None)
            then()

    async def end_and_wait(self, messages: Collection[Delivery], timeout: float) -> None:
        """`end` for each, and wait until their handles are final. Raises `RequestTimeout`."""
        for message in messages:
            self.end(message)
        with trio.move_on_after(timeout):
            while any(message in self._under_way for message in messages):
                await self._ended.wait()
            return
        raise RequestTimeout(
            "this request was not sent, because the broker has not answered an earlier renewal of the message's invisible time "
            f"(renew_for) within {timeout:g} s: try again",
            definite=True,
        )

    async def close(self) -> None:
        """End all renewals, and wait for those that are under way."""
        await self.end_and_wait([*self._waiting, *self._under_way], float("inf"))

    def _schedule(self, message: Delivery, limit: float) -> None:
        self._waiting[message] = trio.current_time() + self._period, limit
        self._added.set()

    async def run(self) -> None:
        """Start each renewal when it is due. Never returns."""
        while True:
            if not self._waiting:
                await self._added.wait()
                continue
            message, (due, limit) = next(iter(self._waiting.items()))
            if trio.current_time() < due:
                await trio.sleep_until(due)
                continue
            del self._waiting[message]
            if message.state != OPEN:
                continue  # another consumer of the group has acknowledged it
            if self._requests.instance.remoting.closed:
                continue  # the job has outlasted its client, which starts no more tasks
            if trio.current_time() > limit:
                logger.warning(
                    "%r has no ack or nack after renew_for=%g s: its invisible time is no longer renewed, and it will be delivered again",
                    message,
                    self._renew_for,
                )
            else:
                self._under_way[message] = []
                # The renewal runs in the client's nursery, because a cancellation would lose the new handle.
                self._requests.instance.nursery.start_soon(self._renew, message, limit)

    async def _renew(self, message: Delivery, limit: float) -> None:
        """Renew a message once. Schedule its next renewal, unless this one has failed or `end` was called meanwhile."""
        try:
            await self._requests.change(message, self._invisible_ms, max(API_TIMEOUT, self._invisible_ms / 1000))
        except TrmqError as error:
            logger.warning("the invisible time of %r was not renewed, so it may be delivered again: %s", message, error)
        else:
            if not self._under_way[message]:
                self._schedule(message, limit)
        finally:
            followers = self._under_way.pop(message)
            self._ended.notify_all()
        for then in followers:
            then()
