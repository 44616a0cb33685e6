"""`LiteHomes`: finds the queue of a lite topic. One broker group keeps its order, so it must not move while a group is down.

A route lacks the queues of a group without a master. The name servers' roster has them, until the group is retired or drops the topic.
Where the roster does not know a group's topics, the client's own memory of the earlier routes counts.

Upholds P-LITE-2.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import attrs
import trio

from trmq.client.core.instance import Instance
from trmq.client.core.routes import TopicRoute
from trmq.client.values.messages import Message
from trmq.client.values.retry import shard
from trmq.errors import TrmqError
from trmq.message import MessageQueue, java_hash
from trmq.route.selection import QUEUES_MAX


@attrs.frozen
class _Homes:
    route: TopicRoute
    queues: Sequence[MessageQueue]
    complete: bool
    """The roster has confirmed that the route lacks no queue."""

    def hold_for(self, route: TopicRoute) -> bool:
        """A retirement does not change the route. So while a group is away, each refresh is a reason to ask again."""
        return route is self.route or (self.complete and route == self.route)


class LiteHomes:
    """One per `Sender`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._known: dict[str, _Homes] = {}
        self._asking = trio.StrictFIFOLock()

    def queue_of(self, message: Message) -> MessageQueue | None:
        """The queue as of the last `follow`. None if there was none, or if the message has no lite topic."""
        known = self._known.get(message.topic)
        if known is None or not message.lite or message.sharding_key is None:
            return None
        return shard(known.queues, java_hash(message.sharding_key), lite=True)

    async def follow(self, route: TopicRoute, timeout: float) -> None:
        """Complete this route, which has a writable queue. Concurrent sends share one question to the name servers."""
        if self._is_known(route):
            return
        async with self._asking:
            if not self._is_known(route):
                self._known[route.topic] = await self._look_up(route, timeout)

    def _is_known(self, route: TopicRoute) -> bool:
        return route.topic in self._known and self._known[route.topic].hold_for(route)

    async def _look_up(self, route: TopicRoute, timeout: float) -> _Homes:
        remembered = self._instance.table.lite_queues(route)
        with suppress(TrmqError), trio.move_on_after(timeout):
            away = await self._queues_away(route, remembered)
            return _Homes(route, _with(route, away), complete=not away)
        former = self._known[route.topic].queues if route.topic in self._known else ()
        away = [queue for queue in (*remembered, *former) if route.address(queue.broker_name) is None]
        return _Homes(route, _with(route, away), complete=False)

    async def _queues_away(self, route: TopicRoute, remembered: Sequence[MessageQueue]) -> list[MessageQueue]:
        if route.leaders:  # a static topic's route always has all queues
            return []
        name_servers = self._instance.name_servers
        roster = await name_servers.roster()
        counts = Counter(queue.broker_name for queue in remembered)
        away: list[MessageQueue] = []
        for name in sorted({*counts, *roster.homes(route.topic)} - route.masters().keys()):
            count = roster.write_queues(name, route.topic)
            if count is None:
                retired = name not in roster.groups and await name_servers.was_retired(name)
                count = 0 if retired else counts[name]
            away += [MessageQueue(route.topic, name, number) for number in range(min(count, QUEUES_MAX - len(away)))]
        return away


def _with(route: TopicRoute, away: Sequence[MessageQueue]) -> Sequence[MessageQueue]:
    missing = set(away).difference(route.publish)
    return sorted([*route.publish, *missing]) if missing else route.publish  # orderTopicConf lists all queues: keep its order
