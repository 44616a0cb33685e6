"""Reads the iterables that a caller gives to `trmq.sync` in that caller's thread, and not in Trio's. To *draw* an item is to read it so.

A generator may block, and a database cursor belongs to the transaction of its thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from trmq.client.send.producer import NotYet
from trmq.client.values.messages import Body

from .calls import Closed
from .trio_thread import TrioThread

SEVERAL = frozenset({"bodies", "keys", "messages", "queues", "topic"})
"""The parameters of the client that take several values."""
AHEAD = 64
"""The caller draws this many bodies, and then waits until all have been taken."""


def is_lazy(value: object) -> bool:
    """Whether `value` is an iterable that may run the caller's code, such as a generator."""
    return not isinstance(value, (str, list, tuple, Body, Mapping)) and isinstance(value, Iterable)


def drawn(value: Any) -> Any:
    """Return a lazy iterable as a list, and any other value unchanged."""
    return [_own(each) for each in value] if is_lazy(value) else value


def _own(item: object) -> object:
    """Copy a mutable buffer, because a generator may fill the same buffer again."""
    return bytes(item) if isinstance(item, bytearray | memoryview) else item


class Feed:
    """Passes the bodies of one `send_many` from the caller's thread to Trio's thread, each as soon as it is drawn."""

    def __init__(self, thread: TrioThread) -> None:
        self._thread = thread
        self._bodies: deque[object] = deque()
        self._senders = trio.lowlevel.ParkingLot()
        """Trio tasks that wait for the next body."""
        self._caller = trio.lowlevel.ParkingLot()
        """The call by which the caller's thread waits until the bodies are taken."""
        # `_complete`: the caller has drawn the last body. `_over`: `send_many` has ended.
        self._complete = self._over = False
        self._error: Exception | None = None

    def send(self, send_many: Callable[[Iterable[Any]], Awaitable[Any]], bodies: Iterable[object]) -> Any:
        """Run `send_many` in Trio's thread while this thread draws its bodies. Returns its result."""
        return self._thread.run(partial(self._run, send_many), meanwhile=partial(self._draw, bodies))

    def _draw(self, bodies: Iterable[object]) -> None:
        """Pass each body to Trio's thread, and then the end of the iterable or its error."""
        failures: list[Exception] = []

        def guarded() -> Iterator[object]:
            try:
                yield from map(_own, bodies)
            except Exception as error:
                failures.append(error)

        for count, body in enumerate(guarded(), 1):
            self._thread.soon(self._put, body)
            if count % AHEAD == 0 and not self._wait_for_room():
                break
        self._thread.soon(self._end, *failures)

    def _wait_for_room(self) -> bool:
        """Wait until the drawn bodies are taken. False if `send_many` has ended, so that no more are needed."""
        with suppress(Closed):
            self._thread.run(self._taken)
            return not self._over
        return False

    # --- in Trio's thread

    async def _run(self, send_many: Callable[[Iterable[Any]], Awaitable[Any]]) -> Any:
        try:
            return await send_many(self._take())
        finally:
            self._over = True
            self._caller.unpark()

    def _take(self) -> Iterator[object]:
        """Yield the bodies to `send_many`, and `NotYet` while the next is not drawn. At the end, raise the iterable's error, if any."""
        not_yet = NotYet(self._senders.park)
        while self._bodies or not self._complete:
            if len(self._bodies) == 1:
                self._caller.unpark()
            yield self._bodies.popleft() if self._bodies else not_yet
        if self._error is not None:
            raise self._error

    async def _taken(self) -> None:
        if self._bodies and not self._over:
            await self._caller.park()

    def _put(self, body: object) -> None:
        self._bodies.append(body)
        self._senders.unpark()

    def _end(self, error: Exception | None = None) -> None:
        self._complete = True
        self._error = error
        self._senders.unpark_all()
