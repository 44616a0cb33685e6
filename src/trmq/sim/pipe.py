"""One direction of a simulated connection, and the state of the links that carry it."""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable
from typing import Protocol

import trio

from trmq.host import Address
from trmq.sim.clock import Wakeup

WINDOW = 64 * 1024
"""Bytes that may be in flight or unread, per direction. Beyond this the sender waits."""


class Tap(Protocol):
    """Observes every connection of a network.

    `read` gets the bytes that the receiver has just taken, and b"" at the end of a stream. `ended` means that the pipe takes no more data.
    `by` is the host that closed it, or "" after a reset.
    """

    def opened(self, there: Pipe, back: Pipe) -> None: ...
    def sent(self, pipe: Pipe, data: bytes) -> None: ...
    def read(self, pipe: Pipe, data: bytes) -> None: ...
    def ended(self, pipe: Pipe, by: str) -> None: ...


class Links:
    """The state of the links between hosts. A link is named (source, target).

    delay   seconds that each piece takes, or a function of source, target and a random generator
    split   if True, sends and receives may be short, at any byte
    window  bytes per direction, for new connections
    tap     observes all traffic, or None
    steps   counts the pieces that were sent or received
    """

    def __init__(self, is_up: Callable[[str], bool], struck: Counter[str]) -> None:
        self.is_up = is_up
        self.struck = struck
        self.steps = 0
        self.delay: float | Callable[[str, str, random.Random], float] = 0.0
        self.split = False
        self.window = WINDOW
        self.tap: Tap | None = None
        self.cuts: set[tuple[str, str]] = set()
        self.clogged: set[str] = set()
        self._drops: dict[tuple[str, str], int] = {}
        """Link -> the `drop_after` of its next pipe."""

    def delay_of(self, name: tuple[str, str], rng: random.Random) -> float:
        return self.delay(*name, rng) if callable(self.delay) else self.delay

    def blocks(self, name: tuple[str, str]) -> bool:
        """Whether a cut or a clog holds back the traffic on this link."""
        if not self.clogged:
            return name in self.cuts
        return name in self.cuts or name[0] in self.clogged or name[1] in self.clogged

    def hold(self, name: tuple[str, str]) -> None:
        """Count a fault in `struck` if a cut or a clog delays traffic on this link. It changes nothing else."""
        if (self.cuts or self.clogged) and self.blocks(name):
            self.struck["cut" if name in self.cuts else "clog"] += 1


