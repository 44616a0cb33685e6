"""What all peers of a server may cost together: connections, and the memory of what is on its way.

A limit for each peer says nothing about ten thousand of them. So memory is counted in one place, for every port of a server: frames that
have begun and are not complete, requests that wait, and answers that a peer has not taken yet.

A hundred clients that each send 4 MB at one moment are no enemies, so large frames are held back before memory is short. From three
quarters of it on (less with very many connections) they go on by turns, and the server does not read from the others. What those with a
turn still lack fits into an eighth, so they can finish. A turn is lost when next to nothing comes for a moment, and so is the room that
is kept for the next read of a frame without one: a frame that is never completed delays the next one by no more than that.

When all is used up nevertheless, the connection that has held some for the longest time is closed, unless it was the server that did not
read from it. A client that sends and reads holds memory for moments; whoever hoards it is the oldest.

The same with places: when all are taken, a new connection gets the place of the oldest one that has never said anything, and is refused
if there is none. A client that has been served is never touched.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

C = TypeVar("C")
LARGE_FRAME_BYTES = 64 * 1024
"""Smaller frames never wait for a turn."""
READ_BYTES = 256 * 1024
"""What the next read of a frame may bring before its connection can be held back."""
AHEAD_BYTES_MIN = 32 * 1024
TURN_S = 1.0
TURN_BYTES = 64 * 1024
"""So much must come in that time, or a turn is lost. At this pace the largest message takes the minute that a frame may take."""


class Budget(Generic[C]):
    """Pure: the caller closes the connections that are returned. Sizes are bytes."""

    def __init__(self, *, bytes_max: int = 1 << 62, connections_max: int = 1 << 62) -> None:
        self.bytes_max = bytes_max
        self.connections_max = connections_max
        self.bytes_held = 0
        self.ahead_bytes = READ_BYTES
        """What a read may bring of frames that have not begun. Nobody can be held back before that, so all share a quarter."""
        self.firsts: dict[C, int] = {}
        """Of each port: who has waited longest for a turn, and the bytes that its frame lacks."""
        self._places: set[C] = set()
        self._held: dict[C, int] = {}  # in the order in which they began to hold something
        self._held_back: dict[C, int] = {}  # the same of those that wait for a turn
        self._in_hand: set[C] = set()  # of these, whose requests are complete: their memory comes back by itself
        self._reading: dict[C, float] = {}  # large frames that go on without a turn, and when they moved last: in that order
        self._lacked: dict[C, int] = {}  # of all that go on: bytes that were still to come when they moved last
        self._turns: dict[C, tuple[int, float]] = {}  # bytes that are still to come, and when they moved last: in that order
        self._to_come = 0  # of all turns together
        self._waiting: list[Callable[[], None]] = []
        self._silent: dict[C, None] = {}  # connections that have said nothing yet, in the order in which they came

    # --- memory

    def hold(self, conn: C, size: int) -> list[C]:
        """`conn` holds `size` bytes now. Returns the connections to close, which hold nothing any more: `conn` may be one of them."""
        mine = self._held_back if conn in self._held_back else self._held
        self.bytes_held += size - mine.get(conn, 0)
        mine[conn] = size
        closing = []
        while self.bytes_held > self.bytes_max and (self._held or self._held_back):
            oldest = next(iter(self._held)) if self._held else next(reversed(self._held_back))
            self.release(oldest)
            closing.append(oldest)
        return closing

    def release(self, conn: C) -> None:
        """`conn` holds nothing any more; what it holds next is new."""
        self.bytes_held -= self._held.pop(conn, 0) + self._held_back.pop(conn, 0)
        self._reading.pop(conn, None)
        self._lacked.pop(conn, None)
        self._in_hand.discard(conn)
        self._end_turn(conn)
        self._tell()

    def renew(self, conn: C) -> None:
        """The peer of `conn` has taken something: what it holds is young again. A turn that it has, or waits for, stays its own."""
        if conn in self._held:
            self._held[conn] = self._held.pop(conn)
        self._tell()

    def _tell(self) -> None:
        waiting, self._waiting = self._waiting, []
        for tell in waiting:
            tell()

    def go_on(self, conn: C, to_come: int, now: float) -> bool:
        """Whether to read more from `conn`, whose large frame lacks `to_come` bytes; else ask again, `when_released` or after `TURN_S`."""
        moved = conn not in self._lacked or self._lacked[conn] - to_come >= TURN_BYTES
        if moved:
            self._lacked[conn] = to_come
        elif conn in self._turns:
            return True
        if conn not in self._turns:
            if moved:
                self._reading.pop(conn, None)
                self._reading[conn] = now
            while self._reading and now - next(iter(self._reading.values())) >= TURN_S:
                del self._reading[next(iter(self._reading))]
            if self.bytes_held + len(self._reading) * READ_BYTES < self._free_bytes:
                self.waits_for_peer(conn)
                return True
            self._reading.pop(conn, None)
            while self._turns and now - next(iter(self._turns.values()))[1] >= TURN_S:
                self._end_turn(next(iter(self._turns)))
            if not self._has_room(conn, to_come):
                del self._lacked[conn]
                self.hold_back(conn)
                return False
        self._end_turn(conn)
        self._turns[conn] = (to_come, now)
        self._to_come += to_come
        self.waits_for_peer(conn)
        return True

    def serve_firsts(self, now: float) -> None:
        """Let the `firsts` go on for which there is room. Before anybody else asks: who ends a frame begins its next in the same step."""
        for conn, to_come in list(self.firsts.items()):
            if self.go_on(conn, to_come, now):
                del self.firsts[conn]
                self._tell()

    def _has_room(self, conn: C, to_come: int) -> bool:
        """For one more turn. The only one may take it from those who hoard; if that is not enough, requests in hand are waited for."""
        if self._turns:
            return self._to_come + to_come <= min(self.bytes_max // 8, self.bytes_max - self.bytes_held)
        return not self._in_hand or sum(self._held_back.values()) + self._held.get(conn, 0) + to_come <= self.bytes_max

    def take_in_hand(self, conn: C) -> None:
        """As `hold_back`, for requests that are complete."""
        self.hold_back(conn)
        self._in_hand.add(conn)

    def hold_back(self, conn: C) -> None:
        """What `conn` holds waits for the server, and not for its peer: no reason to close it."""
        self._held_back[conn] = self._held_back.get(conn, 0) + self._held.pop(conn, 0)

    @property
    def _free_bytes(self) -> int:
        """Up to here large frames need no turn. Every connection may bring the beginning of one before it is held back."""
        beginnings = len(self._places) * READ_BYTES
        return max(self.bytes_max // 4, min(self.bytes_max * 3 // 4, self.bytes_max * 7 // 8 - beginnings))

    def waits_for_peer(self, conn: C) -> None:
        """The end of `hold_back`."""
        if conn in self._held_back:
            self._held[conn] = self._held_back.pop(conn)
            self._in_hand.discard(conn)

    def _end_turn(self, conn: C) -> None:
        self._to_come -= self._turns.pop(conn, (0, 0.0))[0]

    def when_released(self, tell: Callable[[], None]) -> None:
        """Call `tell` once, when some memory has been given back, or one of the `firsts` may go on."""
        self._waiting.append(tell)

    # --- places

    @property
    def full(self) -> bool:
        """Whether a new connection has to be refused."""
        return len(self._places) >= self.connections_max and not self._silent

    def enter(self, conn: C) -> list[C]:
        """Give `conn` a place, unless `full`. Returns the connection to close, if it got the place of another."""
        given_up = []
        if len(self._places) >= self.connections_max:
            given_up.append(next(iter(self._silent)))
            self.leave(given_up[0])
        self._places.add(conn)
        self._share()
        self._silent[conn] = None
        return given_up

    def spoke(self, conn: C) -> None:
        """`conn` has sent a whole request: its place is its own."""
        self._silent.pop(conn, None)

    def leave(self, conn: C) -> None:
        self._places.discard(conn)
        self._share()
        self._silent.pop(conn, None)
        self.firsts.pop(conn, None)
        self.release(conn)

    def _share(self) -> None:
        self.ahead_bytes = max(AHEAD_BYTES_MIN, min(READ_BYTES, self.bytes_max // 4 // max(1, len(self._places))))
