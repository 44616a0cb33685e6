"""`Notices`: tells the application which queues its consumer gains and loses, by calling `on_assigned`, `on_revoked` and `on_lost`.

The rules for each queue:

* It is not pulled until `on_assigned` has returned. So a seek in that callback comes before the first message.
* After that, exactly one of the two other callbacks names it. It is `on_revoked` if this member still has the queue, and else `on_lost`.
* From the decision to give it up, it hands out no message. It is committed and unlocked only after `on_revoked`.
* If `on_revoked` does not return, the last commit is left out. The callback may have been about to save the work of those messages.

One task makes the calls, one at a time and each with a time limit. The rebalancer never waits for that task, so a callback may call the
consumer. A consumer without callbacks starts no task, and keeps no state here.

A failed `on_assigned` is repeated, and in the end it ends the consumer. Rejected: going on at the group's offset, as aiokafka does. That
skips messages if the callback was to seek back. Also rejected: repeating it for ever, because no other member would get the queues.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterable, Sequence
from math import inf

import attrs
import trio

from trmq.client.core.parallel import NO_ANSWER
from trmq.client.values.options import ConsumerOptions, QueueCallback
from trmq.message import MessageQueue
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.hand_over import NotTheMaster

logger = logging.getLogger("trmq.client")

TRIES_MAX = 5
"""`on_assigned` ends the consumer when it has failed this often for a queue, or in a row. A try that has found no master does not count."""
PAUSE_FIRST_S = 1.0
"""The pause after the first failure of `on_assigned`. It doubles each time."""
PAUSE_MAX_S = 8.0
ASSIGNED_MAX = 32
"""The most queues in one call of `on_assigned`. Its time limit is for the whole call, and a repeated call begins anew."""
NO_MASTER = (*NO_ANSWER, NotTheMaster)


@attrs.define(eq=False)
class _Turn:
    """One queue, from when this member takes it until it drops it. A seek replaces the queue's cache, but keeps its turn."""

    queue: MessageQueue
    due: float = inf
    """When `on_assigned` is called. Infinite while the queue is still being taken, and after a successful call."""
    pause_s: float = PAUSE_FIRST_S
    failure_count: int = 0
    is_known: bool = False
    """`on_assigned` has returned, and no other callback has named the queue since."""
    is_leaving: bool = False
    """This member is giving the queue up."""
    is_unsaved: bool = False
    """`on_revoked` was called for the queue, and has not returned: it is running, has failed, or was cancelled."""
    may_go: bool = False
    """The queue is leaving, and needs no further callback."""


