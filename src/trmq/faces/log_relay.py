"""`LogRelay`: Trio's thread passes its log records to another thread, and never takes the lock of a log handler.

A caller may hold that lock while it waits for the client: in a log handler that sends, or in a signal handler that closes the client.
"""

from __future__ import annotations

import logging
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue

logger = logging.getLogger("trmq.client")

_PARTS = (
    "access",
    "audit",
    "broker",
    "cli",
    "client",
    "console",
    "controller",
    "grpc",
    "metrics",
    "raft",
    "relay",
    "remoting",
    "replica",
    "testing",
    "tls",
)
LOGGERS = ("trmq", *(f"trmq.{part}" for part in _PARTS))
"""Every logger outside the name server, whether a client uses it or not. A test compares this with the source."""
RECORDS_MAX = 10_000
"""The most records that wait. Further ones are dropped and counted."""
STUCK_S = 1.0
"""A log handler that needs longer for one record may be waiting for the caller of `wait`."""
_here = threading.local()


class LogRelay:
    """A queue of log records, and the thread that passes them to the log handlers."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._dropped = 0
        self._thread = threading.Thread(target=self._run, name="trmq log", daemon=True)

    @contextmanager
    def relaying(self) -> Iterator[None]:
        """Relay the records of the current thread. The relay's own thread ends when it has written them all."""
        self._thread.start()
        _here.relay = self
        try:
            yield
        finally:
            _here.relay = None
            self._tell_dropped()
            self._jobs.put(None)

    def put(self, source: logging.Logger, record: logging.LogRecord) -> None:
        """Queue a record for the logger `source`, with the present context variables. Drops it if the queue is full."""
        if self._jobs.qsize() >= RECORDS_MAX:
            self._dropped += 1
        else:
            self._tell_dropped()
            self._jobs.put(partial(copy_context().run, source.handle, record))

    def _tell_dropped(self) -> None:
        if self._dropped:
            self._jobs.put(partial(logger.warning, "%d log records were dropped: a log handler is too slow", self._dropped))
            self._dropped = 0

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                job()
            except Exception:  # a log handler has failed
                traceback.print_exc()
            del job

    def wait(self) -> int:
        """After `relaying`: wait for the queued records. Returns the number of those that are left.

        It gives up if the queue does not shrink for `STUCK_S`.
        """
        left = None
        while self._thread.is_alive() and self._thread is not threading.current_thread() and left != (left := self._jobs.qsize()):
            self._thread.join(STUCK_S)
        return self._jobs.qsize()


def _stays_here(source: logging.Logger, record: logging.LogRecord) -> bool:
    """The filter of trmq's loggers. In a thread that has a relay, it gives the record to the relay and returns False.

    The relay's thread handles the record again, and there the filter lets it pass.
    """
    relay = getattr(_here, "relay", None)
    if relay is not None:
        relay.put(source, record)
    return relay is None


for _source in map(logging.getLogger, LOGGERS):
    _source.filters.insert(0, partial(_stays_here, _source))  # first, so that the program's filters see a record once
