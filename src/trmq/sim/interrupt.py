"""Cancels an operation at the n-th step of a run. A test that tries every n covers every checkpoint, also those of background tasks.

at = 0
while not await cut_off(operation, at := at + 1):
    ...  # check the invariants
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio


class _Steps(trio.abc.Instrument):
    """Counts the steps of all tasks, and cancels the scope before the `at`-th."""

    def __init__(self, scope: trio.CancelScope, at: int) -> None:
        self._scope = scope
        self._left = at

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._left -= 1
        if self._left == 0:
            self._scope.cancel()


async def cut_off(operation: Callable[[], Awaitable[object]], at: int) -> bool:
    """Run the operation and cancel it at step `at` (0: before it starts). Returns True if it finished first."""
    with trio.CancelScope() as scope:
        steps = _Steps(scope, at)
        trio.lowlevel.add_instrument(steps)
        try:
            if at == 0:
                scope.cancel()
            await operation()
        finally:
            trio.lowlevel.remove_instrument(steps)
    return not scope.cancel_called
