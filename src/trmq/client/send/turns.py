"""`Turns`: lets the sends to fixed queues that wait for a window go on one by one, in the order of their calls.

The line of a `Window` cannot keep that order. It wakes several sends at once, and Trio runs their tasks in any order. And a send that
returns from a backlog would stand behind later ones. So only the earliest send waits in that line, and the others wait here.

Upholds P-ONCE-6.
"""

from __future__ import annotations

from heapq import heappop, heappush

from trmq.runtime.signals import Signal


class Turns:
    """The call numbers of the waiting sends. The lowest has the turn, until it leaves or a lower one joins."""

    def __init__(self) -> None:
        self.waiting: dict[int, Signal] = {}
        self._heap: list[int] = []
        """The same numbers, and some that have left. The first one is always in `waiting`."""

    def join(self, number: int) -> None:
        """Take a place. The send must call `leave` in the end."""
        self.waiting[number] = Signal()
        heappush(self._heap, number)

    def is_first(self, number: int) -> bool:
        return self._heap[0] == number

    async def wait(self, number: int) -> None:
        """Wait until no earlier send is left. It is no checkpoint for the first send."""
        while not self.is_first(number):
            await self.waiting[number].wait()

    def leave(self, number: int) -> None:
        """Give up the place, if the send has one, and wake the earliest send."""
        if self.waiting.pop(number, None) is None:
            return
        while self._heap and self._heap[0] not in self.waiting:
            heappop(self._heap)
        if self._heap:
            self.waiting[self._heap[0]].set()
