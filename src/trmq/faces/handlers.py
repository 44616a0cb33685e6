"""The handlers of `serve` in `trmq.sync`: plain functions that run in threads."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from functools import partial
from typing import Any, Self

import trio

from trmq.client import Consumer, Delivery
from trmq.client.consume.serving import RUN_WORKER, NotRun, has_yield, refuse_generator
from trmq.client.values.delivery import DECIDED
from trmq.errors import ConfigError

from .calls import at_once
from .loans import Loan
from .proxies import Decisions
from .trio_thread import TrioThread


class InThreads:
    """Runs the handler of one `serve` in threads. `wrap(message)` makes the proxy that the handler gets."""

    def __init__(self, thread: TrioThread, handler: Callable[..., object], wrap: Callable[[Delivery], object]) -> None:
        self._thread = thread
        self._handler = handler
        self._wrap = wrap
        self._drain_timeout = 0.0
        """The consumer's option of this name. It is known when the first worker starts."""
        if not callable(handler) or inspect.iscoroutinefunction(handler):
            raise self._not_plain()
        refuse_generator(handler)

    def _not_plain(self) -> ConfigError:
        name = getattr(self._handler, "__name__", repr(self._handler))
        return ConfigError(f"handler {name} must be a plain function: write 'def', or serve an 'async def' with trmq.aio")

    def _call(self, proxy: object) -> NotRun | None:
        """Call the handler. Returns `NotRun` if it has only made a coroutine or a generator, so that the message was not handled."""
        result = self._handler(proxy)
        if inspect.iscoroutine(result):
            result.close()
            return NotRun(self._not_plain())
        return NotRun(has_yield(self._handler)) if inspect.isgenerator(result) or inspect.isasyncgen(result) else None

    async def handle(self, message: Delivery) -> object:
        """Run the handler for one message in a thread, for a worker that is a Trio task."""
        # The worker may have been cancelled during its last handler, which then ended normally (see `in_thread`). Begin no other.
        try:
            await trio.lowlevel.checkpoint_if_cancelled()
        except trio.Cancelled:
            await message.put_back()
            raise
        return await self._thread.in_thread(partial(self._call, self._wrap(message)), self._drain_timeout)

    async def _handle_here(self, message: Delivery) -> object:
        """Run the handler at once, for a worker whose loop is in the handler's thread already. It never waits."""
        return copy_context().run(self._call, self._wrap(message))

    async def around(self, begin: Callable[[], Awaitable[object]]) -> object:
        """Run `serve`, which `begin` calls, so that it starts its workers through `_run_worker`."""
        RUN_WORKER.set(self._run_worker)
        return await begin()

    async def _run_worker(
        self, work: Callable[..., Coroutine[Any, Any, None]], consumer: Consumer, handler: object, *by_key: object
    ) -> None:
        """Run one worker of `serve`, with few changes of threads.

        If the consumer lends its cached messages to other threads (see `Loan`), the worker's loop runs in the handler's thread until
        they are used up. With `ordered_by`, `by_key` holds the messages that wait for each key. All workers share it, so their loops
        stay in Trio's thread.
        """
        self._drain_timeout = consumer.options.drain_timeout
        loan = None if by_key else self._thread.loans.of(consumer)
        if loan is None:
            return await work(consumer, handler, *by_key)
        async for message in consumer:
            run = _Run(self._thread, consumer, loan, message)
            try:
                await self._thread.in_thread(partial(run.work, work, self._handle_here), self._drain_timeout, run.end)
            finally:
                # The handler may still run after the drain timeout. Its message goes back to the group, so a late ack must not count.
                run.current.state = DECIDED
            await trio.lowlevel.checkpoint_if_cancelled()
        return None


class _Run:
    """Stands for the consumer while a worker's loop runs in a handler's thread.

    It yields one given message, and then lent ones until there is none. It never waits.
    """

    def __init__(self, thread: TrioThread, consumer: Consumer, loan: Loan, first: Delivery) -> None:
        self.current = first
        self.raise_errors = consumer.raise_errors
        self.opened_in = consumer.opened_in
        self._thread = thread
        self._consumer = consumer
        self._loan = loan
        self._begun = self._ended = False

    def work(self, work: Callable[..., Coroutine[Any, Any, None]], handler: object) -> None:
        """Run the worker's loop over these messages in this thread. It needs no event loop, because nothing in it waits."""
        at_once(work(self, handler))

    def end(self) -> None:
        """Let the loop end after its present message."""
        self._ended = True

    def stop(self) -> None:
        self._thread.soon(self._consumer.stop)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        if self._begun:
            if self._ended or not self._thread.may_borrow:
                raise StopAsyncIteration
            try:
                self.current = next(self._loan.messages)
            except IndexError:
                raise StopAsyncIteration from None
        self._begun = True
        if self.current.owner is self._consumer:
            self.current.owner = self._loan.decisions
        else:  # a message from an admin tool
            Decisions.take_over(self.current, self._thread.soon)
        return self.current
