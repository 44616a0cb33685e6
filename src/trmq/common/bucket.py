"""`Bucket`: a token bucket that may go into debt. No Trio: times are plain numbers, in seconds."""

from __future__ import annotations

import math

import attrs


@attrs.define
class Bucket:
    """A rate limit for `rate` items a second. A caller may take any number of items when `now >= open_at`, and must wait otherwise.

    Taking moves `open_at` on by the time that the items cost, which is the *debt*. So a batch above the rate passes too, and the mean stays
    at the rate. An idle bucket saves up the items of at most `burst_s` seconds.
    """

    rate: int
    burst_s: float
    open_at: float = -math.inf

    def take(self, count: int, now: float) -> None:
        """Charge `count` items. It does not check `open_at`."""
        self.open_at = max(self.open_at, now - self.burst_s) + count / self.rate

    def set_rate(self, rate: int, now: float) -> None:
        """Change the rate. A higher one shortens the present debt. A lower one does not lengthen it, because the former rate allowed those
        items."""
        if self.open_at > now and rate > self.rate:
            self.open_at = now + (self.open_at - now) * self.rate / rate
        self.rate = rate
