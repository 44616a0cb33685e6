"""The proxies of `trmq.aio`: objects that an asyncio program uses in place of those of the Trio client. `proxies` has the rules.

A call from asyncio into Trio costs several times as much as consuming a cached message. So cached messages are taken on asyncio's side, and
the workers of `serve` are asyncio tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cache, partial
from inspect import isawaitable, iscoroutinefunction, signature
from typing import Any, Self

import trio
from outcome import Outcome, acapture

from trmq.client import Consumer, Delivery
from trmq.client.consume.ready_queues import YIELD_EVERY, YIELD_S
from trmq.client.consume.serving import RUN_WORKER

from . import callbacks
from .calls import Closed, at_once, is_settled, until_closed
from .checkers import in_asyncio
from .guest import Guest
from .proxies import Decisions, Method, Proxy, is_live, is_manager, proxy_class

STATELESS = ("encode", "decode")
"""The plain methods that any thread may call."""


class Awaited(Proxy):
    """The base of the proxies. `_wrapper` makes a subclass with the methods of each class of the Trio client."""

    def __init__(self, guest: Guest, target: Any) -> None:
        self._guest = guest
        self._target = target

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"{type(self).__name__!r} has no public attribute {name!r}")
        return wrap(self._guest, getattr(self._target, name))


class Iterated(Awaited):
    """The proxy of an async iterator, such as a consumer. It calls into Trio only if the target's `take_nowait` gives no message."""

    def __init__(self, guest: Guest, target: Any) -> None:
        super().__init__(guest, target)
        kind = type(target)
        self._take_nowait: Callable[[], Any] = target.take_nowait if kind is Consumer or hasattr(kind, "take_nowait") else lambda: None
        self._asking = asyncio.Lock()
        """Held while a task waits for Trio's next message. No other task may take a cached one then, and overtake that message."""
        self._turn = asyncio.Lock()
        self._left = 0
        """How many more messages may be taken before `_pass_turn` is due. It is also due at the time `_yield_at`."""
        self._yield_at = 0.0
        self._decisions = Decisions(target, guest.soon)

    def __aiter__(self) -> Self:
        self._target.__aiter__()  # raises if it is closed
        return self

    async def __anext__(self) -> Any:
        guest = self._guest
        guest.check_loop()
        self._left -= 1
        if self._left < 0 or guest.now() >= self._yield_at:
            await self._pass_turn()
        message = (None if self._asking.locked() else self._take_nowait()) or await self._ask()
        if type(message) is not Delivery or message.owner is not self._target:  # a message from an admin tool has its own owner
            return wrap(guest, message)
        message.owner = self._decisions
        return message

    async def _pass_turn(self) -> None:
        """Let the other asyncio tasks run, as `ReadyQueues.yield_sometimes` does. Handlers that never wait must not block the loop."""
        self._left = YIELD_EVERY
        async with self._turn:
            await asyncio.sleep(0)
            self._yield_at = self._guest.now() + YIELD_S

    async def _ask(self) -> Any:
        """Wait for the next message in Trio, one task at a time. A closed client ends the iteration."""
        async with self._asking:
            try:
                return self._take_nowait() or await self._guest.run(self._target.__anext__, self._target)
            except Closed:
                raise StopAsyncIteration from None


class _Served(Iterated):
    """The consumer that the workers of `serve` get in asyncio. It also serves as its own `ready` (see `ReadyQueues`)."""

    cancelled = False
    """Set when `serve` is cancelled. asyncio cancels a task only once, and a handler may ignore that. Its worker must still end."""

    @property
    def raise_errors(self) -> bool:
        return bool(self._target.raise_errors)

    @property
    def opened_in(self) -> object:
        return self._target.opened_in

    async def __anext__(self) -> Any:
        if self.cancelled:
            raise StopAsyncIteration
        self._left -= 1
        if self._left < 0 or self._guest.now() >= self._yield_at:
            await self._pass_turn()
        return (None if self._asking.locked() else self._take_nowait()) or await self._ask()

    def take_over(self, message: Delivery) -> None:
        """Give the message an owner that passes its ack or nack to the loop's thread. Then any thread may decide the message."""
        if message.owner is self._target:
            message.owner = self._decisions
        else:  # a message from an admin tool
            _delivery(self._guest, message)

    @property
    def ready(self) -> Self:
        return self

    @property
    def stopped(self) -> bool:
        return self.cancelled or self._target.ready.stopped

    async def yield_sometimes(self) -> None:
        self._left -= 1
        if self._left < 0 or self._guest.now() >= self._yield_at:
            await self._pass_turn()


