"""The Trio side of both faces. It runs calls and holds context managers for callers that are not Trio tasks.

Everything here is used in Trio's thread only, but a caller reads its `Call` after the end.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import copy_context
from typing import Any

import trio
from outcome import Value

from trmq.client import Delivery, PendingSend, Received, SendResult, Transaction
from trmq.client.send.receipts import RELAYS, Receipt
from trmq.errors import CLIENT_CLOSED, ConnectionLost

logger = logging.getLogger("trmq.client")

IDLE_MAX = 1024
"""The most tasks that wait for another call: as many as there are sends in flight to one broker."""


class Closed(ConnectionLost):
    """The client was closed before or during the call."""

    def __init__(self, text: str = CLIENT_CLOSED, *, definite: bool = True) -> None:
        super().__init__(text, definite=definite)


@contextmanager
def until_closed() -> Iterator[None]:
    """Around `serve`, which returns when its client closes. The end of Trio's run may cancel its last steps."""
    try:
        yield
    except Closed as error:
        if error.definite:  # it has never begun
            raise


class Call:
    """One call of a Trio function. It sees the context variables of its caller. `wake()` is called when it has ended."""

    __slots__ = ("begin", "cancelled", "context", "done", "error", "receipt", "result", "scope", "started", "wake")

    def __init__(self, begin: Callable[[], Awaitable[Any]], wake: Callable[[], object]) -> None:
        self.begin = begin
        self.wake = wake
        self.context = copy_context()
        self.scope: trio.CancelScope | None = None
        self.started = self.cancelled = self.done = False
        self.result: Any = None
        self.error: BaseException | None = None

    def cancel(self) -> None:
        self.cancelled = True
        if self.scope is not None and not self.done:
            self.scope.cancel()

    def end(self, error: BaseException | None = None, receipt: Receipt | None = None) -> None:
        self.error = error
        self.receipt = receipt
        self.done = True
        self.wake()

    def unwrap(self) -> Any:
        if self.error is None:
            return self.result
        try:
            if self.receipt is not None and self.receipt.error is self.error:
                self.receipt.sign()
            raise self.error
        finally:
            self.error = self.receipt = None  # the traceback refers to this call

    def explain(self, interruption: BaseException) -> None:
        """Tell a caller that was interrupted what became of its send."""
        for note in getattr(self.error, "__notes__", ()):
            interruption.add_note(note)
        if isinstance(self.result, SendResult):
            interruption.add_note(f"the message is stored; its unique key is {self.result.message_id}")
        elif isinstance(self.result, PendingSend):
            interruption.add_note(f"the message is enqueued; its unique key is {self.result.unique_key}")


