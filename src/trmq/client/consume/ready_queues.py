"""`ReadyQueues`: hands a consumer's cached messages to the application. The queues take turns."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cached_property
from itertools import chain, islice

import trio

from trmq.client.values.delivery import Delivery
from trmq.client.values.process_queue import ProcessQueue

# While the caches are never empty, a checkpoint comes after this many messages or seconds. Handlers may block or never wait, and the
# consumer still has to commit.
YIELD_EVERY = 32
YIELD_S = 0.01


class ReadyQueues:
    """The queues that have a message for the application, and the tasks (`readers`) that wait for one.

    `may_use(cache)` says whether the lock of an orderly queue is still ours. `ran_dry()` is called when the last queue leaves the turns.
    """

    def __init__(self, may_use: Callable[[ProcessQueue[Delivery]], bool], ran_dry: Callable[[], None] = lambda: None) -> None:
        self.caches: deque[ProcessQueue[Delivery]] = deque()
        """Each queue that has a message to hand out, once, in the order of their turns. Lost queues stay until `prune`."""
        self.readers = trio.lowlevel.ParkingLot()
        self.stopped = False
        self._may_use = may_use
        self._ran_dry = ran_dry
        self._since_yield = 0
        self._yield_at = 0.0
        self._turn = trio.Lock()

    @cached_property
    def _now(self) -> Callable[[], float]:
        """Trio's clock. Each message reads it twice, and this is faster than `trio.current_time`."""
        return trio.lowlevel.current_clock().current_time

    def stop(self) -> None:
        self.stopped = True
        self.readers.unpark_all()

    async def yield_sometimes(self) -> None:
        """Pass a checkpoint if one is due. Call this between two messages.

        Tasks leave the checkpoint one at a time. Otherwise all blocking handlers would run in one step of the event loop.
        """
        self._since_yield += 1
        if self._since_yield >= YIELD_EVERY or self._now() >= self._yield_at:
            self._since_yield = 0
            async with self._turn:
                self._yield_at = self._now() + YIELD_S

    async def pass_turn(self) -> None:
        """A checkpoint while messages are ready. Another reader is woken, because this one may be cancelled."""
        self.readers.unpark()
        await trio.lowlevel.checkpoint()

    def take_nowait(self) -> Delivery | None:
        """The next cached message. An orderly queue gives one only if its last message is decided and its lock is valid."""
        ready = self.caches
        while ready and not self.stopped:
            cache = ready[0]
            pending = cache.pending
            if pending and not cache.orderly:
                message = pending.popleft()
                if not pending:
                    ready.popleft()
                    cache.listed = False
                    self._left_turns(cache)
                elif len(ready) > 1:
                    ready.rotate(-1)
                cache.last_taken = self._now()
                return message
            ready.popleft()
            cache.listed = False
            # A queue without a valid lock leaves the turns. It is offered again when its lock is renewed.
            if cache.has_next and self._may_use(cache):
                cache.busy = True
                cache.last_taken = self._now()
                message = pending.popleft()
                if not pending:
                    self._left_turns(cache)
                elif not ready:
                    self._ran_dry()
                return message
            self._left_turns(cache)
        return None

    def _left_turns(self, cache: ProcessQueue[Delivery]) -> None:
        """The queue hands out nothing more for now. So it, or another queue that waits for memory, may be pulled."""
        if cache.waiter is not None and not cache.pending:
            cache.waiter.drained()
        cache.account.urgent.left(cache)

    def peek(self, most: int) -> list[Delivery]:
        """Some of the messages that `take_nowait` would give next, in that order. Not for orderly queues."""
        pending = [cache.pending for cache in islice(self.caches, most) if cache.pending]
        rounds = most if len(self.caches) <= most else 1
        return [] if self.stopped else list(islice(chain.from_iterable(islice(zip(*pending, strict=False), rounds)), most))

    def offer(self, cache: ProcessQueue[Delivery], count: int = 1) -> None:
        """Add the queue to the turns and wake up to `count` readers, if it can hand out a message now."""
        if cache.has_next:
            if not cache.listed:
                cache.listed = True
                self.caches.append(cache)
            self.readers.unpark(count=1 if cache.orderly else count)

    def offer_first(self, cache: ProcessQueue[Delivery]) -> None:
        """Hand out the message of this cache before all others."""
        cache.listed = True
        self.caches.appendleft(cache)
        self.readers.unpark()

    def advance(self, cache: ProcessQueue[Delivery]) -> None:
        """The current message of an orderly queue is decided: offer the next one."""
        cache.free()
        self.offer(cache)

    def unlist_suspended(self) -> None:
        """Take the paused queues out of the turns."""
        for cache in self.caches:
            cache.listed = not cache.suspended
        self.caches = deque(cache for cache in self.caches if cache.listed)
        if not self.caches:
            self._ran_dry()

    def prune(self, held_count: int) -> None:
        """Forget the lost queues when they outnumber the held ones."""
        if len(self.caches) > 2 * held_count:
            self.caches = deque(cache for cache in self.caches if not cache.dropped)
            if not self.caches:
                self._ran_dry()
