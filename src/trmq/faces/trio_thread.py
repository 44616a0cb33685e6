"""`TrioThread`: the thread in which one synchronous client runs, and the blocking calls into it.

Ctrl-C can hit a caller at any line. So a caller only posts requests and waits; Trio's thread changes all state.
"""

from __future__ import annotations

import inspect
import logging
import os
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from itertools import count
from typing import Any

import trio
from outcome import Outcome, capture

from trmq.client import Client
from trmq.errors import ConfigError
from trmq.real_host import NO_THREAD, SteadyClock

from .calls import Block, Call, Closed, Workers, give_back
from .exits import at_exit
from .loans import Loans
from .log_relay import LogRelay, warn

logger = logging.getLogger("trmq.client")

FORKED = "this client was opened before the process forked, and its connections are the parent's: call trmq.sync.connect in the child"
DROPPED = "a client of trmq.sync was dropped while it was open, and is closed now: keep one client for the process, or use `with`"
THREAD_WAIT_S = 0.1
_handling: ContextVar[TrioThread | None] = ContextVar("handling", default=None)
"""In a thread that runs a handler: the `TrioThread` of that handler's client."""


class Gate:
    """One thread waits until another opens the gate. Ctrl-C interrupts the wait."""

    def __init__(self) -> None:
        lock = threading.Lock()
        lock.acquire()
        self.wait = lock.acquire
        self.open = lock.release


def start_trio(main: Callable[[Gate], Awaitable[None]]) -> Callable[[], int]:
    """Run `main` in a new thread, and wait until it opens its gate.

    Returns a function that waits for the thread's end and for its log records. That returns the number of records that are held up.
    """
    ready = Gate()
    started = False
    failures = []
    log = LogRelay()

    async def relayed() -> None:
        with log.relaying():
            await main(ready)

    def join() -> int:
        thread.join()
        return log.wait()

    def run() -> None:
        try:
            trio.run(relayed, clock=SteadyClock())
        except BaseException as error:
            if started:
                raise
            failures.append(error)
            ready.open()

    thread = threading.Thread(target=run, name="trmq", daemon=True)  # Python would wait for another kind of thread before `atexit`
    thread.start()
    ready.wait()
    started = True
    for error in failures:
        if isinstance(error, OSError) or str(error) == NO_THREAD:  # the process has no free descriptor or thread
            raise error
        raise ConfigError(f"Trio cannot start ({error!r}): use trmq in a process that gevent or eventlet has not patched") from error
    return join


