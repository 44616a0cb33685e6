"""`PassedParts`: runs the tasks that move a group's offsets in the older parts of a static topic's queue to the ends of these parts.

A consumer leaves a part without a commit of its end. So that part's broker would show a lag, and keep the last messages for ever.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import TypeAlias

import trio

from trmq.errors import TrmqError

Key: TypeAlias = tuple[str, str, int]
"""A group, a topic, and the id of a logical queue."""

AGAIN_S = 60.0
"""The pause after a failure, and the shortest time between two tasks for a group that stays in the last part."""
KEYS_MAX = 100_000


class PassedParts:
    """The tasks of one round. None runs for a key while a commit of that key goes to an older part, because it could undo a seek."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._running: dict[Key, trio.CancelScope] = {}
        self._done_until: dict[Key, float] = {}
        self._commits: Counter[Key] = Counter()

    def start(self, key: Key, finish: Callable[[], Awaitable[None]]) -> None:
        """Call `finish` in a task until it succeeds, unless that is under way or was done a short time ago."""
        is_due = trio.current_time() >= self._done_until.get(key, -inf)
        if is_due and key not in self._running and key not in self._commits and len(self._running) < KEYS_MAX:
            scope = self._running[key] = trio.CancelScope()
            self._nursery.start_soon(self._run, key, finish, scope)

    async def _run(self, key: Key, finish: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
        with scope:
            await trio.lowlevel.checkpoint_if_cancelled()
            while True:
                with suppress(TrmqError):
                    await finish()
                    break
                await trio.sleep(AGAIN_S)
        if not scope.cancel_called:
            del self._running[key]
            if len(self._done_until) >= KEYS_MAX:
                self._done_until.clear()
            self._done_until[key] = trio.current_time() + AGAIN_S

    @contextmanager
    def committing(self, key: Key) -> Iterator[None]:
        """End the key's task, and start none within the block."""
        if (scope := self._running.pop(key, None)) is not None:
            scope.cancel()
        self._commits[key] += 1
        try:
            yield
        finally:
            self._done_until.pop(key, None)
            self._commits[key] -= 1
            if not self._commits[key]:
                del self._commits[key]
