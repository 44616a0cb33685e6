"""`Loading`: whether this broker knows the leases, and the wait of requests while it reads them from the journal."""

from __future__ import annotations

import trio

from .progress import Place

LOADING_S = 2.0
"""How long after the start a request waits for the journal. Its connection waits with it."""


class Loading:
    """How far the reading of the journal is. A master reads it in each round, and a slave each time that it stands in.

    The calls come in the order `expect`, `begin`, `finish`. `reset` may come at any time.

    Invariant: `lowered` is a set from `begin` to `finish`, and `is_done` holds from then on. `reset` ends both.
    """

    def __init__(self) -> None:
        self.is_done = False
        """The journal has been read, and requests are served."""
        self.lowered: set[Place] | None = None
        """While the journal is read: the queues in which a consumer has lowered its group's offset."""
        self._ended = trio.Event()
        self._wait_until = 0.0
        """Until this Trio time a request waits for the journal. Later it is refused."""

    @property
    def may_wait(self) -> bool:
        """Whether a request that comes now should `wait`. Otherwise it is refused."""
        return trio.current_time() < self._wait_until

    async def wait(self) -> None:
        """Wait until the journal has been read, for at most `LOADING_S` after `expect`. The caller must look at `is_done` again."""
        with trio.move_on_at(self._wait_until):
            await self._ended.wait()

    def expect(self) -> None:
        """Let requests wait for a reading that begins soon, for `LOADING_S` at most."""
        self._ended = trio.Event()
        self._wait_until = trio.current_time() + LOADING_S

    def begin(self) -> set[Place]:
        """Note that the reading begins. Returns `lowered`, which fills meanwhile."""
        self.lowered = set()
        return self.lowered

    def finish(self) -> None:
        """Note that the leases are known, and wake the requests that wait."""
        self.is_done = True
        self.lowered = None
        self.wake_requests()

    def reset(self) -> None:
        """Note that the leases are unknown again. New requests are refused without a wait."""
        self.is_done = False
        self.lowered = None
        self._wait_until = 0.0

    def wake_requests(self) -> None:
        """End each `wait`."""
        self._ended.set()
