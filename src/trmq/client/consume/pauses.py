"""`Pauses`: the queues that an application has paused. It knows nothing of who has them, so it outlasts every rebalance."""

from __future__ import annotations

from collections.abc import Sequence

from trmq.message import MessageQueue


class Pauses:
    """`queue in pauses` says whether a queue is paused."""

    def __init__(self) -> None:
        self._others = False
        self._named: dict[MessageQueue, bool] = {}

    def set(self, queues: Sequence[MessageQueue], *, paused: bool) -> None:
        """Pause or resume these queues. No queues means all, also those that are not known yet."""
        if queues:
            self._named |= dict.fromkeys(queues, paused)
        else:
            self._others, self._named = paused, {}

    def __contains__(self, queue: MessageQueue) -> bool:
        return self._named.get(queue, self._others)