class _Serving:
    """Runs the workers of one `serve` as asyncio tasks."""

    def __init__(self, guest: Guest) -> None:
        self._guest = guest
        self._served: dict[Consumer, _Served] = {}

    async def around(self, begin: Callable[[], Awaitable[object]]) -> object:
        """Run `serve`, which `begin` calls, so that it starts its workers through `_run_worker`."""
        RUN_WORKER.set(self._run_worker)
        return await begin()

    async def _run_worker(self, work: Callable[..., Coroutine[Any, Any, None]], consumer: Consumer, handler: Method, *args: Any) -> None:
        """Run `work`, the loop of one worker, as an asyncio task. This Trio task waits for it, and passes a cancellation on."""
        if consumer not in self._served:
            self._served[consumer] = _Served(self._guest, consumer)
        served = self._served[consumer]
        ended = trio.Event()

        async def finish(answer: Awaitable[object]) -> object:
            """Await a handler. If it raises `CancelledError` although the worker was not cancelled, that is an ordinary failure."""
            cancelled_before = task.cancelling()  # a `TaskGroup` that failed in an earlier handler may have left its count
            try:
                return await answer
            except asyncio.CancelledError as error:
                if served.cancelled or task.cancelling() > cancelled_before:  # from outside, as at the end of `asyncio.run`
                    raise
                raise RuntimeError(
                    "the handler was cancelled, but not by its consumer: its CancelledError counts as an ordinary failure of the handler"
                ) from error

        def handle(message: Delivery) -> object:
            served.take_over(message)
            answer = handler(message)
            return finish(answer) if isawaitable(answer) else answer

        # Avoid the loop's task factory. An eager one would start the handler in this Trio task, and its libraries would detect Trio.
        task: asyncio.Task[Outcome[None]] = asyncio.Task(acapture(work, served, handle, *args), loop=self._guest.loop)
        task.add_done_callback(lambda _: ended.set())
        try:
            await ended.wait()
        except trio.Cancelled:
            served.cancelled = True
            task.cancel()
            with trio.CancelScope(shield=True):
                await ended.wait()
            raise
        try:
            task.result().unwrap()
        except asyncio.CancelledError:
            raise Closed("a worker of `serve` was cancelled: cancel the task that awaits `serve` instead") from None


def _method(name: str, method: Method) -> Method:
    """Make the proxy's version of a method of the Trio client. A coroutine method runs in Trio, and any other is called directly."""
    takes_handler = "handler" in signature(method).parameters
    takes_callbacks = name in ("consumer", "serve")

    def plain(self: Awaited, *args: Any, **options: Any) -> Any:
        if name not in STATELESS:
            self._guest.check_thread(name)
        if options.get("checker") is not None:
            options["checker"] = in_asyncio(self._guest.loop, options["checker"])
        if takes_callbacks:
            callbacks.in_asyncio(options, self._guest.loop, partial(wrap, self._guest))
        return wrap(self._guest, getattr(self._target, name)(*args, **options))

    async def call(self: Awaited, *args: Any, **options: Any) -> Any:
        guest = self._guest
        if takes_callbacks:
            callbacks.in_asyncio(options, guest.loop, partial(wrap, guest))
        begin = partial(getattr(self._target, name), *args, **options)
        if takes_handler:
            with until_closed():
                return await guest.run(partial(_Serving(guest).around, begin))
            return None
        try:
            return wrap(guest, await guest.run(begin, self._target))
        except Closed:
            if not is_settled(self._target):
                raise
        # The client has closed, but this `PendingSend` has its outcome. It can answer without Trio.
        return at_once(begin())

    return call if iscoroutinefunction(method) else plain


@cache
def _wrapper(kind: Any) -> Callable[[Guest, Any], Any] | None:
    """Return the function that adapts a value of this class for asyncio, or None if such values pass unchanged."""
    if issubclass(kind, Delivery):
        return _delivery
    if is_manager(kind):
        return opened
    return proxy_class(kind, Iterated if hasattr(kind, "__anext__") else Awaited, "trmq.aio", _method) if is_live(kind) else None


def wrap(guest: Guest, value: Any) -> Any:
    """Return a value of the Trio client as the asyncio program gets it: as a proxy if it needs one, else unchanged."""
    kind: Any = type(value)
    if kind is list and value and isinstance(value[0], Delivery):
        return [_delivery(guest, each) for each in value]
    wrapper = _wrapper(kind)
    return value if wrapper is None else wrapper(guest, value)


def _delivery(guest: Guest, message: Delivery) -> Delivery:
    Decisions.take_over(message, guest.soon)
    return message


@asynccontextmanager
async def opened(guest: Guest, manager: AbstractAsyncContextManager[Any]) -> AsyncIterator[Any]:
    """Enter a context manager of the Trio client from asyncio, and yield its wrapped value."""
    async with guest.hold(manager) as value:
        yield wrap(guest, value)
