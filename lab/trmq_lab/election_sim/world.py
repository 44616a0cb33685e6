"""Coroutines on the event queue, so that the shipped ones run here too. A task ends with the process of its machine."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any

from trmq_lab.election_sim.steps import Step
from trmq_lab.event_sim.world import RESET, Conn, EventWorld, Machine, S
from trmq_lab.testbed.plan import Plan

Waiting = Generator[tuple["Wake | None", float | None], None, None]
NEVER = 1 << 62


def _cancelled(_: None) -> Any:
    raise StopIteration


class Task:
    """`turn` numbers its waits. A wake-up for an earlier wait does nothing. Most waits end early, so one timer serves many."""

    __slots__ = ("_due", "_host", "_send", "_timer", "_world", "turn")

    def __init__(self, world: World, host: Machine, coroutine: Coroutine[Any, None, object]) -> None:
        self._world = world
        self._host = host
        self._send = coroutine.send
        self.turn = 0
        self._due = self._timer = NEVER
        self.resume(0)

    def resume(self, turn: int) -> None:
        if turn == self.turn:
            self.turn = turn + 1
            self._due = NEVER
            try:
                wake, seconds = self._send(None)
            except StopIteration:
                return
            if wake is not None:
                wake.task = self
            if seconds is not None:
                self._due = self._world.now + int(seconds * S) + 1
                if self._due < self._timer:
                    self._set_timer()

    def _set_timer(self) -> None:
        self._timer = self._due
        self._world.after(self._due - self._world.now, self._host, self._ring, self._due)

    def _ring(self, timer: int) -> None:
        if timer == self._timer:
            self._timer = NEVER
            if self._due <= self._world.now:
                self.resume(self.turn)
            elif self._due != NEVER:
                self._set_timer()

    def resume_soon(self) -> None:
        self._world.after(0, self._host, self.resume, self.turn)

    def cancel(self) -> None:
        self.turn = -1
        self._due = NEVER
        self._send = _cancelled


class Wake:
    """Like `Signal`, for a `Task`."""

    __slots__ = ("is_set", "task")

    def __init__(self) -> None:
        self.is_set = False
        self.task: Task | None = None

    def set(self) -> None:
        if not self.is_set:
            self.is_set = True
            if self.task is not None:
                self.task.resume_soon()

    def set_now(self) -> None:
        """Let the task go on inside this call. That saves an event."""
        self.is_set = True
        if self.task is not None:
            self.task.resume(self.task.turn)

    def clear(self) -> None:
        self.is_set = False

    @types.coroutine
    def wait(self, seconds: float | None = None) -> Waiting:
        if not self.is_set:
            yield self, seconds
            self.task = None
        self.is_set = False


@types.coroutine
def sleep(seconds: float) -> Waiting:
    yield None, seconds


class World(EventWorld):
    def __init__(self, plan: Plan) -> None:
        super().__init__("elections", plan.seed)
        self.plan = plan
        self.jitter = int(plan.network_s * S)
        self.disk_s = plan.disk_s
        self.unreliable = 0.01
        """The share of posted messages that are lost, and that of those that come twice."""
        self.fate: tuple[float, ...] | None = None
        """If set, the next posted message arrives once after each of these delays."""
        self.simulated_s = 0.0
        """The time at which the run ended."""
        self.steps: list[Step] = []

    def pick(self, *choices: Any) -> Any:
        """`Random.choice` takes several times as long."""
        return choices[int(self.random() * len(choices))]

    def fsync_s(self) -> float:
        return self.random() ** 3 * self.disk_s

    def post(self, source: Machine, target: Machine, call: Callable[..., None], *args: Any) -> None:
        """Send a message that may be lost, late or repeated. Most messages on a cut link are lost, and the others come late."""
        dice = self.random()
        link = (source.name, target.name)
        delay = 100 + int(self.random() * self.jitter) + self.slow.get(link, 0)
        if link in self.blocked:
            if dice > 0.1:
                return
            delay += int(dice * 30 * S)
        elif self.fate is not None:
            for seconds in self.fate:
                self.after(delay + int(seconds * S), target, call, *args)
            self.fate = None
            return
        elif dice < self.unreliable:
            return
        elif dice < 2 * self.unreliable:
            self.after(delay + int(self.random() ** 4 * S), target, call, *args)
        self.after(delay, target, call, *args)

    def reset_half_open(self, host: Machine) -> None:
        """The machine has power again. It answers the next bytes on each of its old connections with a reset."""
        for conn in self.conns:
            for pipe in (conn.there, conn.back):
                if pipe.source is host and not pipe.held:
                    self.after(int(self.random() * 0.3 * S), pipe.target, self.arrive, pipe, RESET)


class Line:
    """A connection, with an end for a task that asks and waits. `serve` gets each message at the other end, and None when it closes."""

    __slots__ = ("_answer", "_client", "_on_closed", "_serve", "_wake", "_world", "closed", "conn", "server")

    def __init__(
        self, world: World, client: Machine, server: Machine, serve: Callable[[Line, Any], None], on_closed: Callable[[], None]
    ) -> None:
        self._world = world
        self._client = client
        self.server = server
        self._serve = serve
        self._on_closed = on_closed
        self._wake = Wake()
        self.closed = False
        self._answer: Any = None
        self.conn: Conn = world.connect(client, server, partial(serve, self), self._answered, self._ended)

    def send(self, message: Any) -> None:
        self._world.send(self.conn.there, message, 1)

    def reply(self, message: Any) -> None:
        self._world.send(self.conn.back, message, 1)

    async def answer(self, seconds: float | None) -> Any:
        """The next message from the server. None if the time is over, or the connection."""
        self._answer = None
        if not self.closed:
            await self._wake.wait(seconds)
        return self._answer

    def close(self) -> None:
        self._world.close(self.conn, self._client)
        self.closed = True
        self._wake.set()

    def hang_up(self) -> None:
        """Close the server's end."""
        self._world.close(self.conn, self.server)

    def _answered(self, message: Any) -> None:
        if self._wake.task is not None:
            self._answer = message
            self._wake.set_now()

    def _ended(self, host: Machine) -> None:
        if host is self.server:
            self._serve(self, None)
        else:
            self.closed = True
            self._on_closed()
            self._wake.set_now()
