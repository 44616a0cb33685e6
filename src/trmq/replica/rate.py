"""Computes bytes per second from occasional samples of a counter."""

from __future__ import annotations


class Rate:
    """The rate at which a counter grows. `now` is in seconds of a monotonic clock."""

    __slots__ = ("_count", "_since", "_value")

    def __init__(self, now: float) -> None:
        self._since = now
        self._count = 0
        self._value = 0

    def sample(self, now: float, count: int) -> int:
        """Return the rate per second. `count` is the total so far.

        The rate is computed anew at most once a second, over the time since it was last computed. Calls in between return the same value.
        """
        if now - self._since >= 1:
            self._value = int((count - self._count) / (now - self._since))
            self._since = now
            self._count = count
        return self._value
