"""One event queue, and a simulated network. Times are whole microseconds. Events at the same time run in the order of their planning.

A connection is two ordered pipes. Bytes may arrive split and late, but never out of order. They are lost only with their connection. A
blocked pipe holds its bytes until the network is healed. A machine that loses its power sends nothing. Its peer notices the silence, or
gets a reset after the machine has started again.
"""

from __future__ import annotations

import hashlib
import random
from array import array
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Any

from trmq_lab.run import Strikes
from trmq_specs.history import Event, FinalRead, LogSnapshot

MS = 1_000
S = 1_000_000
Call = Callable[..., None]


class Machine:
    """A machine with one process. `incarnation` numbers the process. Events that were planned for an earlier incarnation are dropped."""

    __slots__ = ("backlog", "conns", "incarnation", "name", "number", "paused", "powered", "up")

    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.number = number
        self.incarnation = 0
        self.up = False
        self.powered = True
        self.paused = False
        self.backlog: list[tuple[Call, tuple[Any, ...]]] = []
        self.conns: dict[Conn, None] = {}


class Pipe:
    """One direction of a connection. If `budget` is set, the connection breaks after that many more bytes."""

    __slots__ = ("budget", "conn", "free", "held", "open", "source", "take", "target")

    def __init__(self, conn: Conn, source: Machine, target: Machine, take: Callable[[Any], None]) -> None:
        self.conn = conn
        self.source = source
        self.target = target
        self.take = take
        self.free = 0
        self.held: list[Any] = []
        self.budget: int | None = None
        self.open = True
        """The target still reads from this pipe."""


class Conn:
    """A connection. `ended(machine)` is called when a machine notices that its peer or the network has ended the connection."""

    __slots__ = ("back", "ended", "knows", "there")

    def __init__(
        self, one: Machine, other: Machine, there: Callable[[Any], None], back: Callable[[Any], None], ended: Callable[[Machine], None]
    ):
        self.there = Pipe(self, one, other, there)
        self.back = Pipe(self, other, one, back)
        self.ended = ended
        self.knows = [False, False]
        """For each side, whether it knows that the connection has ended."""


EOF = object()
RESET = object()


