"""`KeyHomes`: the queues to which sharding keys are mapped. They are a route's writable queues, but stay during an election.

A broker group without a master has no writable queue, so all keys of the topic would move, and move back a moment later. A group that still
has brokers therefore keeps its share for a short time. After that its keys go to other groups, as with Apache's clients.

A topic's first route keeps no share. It does not show whether a group is electing, or has had no master for hours.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import trio

from trmq.common import client_times
from trmq.message import MessageQueue

from .broker_health import BrokerHealth
from .routes import TopicRoute

ELECTION_S = 10.0
"""How long a client waits for a group that is known to elect. That covers some rounds of an election."""
SWITCH_S = client_times.master_wait_s()
"""How long a client waits for any other group. The proxy keeps the routes of its clients as long."""


class _Share(NamedTuple):
    """The writable queues of a broker group that has lost its master. They keep their keys `until` this time of Trio's clock."""

    queues: Sequence[MessageQueue]
    until: float


class KeyHomes:
    """Keeps the shares of broker groups without a master, for all topics of one client."""

    def __init__(self, health: BrokerHealth) -> None:
        self._health = health
        self._kept: dict[str, dict[str, _Share]] = {}
        """Topic -> broker group that has lost its master -> its share."""

    def queues(self, route: TopicRoute) -> Sequence[MessageQueue]:
        """The queues for the topic's sharding keys: the writable ones, and those of the shares whose time is not over."""
        if not (shares := self._kept.get(route.topic)):
            return route.publish
        now = trio.current_time()
        kept = [queue for share in shares.values() if now < share.until for queue in share.queues]
        return tuple(sorted([*route.publish, *kept])) if kept else route.publish

    def is_kept(self, queue: MessageQueue) -> bool:
        """Whether the queue has keys although it takes no sends now."""
        share = self._kept.get(queue.topic, {}).get(queue.broker_name)
        return share is not None and trio.current_time() < share.until

    def route_changed(self, old: TopicRoute | None, new: TopicRoute) -> None:
        """Keep a share for each broker group that has just lost its master. An existing share keeps its time limit."""
        before = self._kept.pop(new.topic, {})
        if old is None or new.leaders:  # a static topic's route always has all queues
            return
        for name in new.brokers.keys() - {queue.broker_name for queue in new.publish}:
            if (share := before.get(name) or self._share(name, old, new)) is not None:
                self._kept.setdefault(new.topic, {})[name] = share

    def _share(self, name: str, old: TopicRoute, new: TopicRoute) -> _Share | None:
        """The share of a broker group that has no writable queue in the `new` route. None if it had none, or is read-only on purpose."""
        now = trio.current_time()
        elects = self._health.elects.get(name, False)
        queues = [queue for queue in old.publish if queue.broker_name == name]
        # The proxy shows a group without a master as a read-only one. It has ended this client's connection then.
        master = new.address(name)
        has_lost_master = master is None or (elects and self._health.down.was_lost(master, now - ELECTION_S))
        if not queues or not has_lost_master:
            return None
        if elects:
            return _Share(queues, now + ELECTION_S)
        # Counted from the route, the wait could outlast the timeout of a send that began just after the loss.
        lost_at = self._health.down.lost_at(old.address(name))
        return _Share(queues, (now if lost_at is None else lost_at) + SWITCH_S)
