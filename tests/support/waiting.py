"""The one way to wait for a condition in real time. Real processes do not notify a test, so it polls."""

from __future__ import annotations

import time
from collections.abc import Callable
from inspect import isawaitable
from typing import Any

import trio

Errors = tuple[type[Exception], ...]
PATIENCE_S = 60
PROMPTLY_S = 20
"""For the direct effect of an event. In a longer wait, a periodic task such as the registration would hide that it is missing."""
PAUSE_MIN_S, PAUSE_MAX_S = 0.01, 0.1
COMMAND_PAUSE_S = 1
"""For a condition that starts a program. Without a pause it would take a whole core from the servers that it waits for."""


class NotInTime(AssertionError):
    """Says what was awaited, and the last error of the condition."""


def now_ms() -> int:
    return int(time.time() * 1000)


def wait_until(
    condition: Callable[[], Any], what: str, seconds: float = PATIENCE_S, pause: float | None = None, *, despite: Errors = (OSError,)
) -> Any:
    """Return the first true result of `condition`. An error in `despite` means "not yet", as from a port that is still closed.

    Without a fixed `pause` the polls get rarer, so that a long wait leaves the CPU to the servers.
    """
    wait = _Wait(what, seconds, pause)
    while True:
        try:
            if found := condition():
                return found
        except despite as error:
            wait.error = error
        time.sleep(wait.next_pause())


async def wait_until_async(
    condition: Callable[[], Any], what: str, seconds: float = PATIENCE_S, pause: float | None = None, *, despite: Errors = (OSError,)
) -> Any:
    """`wait_until` for Trio. The condition may be async."""
    wait = _Wait(what, seconds, pause)
    with trio.move_on_after(seconds):
        while True:
            try:
                found = condition()
                if isawaitable(found):
                    found = await found
                if found:
                    return found
            except despite as error:
                wait.error = error
            await trio.sleep(wait.next_pause())
    raise wait.failure()


class _Wait:
    def __init__(self, what: str, seconds: float, pause: float | None) -> None:
        self.what, self.seconds, self.pause = what, seconds, pause
        self.began = time.monotonic()
        self.error: Exception | None = None

    def next_pause(self) -> float:
        waited = time.monotonic() - self.began
        if waited >= self.seconds:
            raise self.failure()
        return min(max(waited / 20, PAUSE_MIN_S), PAUSE_MAX_S) if self.pause is None else self.pause

    def failure(self) -> NotInTime:
        last = f"; the last error: {self.error!r}" if self.error else ""
        return NotInTime(f"not within {self.seconds:g} s: {self.what}{last}")
