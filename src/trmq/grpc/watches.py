"""`Watches`: learns from pings which responses a peer has read. Plain code: `http2.Channel` sends the pings.

gRPC does not tell a server whether a response has arrived, but a push consumer's leases depend on that. A peer handles frames in their
order. So its answer to a ping shows that it has read each response before that ping.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

PING_GAP_S = 0.05
"""The watched responses of this time share one ping, because a ping costs a write and a read on both sides. The gap is short: a response
may count as lost if its connection ends before the ping."""
PING_AHEAD_S = 2.0
"""A ping does not wait for the end of the gap if it would then leave less than this before the deadline of a watched response."""

Watch = tuple[float, Callable[[], None]]
"""A deadline in Trio's time, and the function to call if the peer answers a ping before it."""


class Watches:
    """The watches of one connection. Beyond `unpinged_max` that wait for a ping, the oldest is dropped.

    Invariants:

    * A watch moves from `unsent` to `unpinged` when its response has left, and to `pinged` with the next ping. It is in one at a time.
    * Only one ping is in flight, exactly while `pinged` is not empty. So an answer needs no number to name its ping.
    """

    def __init__(self, unpinged_max: int) -> None:
        self.unsent: dict[int, Watch] = {}
        """The watches of responses that have not left yet, by stream id."""
        self.unpinged = deque[Watch](maxlen=unpinged_max)
        self.pinged: list[Watch] = []
        self.ping_at = -math.inf
        """The earliest time for the next ping."""

    def stream_closed(self, stream_id: int, *, has_failed: bool) -> None:
        """Move the watch of a stream in `unsent` on. A stream that closes without an error has sent its whole response."""
        watch = self.unsent.pop(stream_id)
        if has_failed:
            return
        self.unpinged.append(watch)
        deadline, _ = watch
        # The call's deadline is near. After the usual gap, the answer to the ping might come too late.
        if deadline < self.ping_at + PING_AHEAD_S:
            self.ping_at = -math.inf

    def ping_sent(self, now: float) -> None:
        """Note that a ping follows all responses that have left."""
        assert not self.pinged, "a ping is in flight already"
        self.ping_at = now + PING_GAP_S
        self.pinged += self.unpinged
        self.unpinged.clear()

    def ping_answered(self, now: float) -> None:
        """Call the functions of the watches before that ping, unless their deadlines have passed."""
        pinged = self.pinged
        self.pinged = []
        _call_unexpired(pinged, now)

    def assume_read(self, now: float) -> None:
        """Treat all responses that have left as read by now, without a ping's answer. Call `clear` next."""
        _call_unexpired([*self.pinged, *self.unpinged], now)

    def clear(self) -> None:
        """Drop all watches, without calling their functions."""
        self.unsent.clear()
        self.unpinged.clear()
        self.pinged.clear()


def _call_unexpired(watches: list[Watch], now: float) -> None:
    for deadline, then in watches:
        if now < deadline:
            then()
