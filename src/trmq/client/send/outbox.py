"""`Outbox`: sends a producer's buffered messages, and reports the outcome of each. `SendBuffer` makes the decisions.

One task starts the requests when they are due, and each request has a task. These tasks belong to the client, so a cancelled caller does
not disturb a batch.

A broker refuses a whole batch for one bad message. Then each message is sent again alone, and only the bad one fails.

A rate limit fails no enqueued message: nothing was stored, so it returns to the buffer. Meanwhile a `send` bypasses the buffer, unless
it has to stay behind buffered messages of its topic.

**No failure passes unnoticed.** After an enqueued message has failed, every `flush` raises. The closing producer raises the failures that
no caller has got (`receipts`). Rejected: a `flush` that raises a failure only once. Its caller may not be the one who enqueued the
message, or may be cancelled before it gets the error.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from math import inf

import trio

from trmq.client.values.messages import Message, SendResult, SendStatus
from trmq.client.values.retry import Verdict, judge_send
from trmq.errors import RemoteRefused, SendFailed
from trmq.message import MessageQueue
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.codes import ResponseCode

from .batch_send import send_together
from .receipts import Receipt, about_to_raise
from .send_buffer import BufferLimits, Entry, Request, SendBuffer
from .sender import CLOSED, Selector, Sender, note_unknown

logger = logging.getLogger("trmq.client")

YIELD_S = 0.002
"""While the buffer has room, `enqueue` lets other tasks run after this many seconds."""
WARN_S = 60.0
"""The least time between two warnings about the status of enqueued messages."""
LIMITED_S = 0.1, 0.3
"""The range of a lane's pause after a rate limit has refused it. The broker saves the unused rate of a second."""
FAILED_NOTE = "an enqueued message has failed, so each later flush() of this producer raises"
"""A note on each such error. `trmq.aio` and `trmq.sync` copy the notes of an error to a cancellation that takes its place."""


class _Buffered(Entry):
    """An entry and its outcome. `watched`: a caller waits for it, so `flush` does not report its failure."""

    __slots__ = ("changed", "outcome", "selector", "timeout", "watched")

    def __init__(self, message: Message, queue: MessageQueue | None, *, alone: bool, watched: bool) -> None:
        super().__init__(message, queue, alone=alone)
        self.watched = watched
        self.selector: Selector | None = None
        self.timeout: float | None = None
        self.outcome: SendResult | Exception | None = None
        self.changed: trio.Event | None = None

    async def change(self) -> None:
        """Wait until the entry is admitted to the buffer, or gets its outcome."""
        if self.changed is None:
            self.changed = trio.Event()
        await self.changed.wait()

    def wake(self) -> None:
        if self.changed is not None:
            self.changed.set()
            self.changed = None

    async def result(self) -> SendResult:
        while self.outcome is None:
            await self.change()
        if isinstance(self.outcome, Exception):
            raise self.outcome.with_traceback(None)  # the messages of a request may share one error
        return self.outcome


class PendingSend:
    """The handle of a message that `Producer.enqueue` has put into the buffer.

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer(linger=60) as producer:
    ...         pending = await producer.enqueue("orders", b"o-17")
    ...         print(pending.done)
    ...         await producer.flush()
    ...         print(pending.done, (await pending.result()).message_id == pending.unique_key)
    >>> trio.run(main)
    False
    True True
    """

    __slots__ = ("_entry", "_unseen")

    def __init__(self, entry: _Buffered, unseen: dict[_Buffered, Exception]) -> None:
        self._entry = entry
        self._unseen = unseen

    @property
    def unique_key(self) -> str:
        """The message's UNIQ_KEY. A `SendFailed` from `flush` names the same key."""
        return self._entry.message.unique_key

    @property
    def done(self) -> bool:
        """Whether the message is stored or has failed."""
        return self._entry.outcome is not None

    async def result(self) -> SendResult:
        """Wait for the broker's answer. Raises like `Producer.send`; the closing producer then does not raise that failure again.

        A cancellation ends only this wait. The message is still sent.
        """
        try:
            return await self._entry.result()
        except Exception as error:
            if self._entry in self._unseen:
                about_to_raise(Receipt(error, self._unseen, {self._entry: error}))
            raise


