"""Measures how much a store does in one step of the loop."""

from __future__ import annotations

import attrs
import pytest
import trio

from simulated.log.store_world import SMALL


class QueuesPerStep(trio.abc.Instrument):
    """The largest number of queues that one step of a task visited."""

    def __init__(self) -> None:
        self.row = self.longest = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.row = 0

    def look(self) -> None:
        self.row += 1
        self.longest = max(self.longest, self.row)


WIDE = attrs.evolve(SMALL, segment_size=4 << 20, index_entries=1000, queue_units=50_000)


def calls_in_a_step(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> QueuesPerStep:
    rows, original = QueuesPerStep(), getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args, **named: (rows.look(), original(*args, **named))[1])
    trio.lowlevel.add_instrument(rows)
    return rows
