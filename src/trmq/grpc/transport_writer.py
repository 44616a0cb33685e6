"""`TransportWriter`: gives the bytes of one HTTP/2 connection to its transport without waiting, and keeps what that does not take."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from trmq.host import Buffer, Host
from trmq.remoting.connection import CHUNK_BYTES
from trmq.runtime.signals import Signal

# The size and the first bytes of the frame that answers a ping. Source: RFC 9113, 6.7.
PING_BYTES = 17
PING_ACK_HEAD = bytes([0, 0, 8, 6, 1, 0, 0, 0, 0])


class TransportWriter:
    """The writing end of a connection. It calls `on_sent` when the transport has taken all of a `send` at once.

    The clients for Java and Go send a ping after each response, to measure the bandwidth. A write for each answer would double the writes.
    So the answer to a ping can be *held* for a moment, and then leaves with the next response.

    Invariants:

    * Bytes leave in the order of the calls. So nobody may `send` while the writer is `blocked`, and a held answer goes first.
    * At most one answer is held, and none while the writer is `blocked`.
    """

    def __init__(self, host: Host, stream: trio.abc.Stream, nursery: trio.Nursery, on_sent: Callable[[], None]) -> None:
        self._host = host
        self._stream = stream
        self._nursery = nursery
        self._on_sent = on_sent
        self.due = Signal()
        """Wakes the connection's writing task, which calls `drain` or `send`."""
        self.blocked = False
        """The transport has not taken all of the last write."""
        self._unsent: Buffer = b""
        """What the transport has not taken, while it is `blocked`."""
        self._held_ack = b""
        self._held_until = -math.inf
        self._has_timer = False
        """A task waits for `_held_until`."""

    def send(self, data: bytes) -> None:
        """Give the transport a held answer to a ping, and then `data`. What it does not take waits for `drain`."""
        data = self._held_ack + data
        self._held_ack = b""
        sent = self._host.send_now(self._stream, data)
        if sent < len(data):
            self.blocked = True
            self._unsent = memoryview(data)[sent:]
        else:
            self._on_sent()
        # After a full chunk, the connection probably has more to write.
        if self.blocked or len(data) >= CHUNK_BYTES:
            self.due.set()

    async def drain(self) -> None:
        """Wait until the transport has taken the rest of a blocked write."""
        assert self.blocked
        await self._stream.send_all(self._unsent)
        self.blocked = False
        self._unsent = b""

    def hold_ping_ack(self, frame: bytes, until: float) -> bool:
        """Hold `frame` for the next `send`, but not beyond the Trio time `until`.

        Returns False, and does nothing, if it is no answer to a ping or if one is held already.
        """
        if self._held_ack or not frame.startswith(PING_ACK_HEAD):
            return False
        self._held_ack = frame
        self._held_until = until
        if not self._has_timer:
            self._has_timer = True
            self._nursery.start_soon(self._send_held_acks)
        return True

    async def _send_held_acks(self) -> None:
        """Send each held answer when its time is over, unless a write has taken it along."""
        while self._held_ack:
            due = self._held_until
            await trio.sleep_until(due)
            # With another time, the answer has left meanwhile, and a newer one is held.
            if self._held_ack and self._held_until == due:
                self.send(b"")
        self._has_timer = False
