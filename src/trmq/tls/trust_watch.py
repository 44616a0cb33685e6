"""`TrustWatch`: keeps the content of a trust file up to date for open connections.

A *look* checks whether the file has changed, and loads it if so. Traffic causes each look, so nothing polls. A thread does the look,
because the file's volume may hang. The event loop waits a moment for that thread. Otherwise the first request after a quiet time would pass
with an outdated trust.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from queue import Empty, SimpleQueue

import trio
from outcome import Outcome

from trmq.errors import ConfigError

from .trust import Trust

log = logging.getLogger("trmq.tls")

LOOK_EVERY_S = 1.0
WAIT_S = 0.05
"""The event loop waits at most this long for a look, and only once for one that hangs."""


def file_stamps(paths: Iterable[str]) -> list[object]:
    """A value that changes when one of the files changes. It is empty if a file is missing."""
    try:
        return [(found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns) for found in map(os.stat, paths)]
    except OSError:
        return []


class TrustWatch:
    """Holds the last usable content of the trust file at `path`. `load` reads that file, or raises `ConfigError`."""

    _trust: Trust

    def __init__(self, path: str, load: Callable[[], Trust]) -> None:
        self._path = path
        self._load = load
        self._seen = file_stamps([path])
        self._next_look = -math.inf
        self._pending: SimpleQueue[Outcome[Trust]] | None = None
        """The queue in which the running look delivers its result, or None."""
        self._problem = ""
        """The last error that was logged, so that each look does not log it again."""

    @property
    def hangs(self) -> bool:
        """Whether a look was started and has not returned."""
        return self._pending is not None and self._pending.empty()

    def use(self, trust: Trust) -> None:
        """Take what the caller has just read from the file. Call it before the first `recent`."""
        self._trust = trust
        self._pending = None

    def recent(self) -> Trust:
        """Return the file's content, after starting a look if one is due.

        The content is at most `LOOK_EVERY_S` old, unless the file is slow to read or cannot be used.
        """
        if self._pending is not None:
            self._collect(self._pending, 0)
        if self._pending is None and (now := trio.current_time()) >= self._next_look:
            self._next_look = now + LOOK_EVERY_S
            result: SimpleQueue[Outcome[Trust]] = SimpleQueue()
            with suppress(RuntimeError):  # the process is at its limit of threads; the next look tries again
                trio.lowlevel.start_thread_soon(self._look, result.put, name="trmq trust file")
                self._pending = result
                self._collect(result, WAIT_S)
        return self._trust

    def _look(self) -> Trust:
        """Load the file if it has changed, and return the content to use. It runs in a thread, and never twice at a time."""
        seen = file_stamps([self._path])
        trust = self._trust if seen == self._seen else self._load()
        self._seen = seen
        return trust

    def _collect(self, result: SimpleQueue[Outcome[Trust]], timeout: float) -> None:
        """Take the result of a look, if it comes within `timeout`.

        The wait blocks the event loop. After an error, the former content stays.
        """
        try:
            found = result.get(timeout=timeout)
        except Empty:
            return
        self._pending = None
        try:
            self._trust = found.unwrap()
            self._problem = ""
        except ConfigError as error:
            if str(error) != self._problem:
                log.error(
                    "the changed file of trusted certificate authorities cannot be loaded, "
                    "and open connections keep the former trust file, because %s",
                    error,
                )
            self._problem = str(error)
