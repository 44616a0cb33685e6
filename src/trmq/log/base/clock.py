"""Store times and ages of records when the wall clock jumps.

A wall clock may be set by an operator, by a time server that was wrong, or by a machine that wakes up. Three rules follow from that:

- **Store times follow the wall clock.** After a small step back they stand still, so that they do not decrease within the log. After a
  large step back they follow the clock. Otherwise one wrong time would make all later store times wrong.
- **Ages and delays use the slowest recent clock** (`SlowestClock`). A wait of length D ends when D has passed under every setting that the
  wall clock had during the last D. So a jump ahead makes nothing old: earlier records are measured by the earlier setting.
- **An impossible store time is corrected by its neighbours** (`retention.ages`).

The steady clock (Trio's) distinguishes jumps from elapsed time. The caller passes both clocks. The time between two processes is unknown,
because the wall clock may have been set meanwhile. So retention saves the clock's `settings`, and `resume` treats the time between as a
jump ahead.
"""

from __future__ import annotations

from collections.abc import Sequence

STEP_BACK_MS = 60_000
"""After a step back of at most this size, store times stand still until the wall clock catches up."""
JUMP_MS = 100
"""A larger change of the difference between the two clocks counts as a jump, not as drift."""
PAST_MAX = 1000


def stamp_ms(wall_ms: int, last_ms: int) -> int:
    """The store time of a record that follows one stored at `last_ms`.

    post: __return__ <= wall_ms + 60_000
    post: implies(wall_ms >= last_ms - 60_000, __return__ >= last_ms)
    """
    return last_ms if wall_ms < last_ms <= wall_ms + STEP_BACK_MS else wall_ms


class SlowestClock:
    """The wall clock without its recent jumps ahead. Call `look` every few seconds."""

    def __init__(self) -> None:
        self._settings: list[tuple[int, float]] = []
        """(ms ahead of the steady clock, steady time at which the setting ended). Both increase. The last entry is the present setting."""

    def look(self, wall_ms: int, steady_s: float) -> None:
        """Record a reading of both clocks."""
        ahead = wall_ms - int(steady_s * 1000)
        past = self._settings
        if past and abs(ahead - past[-1][0]) <= JUMP_MS:
            past.pop()  # the same setting, or a drift
        elif past:
            past[-1] = (past[-1][0], steady_s)  # it was set at some time since the last look
        while past and past[-1][0] >= ahead:
            past.pop()
        past.append((ahead, steady_s))
        if len(past) > PAST_MAX:  # a clock that runs too fast: the slower setting counts for longer
            past[:2] = [(past[0][0], past[1][1])]

    def settings(self, steady_s: float) -> list[tuple[int, float]]:
        """The state for `resume`: (the present time under a setting, seconds since that setting ended)."""
        return [(ahead + int(steady_s * 1000), steady_s - until) for ahead, until in self._settings]

    def resume(self, settings: Sequence[tuple[int, float]], steady_s: float) -> None:
        """Go on as if no time had passed since an earlier process asked for its `settings`."""
        self._settings = [(reading - int(steady_s * 1000), steady_s - over_s) for reading, over_s in settings]

    def now_ms(self, steady_s: float, window_s: float, stored_ms: int = 0) -> int:
        """The time under the slowest setting of the last `window_s` that can have produced `stored_ms`. Call `look` first. After a small
        step back, store times are ahead of the clock."""
        for ahead, until in self._settings:
            if until >= steady_s - window_s and stored_ms <= ahead + until * 1000 + STEP_BACK_MS:
                return ahead + int(steady_s * 1000)
        return self._settings[-1][0] + int(steady_s * 1000)
