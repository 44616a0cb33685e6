"""Limits for all peers of a server together: the number of connections, and the memory of their buffers.

A limit per peer does not protect against ten thousand peers. So one budget counts the memory of all ports: incomplete frames, waiting
requests, and answers that a peer has not read yet.

A hundred clients may each send 4 MB at the same time, so the server pauses large frames before memory runs out. Above three quarters of the
budget (less with very many connections), it reads a large frame only if the frame has a *turn*. The missing bytes of all frames with a turn
fit into an eighth of the budget, so these frames can finish. A frame that stalls for `TURN_S` loses its turn, or the memory reserved for
its next read. So it delays the next frame by no more than that.

If the budget is still exceeded, the server closes the connection that has held memory for the longest time. A healthy client holds memory
only for moments. Connections that the server itself has paused are closed last.

At the connection limit, a new connection replaces the oldest one that has never sent a request. If there is none, the new connection is
refused. A client that has been served is never replaced. At a port that checks users, only a request with a valid signature counts. So
peers without a user cannot take all places.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

C = TypeVar("C")
LARGE_FRAME_BYTES = 64 * 1024
"""Smaller frames never wait for a turn."""
READ_BYTES = 256 * 1024
"""The maximum size of one read. A connection can be paused only between reads."""
AHEAD_BYTES_MIN = 32 * 1024
TURN_S = 1.0
TURN_BYTES = 64 * 1024
"""A frame must grow this much in `TURN_S` to keep its turn. At this rate the largest message takes a minute, the frame timeout."""


class Budget(Generic[C]):
    """Counts the connections of a server and their memory, and decides which may read and which must close.

    It does no I/O: the caller closes the connections that are returned. Sizes are bytes. A connection that holds memory is in `_held` or in
    `_paused`, never in both, and `bytes_held` is the sum of the two.
    """

    def __init__(self, *, bytes_max: int = 1 << 62, connections_max: int = 1 << 62) -> None:
        self.bytes_max = bytes_max
        self.connections_max = connections_max
        self.bytes_held = 0
        self.ahead_bytes = READ_BYTES
        """How many bytes of new frames one read may bring. They cannot be paused, so all connections share a quarter of the budget."""
        self.firsts: dict[C, int] = {}
        """For each port: the connection that has waited longest for a turn, and the missing bytes of its frame."""
        self._connections: set[C] = set()
        self._held: dict[C, int] = {}  # bytes by connection, the oldest first
        self._paused: dict[C, int] = {}  # bytes of the connections that wait for the server
        self._complete: set[C] = set()  # paused with complete requests: their memory is freed without the peer's help
        self._reading: dict[C, float] = {}  # large frames without a turn, by the time of their last progress
        self._lacked: dict[C, int] = {}  # missing bytes of each frame that is being read, at its last progress
        self._turns: dict[C, tuple[int, float]] = {}  # (missing bytes, time of the last progress), ordered by that time
        self._to_come = 0  # missing bytes of all frames with a turn
        self._waiting: list[Callable[[], None]] = []
        self._silent: dict[C, None] = {}  # connections that have sent no request yet, the oldest first

    # --- memory

    def hold(self, conn: C, size: int) -> list[C]:
        """Record that `conn` holds `size` bytes. Returns the connections to close, already released. `conn` may be one of them."""
        mine = self._paused if conn in self._paused else self._held
        self.bytes_held += size - mine.get(conn, 0)
        mine[conn] = size
        closing = []
        while self.bytes_held > self.bytes_max and (self._held or self._paused):
            oldest = next(iter(self._held)) if self._held else next(reversed(self._paused))
            self.release(oldest)
            closing.append(oldest)
        return closing

    def release(self, conn: C) -> None:
        """Record that `conn` holds no memory. Its age starts again with the next `hold`."""
        self.bytes_held -= self._held.pop(conn, 0) + self._paused.pop(conn, 0)
        self._reading.pop(conn, None)
        self._lacked.pop(conn, None)
        self._complete.discard(conn)
        self._end_turn(conn)
        self._tell()

    def renew(self, conn: C) -> None:
        """Reset the age of `conn`, because its peer has read some bytes. It keeps its turn, or its position in the line for one."""
        if conn in self._held:
            self._held[conn] = self._held.pop(conn)
        if self._waiting:
            self._tell()

    def _tell(self) -> None:
        """Call and forget the functions of `when_released`."""
        waiting = self._waiting
        self._waiting = []
        for tell in waiting:
            tell()

    def may_read(self, conn: C, to_come: int, now: float) -> bool:
        """Whether to read more of a large frame that lacks `to_come` bytes. If not, ask again `when_released` or after `TURN_S`.

        While memory is plentiful, the frame needs no turn. Otherwise it gets or renews a turn, or its connection is paused.
        """
        moved = conn not in self._lacked or self._lacked[conn] - to_come >= TURN_BYTES
        if moved:
            self._lacked[conn] = to_come
        # The frame has grown too little. It may read on, but its turn is not renewed, so that another frame can take it.
        elif conn in self._turns:
            return True
        if conn not in self._turns:
            if moved:
                self._reading.pop(conn, None)
                self._reading[conn] = now
            # Frames that have stalled lose the memory that is reserved for their next read.
            while self._reading and now - next(iter(self._reading.values())) >= TURN_S:
                del self._reading[next(iter(self._reading))]
            if self.bytes_held + len(self._reading) * READ_BYTES < self._free_bytes:
                self.waits_for_peer(conn)
                return True
            self._reading.pop(conn, None)
            # Frames that have stalled lose their turn.
            while self._turns and now - next(iter(self._turns.values()))[1] >= TURN_S:
                self._end_turn(next(iter(self._turns)))
            if not self._has_room(conn, to_come):
                del self._lacked[conn]
                self.pause(conn)
                return False
        self._end_turn(conn)
        self._turns[conn] = (to_come, now)
        self._to_come += to_come
        self.waits_for_peer(conn)
        return True

    def serve_firsts(self, now: float) -> None:
        """Give turns to the `firsts` that fit. Call this before `may_read`: a connection may end one frame and begin the next at once."""
        for conn, to_come in list(self.firsts.items()):
            if self.may_read(conn, to_come, now):
                del self.firsts[conn]
                self._tell()

    def _has_room(self, conn: C, to_come: int) -> bool:
        """Whether a frame that lacks `to_come` bytes can get a turn.

        The only turn may exceed the budget, and so close stalled connections. If that would free too little, and complete requests wait,
        the frame waits until their handlers have freed memory.
        """
        if self._turns:
            return self._to_come + to_come <= min(self.bytes_max // 8, self.bytes_max - self.bytes_held)
        return not self._complete or sum(self._paused.values()) + self._held.get(conn, 0) + to_come <= self.bytes_max

    def pause_complete(self, conn: C) -> None:
        """Pause a connection whose complete requests wait to be handled."""
        self.pause(conn)
        self._complete.add(conn)

    def pause(self, conn: C) -> None:
        """Record that `conn` waits for the server, not for its peer. So its age is no reason to close it."""
        self._paused[conn] = self._paused.get(conn, 0) + self._held.pop(conn, 0)

    @property
    def _free_bytes(self) -> int:
        """Below this use, large frames need no turn. It leaves room for one read on every connection."""
        beginnings = len(self._connections) * READ_BYTES
        return max(self.bytes_max // 4, min(self.bytes_max * 3 // 4, self.bytes_max * 7 // 8 - beginnings))

    def waits_for_peer(self, conn: C) -> None:
        """End the `pause` of `conn`."""
        if conn in self._paused:
            self._held[conn] = self._paused.pop(conn)
            self._complete.discard(conn)

    def _end_turn(self, conn: C) -> None:
        self._to_come -= self._turns.pop(conn, (0, 0.0))[0]

    def when_released(self, tell: Callable[[], None]) -> None:
        """Call `tell` once, when memory is released or one of the `firsts` gets a turn."""
        self._waiting.append(tell)

    # --- connections

    @property
    def full(self) -> bool:
        """Whether a new connection has to be refused."""
        return len(self._connections) >= self.connections_max and not self._silent

    @property
    def is_crowded(self) -> bool:
        """Whether it is nearly `full`."""
        return len(self._connections) - len(self._silent) >= self.connections_max * 7 // 8

    def enter(self, conn: C) -> list[C]:
        """Count a new connection. The budget must not be `full`. Returns the connection that it replaces, if any."""
        given_up = []
        if len(self._connections) >= self.connections_max:
            given_up.append(next(iter(self._silent)))
            self.leave(given_up[0])
        self._connections.add(conn)
        self._share()
        self._silent[conn] = None
        return given_up

    def spoke(self, conn: C) -> None:
        """Record that `conn` has sent a complete request, so that no new connection replaces it."""
        self._silent.pop(conn, None)

    def let_be_replaced(self, conn: C) -> None:
        """Undo `spoke`."""
        if conn in self._connections:
            self._silent[conn] = None

    def leave(self, conn: C) -> None:
        self._connections.discard(conn)
        self._share()
        self._silent.pop(conn, None)
        self.firsts.pop(conn, None)
        self.release(conn)

    def _share(self) -> None:
        """Compute `ahead_bytes` for the present number of connections."""
        self.ahead_bytes = max(AHEAD_BYTES_MIN, min(READ_BYTES, self.bytes_max // 4 // max(1, len(self._connections))))
