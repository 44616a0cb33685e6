"""`Ticker`: one timer for the regular work of all sessions.

Waking up costs more than a session's tick, and so does a timeout of Trio. So the ticks of many sessions fall on the same moments, and one
task calls them.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeAlias

import trio

from trmq.runtime.signals import Signal, paced

GRID_S = 0.5
Tick: TypeAlias = Callable[[float], None]
"""It gets the moment for which it was due."""


def on_grid(at: float) -> float:
    """The ticker's last moment up to this time of Trio."""
    return at // GRID_S * GRID_S


class Ticker:
    def __init__(self) -> None:
        self._due: dict[float, dict[Tick, None]] = {}
        self._armed = math.inf
        self._sooner = Signal()

    def call_at(self, at: float, tick: Tick) -> None:
        """Call `tick` once, at the last moment up to `at`. That moment must not have come yet."""
        self._due.setdefault(moment := on_grid(at), {})[tick] = None
        if moment < self._armed:
            self._sooner.set()

    def cancel(self, tick: Tick) -> None:
        for ticks in self._due.values():
            ticks.pop(tick, None)

    async def run(self) -> None:
        """Never returns."""
        while True:
            self._armed = moment = min(self._due, default=math.inf)
            with trio.move_on_at(moment):
                await self._sooner.wait()
            if trio.current_time() >= moment:
                await self._call_all(moment)

    async def _call_all(self, moment: float) -> None:
        ticks = self._due[moment]
        async for tick in paced(list(ticks)):
            if tick in ticks:  # else it was cancelled meanwhile
                tick(moment)
        del self._due[moment]
