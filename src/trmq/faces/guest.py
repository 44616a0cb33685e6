"""`Guest`: Trio, running inside an asyncio loop. Both take turns in one thread, so either side may call the other's plain methods.

The first client of a loop starts the guest, and the last one to close ends it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from threading import get_ident
from typing import Any
from weakref import WeakKeyDictionary

import trio
from outcome import Outcome

from trmq.client.core.scopes import open_scope
from trmq.errors import ConfigError
from trmq.real_host import SteadyClock

from .calls import Block, Call, Closed, Workers, give_back
from .ticks import Ticks

TAKEN = (
    "Trio already runs in this thread, so trmq.aio cannot start it. If trio_asyncio is imported, use trmq.connect with "
    "trmq.trio_asyncio; otherwise close the clients of this thread's other event loop"
)
FORKED = (
    "this process was forked while a client of trmq.aio was open, so this thread cannot open another: use trmq.sync here, "
    "or the start method 'spawn' or 'forkserver'"
)


class Guest:
    """One Trio run in guest mode. It belongs to the asyncio loop that made it, and all clients of that loop share it."""

    def __init__(self) -> None:
        if trio.lowlevel.in_trio_run():
            raise ConfigError(FORKED if any(each.pid != os.getpid() for each in _guests.values()) else TAKEN)
        self.pid: int = os.getpid()
        self.users = 0
        """The number of open `running_guest` blocks. When it falls to 0, the guest ends."""
        self.loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[Outcome[None]] = self.loop.create_future()
        self._ident = get_ident()
        self._ready: asyncio.Future[None] = self.loop.create_future()
        self._ticks = Ticks(self.loop)
        trio.lowlevel.start_guest_run(
            self._main,
            done_callback=self.ended.set_result,
            run_sync_soon_threadsafe=self.loop.call_soon_threadsafe,
            run_sync_soon_not_threadsafe=self._ticks.schedule,
            host_uses_signal_set_wakeup_fd=True,
            clock=SteadyClock(),
        )
        self.now = trio.lowlevel.current_clock().current_time

    async def _main(self) -> None:
        async with open_scope() as nursery:  # Ctrl-C arrives here if asyncio does not handle it, and is raised unwrapped
            self._workers = Workers(nursery)
            self._ready.set_result(None)
            await trio.sleep_forever()

    async def ready(self) -> None:
        await _settled(self._ready)

    async def end(self) -> None:
        """Cancel Trio's run, and wait for its end even if the caller is cancelled. Raises the run's error."""
        self._workers.nursery.cancel_scope.cancel()
        (await _settled(self.ended)).unwrap()

    def check_loop(self) -> None:
        """Raises `ConfigError` in another event loop, where the call would hang or disturb another thread."""
        if asyncio.get_running_loop() is not self.loop:
            raise ConfigError(
                "this client was opened in another event loop: open one in each, or hand the call over by asyncio.run_coroutine_threadsafe"
            )

    def check_thread(self, method: str) -> None:
        """Raises `ConfigError` in another thread, where a plain method would change the client's state and then fail to wake its tasks."""
        if get_ident() != self._ident and not self.ended.done():
            raise ConfigError(
                f"{method}() was called outside the thread of the client's event loop: call it in an 'async def', or hand it over by "
                "loop.call_soon_threadsafe"
            )

    def soon(self, function: Callable[..., object], *args: object) -> None:
        """Call `function` in the loop's thread: at once, if this is that thread or the guest has ended."""
        if get_ident() == self._ident or self.ended.done():
            function(*args)
        else:
            with suppress(RuntimeError):  # the loop has just closed
                self.loop.call_soon_threadsafe(self.soon, function, *args)

    async def run(self, begin: Callable[[], Awaitable[Any]], source: object = None) -> Any:
        """Await a Trio function. A cancelled caller cancels the function, and gets `CancelledError` after the function has ended.

        Messages that the function returns to a cancelled caller are given back to `source` (see `give_back`).
        """
        self.check_loop()
        woken = self.loop.create_future()
        call = Call(begin, partial(_wake, woken))
        self._ticks.soon()
        self._workers.start(call)
        try:
            await woken
        except asyncio.CancelledError as cancelled:
            call.cancel()
            while not call.done:
                woken = self.loop.create_future()
                call.wake = partial(_wake, woken)
                with suppress(asyncio.CancelledError):
                    await woken
            give_back(source, call.result)
            call.explain(cancelled)
            raise
        return call.unwrap()

    @asynccontextmanager
    async def hold(self, manager: AbstractAsyncContextManager[Any]) -> AsyncIterator[Any]:
        """Keep a context manager of the Trio client open while the body of an asyncio `async with` runs.

        If the manager fails while the body runs, the body is cancelled and the error is raised, as in `asyncio.TaskGroup`.
        """
        self.check_loop()
        block = Block(manager, self._workers)
        body = asyncio.current_task()
        assert body is not None
        cancelled_before = body.cancelling()
        failed = False

        def interrupt() -> None:
            nonlocal failed
            if not block.leave.is_set():
                failed = body.cancel()

        try:
            value = await self.run(block.open)
            if block.ended.is_set():
                raise Closed
            block.on_end = interrupt
            yield value
            block.finished = True
        except BaseException as error:
            block.body_failed = block.value is not None
            # Swallow only the cancellation that `interrupt` has caused, and only if nobody else has cancelled the task too.
            if not isinstance(error, asyncio.CancelledError) or not failed or body.uncancel() > cancelled_before:
                raise
        finally:
            block.leave.set()
            try:
                with suppress(Closed):
                    await self.run(block.close)
            except BaseException:
                block.interrupted()
                raise
            block.raise_error()
        if failed:
            raise Closed


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():  # else its waiter was cancelled
        future.set_result(None)


async def _settled(future: asyncio.Future[Any]) -> Any:
    """The result of `future`. A caller that is cancelled waits for it too, and then gets the cancellation."""
    cancelled: asyncio.CancelledError | None = None
    while not future.done():
        try:
            await asyncio.wait({future})
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
    return future.result()


_guests: WeakKeyDictionary[asyncio.AbstractEventLoop, Guest] = WeakKeyDictionary()


@asynccontextmanager
async def running_guest() -> AsyncIterator[Guest]:
    """The guest of the running loop, for as long as the body lasts."""
    loop = asyncio.get_running_loop()
    while (guest := _guests.get(loop)) is not None and not guest.users:
        await asyncio.wait({guest.ended})  # the last client has just closed, and a thread can have only one Trio run
    if guest is None:
        guest = _guests[loop] = Guest()
    guest.users += 1
    try:
        await guest.ready()
        yield guest
    finally:
        guest.users -= 1
        if not guest.users:
            try:
                await guest.end()
            finally:
                del _guests[loop]
