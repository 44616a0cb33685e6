"""A signal from another thread that is sure to interrupt the main thread, and only once."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def interrupting(number: int, error: type[BaseException]) -> Iterator[Callable[[], None]]:
    """Gives a function for other threads. It returns when the handler of signal `number` raises `error` in the main thread.

    A signal that comes just before a wait for a lock does not end that wait. So the function repeats it until the handler runs.
    """
    sending, waiting = threading.Lock(), list[threading.Event]()

    def handle(*_: object) -> None:
        try:
            came = waiting.pop()
        except IndexError:  # a repeated signal
            return
        came.set()
        raise error

    def interrupt() -> None:
        with sending:
            waiting.append(came := threading.Event())
            while not came.is_set():
                signal.pthread_kill(threading.main_thread().ident, number)
                came.wait(0.01)

    before = signal.signal(number, handle)
    try:
        yield interrupt
    finally:
        with sending:  # no repeated signal may reach the former handler
            signal.signal(number, before)