class EventWorld:
    """`events` counts the events that have run. `note` appends to the history."""

    def __init__(self, name: str, seed: object) -> None:
        self.now = 0
        self.seconds = 0.0
        self.session_numbers = count(1)
        self.events = 0
        self.queue: list[tuple[int, int, Machine, int, Call, tuple[Any, ...]]] = []
        self.seq = 0
        self.history: list[Event] = []
        self.note = self.history.append
        self.trail: list[int] = []
        self.seed = f"{name}/{seed}"
        self.rng = self.stream("net")
        self.random = self.rng.random
        self.hits = Strikes()
        self.sometimes: Counter[str] = Counter()
        self.blocked: set[tuple[str, str]] = set()
        self.slow: dict[tuple[str, str], int] = {}
        self.jitter = 300
        self.split = False
        self.masters_too = False
        """Under SYNC_FLUSH, also observe the master's disk before each answer. The slaves' disks are always observed."""
        self.conns: dict[Conn, None] = {}

    def stream(self, concern: str) -> random.Random:
        return random.Random(f"{concern}/{self.seed}")

    def clock(self) -> float:
        return self.seconds

    def fingerprint(self) -> str:
        """A hash of the time and machine of every event, of the final logs, and of the final read."""
        digest = hashlib.sha256(array("q", self.trail))
        for event in reversed(self.history):
            if isinstance(event, LogSnapshot):
                digest.update(event.data)
            elif isinstance(event, FinalRead):
                digest.update(" ".join(event.ids).encode())
            else:
                break  # the snapshots are the last events
        return digest.hexdigest()

    # --- events

    def after(self, delay: int, host: Machine, call: Call, *args: Any) -> None:
        """Plan a call for the process that now runs on `host`."""
        self.seq += 1
        heappush(self.queue, (self.now + delay, self.seq, host, host.incarnation, call, args))

    def at(self, seconds: float, host: Machine, call: Call, *args: Any) -> None:
        """Plan a call for the first microsecond after a time of `clock`."""
        self.seq += 1
        heappush(self.queue, (int(seconds * S) + 1 if seconds > self.seconds else self.now, self.seq, host, host.incarnation, call, args))

    def run(self, until: int, stop: Callable[[], bool] | None = None) -> None:
        """Run the events that are planned up to `until`, or until `stop` is true after an event."""
        queue = self.queue
        trail = self.trail
        while queue and queue[0][0] <= until:
            at, seq, host, incarnation, call, args = heappop(queue)
            if host.incarnation != incarnation:
                continue
            if host.paused:
                host.backlog.append((call, args))
                continue
            self.now = at
            self.seconds = at / S
            self.events += 1
            trail += at, seq, host.number
            call(*args)
            if stop is not None and stop():
                return
        self.now = until
        self.seconds = until / S

    def resume(self, host: Machine) -> None:
        """Resume a paused process. Its backlog runs now, in order and before all other events."""
        host.paused = False
        backlog = host.backlog
        host.backlog = []
        incarnation = host.incarnation
        for call, args in backlog:
            if host.incarnation == incarnation:
                self.events += 1
                call(*args)

    # --- connections

    def way(self, one: str, other: str) -> bool:
        """Whether both directions are open."""
        return (one, other) not in self.blocked and (other, one) not in self.blocked

    def connect(
        self, one: Machine, other: Machine, there: Callable[[Any], None], back: Callable[[Any], None], ended: Callable[[Machine], None]
    ) -> Conn:
        conn = Conn(one, other, there, back, ended)
        self.conns[conn] = None
        one.conns[conn] = None
        other.conns[conn] = None
        return conn

    def send(self, pipe: Pipe, data: Any, size: int) -> None:
        """Put bytes (or one message of `size` bytes) on the wire."""
        conn = pipe.conn
        if not pipe.open:
            self._reset_sender(pipe)
            return
        dies = False
        if pipe.budget is not None:
            if size > pipe.budget:
                data = data[: pipe.budget] if isinstance(data, bytes) else None
                dies = True
            pipe.budget -= size
        if data:
            delay = 100 + int(self.random() * self.jitter)
            if self.slow:
                delay += self.slow.get((pipe.source.name, pipe.target.name), 0)
            at = self.now + delay
            if at <= pipe.free:
                at = pipe.free + 1
            pipe.free = at
            if self.split and isinstance(data, bytes) and size > 1:
                cut = 1 + int(self.random() * (size - 1))
                self._deliver(at, pipe, data[:cut])
                data = data[cut:]
                pipe.free = at + 50
                self.hits["link"] += 1
            self._deliver(pipe.free, pipe, data)
        if dies:
            self.hits["link"] += 1
            self.break_off(conn)

    def _deliver(self, at: int, pipe: Pipe, data: Any) -> None:
        self.seq += 1
        target = pipe.target
        heappush(self.queue, (at, self.seq, target, target.incarnation, self.arrive, (pipe, data)))

    def arrive(self, pipe: Pipe, data: Any) -> None:
        if pipe.held or (self.blocked and (pipe.source.name, pipe.target.name) in self.blocked):
            pipe.held.append(data)
            if len(pipe.held) == 1:
                self.hits["cut"] += 1
            return
        if not pipe.open:
            return
        if data is EOF or data is RESET:
            self._learn(pipe.conn, pipe.target)
        else:
            pipe.take(data)

    def release(self, pipe: Pipe) -> None:
        if (pipe.source.name, pipe.target.name) not in self.blocked:
            held = pipe.held
            pipe.held = []
            for data in held:
                self.arrive(pipe, data)

    def let_one_through(self, pipe: Pipe) -> None:
        """Deliver the oldest piece that a blocked pipe holds. The pipe stays blocked, and its target must not be paused."""
        data = pipe.held.pop(0)
        if pipe.open and (data is EOF or data is RESET):
            self._learn(pipe.conn, pipe.target)
        elif pipe.open:
            pipe.take(data)

    def _reset_sender(self, pipe: Pipe) -> None:
        """The target does not know this connection. If it has power and is reachable, it answers with a reset."""
        if pipe.target.powered and self.way(pipe.source.name, pipe.target.name) and not pipe.conn.knows[self._side(pipe.conn, pipe.source)]:
            self.after(200, pipe.source, self._learn, pipe.conn, pipe.source)

    @staticmethod
    def _side(conn: Conn, host: Machine) -> int:
        return 0 if conn.there.source is host else 1

    def _learn(self, conn: Conn, host: Machine) -> None:
        """`host` learns that the connection is over."""
        side = self._side(conn, host)
        if conn.knows[side]:
            return
        conn.knows[side] = True
        host.conns.pop(conn, None)
        (conn.back if side == 0 else conn.there).open = False
        if all(conn.knows):
            self.conns.pop(conn, None)
        conn.ended(host)

    def close(self, conn: Conn, host: Machine, *, silent: bool = False) -> None:
        """`host` closes the connection. Unless `silent` is set, the peer gets an EOF after the bytes in flight."""
        side = self._side(conn, host)
        if conn.knows[side]:
            return
        conn.knows[side] = True
        host.conns.pop(conn, None)
        mine, theirs = (conn.there, conn.back) if side == 0 else (conn.back, conn.there)
        theirs.open = False
        if not silent and mine.open:
            at = max(self.now + 200, mine.free + 1)
            mine.free = at
            self._deliver(at, mine, EOF)
        if all(conn.knows):
            self.conns.pop(conn, None)

    def break_off(self, conn: Conn, *, one_end: bool = False) -> None:
        """The network breaks the connection. Both sides notice it at once; with `one_end`, only a random one does."""
        hosts = [conn.there.source, conn.there.target]
        if one_end:
            hosts = [hosts[self.random() < 0.5]]
        conn.there.open = conn.back.open = False
        conn.there.held = []
        conn.back.held = []
        for host in hosts:
            if not conn.knows[self._side(conn, host)]:
                if host.paused:
                    host.backlog.append((self._learn, (conn, host)))
                else:
                    self._learn(conn, host)

    def between(self, one: str, other: str) -> list[Conn]:
        return [conn for conn in self.conns if {conn.there.source.name, conn.there.target.name} == {one, other} and not all(conn.knows)]

    def heal(self) -> None:
        was = self.blocked
        self.blocked = set()
        self.slow.clear()
        for conn in self.conns:
            for pipe in (conn.there, conn.back):
                if pipe.held and (pipe.source.name, pipe.target.name) in was:
                    self.seq += 1
                    at = max(self.now + 200, pipe.free + 1)
                    heappush(self.queue, (at, self.seq, pipe.target, pipe.target.incarnation, self.release, (pipe,)))

    # --- processes

    def kill(self, host: Machine, *, silent: bool) -> None:
        """End the process. The kernel closes its connections; with `silent` the kernel is gone too, and the peers get no EOF."""
        for conn in list(host.conns):
            self.close(conn, host, silent=silent)
        host.incarnation += 1
        host.up = host.paused = False
        host.backlog.clear()
