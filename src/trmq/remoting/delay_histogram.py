"""A histogram of the event loop's delay. It is always on.

A *round* of the loop runs every task that is ready. Input that arrives meanwhile (a send, a heartbeat, an acknowledgement) waits for the
next round, so rounds must be short. The histogram counts their durations in buckets of powers of two. Together with Trio's call of the
instrument, that costs about two microseconds per round.

A process that is frozen between two rounds (a paused machine, a CPU limit) looks idle. Only a timer that comes late shows that. So a server
with metrics also runs `count_freezes`.
"""

from __future__ import annotations

import trio

BUCKETS = 40

SHORT = 10
"""The bucket for all rounds below `SHORT_S`. Most rounds are that short, so they have a fast path."""
SHORT_S = 1024e-6


TICK_S = 0.4
"""The interval of the timer of `count_freezes`."""
FROZEN_S = 0.05
"""If that timer is at least this late, the process was frozen."""

_here: trio.lowlevel.RunVar[LoopDelay] = trio.lowlevel.RunVar("trmq.loop_delay")


class LoopDelay(trio.abc.Instrument):
    """Counts the rounds of one event loop by duration. The upper bound of bucket n is 2ⁿ µs."""

    def __init__(self) -> None:
        self.counts = [0] * BUCKETS
        self.longest_s = self.total_s = 0.0
        self._now = trio.lowlevel.current_clock().current_time
        self._began = self._ended = self._now()

    def after_io_wait(self, timeout: float) -> None:
        self._began = self._now()

    def before_io_wait(self, timeout: float) -> None:
        self._ended = now = self._now()
        spent = now - self._began
        self.total_s += spent
        if spent < SHORT_S:
            self.counts[SHORT] += 1
        else:
            self.add(spent)

    async def count_freezes(self) -> None:
        """Count each freeze like a long round, until cancelled. It may count as up to `TICK_S` shorter than it was."""
        while True:
            due = self._now() + TICK_S
            await trio.sleep_until(due)
            frozen = self._began - max(due, self._ended)  # a long round before this wait is counted already
            if frozen >= FROZEN_S:
                self.total_s += frozen
                self.add(frozen)

    def so_far(self) -> float:
        """Seconds that the present round has taken."""
        return self._now() - self._began

    def add(self, seconds: float) -> None:
        """Count one long round or freeze in its bucket. The caller adds it to `total_s`."""
        self.counts[min(int(seconds * 1_000_000).bit_length(), BUCKETS - 1)] += 1
        if seconds > self.longest_s:
            self.longest_s = seconds

    def quantile_ms(self, share: float) -> float:
        """The duration that `share` (0 to 1) of the rounds did not exceed: the bucket's upper bound, at most the longest round."""
        left = sum(self.counts) * share
        for number, count in enumerate(self.counts):
            left -= count
            if left <= 0:
                return min((1 << number) / 1000, self.longest_s * 1000)
        return self.longest_s * 1000


def loop_delay() -> LoopDelay:
    """The histogram of the current event loop. The first call starts it."""
    try:
        return _here.get()
    except LookupError:
        found = LoopDelay()
        _here.set(found)
        trio.lowlevel.add_instrument(found)
        return found
