"""`Positions`: the queues of a reader's topic, and the reader's position in each."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from trmq.client.core.instance import Instance
from trmq.client.core.routes import TopicRoute
from trmq.message import MessageQueue
from trmq.wire.trail import Trail

from .batch import Batch


class Positions:
    """The positions of one `Reader`. `offsets` has the next offset to read in each queue."""

    def __init__(self, instance: Instance, topic: str) -> None:
        self.topic = topic
        self.offsets: dict[MessageQueue, int] = {}
        self.chosen: dict[MessageQueue, int] = {}
        """Offsets that the program gave to `seek`. An entry goes when a broker has shown to which log the offset belongs.

        An entry counts only while it equals the position, so it need not go when messages are read."""
        self.chosen_ms: dict[MessageQueue, int] = {}
        """The wall-clock time of each queue's last `seek`. A pull at a `chosen` offset tells the broker how long ago that was. So the
        broker sees whether the topic was created again since."""
        self.seeks = 0
        """Counts the seeks. By it, `getmany` sees that another task has chosen a position during a fetch."""
        self.trails: defaultdict[MessageQueue, Trail] = defaultdict(Trail)
        """The messages that were returned before each position. With them, a broker checks that the position belongs to its log."""
        self._instance = instance
        self.home = instance.home
        """Gives the broker group that serves a queue. Only in a static topic does that differ from the queue's broker name."""
        self._route: TopicRoute | None = None
        self._new: list[MessageQueue] = []
        self._gone: set[MessageQueue] = set()
        """Queues that the topic has lost. They keep their positions, because they may return."""

    def _compare(self) -> None:
        """Find the queues that are new or gone in the present route.

        This works only after a change of the route, because `getmany` asks often, and a topic may have thousands of queues.
        """
        route = self._instance.known_route(self.topic)
        if route is None or route is self._route:
            return
        self._route = route
        readable = set(route.subscribe)
        # A broker that restarts is missing from the route for a moment. So a queue is gone only if its broker group is there.
        names = {queue.broker_name for queue in readable}
        self._new = [queue for queue in route.subscribe if queue not in self.offsets]
        self._gone = {queue for queue in self.offsets if queue not in readable and queue.broker_name in names}

    def added(self) -> list[MessageQueue]:
        """The queues that the topic has gained, and whose broker answers. They have no position until the reader calls `add`.

        The other `new` queues are left for a later call, so that `getmany` does not wait for a lost broker to learn where they begin.
        """
        self._compare()
        return [queue for queue in self._new if self.answers(self.home(queue))]

    def is_gone(self, queue: MessageQueue) -> bool:
        """Whether the topic has shrunk and lost this queue."""
        self._compare()
        return queue in self._gone

    def answers(self, broker_name: str) -> bool:
        """Whether a broker of this group answers, as far as the client knows."""
        health = self._instance.health
        found = health.order(self._instance.known_route(self.topic), broker_name)
        return any(not health.is_lost(choice.address) for choice in found)

    def queues(self) -> tuple[MessageQueue, ...]:
        self._compare()
        return tuple(sorted(self.offsets.keys() - self._gone))

    def new(self) -> list[MessageQueue]:
        """The queues of the route that have no position yet."""
        self._compare()
        return self._new

    def add(self, begins: Mapping[MessageQueue, int]) -> None:
        self.offsets |= begins
        self._new = [queue for queue in self._new if queue not in self.offsets]

    def advance(self, batch: Batch) -> None:
        """Move past the messages of a batch that is being returned."""
        self.offsets |= batch.moved
        # `batch.trails` has a new trail where a broker's answer without messages has moved a position, or has confirmed a chosen one.
        # That trail shows to which log the position belongs, so the position is no longer a chosen one.
        self.trails |= batch.trails
        for queue in batch.trails:
            self.chosen.pop(queue, None)
        for queue, last in batch.last.items():
            self.trails[queue].add(last.offset, last.phy_offset, last.store_ms)
