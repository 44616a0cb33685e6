"""`Series`: the latest values of a number, in fixed memory."""

from __future__ import annotations

from array import array

POINTS_MAX = 720


class Series:
    def __init__(self) -> None:
        self._times = array("q")
        self._values = array("d")

    def add(self, ms: int, value: float) -> None:
        self._times.append(ms)
        self._values.append(value)
        del self._times[:-POINTS_MAX], self._values[:-POINTS_MAX]

    def points(self, count: int = POINTS_MAX) -> list[tuple[int, float]]:
        return list(zip(self._times[-count:], self._values[-count:], strict=True))