class Pipe:
    """One direction of a connection between two addresses: the bytes that were sent and not yet read, with their times of arrival.

    Invariant: `size` is the number of bytes in `queue`, and at most `window`. The times of arrival never decrease along the queue.
    """

    __slots__ = (
        "_arrived",
        "_links",
        "arrival",
        "broken",
        "drop_after",
        "ends",
        "eof",
        "name",
        "queue",
        "receiver_gone",
        "rng",
        "room",
        "silent",
        "size",
        "window",
    )

    def __init__(self, links: Links, source: str, target: str, rng: random.Random, ends: tuple[Address, Address]) -> None:
        self.name = (source, target)
        self.ends = ends
        self.rng = rng
        self.queue: deque[tuple[float, bytes]] = deque()  # (arrival time, bytes)
        self.size = 0  # bytes in the queue
        self.window = links.window
        self.eof: float | None = None  # when the end of the stream arrives
        self.broken = ""
        """The reason of a reset, or ""."""
        self.receiver_gone = False
        self.silent = False  # the receiver lost power, or its reset was lost: the sender gets no error
        self.drop_after = links._drops.pop(self.name, None)
        """The connection breaks when the receiver has read this many more bytes. None means never."""
        self.arrival = Wakeup()  # for the receiver
        self.room = Wakeup()  # for the sender
        self._links = links
        self._arrived = 0.0

    def wake(self) -> None:
        """Wake the sender and the receiver."""
        self.arrival.wake()
        self.room.wake()

    def put(self, data: memoryview) -> int:
        """Accept as many bytes as fit into the window, and return their number. With `split`, sometimes accept fewer."""
        # The receiver has lost this connection without telling the sender. Its host can be reached again, and answers with a reset.
        if self.silent and self._links.is_up(self.name[1]) and not self.blocked:
            self.reset("reset by a host that does not know the connection")
            return 0
        size = min(len(data), self.window - self.size)
        if size > 1 and self._links.split and self.rng.random() < 0.3:
            size = self.rng.randrange(1, size + 1)
            self._links.struck["split"] += 1
        if size <= 0:
            return 0
        piece = bytes(data[:size])
        self._links.steps += 1
        self._links.hold(self.name)
        self.queue.append((self._arrival(), piece))
        self.size += size
        if self._links.tap is not None:
            self._links.tap.sent(self, piece)
        self.wake()
        return size

    def end(self) -> None:
        """Close the sender's side. The end of the stream arrives behind the data."""
        if self.eof is None:
            self.eof = self._arrival()
            self.wake()
            if self._links.tap is not None and not self.broken:
                self._links.tap.ended(self, self.name[0])

    def _arrival(self) -> float:
        """The time at which a piece arrives that is sent now. It is never before that of an earlier piece, because TCP keeps the order."""
        arrival = trio.current_time() + self._links.delay_of(self.name, self.rng)
        if arrival > self._arrived:
            self._arrived = arrival
        return self._arrived

    def take(self, size_max: int) -> bytes | None:
        """Remove and return up to `size_max` bytes that have arrived.

        Returns b"" at the end of the stream, and None if there is nothing yet.
        """
        links = self._links
        queue = self.queue
        if not queue and self.eof is None:
            return None
        if (links.cuts or links.clogged) and links.blocks(self.name):
            return None
        now = trio.current_time()
        if not queue or queue[0][0] > now:
            if queue or self.eof is None or self.eof > now:
                return None
            if links.tap is not None:
                links.tap.read(self, b"")
            return b""
        data = self._dequeue(size_max, now)
        links.steps += 1
        self.size -= len(data)
        if self.drop_after is not None:
            self.drop_after -= len(data)
            if self.drop_after == 0:
                links.struck["drop"] += 1
        self.wake()
        if data and links.tap is not None:
            links.tap.read(self, data)
        return data

    def _dequeue(self, size_max: int, now: float) -> bytes:
        """Remove up to `size_max` arrived bytes from the queue. `split` and `drop_after` may make that fewer."""
        links = self._links
        queue = self.queue
        pieces = []
        room = size_max
        if links.split and self.rng.random() < 0.5:
            # Reads below 64 bytes are favoured. A size from the whole of a large buffer would seldom cut a short frame.
            room = self.rng.randrange(1, room + 1) if room < 64 or self.rng.random() < 0.5 else self.rng.randrange(1, 64)
        if self.drop_after is not None:
            # Stop exactly at that byte. The socket resets the connection when `drop_after` is 0.
            room = min(room, self.drop_after)
        while room and queue and queue[0][0] <= now:
            arrival, piece = queue.popleft()
            if len(piece) > room:
                queue.appendleft((arrival, piece[room:]))
                piece = piece[:room]
            pieces.append(piece)
            room -= len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    @property
    def blocked(self) -> bool:
        """Whether a cut or a clog blocks this pipe."""
        return self._links.blocks(self.name)

    def next_arrival(self) -> float | None:
        """When the next piece or the end of the stream arrives. None if nothing is on its way, or if the link is blocked."""
        links = self._links
        if (links.cuts or links.clogged) and links.blocks(self.name):
            return None
        return self.queue[0][0] if self.queue else self.eof

    def reset(self, reason: str) -> None:
        """Break the pipe, and drop the bytes that were not read. The first reason is kept."""
        if not self.broken and self.eof is None and self._links.tap is not None:
            self._links.tap.ended(self, "")
        self.broken = self.broken or reason
        self.queue.clear()
        self.size = 0
        self.wake()
