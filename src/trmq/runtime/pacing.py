"""The one way to keep a long loop from delaying the event loop: it gives way when it has used the time of one step.

    async for item in paced(items): ...     in a task (`signals.paced`)

    pace = Pace()                           in a generator, such as a handler in steps
    for item in items:
        ...
        if pace.due():
            yield

A loop may give way after any item, also in a short input. Only a loop whose items cost less than reading the clock keeps a count instead.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

STEP_S = 0.001

step_clock: ContextVar[Callable[[], float] | None] = ContextVar("step_clock", default=None)
"""A server sets its host's `step_clock` for all its tasks. Elsewhere a step has `UNTIMED_ITEMS` items."""
UNTIMED_ITEMS = 64


class Pace:
    """Tells one loop when it has used the time of a step."""

    __slots__ = ("_began", "_clock", "_items")

    def __init__(self) -> None:
        self._clock = step_clock.get()
        self._items = 0
        self._began = None if self._clock is None else self._clock()

    def due(self) -> bool:
        """Whether the loop should give way now. Call it once for each item.

        After a True, the next step is timed from the next call, so that the time of other tasks does not count.
        """
        if self._clock is None:
            self._items += 1
            return self._items % UNTIMED_ITEMS == 0
        now = self._clock()
        if self._began is None:
            self._began = now
        elif now - self._began >= STEP_S:
            self._began = None
            return True
        return False
