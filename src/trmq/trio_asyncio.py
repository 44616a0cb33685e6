"""Handlers for libraries that need asyncio, such as a database driver, in a Trio program. Needs the extra [trio-asyncio].

Importing this module imports `trio_asyncio`, which changes asyncio for the whole process: `asyncio.run` then runs on Trio, and `trmq.aio`
cannot be used in it. So nothing else in trmq imports this module.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import ParamSpec, TypeVar

import trio
from outcome import Outcome, acapture

from trmq.common.installation import needs_extra

from .client.consume.serving import check_serving
from .errors import ConfigError
from .faces.calls import Call, give_back

try:
    import trio_asyncio  # type: ignore[import-untyped]
except ModuleNotFoundError as error:
    raise ConfigError(f"trmq.trio_asyncio {needs_extra('trio-asyncio')}") from error
except AttributeError as error:  # trio-asyncio 0.16 uses classes that Python 3.14 has removed
    raise ConfigError(
        "this version of trio-asyncio does not work with this Python: upgrade it, use Python 3.13, or use trmq.aio"
    ) from error

__all__ = ["Loop", "open_loop"]

P = ParamSpec("P")
M = TypeVar("M")
T = TypeVar("T")


class Loop:
    """An asyncio loop inside the Trio program. `open_loop` yields it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    async def run(self, function: Callable[P, Awaitable[T]], /, *args: P.args, **options: P.kwargs) -> T:
        """From Trio: await an asyncio function. A cancellation cancels it and waits for its end. If it returns anyway, so does this."""

        async def call() -> T:
            return await function(*args, **options)

        task: asyncio.Task[Outcome[T]] = asyncio.Task(acapture(call), loop=self._loop)
        ended = trio.Event()
        task.add_done_callback(lambda _: ended.set())
        cancelled: BaseException | None = None
        try:
            await ended.wait()
        except (trio.Cancelled, KeyboardInterrupt) as error:
            cancelled = error
            task.cancel()
            # The asyncio function may still clean up, and must not outlive this call.
            with trio.CancelScope(shield=True):
                await ended.wait()
            if isinstance(error, KeyboardInterrupt):
                raise
        try:
            return task.result().unwrap()
        except asyncio.CancelledError as error:
            raise cancelled or RuntimeError(f"{function!r} was cancelled in asyncio") from error

    async def run_trio(self, function: Callable[P, Awaitable[T]], /, *args: P.args, **options: P.kwargs) -> T:
        """From asyncio: await a Trio function, such as `producer.send`. A message's `ack`, `nack` and `put_back` do not need this.

        A cancelled caller cancels the function, and waits for its end. Messages that it returns anyway go to the next call.
        """
        call = Call(partial(function, *args, **options), lambda: None)

        async def run() -> T:
            try:
                call.result = result = await function(*args, **options)
            except BaseException as error:
                call.error = error
                raise
            return result

        future: asyncio.Future[T] = trio_asyncio.trio_as_aio(run, loop=self._loop)()
        try:
            await asyncio.wait({future})
        except asyncio.CancelledError as cancelled:
            future.cancel()  # trio-asyncio passes this on, and settles the future when the function has ended
            while not future.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait({future})
            if not future.cancelled():
                future.exception()  # or asyncio would log it
            give_back(getattr(function, "__self__", None), call.result)
            call.explain(cancelled)
            raise
        return future.result()

    def handler(self, function: Callable[[M], Awaitable[object]]) -> Callable[[M], Awaitable[object]]:
        """A handler for `serve` that runs the asyncio function `function(message)`. Returning acks, and raising nacks."""
        check_serving(function, 1, None)  # type: ignore[arg-type]
        return lambda message: self.run(function, message)


@asynccontextmanager
async def open_loop() -> AsyncIterator[Loop]:
    """Run an asyncio loop for as long as the block lasts. Open it around the client, so that handlers end before the loop does.

    >>> import asyncio, trmq.trio_asyncio
    >>> async def main():
    ...     async def save(message):
    ...         await asyncio.sleep(0)  # stands for a library that needs asyncio
    ...         print(message.body)
    ...         stop.cancel()
    ...     async with trmq.trio_asyncio.open_loop() as loop, trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         await producer.send("lines", b"17")
    ...         with trio.CancelScope() as stop:
    ...             await mq.serve("lines", loop.handler(save), group="saving", from_where="first")
    >>> trio.run(main)
    b'17'
    """
    own: BaseException | None = None
    async with trio_asyncio.open_loop() as loop:
        try:
            yield Loop(loop)
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            own = error  # the nurseries of trio_asyncio would put it into a group
    if own is not None:
        raise own
