"""Repeats the calls of clients in threads, as a load."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from interop.jvm import DriverError

PACE_S = 0.1
"""Between two requests of one thread, so that the load leaves the servers some CPU."""


@contextmanager
def repeating(steps: list[Callable[[], None]]) -> Iterator[None]:
    """Each step runs again and again in a thread, also after its client has failed."""

    def repeat(step: Callable[[], None]) -> None:
        while not ended.wait(PACE_S):
            with suppress(DriverError):
                step()

    ended = threading.Event()
    with ThreadPoolExecutor(len(steps)) as threads:
        running = [threads.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            ended.set()
            for one in running:
                one.result()