@attrs.define(kw_only=True, eq=False)
class Notices:
    """The callbacks of one consumer. They do not hear of the group's retry queues."""

    _consumer: object
    """The first argument of each callback."""
    _options: ConsumerOptions
    _has_lapsed: Callable[[MessageQueue], bool]
    """Whether the lease of the queue's lock has ended. No renewal may have noticed that yet."""
    _on_open: Callable[[Sequence[MessageQueue]], None]
    """Called with the queues that may be pulled now."""
    _on_revoked: Callable[[], None]
    """Called when further queues may be released."""
    _on_failure: Callable[[Exception], None]
    """Called with the error that ends the consumer."""
    _turns: dict[MessageQueue, _Turn] = attrs.field(factory=dict, init=False)
    _lost: list[MessageQueue] = attrs.field(factory=list, init=False)
    """The queues for the next call of `on_lost`."""
    _failures_in_a_row: int = attrs.field(default=0, init=False)
    _paused_until: float = attrs.field(default=-inf, init=False)
    """No `on_assigned` is called before this time. Otherwise the calls for many queues would use up all tries in one moment."""
    _is_closing: bool = attrs.field(default=False, init=False)
    _on_close: Callable[[], None] = attrs.field(default=lambda: None, init=False)
    _is_calling: bool = attrs.field(default=False, init=False)
    _wanted: Signal = attrs.field(factory=Signal, init=False)
    _called: Broadcast = attrs.field(factory=Broadcast, init=False)
    _running: trio.CancelScope = attrs.field(factory=lambda: trio.CancelScope(shield=True), init=False)
    _assigning: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)

    # --- for the consumer and its rebalancer

    def holds(self, queue: MessageQueue) -> bool:
        """Whether the queue waits for a callback, or has had its last one. It is then neither pulled nor delivered."""
        turn = self._turns.get(queue)
        return turn is not None and (turn.is_leaving or not turn.is_known)

    def watches(self, queue: MessageQueue) -> bool:
        """Whether the callbacks hear of this queue, which the member has now."""
        return queue in self._turns

    def taken(self, queue: MessageQueue) -> None:
        """This member has taken the queue. It is held from now on."""
        if self._options.has_callbacks and queue.topic != self._options.retry_topic:
            self._turns[queue] = _Turn(queue)

    def announce(self, queues: Iterable[MessageQueue]) -> None:
        """Have `on_assigned` called for those of these queues that were just taken."""
        for turn in self._turns_of(queues):
            turn.due = trio.current_time()
            self._wanted.set()

    def revoke(self, queues: Iterable[MessageQueue]) -> None:
        """Hold these queues, and have `on_revoked` called. Afterwards `is_revoked` says so."""
        for turn in self._turns_of(queues):
            turn.is_leaving = True
            self._wanted.set()

    def is_leaving(self, queue: MessageQueue) -> bool:
        return queue in self._turns and self._turns[queue].is_leaving

    def is_revoked(self, queue: MessageQueue) -> bool:
        """Whether the queue is leaving, and may be released now."""
        return queue in self._turns and self._turns[queue].may_go

    def may_commit(self, queue: MessageQueue) -> bool:
        """False for a leaving queue until its `on_revoked` has returned, and so for ever if that fails."""
        turn = self._turns.get(queue)
        if turn is None or not turn.is_leaving or self._options.on_revoked is None:
            return True
        return not (turn.is_known or turn.is_unsaved)

    def dropped(self, queue: MessageQueue) -> None:
        """This member no longer has the queue. If the application does not know that, `on_lost` is called."""
        if (turn := self._turns.pop(queue, None)) is not None and turn.is_known:
            self._lost.append(queue)
            self._wanted.set()

    def when_closing(self, call: Callable[[], None]) -> None:
        """Have `call` called when `close` begins, or now if it has begun. It replaces the function that was given before."""
        self._on_close = call
        if self._is_closing:
            call()

    async def close(self) -> None:
        """Revoke all queues, and wait for the callbacks. The caller sets the time limit. A running `on_assigned` is cancelled."""
        self._is_closing = True
        self._on_close()
        self._assigning.cancel()
        self.revoke(self._turns)
        try:
            while not self._running.cancel_called and (self._is_calling or self._lost or self._leaving()):
                await self._called.wait()
        except trio.Cancelled:
            text = "group %s: a rebalance callback has not ended in time, and the consumer closes without it; raise drain_timeout"
            logger.warning(text, self._options.group)
            raise
        finally:
            self.cancel()

    def cancel(self) -> None:
        """Cancel the running callback, and make no further call."""
        self._running.cancel()
        self._called.notify_all()

    # --- the calls

    async def run(self) -> None:
        """Make the calls until `cancel`. This task is shielded, because a cancelled consumer still calls `on_revoked`."""
        with self._running:
            async with trio.open_nursery() as nursery:
                try:
                    while True:
                        await self._next(nursery)
                finally:
                    self.cancel()

    async def _next(self, nursery: trio.Nursery) -> None:
        """Make the next call, or wait until one may be due. A loss comes first, because that queue may be assigned again."""
        waiting = [turn for turn in self._turns.values() if not turn.is_leaving]
        first_due = min((turn.due for turn in waiting), default=inf)
        due = max(first_due, self._paused_until)
        self._is_calling = True
        if self._lost:
            lost = self._lost
            self._lost = []
            await self._tell("on_lost", self._options.on_lost, lost, nursery)
        elif leaving := self._leaving():
            await self._revoke(leaving, nursery)
        elif due <= trio.current_time():
            # Each call has the queues of one broker group. A seek at a missing master then does not hold back those of the others.
            name = next(turn.queue.broker_name for turn in waiting if turn.due == first_due)
            turns = [turn for turn in waiting if turn.due <= trio.current_time() and turn.queue.broker_name == name]
            turns.sort(key=lambda turn: (turn.due, turn.queue))
            await self._assign(turns[:ASSIGNED_MAX], nursery)
        else:
            self._is_calling = False
            self._called.notify_all()
            with trio.move_on_at(due):
                await self._wanted.wait()

    async def _assign(self, turns: Sequence[_Turn], nursery: trio.Nursery) -> None:
        """Call `on_assigned`, and open the queues if it returns."""
        with trio.CancelScope() as self._assigning:
            error = await self._call("on_assigned", self._options.on_assigned, [turn.queue for turn in turns], nursery)
        if self._assigning.cancelled_caught:
            return
        kept = [turn for turn in turns if self._turns.get(turn.queue) is turn]
        if error is not None:
            self._assign_later(kept, error)
            return
        self._failures_in_a_row = 0
        self._lost += [turn.queue for turn in turns if self._turns.get(turn.queue) is not turn]
        for turn in kept:
            turn.is_known = True
            turn.due = inf
        self._on_open([turn.queue for turn in kept if not turn.is_leaving])

    def _assign_later(self, turns: Sequence[_Turn], error: Exception) -> None:
        """Plan the next try of `on_assigned` after its failure, or end the consumer if that was the last."""
        for turn in turns:
            turn.due = trio.current_time() + turn.pause_s
            turn.pause_s = min(2 * turn.pause_s, PAUSE_MAX_S)
        if not _is_for_lack_of_a_master(error):
            self._paused_until = trio.current_time() + min(PAUSE_FIRST_S * 2**self._failures_in_a_row, PAUSE_MAX_S)
            self._failures_in_a_row += 1
            for turn in turns:
                turn.failure_count += 1
        if self._failures_in_a_row >= TRIES_MAX or any(turn.failure_count >= TRIES_MAX for turn in turns):
            error.add_note(f"on_assigned has failed {TRIES_MAX} times, so this consumer has left group {self._options.group}")
            self._on_failure(error)
        else:
            logger.warning(
                "group %s: on_assigned failed; the new queues are not consumed until a later call of it succeeds",
                self._options.group,
                exc_info=error,
            )

    async def _revoke(self, turns: Sequence[_Turn], nursery: trio.Nursery) -> None:
        """Call `on_revoked`, and let the queues go however it ends. A queue whose lock has lapsed goes to `on_lost`."""
        for turn in turns:
            if turn.is_known and self._has_lapsed(turn.queue):
                self._lost.append(turn.queue)
            elif turn.is_known:
                turn.is_unsaved = True
            turn.is_known = False
        ours = [turn.queue for turn in turns if turn.is_unsaved]
        has_returned = await self._tell("on_revoked", self._options.on_revoked, ours, nursery)
        for turn in turns:
            if has_returned:
                turn.is_unsaved = False
            turn.may_go = True
        self._on_revoked()

    async def _tell(self, name: str, callback: QueueCallback | None, queues: Sequence[MessageQueue], nursery: trio.Nursery) -> bool:
        """Call a callback whose failure is only logged, and say whether it has returned."""
        if (error := await self._call(name, callback, queues, nursery)) is not None:
            logger.warning("group %s: %s failed; its queues are released anyway", self._options.group, name, exc_info=error)
        return error is None

    async def _call(
        self, name: str, callback: QueueCallback | None, queues: Sequence[MessageQueue], nursery: trio.Nursery
    ) -> Exception | None:
        """Call a callback, and return its error. After `callback_timeout` it is cancelled, and the error is a `TimeoutError`.

        It runs in a task of its own, because it may ignore the cancellation, as a blocking call in a thread does.
        """
        if callback is None or not queues:
            return None
        timeout = self._options.callback_timeout
        error: Exception | None = TimeoutError(f"{name} has not returned within {timeout:g} s; make it faster, or raise callback_timeout")
        scope = trio.CancelScope()
        ended = trio.Event()

        async def call() -> None:
            nonlocal error
            with scope:
                try:
                    result = callback(self._consumer, tuple(sorted(queues)))
                    if inspect.isawaitable(result):
                        await result
                except Exception as raised:
                    error = raised
                else:
                    error = None
            ended.set()

        nursery.start_soon(call)
        try:
            with trio.move_on_after(timeout):
                await ended.wait()
        finally:
            scope.cancel()
        return error

    def _leaving(self) -> list[_Turn]:
        return [turn for turn in self._turns.values() if turn.is_leaving and not turn.may_go]

    def _turns_of(self, queues: Iterable[MessageQueue]) -> list[_Turn]:
        return [self._turns[queue] for queue in queues if queue in self._turns]


def _is_for_lack_of_a_master(error: Exception) -> bool:
    """Whether the error says only that no master has answered. A callback that seeks in several tasks raises a group of errors."""
    if isinstance(error, ExceptionGroup):
        return all(_is_for_lack_of_a_master(each) for each in error.exceptions)
    return isinstance(error, NO_MASTER)
