"""`Delivery`: a message that the application got from a consumer, and must ack or nack.

`async with m:` acks when its body ends. If the body raises an `Exception`, it nacks and logs the error, and `async for` continues. A
cancellation, a closed generator or Ctrl-C passes through: then this consumer, or the queue's next owner, delivers the message again. `ack`,
`nack` and `put_back` only record the decision, so they cannot be interrupted. The consumer carries it out before it closes.

A local redelivery is a new `Delivery`. The first handler may still be in its `async with`, and must not ack or nack the new try.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from copy import copy
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Protocol, Self

from trmq.message import DELAY_LEVELS_MS
from trmq.wire.pop import Handle
from trmq.wire.retry_policy import as_reason

from .messages import Received, drop_unpacked, is_unpacked
from .process_queue import ProcessQueue
from .retry import reason_of

if TYPE_CHECKING:
    from typing_extensions import TypeVar  # with a default, plain `Delivery` is a complete annotation

    V = TypeVar("V", default=Any)
else:
    from typing import TypeVar

    V = TypeVar("V")

logger = logging.getLogger("trmq.client")

_PLUGIN = "trmq.pytest_plugin"

# The states of a delivery. Only an `OPEN` one can be acked, nacked or put back, and is `DECIDED` then. One that is `LINED_UP` waits in
# `serve` for an earlier message with its sharding key.
OPEN = 0
DECIDED = 1
LINED_UP = 2


class DeliveryOwner(Protocol):
    """The part of a consumer that a delivery uses.

    `abandoned` reports a handler that was cancelled or interrupted. `after_failure` gives the log text for what happens next to a failed
    message.
    """

    raise_errors: bool

    def acked(self, message: Delivery) -> None: ...
    def nacked(self, message: Delivery, delay_level: int) -> None: ...
    def put_back(self, message: Delivery) -> None: ...
    def abandoned(self, message: Delivery) -> None: ...
    def after_failure(self, message: Delivery) -> str: ...


class Delivery(Received, Generic[V]):
    """A message to be acked or nacked exactly once; later decisions change nothing.

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         await producer.send_batch("orders", [b"good", b"bad"])
    ...         async with mq.consumer("orders", group="billing", from_where="first") as consumer:
    ...             await (await anext(consumer)).put_back()
    ...             good, bad = await anext(consumer), await anext(consumer)
    ...             await good.ack()
    ...             await bad.nack()
    ...         print(good.body, good.reconsume_times, consumer.acked_count, consumer.nacked_count)
    >>> trio.run(main)
    b'good' 0 1 1
    """

    __slots__ = ("cache", "failure", "handle", "owner", "served_by", "state", "traced", "value")

    cache: ProcessQueue[Delivery]
    failure: str
    """Of a nacked message: the reason for its dead letter, or an empty text."""
    handle: Handle
    """In place of `cache`, if a `SimpleConsumer` has received the message."""
    owner: DeliveryOwner
    served_by: str
    """The address of the master or slave from which the message was read."""
    state: int
    traced: tuple[str, int]
    """The request id and the start time of this try, if the client writes to the trace topic."""
    value: V
    """The decoded body. Only the messages of a typed topic, or of a consumer with `decode`, have it."""

    def again(self) -> Delivery:
        """A copy of the message for the next delivery."""
        other = copy(self)
        other.state = OPEN
        repack(other)
        self.cache.renew(other)
        return other

    async def ack(self) -> None:
        """Mark the message as done, so that the group's offset can move past it."""
        if self.state == OPEN:
            self.state = DECIDED
            self.owner.acked(self)

    async def nack(self, *, delay_level: int = 0, reason: str = "") -> None:
        """Have the message delivered again later. `delay_level`: 1..18 sets the delay, 0 grows it with each try, -1 makes a dead letter.

        If the message becomes a dead letter now, that carries `reason`.
        """
        if not -1 <= delay_level <= len(DELAY_LEVELS_MS):
            raise ValueError(f"delay_level {delay_level} is outside -1 to {len(DELAY_LEVELS_MS)}")
        if self.state == OPEN:
            self.failure = as_reason(str(reason))
            self.state = DECIDED
            self.owner.nacked(self, delay_level)

    async def put_back(self) -> None:
        """Return the message without counting a try. This consumer delivers it next, or the queue's next owner if this one closes."""
        if self.state == OPEN:
            self.state = DECIDED
            self.owner.put_back(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> bool:
        if error is None:
            if self.state == OPEN:
                self.state = DECIDED
                self.owner.acked(self)
            return False
        if pytest_phase() is not None:
            sys.modules[_PLUGIN].record(error)
        # A failed check of a test is raised, not only logged. If the consumer's loop went on, the test could wait for ever.
        check = is_failed_check(error)
        failed = check or isinstance(error, Exception)
        logged = failed and not self.owner.raise_errors
        if self.state == OPEN:
            self.failure = reason_of(error)
            self.state = DECIDED
            if logged:
                logger.warning("handling %r failed; %s", self, self.owner.after_failure(self), exc_info=error)
            if failed:
                self.owner.nacked(self, 0)
            else:
                self.owner.abandoned(self)
        elif logged:
            logger.warning(
                "the handler of %r failed after its ack, nack or put_back; that decision stands, and the failure causes no retry",
                self,
                exc_info=error,
            )
        return logged and not check


def repack(message: Delivery) -> None:
    """Free the unpacked body and the decoded value of a compressed message that has to wait. The application must not have this object.

    The limits count a message at its stored size, and it may unpack to a thousand times as much.
    """
    if is_unpacked(message):
        drop_unpacked(message)
        with suppress(AttributeError):
            del message.value


def packed_copy(message: Delivery) -> Delivery:
    """`repack` for a decided message, which the application may still read. Returns the message that takes its place in the cache."""
    if not is_unpacked(message):
        return message
    other = message.again()
    other.state = message.state
    return other


def pytest_phase() -> object:
    """The setup, call or teardown that the pytest plugin runs now, or None."""
    return getattr(sys.modules.get(_PLUGIN), "phase", None)


def is_failed_check(error: BaseException) -> bool:
    """Whether the pytest plugin runs a test, and this is a failed `assert`, `pytest.fail` or `pytest.raises`."""
    return pytest_phase() is not None and bool(sys.modules[_PLUGIN].is_failed_check(error))
