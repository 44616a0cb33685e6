"""The client for asyncio programs: the same names, arguments and guarantees as in `trmq`.

    async with trmq.aio.connect("127.0.0.1:9876") as mq, mq.producer(group="shop") as producer:
        await producer.send("orders", b"...", tag="paid")

The client is written for Trio. Here Trio runs as a *guest* in the asyncio loop. Both loops take turns in one thread, so either side may
call the plain (not async) methods of a client. Three methods connect the loops:

* `_Guest.run` runs a coroutine method as a Trio task. A cancelled asyncio caller cancels the task and waits for its end. If the task still
  returns messages, they are put back.
* `_Guest.open` enters and leaves a context manager in one Trio task, as Trio requires. If the manager fails while the body runs, the body
  is cancelled and the error is raised, as in `asyncio.TaskGroup`.
* `_Guest.handler` runs a message handler as an asyncio task.

The first `connect` of a loop starts the guest, and the last one to close ends it. Each object is a thin proxy (`_Bridge`) for the Trio
object, and has the same type hints.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from inspect import isawaitable, iscoroutinefunction
from typing import TYPE_CHECKING, Any, TypeVar, cast
from weakref import WeakKeyDictionary

import trio

from . import entry
from .client import Client, Consumer, Delivery, Received, SendResult
from .client.scopes import open_scope
from .errors import ConfigError, ConnectionLost
from .host import Host

if TYPE_CHECKING:
    from outcome import Outcome

__all__ = ["connect"]

T = TypeVar("T")


@asynccontextmanager
async def connect(
    namesrv: str | Sequence[str],
    *,
    host: Host | None = None,
    offsets_folder: str | None = None,
    default_topic_queues: int = 4,
    drain_timeout: float = 5.0,
) -> AsyncIterator[Client]:
    """Open a client for asyncio. The arguments are those of `trmq.connect`."""
    opening = entry.connect(
        namesrv, host=host, offsets_folder=offsets_folder, default_topic_queues=default_topic_queues, drain_timeout=drain_timeout
    )
    async with _guest() as guest, guest.open(opening, _Client) as client:
        yield cast(Client, client)


class _Guest:
    """Trio, running in the asyncio loop that made this object."""

    def __init__(self) -> None:
        self.users = 0
        self._loop = asyncio.get_running_loop()
        self._nursery: asyncio.Future[trio.Nursery] = self._loop.create_future()
        self.ended: asyncio.Future[Outcome[None]] = self._loop.create_future()
        trio.lowlevel.start_guest_run(
            self._main,
            done_callback=self.ended.set_result,
            run_sync_soon_threadsafe=self._loop.call_soon_threadsafe,
            run_sync_soon_not_threadsafe=self._loop.call_soon,
            host_uses_signal_set_wakeup_fd=True,
        )

    async def _main(self) -> None:
        async with open_scope() as nursery:  # Ctrl-C arrives here if asyncio does not handle it, and is raised unwrapped
            self._nursery.set_result(nursery)
            await trio.sleep_forever()

    async def ready(self) -> None:
        await _settled(self._nursery)

    async def end(self) -> None:
        self._nursery.result().cancel_scope.cancel()
        (await _settled(self.ended)).unwrap()

    def check_loop(self) -> None:
        """Raises `ConfigError` in another event loop, where the call would hang or disturb another thread."""
        if asyncio.get_running_loop() is not self._loop:
            raise ConfigError(
                "this client was opened in another event loop: open one in each, or hand the call over by asyncio.run_coroutine_threadsafe"
            )

    def _begin(self, function: Callable[..., Awaitable[object]], *args: Any) -> None:
        """Start a Trio task."""
        self.check_loop()
        if not self.users:  # the last client of this loop was closed, so Trio has ended
            raise ConnectionLost("this client is closed: use it inside its `async with`", definite=True)
        self._nursery.result().start_soon(function, *args)

    async def run(self, function: Callable[..., Awaitable[T]], *args: Any, late: Callable[[T], object] | None = None, **options: Any) -> T:
        """Await a Trio function. A cancelled caller cancels the function, and gets `CancelledError` after the function has ended. If the
        function still returns a result, `late` gets it."""
        outcome: asyncio.Future[T] = self._loop.create_future()
        scope = trio.CancelScope()
        self._begin(_report, outcome, scope, partial(function, *args, **options))
        try:
            return await _settled(outcome, scope.cancel)
        except asyncio.CancelledError as error:
            if (failure := outcome.exception()) is not None:
                notes = getattr(failure, "__notes__", ())  # the key of a cancelled send
            else:
                result = outcome.result()
                notes = (f"the message is stored; its unique key is {result.message_id}",) if isinstance(result, SendResult) else ()
                if late is not None:
                    late(result)
            for note in notes:
                error.add_note(note)
            raise

    @asynccontextmanager
    async def open(self, manager: AbstractAsyncContextManager[object], bridge: Callable[[_Guest, Any], T]) -> AsyncIterator[T]:
        """Enter and leave a Trio context manager, in a task that runs as long as the body."""
        opened: asyncio.Future[object] = self._loop.create_future()
        closed: asyncio.Future[None] = self._loop.create_future()
        leave, scope = trio.Event(), trio.CancelScope()

        async def hold() -> None:
            async with manager as value:
                opened.set_result(value)
                await leave.wait()

        def not_opened(_: object) -> None:
            if not opened.done():
                opened.set_result(None)

        self._begin(_report, closed, scope, hold)
        closed.add_done_callback(not_opened)
        try:
            await _settled(opened, scope.cancel)
        except asyncio.CancelledError:
            await _end_of(closed)
            raise
        if closed.done():
            closed.result()
        body = cast("asyncio.Task[object]", asyncio.current_task())
        cancelled_before, failed = body.cancelling(), False

        def interrupt(_: object) -> None:
            nonlocal failed
            if not leave.is_set():
                failed = True
                body.cancel()

        closed.add_done_callback(interrupt)
        try:
            yield bridge(self, opened.result())
        except asyncio.CancelledError:
            if not failed or body.uncancel() > cancelled_before:
                raise
        finally:
            leave.set()
            await _settled(closed)

    def handler(self, function: Callable[..., Coroutine[Any, Any, object]]) -> Callable[..., Awaitable[object]]:
        """Wrap an asyncio handler so that Trio can await it. The Trio client refuses a handler that is not async."""

        async def wait(answer: Awaitable[object]) -> object:
            async def handle() -> object:
                return await answer

            # avoid the task factory: an eager one would start the handler here, and its libraries would detect Trio
            task, ended = asyncio.Task(handle(), loop=self._loop), trio.Event()
            task.add_done_callback(lambda _: ended.set())
            try:
                await ended.wait()
            except trio.Cancelled:
                task.cancel()
                with trio.CancelScope(shield=True):
                    await ended.wait()
                if task.cancelled():
                    raise
            if task.cancelled():
                raise RuntimeError("the handler's task was cancelled")
            return task.result()

        @wraps(function)
        def call(*args: Any) -> Any:
            answer = function(*args)
            return wait(answer) if isawaitable(answer) else answer

        return call


_guests: WeakKeyDictionary[asyncio.AbstractEventLoop, _Guest] = WeakKeyDictionary()


@asynccontextmanager
async def _guest() -> AsyncIterator[_Guest]:
    """The guest of the running loop, for as long as the body lasts."""
    loop = asyncio.get_running_loop()
    while (guest := _guests.get(loop)) is not None and not guest.users:
        await asyncio.wait({guest.ended})  # the last client has just closed, and a thread can have only one Trio run
    if guest is None:
        guest = _guests[loop] = _Guest()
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


async def _report(outcome: asyncio.Future[Any], scope: trio.CancelScope, function: Callable[[], Awaitable[Any]]) -> None:
    """Trio task: run `function`, and put its result or error into `outcome`."""
    closed = ConnectionLost("this client is closed")
    try:
        with scope:
            try:
                outcome.set_result(await function())
            except trio.Cancelled as error:
                for note in getattr(error, "__notes__", ()):
                    closed.add_note(note)
                raise
    except BaseException as error:
        if isinstance(error, trio.Cancelled) or (isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled)):
            raise  # the guest ends
        outcome.set_exception(error)
    finally:
        if not outcome.done():
            outcome.set_exception(closed)  # only a caller that was not cancelled sees this


async def _settled(future: asyncio.Future[T], on_cancel: Callable[[], object] = lambda: None) -> T:
    """Wait for the result of `future`. If the caller is cancelled: call `on_cancel`, wait for `future`, and raise the cancellation."""
    cancelled = await _end_of(future, on_cancel)
    if cancelled is not None:
        raise cancelled
    return future.result()


async def _end_of(future: asyncio.Future[Any], on_cancel: Callable[[], object] = lambda: None) -> asyncio.CancelledError | None:
    """Wait until `future` is done, even if the caller is cancelled. Returns that cancellation, if any."""
    cancelled: asyncio.CancelledError | None = None
    while not future.done():
        try:
            await asyncio.wait({future})
        except asyncio.CancelledError as error:
            cancelled = error
            on_cancel()
    future.exception()  # otherwise asyncio may log "exception was never retrieved"
    return cancelled


class _Bridge:
    """Proxy for an object of the Trio client. Its coroutine methods can be awaited in asyncio; other attributes pass unchanged."""

    def __init__(self, guest: _Guest, target: Any) -> None:
        self._guest = guest
        self._target = target

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"{type(self._target).__name__!r} has no public attribute {name!r}")
        value = getattr(self._target, name)
        if not iscoroutinefunction(value):
            return value
        call = partial(self._guest.run, value)
        setattr(self, name, call)
        return call

    def __dir__(self) -> list[str]:
        return [name for name in dir(self._target) if not name.startswith("_")]

    def __repr__(self) -> str:
        return f"<asyncio: {self._target!r}>"


class _Client(_Bridge):
    """Proxy for `Client`."""

    def __init__(self, guest: _Guest, target: Client) -> None:
        super().__init__(guest, target)
        self.admin = _Bridge(guest, target.admin)

    def producer(self, **options: Any) -> AbstractAsyncContextManager[_Bridge]:
        return self._guest.open(self._target.producer(**options), _Bridge)

    def consumer(self, topic: Any, **options: Any) -> AbstractAsyncContextManager[_Consumer]:
        return self._guest.open(self._target.consumer(topic, **options), _Consumer)

    def reader(self, topic: str, **options: Any) -> AbstractAsyncContextManager[_Reader]:
        return self._guest.open(self._target.reader(topic, **options), _Reader)

    async def serve(self, topic: Any, handler: Callable[[Delivery], Coroutine[Any, Any, object]], **options: Any) -> None:
        await self._guest.run(self._target.serve, topic, self._guest.handler(handler), **options)


class _Consumer(_Bridge):
    """Proxy for `Consumer`."""

    def __init__(self, guest: _Guest, target: Consumer) -> None:
        super().__init__(guest, target)
        self._take: Callable[[], Awaitable[Delivery]] = target.__anext__

    def __aiter__(self) -> _Consumer:
        return self

    async def __anext__(self) -> Delivery:
        self._guest.check_loop()
        await asyncio.sleep(0)  # a handler that never waits must not block the loop
        message: Delivery | None = self._target.take_nowait()
        return message or await self._guest.run(self._take, late=lambda message: message.owner.put_back(message))


class _Reader(_Bridge):
    """Proxy for `Reader`."""

    async def getmany(self, max_records: int = 32, **options: Any) -> list[Received]:
        messages: list[Received] = await self._guest.run(self._target.getmany, max_records, late=self._target.put_back, **options)
        return messages
