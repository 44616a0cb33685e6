"""`TopicRoute`: the queues and brokers of a topic, built from a name server's answer.

Source: ref:client#3, #5; `MQClientInstance`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import attrs
import msgspec

from trmq.message import MessageQueue
from trmq.route.selection import logical_queues, publish_queues, subscribe_queues
from trmq.wire.bodies.route import TopicRouteData

MASTER = 0
"""The broker id of a master."""
UNLISTED = 60.0
"""Seconds for which a running broker keeps its queues although the name server does not list it. Apache's brokers need up to 30 s to
register with a restarted name server. Meanwhile the messages of one sharding key would go to another queue."""
GONE_FOR_GOOD = 600.0
"""A broker group that is missing from a route for this many seconds counts as removed on purpose."""


@attrs.frozen
class TopicRoute:
    """The route of one topic. `publish`: queues that may be sent to (their broker has a master); `subscribe`: queues to read."""

    topic: str
    publish: tuple[MessageQueue, ...]
    subscribe: tuple[MessageQueue, ...]
    brokers: Mapping[str, Mapping[int, str]]
    """broker name -> broker id -> "ip:port"."""
    leaders: Mapping[int, str] = attrs.field(factory=dict, repr=False)
    """Only for a static topic: queue id -> the broker group that leads the queue now, or the queue's own broker name if none does."""
    targets: tuple[MessageQueue, ...] = attrs.field(init=False, repr=False, eq=False)
    """The queues for a message that may go to any, under the names of their broker groups."""

    @targets.default
    def _targets(self) -> tuple[MessageQueue, ...]:
        if not self.leaders and all(self.brokers.values()):  # a fenced group has queues, but no brokers
            return self.publish
        located = tuple(map(self.located, self.publish))
        return tuple(queue for queue in located if self.address(queue.broker_name)) or located

    def home(self, queue: MessageQueue) -> str:
        """The broker group that serves the queue."""
        return self.leaders.get(queue.queue_id, queue.broker_name)

    def located(self, queue: MessageQueue) -> MessageQueue:
        """The queue under the name of the broker group that serves it. Only a static topic's queue changes."""
        return MessageQueue(queue.topic, self.home(queue), queue.queue_id)

    def address(self, broker_name: str, broker_id: int = MASTER) -> str | None:
        return self.brokers.get(broker_name, {}).get(broker_id)

    def members(self, broker_name: str, wanted: int) -> list[tuple[int, str]]:
        """(id, address) of each broker of the group. The wanted one is first; after a wanted slave comes the next id; the rest go by id."""
        first = (wanted,) if wanted == MASTER else (wanted, wanted + 1)
        return sorted(
            (self.brokers.get(broker_name) or {}).items(),
            key=lambda member: (first.index(member[0]) if member[0] in first else len(first), member[0]),
        )

    def masters(self) -> dict[str, str]:
        """Broker group -> the address of its master, for the groups that have one."""
        return {name: members[MASTER] for name, members in self.brokers.items() if MASTER in members}

    def read_only(self) -> set[str]:
        """The groups with a master and without a queue for sends.

        The proxy and Apache's acting master also show a group in this way if its master is down. Only the roster tells the two cases apart.
        """
        return set() if self.leaders else self.masters().keys() - {queue.broker_name for queue in self.publish}

    def addresses(self) -> set[str]:
        """The addresses of all masters and slaves."""
        return {address for members in self.brokers.values() for address in members.values()}


def read_route(topic: str, data: TopicRouteData) -> TopicRoute:
    """A name server's answer as a route."""
    brokers = {broker.broker_name: dict(broker.broker_addrs) for broker in data.broker_datas}
    if data.topic_queue_mapping_by_broker:
        queues, leaders = logical_queues(topic, data)
        return TopicRoute(topic, queues, queues, brokers, leaders)
    return TopicRoute(topic, publish_queues(topic, data), subscribe_queues(topic, data), brokers)


def masterless(before: Mapping[str, float], old: TopicRoute | None, new: TopicRoute | None, now: float) -> dict[str, float]:
    """The broker groups that have no master in the `new` route, and since when. `before` is the previous result.

    Groups that have left the route count too, because every restarting broker leaves it for a moment. `new` is None if the name server no
    longer knows the topic.
    """
    there = {} if new is None else new.brokers
    names = dict.fromkeys([*before, *({} if old is None else old.brokers), *there])
    found = {name: before.get(name, now) for name in names if MASTER not in there.get(name, {})}
    return {name: since for name, since in found.items() if name in there or now - since < GONE_FOR_GOOD}


def keep_groups(old: TopicRoute, new: TopicRoute, names: Collection[str]) -> TopicRoute:
    """The new route, plus the queues that these broker groups had in the old route."""
    if not names:
        return new

    def both(before: Sequence[MessageQueue], now: tuple[MessageQueue, ...]) -> tuple[MessageQueue, ...]:
        there = set(now)
        missing = [queue for queue in before if queue.broker_name in names and queue not in there]
        return tuple(sorted([*now, *missing])) if missing else now  # orderTopicConf lists all queues: keep its order

    brokers = {**new.brokers, **{name: old.brokers[name] for name in names}}
    # A static topic's route always has all queues. Keep only the old leaders of the queues that have none now.
    if new.leaders:
        kept = {number: name for number, name in old.leaders.items() if name in names and new.leaders.get(number) not in new.brokers}
        return attrs.evolve(new, brokers=brokers, leaders={**new.leaders, **kept})
    return TopicRoute(new.topic, both(old.publish, new.publish), both(old.subscribe, new.subscribe), brokers)


def without_groups(data: TopicRouteData, names: Collection[str]) -> TopicRouteData:
    """A name server's answer as if these broker groups were down."""
    mappings = {name: mapping for name, mapping in (data.topic_queue_mapping_by_broker or {}).items() if name not in names}
    return msgspec.structs.replace(
        data,
        broker_datas=[one for one in data.broker_datas if one.broker_name not in names],
        queue_datas=[one for one in data.queue_datas if one.broker_name not in names],
        topic_queue_mapping_by_broker=mappings or None,
    )


def borrow_route(topic: str, template: TopicRouteData, queues_max: int) -> TopicRoute:
    """The route an unknown topic will get: the template topic's brokers, with at most `queues_max` queues each."""
    queues = [
        msgspec.structs.replace(queue, read_queue_nums=count, write_queue_nums=count)
        for queue in template.queue_datas
        for count in [min(queues_max, queue.read_queue_nums)]
    ]
    return read_route(topic, msgspec.structs.replace(template, queue_datas=queues, order_topic_conf=None))
