"""`Bucket`: a token bucket that may go into debt. No Trio: times are plain numbers, in seconds."""

from __future__ import annotations

import math

import attrs


@attrs.define
class Bucket:
    """Anything may be taken from `open_at` on, and what is taken moves that time. So a batch above the rate passes too, and the mean stays
    at the rate. An idle bucket saves the messages of `burst_s`."""

    rate: int
    burst_s: float
    open_at: float = -math.inf

    def take(self, count: int, now: float) -> None:
        self.open_at = max(self.open_at, now - self.burst_s) + count / self.rate

    def set_rate(self, rate: int, now: float) -> None:
        """A higher rate pays a debt sooner. A lower one does not punish what the former allowed."""
        if self.open_at > now and rate > self.rate:
            self.open_at = now + (self.open_at - now) * self.rate / rate
        self.rate = rate