class Workers:
    """Tasks that run one call after the other, because a new task would cost a third of a send."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self._idle: dict[trio.lowlevel.Task, None] = {}

    def start(self, call: Call) -> None:
        call.started = True
        if self.nursery.cancel_scope.cancel_called:
            call.end(Closed())
        elif self._idle:
            task, _ = self._idle.popitem()
            task.context = call.context
            trio.lowlevel.reschedule(task, Value(call))
        else:
            call.context.run(self.nursery.start_soon, self._work, [call])

    async def _work(self, first: list[Call]) -> None:
        task = trio.lowlevel.current_task()
        call = first.pop()

        def abort(_: object) -> trio.lowlevel.Abort:
            del self._idle[task]
            return trio.lowlevel.Abort.SUCCEEDED

        with trio.CancelScope() as scope, _relaying(task):
            while True:
                call.scope = scope
                if call.cancelled:
                    scope.cancel()
                try:
                    call.result = await call.begin()
                except BaseException as error:
                    call.end(_for_caller(error), RELAYS[task])
                    RELAYS[task] = None
                else:
                    call.end()
                if scope.cancel_called or len(self._idle) >= IDLE_MAX:
                    return
                del call  # an idle task keeps no message alive
                self._idle[task] = None
                call = await trio.lowlevel.wait_task_rescheduled(abort)


@contextmanager
def _relaying(task: trio.lowlevel.Task) -> Iterator[None]:
    RELAYS[task] = None
    try:
        yield
    finally:
        del RELAYS[task]


def _for_caller(error: BaseException) -> BaseException:
    """`trio.Cancelled` must not leave Trio. A caller that did not cancel the call sees it because the client has closed."""
    if isinstance(error, BaseExceptionGroup):
        cancelled, rest = error.split(trio.Cancelled)
        if rest is not None:
            return error if cancelled is None else rest
    elif not isinstance(error, trio.Cancelled):
        return error
    closed = Closed("this client was closed during the call", definite=False)
    for note in getattr(error, "__notes__", ()):
        closed.add_note(note)
    return closed


class Block:
    """A context manager that one task enters and leaves, as Trio requires. Call `close` also if `open` fails or is cancelled."""

    def __init__(self, manager: AbstractAsyncContextManager[Any], workers: Workers) -> None:
        self.value: Any = None
        self.error: BaseException | None = None
        """Why the manager failed, until `raise_error` has told it."""
        self.on_end: Callable[[], object] = lambda: None
        self.leave = trio.Event()
        self.body_failed = False
        """The caller's block ends with an error. An error of closing must not replace that one, so it is logged."""
        self.finished = False
        """The caller's block has run to its end. Only then may leaving commit a transaction."""
        self._manager = manager
        self._workers = workers
        self._call: Call | None = None
        self._entered = self._logged = False
        self._settled = trio.Event()
        self.ended = trio.Event()

    async def open(self) -> Any:
        self._call = Call(self._hold, self._end)
        self._workers.start(self._call)
        await self._settled.wait()
        if not self._entered:
            self.raise_error()
            raise Closed
        return self.value

    async def _hold(self) -> None:
        async with self._manager as self.value:
            self._entered = True
            self._settled.set()
            await self.leave.wait()
            if isinstance(self.value, Transaction) and not self.finished:
                self.value.leave_open()

    def _end(self) -> None:
        assert self._call is not None
        self.error = None if isinstance(self._call.error, Closed) else self._call.error
        if self.body_failed:
            self.log_error()
        self._settled.set()
        self.ended.set()
        self.on_end()

    async def close(self) -> None:
        """Leave the manager and wait for that, also after a cancellation. The manager has its own time limits."""
        self.leave.set()
        if self._call is not None:
            if not self._entered:
                self._call.cancel()
            with trio.CancelScope(shield=True):
                await self.ended.wait()

    def log_error(self) -> None:
        if isinstance(self.error, Exception) and not self._logged:
            self._logged = True
            logger.error("closing %r failed%s: %s", self.value, " too" if self.body_failed else "", self.error, exc_info=self.error)

    def interrupted(self) -> None:
        """The caller of `close` raises its interruption. So the error of closing is logged, now or when it comes."""
        self.body_failed = True
        self.log_error()

    def raise_error(self) -> None:
        error = self.error
        self.error = None
        if error is not None and not (self.body_failed and self._logged):
            raise error


def at_once(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """The result of a coroutine that never waits, such as `Delivery.ack()`. It needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    coroutine.close()
    raise RuntimeError(f"{coroutine!r} waits, but the methods of a message may only record a decision")


def is_settled(target: object) -> bool:
    """Whether the calls of `target` need no running client. The handle of a send keeps its outcome."""
    return isinstance(target, PendingSend) and target.done


def give_back(source: Any, result: object) -> None:
    """Return the messages that came for a caller who was interrupted, so that the next call gets them."""
    messages = result if isinstance(result, list) else [result]
    if messages and isinstance(messages[0], Delivery):
        for message in reversed(messages):
            at_once(message.put_back())
    elif messages and isinstance(messages[0], Received) and hasattr(source, "put_back"):
        source.put_back(messages)
