"""Computes bytes per second from occasional samples of a counter."""

from __future__ import annotations


class Rate:
    """`now` is in seconds of a monotonic clock. Samples that are less than a second apart give the same rate."""

    __slots__ = ("_count", "_since", "_value")

    def __init__(self, now: float) -> None:
        self._since = now
        self._count = 0
        self._value = 0

    def sample(self, now: float, count: int) -> int:
        """The rate per second since an earlier sample. `count` is the total so far."""
        if now - self._since >= 1:
            self._value = int((count - self._count) / (now - self._since))
            self._since = now
            self._count = count
        return self._value
