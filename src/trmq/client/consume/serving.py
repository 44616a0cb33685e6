"""`serve`: passes a consumer's messages to a handler function, in a fixed number of worker tasks.

With `ordered_by`, the messages of one sharding key are handled one at a time. They wait in a *line* for that key.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from types import CoroutineType

import trio

from trmq.client.core.scopes import find_error
from trmq.client.values.delivery import DECIDED, LINED_UP, Delivery, is_failed_check, pytest_phase, repack
from trmq.errors import ConfigError

from .consumer import Consumer

Handler = Callable[[Delivery], Awaitable[object]]


async def _run_here(work: Callable[..., Awaitable[None]], *args: object) -> None:
    await work(*args)


RUN_WORKER: ContextVar[Callable[..., Awaitable[None]]] = ContextVar("RUN_WORKER", default=_run_here)
"""The function that runs a worker. It is called with `(work, consumer, handler, ...)`.

`trmq.aio` runs `work` as an asyncio task. So a worker, and whatever wraps the user's handler, must not wait for Trio, except by `async for`
and `ready.yield_sometimes`.
"""


def check_serving(handler: Handler, concurrency: int, ordered_by: str | None) -> None:
    """Raises `ConfigError` for invalid arguments, before anything is consumed."""
    if concurrency < 1:
        raise ConfigError(f"concurrency={concurrency}: must be at least 1")
    if ordered_by not in (None, "sharding_key"):
        raise ConfigError(f"ordered_by={ordered_by!r}: only 'sharding_key' is known")
    refuse_generator(handler)
    function = handler
    while isinstance(function, partial):
        function = function.func
    if not callable(function) or _is_plain(inspect.unwrap(function)):
        raise _not_async(handler)


def refuse_generator(handler: object) -> None:
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise has_yield(handler)


def has_yield(handler: object) -> ConfigError:
    return ConfigError(f"handler {getattr(handler, '__name__', handler)} is a generator, so a call does not run it: remove its 'yield'")


class NotRun:
    """The result of a handler that is of the wrong kind, so that its call has done nothing. `serve` ends with `error`.

    The wrapper that a face (an API for programs without Trio) puts around a handler may return it too.
    """

    def __init__(self, error: ConfigError) -> None:
        self.error = error


def _is_plain(function: object) -> bool:
    """Whether this is a plain `def` with no return type, or None. A lambda may return an awaitable, so it is checked when called."""
    if not (inspect.isfunction(function) or inspect.ismethod(function)) or inspect.iscoroutinefunction(function):
        return False
    return function.__name__ != "<lambda>" and function.__annotations__.get("return") in (None, "None")


def _not_async(handler: object) -> ConfigError:
    name = getattr(handler, "__name__", repr(handler))
    threads = "trio.to_thread.run_sync or asyncio.to_thread"
    return ConfigError(f"handler {name} is not async: write 'async def', and run blocking calls in a thread, with {threads}")


async def serve(consumer: Consumer, handler: Handler, concurrency: int, ordered_by: str | None) -> None:
    """Run `concurrency` workers, until cancelled or until the consumer ends."""
    waiting: dict[str, deque[Delivery]] = {}
    run_worker = RUN_WORKER.get()
    try:
        async with trio.open_nursery() as nursery:
            token = RUN_WORKER.set(_run_here)  # the handlers inherit this context, and may serve with another client
            for _ in range(concurrency):
                if ordered_by is None:
                    nursery.start_soon(run_worker, _work, consumer, handler)
                else:
                    nursery.start_soon(run_worker, _work_by_key, consumer, handler, waiting)
            RUN_WORKER.reset(token)
    except BaseExceptionGroup as group:
        # The caller gets these errors as they are, not inside an exception group.
        if (error := find_error(group, ConfigError, KeyboardInterrupt, SystemExit)) is not None:
            raise error from None
        raise


async def _handle(consumer: Consumer, handler: Handler, message: Delivery) -> None:
    """Call the handler inside `async with message`, which acks or nacks. Raises `ConfigError` if the handler could not run.

    An error that passes the `async with` ends `serve`, with one exception under pytest.
    """
    result: object = None
    try:
        async with message:
            answer = handler(message)
            is_awaitable = type(answer) is CoroutineType or inspect.isawaitable(answer)  # the first test is much faster
            result = await answer if is_awaitable else NotRun(_not_async(handler))
            if type(result) is NotRun:
                message.state = DECIDED  # neither acked nor nacked: the consumer ends, and the queue's next owner gets it
        if type(result) is NotRun:
            raise result.error
    except (KeyboardInterrupt, SystemExit):
        consumer.stop()  # no other worker begins another message now
        raise
    except BaseException as error:
        # A consumer that was opened in another phase of pytest may serve several tests. One failed check must not end it.
        shared_by_tests = pytest_phase() not in (None, consumer.opened_in)
        if consumer.raise_errors or not (shared_by_tests and is_failed_check(error)):
            raise


async def _work(consumer: Consumer, handler: Handler) -> None:
    async for message in consumer:
        await _handle(consumer, handler, message)


async def _work_by_key(consumer: Consumer, handler: Handler, waiting: dict[str, deque[Delivery]]) -> None:
    """A worker that keeps the order of each sharding key. `waiting` has the line of each key that a worker is handling.

    If another worker is handling a message's key, the message joins that worker's line, and this worker continues with other keys.

    The waiting messages are bounded, because the consumer stops pulling a queue that has too many unfinished messages.
    """
    async for message in consumer:
        key = message.sharding_key
        if key is None:
            await _handle(consumer, handler, message)
        elif key in waiting:
            _drop_lost(waiting[key])
            _line_up(waiting[key], message)
        else:
            line = waiting[key] = deque([message])
            try:
                while line and not consumer.ready.stopped:
                    message = line.popleft()
                    if consumer.take_up(message):
                        await _handle(consumer, handler, message)
                    # The handler has put the message back. Its next try must come before the later messages of its key.
                    if (again := consumer.take_again(message)) is not None:
                        line.appendleft(again)
                    await consumer.ready.yield_sometimes()
                    _drop_lost(line)
                    if line and line[0].cache.suspended:
                        _put_back_paused(consumer, line)
                        _drop_lost(line)
            finally:
                del waiting[key]


def _line_up(line: deque[Delivery], message: Delivery) -> None:
    """Append the message. A message that was put back goes before the later messages of its queue."""
    at = len(line)
    message.state = LINED_UP
    repack(message)
    while at and line[at - 1].cache is message.cache and line[at - 1].offset > message.offset:
        at -= 1
    line.insert(at, message)


def _put_back_paused(consumer: Consumer, line: deque[Delivery]) -> None:
    """Return the messages of paused queues to their caches, in order."""
    waiting = list(line)
    line.clear()
    for message in reversed(waiting):
        if message.cache.suspended:
            consumer.put_back(message)
        else:
            line.appendleft(message)


def _drop_lost(line: deque[Delivery]) -> None:
    """Drop the messages of lost queues from the front of the line.

    Each such queue is freed, because a busy orderly queue cannot be taken again.
    """
    while line and line[0].cache.dropped:
        line.popleft().cache.free()
