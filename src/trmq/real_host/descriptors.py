"""A broker's reserve of file descriptors, which it frees when it has no others left.

The reserve consists of open files that nobody uses. So it also helps when the whole machine has no free descriptor.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from math import inf

from .file import OPEN_FLAGS
from .limits import open_files_max

# The reserve has `RESERVE_MAX` descriptors. Under a low limit of open files, it has that limit divided by `RESERVE_SHARE`.
RESERVE_MAX = 32
RESERVE_SHARE = 32

REFUSING_S = 1.0
"""For this long after a failed accept, descriptors count as short. While its client waits, the accept is repeated ten times a second."""


class RealDescriptors:
    """Implements `host.Descriptors`."""

    def __init__(self, reserve_max: int = RESERVE_MAX) -> None:
        self.only_for_files = False
        """The reserve is lent for files only. While descriptors are short, listeners must close new connections, which would keep them."""
        self._reserve_max = reserve_max
        self._wanted = 0
        self._held: list[int] = []
        self._refused_at = -inf

    def note_accept(self, *, succeeded: bool) -> None:
        """Note the result of a listener's accept, for `are_short`."""
        self._refused_at = -inf if succeeded else time.monotonic()

    def are_short(self) -> bool:
        """Whether the process could not open one more descriptor beside a full reserve, or an accept has just failed."""
        needed = max(0, self._wanted - len(self._held)) + 1
        free = _open_up_to(needed)
        for fd in free:
            os.close(fd)
        return len(free) < needed or time.monotonic() < self._refused_at + REFUSING_S

    def keep_reserve(self) -> None:
        self.only_for_files = False
        self._wanted = min(self._reserve_max, open_files_max() // RESERVE_SHARE)
        self._held += _open_up_to(self._wanted - len(self._held))

    def lend_reserve(self, *, only_for_files: bool = False) -> None:
        self.only_for_files = only_for_files
        while self._held:
            os.close(self._held.pop())


def _open_up_to(count: int) -> list[int]:
    """Open the null device `count` times, or as often as the system allows, and return the descriptors."""
    opened: list[int] = []
    with suppress(OSError):
        while len(opened) < count:
            opened.append(os.open(os.devnull, OPEN_FLAGS | os.O_RDONLY))
    return opened
