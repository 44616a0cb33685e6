"""Lets the threads of `trmq.sync` consume cached messages without waking Trio's thread. A change of threads costs as much as ten messages.

Nothing changes in the client while Trio waits for the network. So before each wait, a consumer *lends* the messages that it would hand out
next, and other threads may take them. After the wait, and before any task runs, the rest is recalled, and the consumer learns which
messages are gone and which are acked. A pause, a seek, a rebalance or a commit therefore sees the same state as without a loan.

No lock is needed: both sides only append to deques and pop from them. A signal handler may call the client at any line.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from trmq.client import Consumer, Delivery

from .proxies import Decisions

LENT_MAX = 128


class Loan:
    """The messages that one consumer has lent to other threads, and the acks from those threads.

    `soon(function, *args)` calls in Trio's thread, and no thread borrows until that call is made. `tell(function)` calls there too, but
    lets the borrowing go on.
    """

    def __init__(self, consumer: Consumer, soon: Callable[..., object], tell: Callable[..., object]) -> None:
        self._ready = consumer.ready
        self._tell = tell
        self._lent: deque[Delivery] = deque()
        self._count = 0
        """How many messages `lend` has put into `_lent`."""
        self._acks: deque[tuple[Callable[..., object], tuple[object, ...]]] = deque()
        self.decisions = Decisions(consumer, soon, self._ack)
        self.messages = iter(self._lent.popleft, None)
        """Any thread may take from here. It raises `IndexError` if nothing is lent."""

    def _ack(self, function: Callable[..., object], *args: object) -> None:
        """Keep an ack for Trio's thread, and wake that thread only if no lent message is left.

        While messages are lent, a `recall` is still to come and counts the ack. The consumer has no urgent need to pull more then.
        """
        self._acks.append((function, args))
        if not self._lent:
            self._tell(self._count_acks)

    # --- in Trio's thread

    def lend(self) -> None:
        """Offer the consumer's next messages to other threads. They stay in its cache until `recall`."""
        if self._ready.caches:
            messages = self._ready.peek(LENT_MAX)
            self._count = len(messages)
            self._lent.extend(messages)

    def recall(self) -> None:
        """End the offer. Remove as many messages from the consumer's cache as other threads have taken, and apply their acks."""
        if self._count:
            rest: list[Delivery] = []
            with suppress(IndexError):
                rest.extend(iter(self._lent.pop, None))
            for _ in range(self._count - len(rest)):
                self._ready.take_nowait()
            self._count = 0
        self._count_acks()

    def _count_acks(self) -> None:
        with suppress(IndexError):  # after the client's end, several threads may do this
            while self._acks:
                function, args = self._acks.popleft()
                function(*args)


class Loans(trio.abc.Instrument):
    """The loans of one client: a Trio instrument that lends before each wait for I/O, and recalls after it.

    `install(loans)` adds the instrument to Trio. It slows Trio's scheduler, so a client that only produces does not install it.
    """

    def __init__(self, soon: Callable[..., object], tell: Callable[..., object], install: Callable[[Loans], object]) -> None:
        self.by_consumer: dict[Any, Loan] = {}
        self._soon = soon
        self._tell = tell
        self._install = install

    def of(self, consumer: Any) -> Loan | None:
        """Return the consumer's loan, which the first call makes.

        None if a message needs work before it is handed out: for an orderly queue, a window of duplicates, or `decode`.
        """
        if not isinstance(consumer, Consumer) or consumer.options.orderly or consumer.take_nowait != consumer.ready.take_nowait:
            return None
        self._install(self)
        return self.by_consumer.get(consumer) or self.by_consumer.setdefault(consumer, Loan(consumer, self._soon, self._tell))

    def before_io_wait(self, timeout: float) -> None:
        for consumer, loan in self.by_consumer.copy().items():
            if consumer.ready.stopped:
                del self.by_consumer[consumer]
            else:
                loan.lend()

    def after_io_wait(self, timeout: float) -> None:
        for loan in self.by_consumer.copy().values():
            loan.recall()
