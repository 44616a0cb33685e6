"""A clock for tests of how long real processes need. It leaves out the time in which the machine did not run this process."""

from __future__ import annotations

import math
import threading
import time

TICK_S, LATE_S = 0.05, 0.2


class Stalls:
    """A thread ticks, and a late tick is a stall. A slow server does not delay the ticks, so it is never excused.

    Times are those of `time.time`.
    """

    def __init__(self) -> None:
        self._seen: tuple[float, list[tuple[float, float]]] = time.time(), []
        """The last tick, and the stalls before it. One value, so that other threads read both together."""
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._tick, name="stalls", daemon=True)

    def __enter__(self) -> Stalls:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()
        self._seen = math.inf, self._look()[1]  # no later time counts as a stall

    def _tick(self) -> None:
        while not self._ended.wait(TICK_S):
            self._seen = self._look()

    def _look(self) -> tuple[float, list[tuple[float, float]]]:
        """Other threads look too, because this one may not have woken from the last stall yet."""
        (last, stalls), now = self._seen, time.time()
        return now, [*stalls, (last + TICK_S, now)] if now - last > LATE_S else stalls

    @property
    def seconds(self) -> float:
        """The length of all stalls so far."""
        return sum(end - begin for begin, end in self._look()[1])

    def running(self, moment: float) -> float:
        """`moment` on a clock that stands still during stalls."""
        return moment - sum(min(end, moment) - begin for begin, end in self._look()[1] if begin < moment)