class Outbox:
    """Drives the `SendBuffer` of one producer, and keeps the failures of its enqueued messages.

    It starts no task before its first message.
    """

    def __init__(self, sender: Sender, limits: BufferLimits) -> None:
        self.buffer: SendBuffer[_Buffered] = SendBuffer(limits, sender.key_queues, sender.lite_homes.queues, _Buffered.wake)
        self._sender = sender
        self._limits = limits
        self._unseen: dict[_Buffered, Exception] = {}
        """The enqueued messages that have failed, and whose error no call has raised to the application yet."""
        self._failures: deque[Exception] = deque(maxlen=limits.buffer_messages)
        """The latest failures of enqueued messages, seen or not."""
        self._failed_count = 0
        self._look = Signal()
        """Wakes `_run`, because a request may be due."""
        self._ended = Broadcast()
        """Notified when messages have left the buffer."""
        self._scope: trio.CancelScope | None = None
        """The cancel scope of `_run`. None before the first message."""
        self._closed = False
        self._yield_at = 0.0
        self._warn_at = -inf

    # --- the producer's calls

    @property
    def in_use(self) -> bool:
        """Whether sends go through the buffer. Without `linger` they do so only to stay behind enqueued messages."""
        return self._limits.linger is not None or bool(self.buffer.inside)

    async def send(
        self, message: Message, queue: MessageQueue | None, selector: Selector | None, timeout: float | None, *, hurry: bool
    ) -> SendResult:
        """Send a message through the buffer, and wait for its result. With `hurry` it does not linger.

        A cancelled call withdraws its message, unless the message is already in a request.
        """
        alone = selector is not None or timeout is not None or not self._limits.can_batch(message)
        has_no_order = queue is None and message.sharding_key is None
        passes_a_limit = self.buffer.is_slowed and (has_no_order or not self.buffer.has_topic(message.topic))
        # The buffer is of no use to a message that joins no batch and keeps no order. And under a rate limit it may be full for minutes.
        if (alone and has_no_order) or passes_a_limit:
            return await self._sender.send(message, timeout=timeout, queue=queue, selector=selector)
        entry = _Buffered(message, queue, alone=alone, watched=True)
        entry.selector = selector
        entry.timeout = timeout
        self._add(entry, trio.current_time(), hurry=hurry)
        try:
            return await entry.result()
        except BaseException as error:
            if entry.outcome is None and not self._withdraw(entry, error):
                note_unknown(error, message)
            raise

    async def enqueue(self, message: Message, queue: MessageQueue | None) -> PendingSend:
        """Add a message to the buffer, and return its handle. Waits only while the buffer is full."""
        await trio.lowlevel.checkpoint_if_cancelled()
        # The application does not look at the failures. Without this limit, the failed messages would fill the memory.
        if len(self._unseen) >= self._limits.buffer_messages:
            self.raise_unseen()
        entry = _Buffered(message, queue, alone=not self._limits.can_batch(message), watched=False)
        now = trio.current_time()
        self._add(entry, now)
        if entry in self.buffer.outside:
            try:
                await entry.change()
            except BaseException as error:
                if not self._withdraw(entry, error):  # the message was admitted meanwhile, and is in a request
                    note_unknown(error, message)
                raise
        elif now >= self._yield_at:
            await trio.lowlevel.cancel_shielded_checkpoint()
            self._yield_at = trio.current_time() + YIELD_S
        return PendingSend(entry, self._unseen)

    async def sent(self) -> None:
        """Send the messages that are here now, and wait for their outcomes."""
        last = self.buffer.hurry()
        self._look.set()
        while self.buffer.holds(last):
            await self._ended.wait()

    def raise_failures(self) -> None:
        """Raise the latest failures of enqueued messages as one group, for `flush`. They stay recorded, so each later call raises too."""
        if self._failures:
            group = ExceptionGroup(f"{self._failed_count} of the enqueued messages failed", list(dict.fromkeys(self._failures)))
            group.add_note(f"{FAILED_NOTE}: open a new producer, or wait with result() for your own messages")
            raise group

    def raise_unseen(self) -> None:
        """Raise the failures that the application has not seen yet, as one group."""
        if failures := self._unseen.copy():
            group = ExceptionGroup(f"{len(failures)} of the enqueued messages failed", list(dict.fromkeys(failures.values())))
            about_to_raise(Receipt(group, self._unseen, failures))
            raise group

    def log_unseen(self) -> None:
        """Log the failures that the application has not seen. This is for a producer whose block ends with another error."""
        for error in list(self._unseen.values())[:1]:
            logger.error("%d of the enqueued messages failed, and the producer is closed; the first: %s", len(self._unseen), error)

    async def close(self) -> None:
        """Take no more messages, and send the buffered ones. If the caller is cancelled, the unfinished messages fail."""
        self._closed = True
        try:
            await self.sent()
        finally:
            self._give_up()

    def _add(self, entry: _Buffered, now: float, *, hurry: bool = False) -> None:
        """Put the entry into the buffer, and start `_run` on first use. Raises `SendFailed` if the producer is closed."""
        instance = self._sender.instance
        if self._closed or instance.remoting.closed:
            raise SendFailed(CLOSED, entry.message.unique_key, unknown=False)
        if self._scope is None:
            self._scope = trio.CancelScope()
            instance.nursery.start_soon(self._run, self._scope)
        if self.buffer.add(entry, now, hurry=hurry):
            self._look.set()

    def _withdraw(self, entry: _Buffered, why: BaseException) -> bool:
        """Remove an entry that is in no request, and return whether that was so. The error `why` then gets a note that says so."""
        if withdrawn := self.buffer.withdraw(entry):
            why.add_note(f"the message to {entry.message.topic!r} was still in the buffer; it is not sent")
            self._look.set()
            self._ended.notify_all()
        return withdrawn

    # --- sending

    async def _run(self, scope: trio.CancelScope) -> None:
        """Start a task for each request that is due, until cancelled."""
        try:
            with scope:
                async with trio.open_nursery() as nursery:
                    while not scope.cancel_called:
                        self._look.clear()
                        for request in self.buffer.take(trio.current_time()):
                            nursery.start_soon(self._carry_out, request)
                        with trio.move_on_at(self.buffer.next_at):
                            await self._look.wait()
        finally:
            self._give_up()

    async def _carry_out(self, request: Request[_Buffered]) -> None:
        """Send one request, as a single message or as a batch, and pass its outcomes to `_end`."""
        entries = request.entries
        first = request.entries[0]
        outcomes: Sequence[SendResult | Exception]
        try:
            if first.outcome is not None:
                return  # the producer has given up meanwhile
            # If a caller waits for a message, `Sender` waits out a rate limit. Otherwise `_end` returns the messages to the buffer.
            watched = any(entry.watched for entry in entries)
            if len(entries) == 1:
                stored = await self._sender.send(
                    first.message, timeout=first.timeout, queue=first.queue, selector=first.selector, wait_for_rate=watched
                )
                outcomes = [stored]
            else:
                queue = request.place if isinstance(request.place, MessageQueue) else None
                outcomes = await send_together(self._sender, [entry.message for entry in entries], queue, wait_for_rate=watched)
        except Exception as error:  # also that of a selector: it belongs to the caller, not to the client's nursery
            outcomes = [_own(error, entry, sent=True) for entry in entries]
        if first.outcome is None:
            self._end(request, outcomes)

    def _end(self, request: Request[_Buffered], outcomes: Sequence[SendResult | Exception]) -> None:
        """Finish a request: give each message its outcome, unless it returns to the buffer.

        After a rate limit, the enqueued messages return. After a refusal of a batch's content, all return, and are sent one by one.
        """
        error = outcomes[0] if isinstance(outcomes[0], Exception) else None
        if error is not None:
            # If this request has found no route, the messages that have waited for that route fail with it.
            for entry in self.buffer.stranded(request):
                self.buffer.withdraw(entry)
                self._settle(entry, _own(error, entry, sent=False))
        code = _refusal(error)
        if code == ResponseCode.FLOW_CONTROL and (staying := [entry for entry in request.entries if not entry.watched]):
            self.buffer.limited(request, staying, trio.current_time() + self._sender.instance.host.random.uniform(*LIMITED_S))
        else:
            self.buffer.ended(request, again_alone=len(outcomes) > 1 and _is_about_content(code))
        for entry, outcome in zip(request.entries, outcomes, strict=True):
            if entry.lane is None:  # otherwise it is sent again
                self._settle(entry, outcome)
        self._look.set()
        self._ended.notify_all()

    def _settle(self, entry: _Buffered, outcome: SendResult | Exception) -> None:
        """Give the entry its final outcome, and wake its waiters. The failure of an enqueued message is kept for `flush`."""
        entry.outcome = outcome
        if not entry.watched and isinstance(outcome, Exception):
            if not self._unseen:
                logger.warning("an enqueued message has failed; flush() raises this and later failures: %s", outcome)
            if FAILED_NOTE not in getattr(outcome, "__notes__", ()):
                outcome.add_note(FAILED_NOTE)
            self._unseen[entry] = outcome
            self._failures.append(outcome)
            self._failed_count += 1
        elif not entry.watched and isinstance(outcome, SendResult) and outcome.status is not SendStatus.SEND_OK:
            self._warn_of_status(outcome)
        entry.wake()

    def _warn_of_status(self, result: SendResult) -> None:
        """Warn that an enqueued message was stored with another status than SEND_OK, at most once in `WARN_S`.

        The message is stored, so nothing raises. But it may lack its flush or its second copy.
        """
        if (now := trio.current_time()) >= self._warn_at:
            self._warn_at = now + WARN_S
            text = (
                "an enqueued message is stored in %s, but with the status %s, so it may not be on the disk or at a slave yet; result() "
                "tells the status of each message"
            )
            logger.warning(text, result.queue, result.status.name)

    def _give_up(self) -> None:
        """Fail all unfinished messages, and end the tasks."""
        self._closed = True
        buffer = self.buffer
        self.buffer = SendBuffer(self._limits, self._sender.key_queues, self._sender.lite_homes.queues, _Buffered.wake)
        for entry in [*buffer.inside, *buffer.outside]:
            text = f"send to topic {entry.message.topic!r} failed: the producer closed first; call flush(), or raise drain_timeout"
            # An admitted entry without a lane is in a request, so a broker may store it.
            self._settle(entry, SendFailed(text, entry.message.unique_key, unknown=entry.lane is None and entry in buffer.inside))
        self._ended.notify_all()
        if self._scope is not None:
            self._scope.cancel()


def _refusal(error: Exception | None) -> int | None:
    """The code with which a broker has refused the request, if no try has stored it."""
    if not isinstance(error, SendFailed) or error.unknown:
        return None
    return error.__cause__.code if isinstance(error.__cause__, RemoteRefused) else None


def _is_about_content(code: int | None) -> bool:
    """Whether this refusal is final and no rate limit, so that one bad message of a batch may have caused it."""
    return code is not None and code != ResponseCode.FLOW_CONTROL and judge_send(code) is Verdict.REFUSED


def _own(error: Exception, entry: Entry, *, sent: bool) -> Exception:
    """Copy a request's `SendFailed` for one message, with that message's unique key. Other errors are returned as they are.

    `sent` says that the message was in the request. Otherwise it is certainly not stored.
    """
    if not isinstance(error, SendFailed):
        return error
    own = SendFailed(str(error), entry.message.unique_key, unknown=error.unknown and sent)
    own.__cause__ = error.__cause__
    return own