def _interrupts_a_post() -> bool:
    """Whether the caller is a signal handler that has interrupted Trio's `run_sync_soon` in this thread.

    That function holds a lock, without which Trio's thread cannot end.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_code is not trio.lowlevel.TrioToken.run_sync_soon.__code__:
        frame = frame.f_back
    return frame is not None


class InUse:
    """A marker by which a client notices that the program has dropped it.

    Each proxy refers to its client's one instance, and Trio's thread does not. So when it is collected, nobody can use the client.
    """


class TrioThread:
    """Runs one client in a thread with Trio. Any thread may call the public methods. The thread ends with its client.

    To *post* a function is to queue it for Trio's thread. `root` is the `Block` that holds the client itself.
    """

    def __init__(self, opening: AbstractAsyncContextManager[Client], in_use: InUse) -> None:
        self.loose: dict[Block, None] = {}
        """The open producers, consumers and the like that are in no `with` block, as an ordered set. The client closes them."""
        self._held: dict[Block, None] = {}
        """All that are open, also those in a `with` block."""
        self.loans = Loans(self.soon, self._tell_or_call, lambda loans: self._tell(partial(trio.lowlevel.add_instrument, loans)))
        self._posted: set[object] = set()
        """A ticket for each function that Trio's thread has not called yet."""
        self._relocked: list[trio.Event] = []
        """Trio's thread waits for these before it ends; see `_letting_others_post`."""
        self._pid = os.getpid()
        self._opening = opening
        self._join = start_trio(self._main)
        self._not_at_exit = at_exit(self._close_at_exit)
        self.in_use = weakref.ref(in_use, self._dropped)

    async def _main(self, ready: Gate) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._ident = threading.get_ident()
        async with trio.open_nursery() as nursery:
            self._workers = Workers(nursery)
            self.root = Block(self._client(), self._workers)
            self.root.on_end = nursery.cancel_scope.cancel
            ready.open()
            await trio.sleep_forever()
        while self._relocked:
            await self._relocked.pop().wait()

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[Client]:
        """Hold the client open, and at its end close all that the program has left open.

        Consumers close first and producers last, because handlers send. The failures of the producers are raised at the very end.
        """
        failures: list[BaseException] = []
        try:
            async with self._opening as client:
                yield client
                for error in await self._close_loose([block for block in list(self.loose) if hasattr(block.value, "__anext__")]):
                    logger.error("the client is closing, and a consumer that the program left open has failed", exc_info=error)
                if self.loose:
                    await client.end_consumers()
                failures = await self._close_loose(list(self.loose))
        finally:
            await _close_held(list(self._held))
            if failures:
                raise failures[0] if len(failures) == 1 else BaseExceptionGroup(f"{len(failures)} producers failed", failures)

    async def _close_loose(self, some: list[Block]) -> list[BaseException]:
        """Close these blocks concurrently, and return their errors. A later `close` of one of them does not raise its error again."""
        errors = []
        for block in some:
            block.leave.set()
        for block in some:
            await block.close()
            self.loose.pop(block, None)
            error = block.error
            block.error = None
            if error is not None:
                errors.append(error)
        return errors

    # --- calls

    @property
    def inherited(self) -> bool:
        """Whether this process is a forked child. It has a copy of the client's memory and descriptors, but not its thread."""
        return os.getpid() != self._pid

    def _post(self, function: Callable[..., object], *args: object) -> None:
        """Queue a call for Trio's thread. No thread borrows messages until the call is made (see `may_borrow`).

        Raises `Closed` after the thread's end, and `ConfigError` in a forked child.
        """
        if self.inherited:
            raise ConfigError(FORKED)
        # The client has closed, and a signal handler has interrupted another post. That post may hold the lock that Trio's thread needs to
        # end, so a wait for this call could hang.
        if self.root.ended.is_set() and _interrupts_a_post():
            raise Closed
        ticket = object()
        try:
            self._posted.add(ticket)
            self._token.run_sync_soon(self._arrive, ticket, function, args)
        except trio.RunFinishedError:
            self._posted.discard(ticket)
            raise Closed from None
        except BaseException:
            self._posted.discard(ticket)
            raise

    def _tell(self, function: Callable[[], object]) -> bool:
        """Queue a call that leaves the lent messages valid, so borrowing goes on. False after the thread's end, and in a forked child."""
        if not self.inherited:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(function)
                return True
        return False

    def _tell_or_call(self, function: Callable[[], object]) -> None:
        if self._is_here() or not self._tell(function):
            function()

    def _arrive(self, ticket: object, function: Callable[..., object], args: tuple[object, ...]) -> None:
        self._posted.discard(ticket)
        function(*args)

    @property
    def may_borrow(self) -> bool:
        """Whether the lent messages are still the next ones. A `put_back` that is on its way would change that."""
        return not self._posted and not self.inherited

    def soon(self, function: Callable[..., object], *args: object) -> None:
        """Have Trio's thread call `function` before all later calls, and do not wait. After that thread's end, call it here."""
        if not self._is_here():
            with suppress(Closed):
                return self._post(function, *args)
        function(*args)
        return None

    def _is_here(self) -> bool:
        return threading.get_ident() == self._ident and trio.lowlevel.in_trio_run() and not self.inherited

    def run(self, begin: Callable[[], Awaitable[Any]], source: object = None, *, meanwhile: Callable[[], None] | None = None) -> Any:
        """Wait for a Trio function. Ctrl-C cancels it, and is raised when it has ended. A second Ctrl-C does not wait.

        `meanwhile()` is called in this thread before the wait.
        """
        if self._is_here():
            raise ConfigError(
                "a selector or decoder runs in the client's own thread: it must not wait for the client, "
                "so remove its calls of the client's methods"
            )
        gate = Gate()
        call = Call(begin, gate.open)
        try:
            self._post(self._workers.start, call)
            if meanwhile is not None:
                meanwhile()
            gate.wait()
        except (Closed, ConfigError):
            raise
        except BaseException as interruption:  # a signal handler may raise anything
            with suppress(Closed):
                gate = Gate()
                self._post(self._abandon, call, source, gate)
                gate.wait()
            call.explain(interruption)
            raise
        return call.unwrap()

    def _abandon(self, call: Call, source: object, gate: Gate) -> None:
        """Cancel a call whose caller was interrupted. When it has ended, give its messages back to `source` and open `gate`."""

        def end() -> None:
            try:
                give_back(source, call.result)
            finally:
                gate.open()

        if call.done or not call.started:
            end()
        else:
            call.wake = end
            call.cancel()

    def plain(self, function: Callable[[], Any]) -> Any:
        """Call `function` in Trio's thread, and return its result. The function must not wait.

        After the client's end it is called in this thread, because Trio's thread cannot disturb it any more.
        """

        async def begin() -> Any:
            return function()

        if not self._is_here():
            with suppress(Closed):
                return self.run(begin)
        return function()

    # --- context managers

    def hold(self, manager: AbstractAsyncContextManager[Any]) -> Block:
        """Enter a context manager of the client. It stays open until `release`, or until the client closes."""
        block = Block(manager, self._workers)
        self.loose[block] = self._held[block] = None
        return self.open(block)

    def open(self, block: Block) -> Block:
        try:
            self.run(block.open)
        except BaseException:
            self.release(block)
            raise
        return block

    def release(self, block: Block) -> None:
        """Close `block`, and raise its error once. A forked child leaves it to the parent."""
        if self.inherited:
            return
        # A handler closes its own client. Closing waits for that handler, so the handler must not wait for the closing.
        if block is self.root and _handling.get() is self:
            self.soon(block.leave.set)
            return
        try:
            with suppress(Closed), self._letting_others_post():
                self.run(block.close)
        except BaseException:
            if block.leave.is_set():
                self.soon(block.interrupted)
            raise
        finally:
            self.loose.pop(block, None)
            self._held.pop(block, None)
        # Wait for Trio's thread and its log records, unless this interrupts a post. If records are left, the exit hook stays registered,
        # and waits for them once more.
        if block is self.root and (_interrupts_a_post() or not self._join()):
            self._not_at_exit()
        block.raise_error()

    @contextmanager
    def _letting_others_post(self) -> Iterator[None]:
        """In a signal handler, release the lock of the post that it has interrupted: closing waits for threads that need that lock.

        Trio's thread must not end meanwhile, or the interrupted post would never be answered.
        """
        lock = getattr(getattr(self._token, "_reentry_queue", None), "lock", None)  # Trio has no public name for it
        if lock is None or not _interrupts_a_post():
            yield
            return
        relocked = trio.Event()
        released = False
        try:
            self._relocked.append(relocked)
            if not self.root.ended.is_set():  # else Trio's thread may be past its wait
                with suppress(RuntimeError):  # the signal came just outside the lock
                    lock.release()
                    released = True
            yield
        finally:
            if released:
                lock.acquire()
            self._tell(relocked.set)

    def close(self) -> None:
        self.release(self.root)

    def _close_at_exit(self) -> None:
        try:
            self.close()
        except Exception as error:  # nobody could catch it
            logger.error("closing a client at the program's end failed: %s", error, exc_info=error)

    def _dropped(self, _: object) -> None:
        """Close a client that the program has dropped. The garbage collector calls this at any line of any thread, so it must not wait."""
        if not self.root.leave.is_set():
            with suppress(Closed, ConfigError):
                self._post(self._close_alone)
                warn(DROPPED, ResourceWarning)

    def _close_alone(self) -> None:
        """Begin to close the client, in Trio's thread, with no caller that waits for the end."""

        def end() -> None:
            self._workers.nursery.cancel_scope.cancel()
            self._not_at_exit()

        # nobody could catch an error, so it is logged
        self.root.body_failed = True
        self.root.on_end = end
        self.root.leave.set()

    # --- handlers

    async def in_thread(
        self, function: Callable[[], object], drain_timeout: float, on_cancel: Callable[[], object] = lambda: None
    ) -> object:
        """Run a handler in a thread, and return its result.

        Nothing can stop a thread. So a cancellation calls `on_cancel`, and gives the handler `drain_timeout` seconds to finish. If it does,
        its result is returned. Otherwise the cancellation is raised, and the thread runs on.
        """
        outcomes: list[Outcome[object]] = []
        ended = trio.Event()
        context = copy_context()
        context.run(_handling.set, self)

        def work() -> None:
            outcomes.append(capture(context.run, function))

        def then() -> None:
            self._tell(ended.set)

        await _start_when_possible(work, then)
        try:
            await ended.wait()
        except trio.Cancelled:
            on_cancel()
            with trio.move_on_after(drain_timeout, shield=True):
                await ended.wait()
            if not ended.is_set():
                raise
        return outcomes.pop().unwrap()


async def _close_held(held: list[Block]) -> None:
    """Close the producers that are still in `with` blocks.

    Each block raises its producer's failure when it ends. The failure is logged too, because a block may never end.
    """
    producers = [block for block in held if block.value is not None and not hasattr(block.value, "__anext__")]
    unasked = [block for block in producers if not block.leave.is_set()]
    for block in unasked:
        block.leave.set()
    for block in producers:
        await block.close()
    for block in unasked:
        block.log_error()


async def _start_when_possible(work: Callable[[], object], then: Callable[[], object]) -> None:
    """Start `work` in a thread, and retry while the process can get no thread. `then` is called after `work`.

    A lack of threads is no failure of the handler, so it must not cost the message an attempt.
    """
    for tries in count():
        try:
            return start_thread(work, then)
        except RuntimeError as error:
            if not tries:
                logger.warning("a handler waits for a thread, because the process cannot start one now; the client keeps trying: %s", error)
        await trio.sleep(THREAD_WAIT_S)
    return None


def start_thread(work: Callable[[], object], then: Callable[[], object]) -> None:
    trio.lowlevel.start_thread_soon(work, lambda _: then(), name="trmq handler")
