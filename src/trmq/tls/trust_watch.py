"""`TrustWatch`: keeps the content of a trust file up to date for open connections.

Traffic causes each look at the file, so nothing polls. A thread does it, because the file's volume may hang. The event loop waits a moment
for that thread. Otherwise the first request after a quiet time would pass with an outdated trust.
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
    """Changes when one of the files does. Empty if one is missing."""
    try:
        return [(found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns) for found in map(os.stat, paths)]
    except OSError:
        return []


class TrustWatch:
    """`load` reads the file at `path`, or raises `ConfigError`."""

    _trust: Trust

    def __init__(self, path: str, load: Callable[[], Trust]) -> None:
        self._path = path
        self._load = load
        self._seen = file_stamps([path])
        self._next_look = -math.inf
        self._pending: SimpleQueue[Outcome[Trust]] | None = None
        self._problem = ""

    @property
    def hangs(self) -> bool:
        return self._pending is not None and self._pending.empty()

    def use(self, trust: Trust) -> None:
        """Take what the caller has just read from the file. Call it before the first `recent`."""
        self._trust = trust
        self._pending = None

    def recent(self) -> Trust:
        """At most `LOOK_EVERY_S` behind the file, unless that is slow or cannot be used."""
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
        """Runs in a thread, and never twice at a time."""
        seen = file_stamps([self._path])
        trust = self._trust if seen == self._seen else self._load()
        self._seen = seen
        return trust

    def _collect(self, result: SimpleQueue[Outcome[Trust]], timeout: float) -> None:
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
                log.error("open connections keep the former trust file, because %s", error)
            self._problem = str(error)
