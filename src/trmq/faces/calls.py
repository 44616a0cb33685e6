"""The Trio side of both faces, `trmq.aio` and `trmq.sync`. It runs calls and holds context managers for callers that are not Trio tasks.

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
    """Let a call of `serve` return normally if its client closes while it runs.

    `serve` does that by itself, but the end of Trio's run may cancel its last steps, which gives `Closed`.
    """
    try:
        yield
    except Closed as error:
        # The client was closed before `serve` began.
        if error.definite:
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
        """Cancel the call. If it has not begun yet, it begins in a cancelled scope."""
        self.cancelled = True
        if self.scope is not None and not self.done:
            self.scope.cancel()

    def end(self, error: BaseException | None = None, receipt: Receipt | None = None) -> None:
        self.error = error
        self.receipt = receipt
        self.done = True
        self.wake()

    def unwrap(self) -> Any:
        """Return the call's result, or raise its error. Failed sends that the error reports then count as seen (see `Receipt`)."""
        if self.error is None:
            return self.result
        try:
            if self.receipt is not None and self.receipt.error is self.error:
                self.receipt.sign()
            raise self.error
        finally:
            # The traceback refers to this call, so keeping the error would make a reference cycle.
            self.error = self.receipt = None

    def explain(self, interruption: BaseException) -> None:
        """Add notes to the exception that has interrupted the caller, which say what became of its send."""
        for note in getattr(self.error, "__notes__", ()):
            interruption.add_note(note)
        if isinstance(self.result, SendResult):
            interruption.add_note(f"the message is stored; its unique key is {self.result.message_id}")
        elif isinstance(self.result, PendingSend):
            interruption.add_note(f"the message is enqueued; its unique key is {self.result.unique_key}")


class Workers:
    """A pool of Trio tasks that run calls. A task is used again, because a new one would cost a third of a send."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self._idle: dict[trio.lowlevel.Task, None] = {}

    def start(self, call: Call) -> None:
        """Run the call in an idle task or a new one, in the caller's context. If the nursery is cancelled, the call ends with `Closed`."""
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
        """Run one call after the other. The first comes in a list, so that the task's arguments do not keep it alive."""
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
                # A cancelled scope stays cancelled, so this task could run no other call.
                if scope.cancel_called or len(self._idle) >= IDLE_MAX:
                    return
                del call  # an idle task keeps no message alive
                self._idle[task] = None
                call = await trio.lowlevel.wait_task_rescheduled(abort)


@contextmanager
def _relaying(task: trio.lowlevel.Task) -> Iterator[None]:
    """Register the task as one that works for callers outside Trio. The client then leaves each `Receipt` in `RELAYS`, unsigned."""
    RELAYS[task] = None
    try:
        yield
    finally:
        del RELAYS[task]


def _for_caller(error: BaseException) -> BaseException:
    """Return the error as the caller gets it. `trio.Cancelled` must not leave Trio.

    A cancellation is removed from a group with other errors. Alone it becomes `Closed`: if the caller did not cancel the call, the client
    has closed.
    """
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
    """Keeps an async context manager open for a caller outside Trio. One task enters and leaves it, as Trio requires.

    Call `close` also if `open` fails or is cancelled.
    """

    def __init__(self, manager: AbstractAsyncContextManager[Any], workers: Workers) -> None:
        self.value: Any = None
        self.error: BaseException | None = None
        """Why the manager failed, until `raise_error` has raised it."""
        self.on_end: Callable[[], object] = lambda: None
        self.leave = trio.Event()
        """Set this to have the task leave the manager."""
        self.body_failed = False
        """Whether the caller's `with` block ends with an error. An error of closing must not replace that one, so it is logged."""
        self.finished = False
        """Whether the caller's `with` block has run to its end. Only then may leaving commit a transaction."""
        self._manager = manager
        self._workers = workers
        self._call: Call | None = None
        self._entered = self._logged = False
        self._settled = trio.Event()
        """Set when entering has succeeded or failed."""
        self.ended = trio.Event()

    async def open(self) -> Any:
        """Enter the manager in a task of its own, and return its value. Raises the manager's error, or `Closed`."""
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
        """Note that the caller of `close` was interrupted. It raises that interruption, so an error of closing is logged, now or later."""
        self.body_failed = True
        self.log_error()

    def raise_error(self) -> None:
        """Raise the manager's error once, unless it was logged in favour of the caller's own error."""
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
    """Whether the calls of `target` need no running client. That holds for a `PendingSend` that has its outcome."""
    return isinstance(target, PendingSend) and target.done


def give_back(source: Any, result: object) -> None:
    """Return the messages that came for a caller who was interrupted, so that the next call gets them."""
    messages = result if isinstance(result, list) else [result]
    if messages and isinstance(messages[0], Delivery):
        for message in reversed(messages):
            at_once(message.put_back())
    elif messages and isinstance(messages[0], Received) and hasattr(source, "put_back"):
        source.put_back(messages)
