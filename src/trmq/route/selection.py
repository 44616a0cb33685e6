"""Queue selection: a producer's view of a route, and its choice of a queue for each message.

A producer uses its queues round-robin. After a failure it looks for a queue on another broker. With latency faults switched on
(`latency.py`), it prefers available brokers. If there are none, it takes the next queue anyway, because an attempt may still succeed.

An order configuration (`broker-a:4;broker-b:4`) replaces the route's queues and ignores permissions. If queues disappeared with their
broker, the queue of every sharding key would change.

Source: `MQClientInstance.topicRouteData2TopicPublishInfo`, `topicRouteData2TopicSubscribeInfo`, `TopicPublishInfo`,
`MQFaultStrategy` of the client, 5.4.0. Upholds P-Q-1, P-Q-2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import attrs
import msgspec

from trmq.errors import RemoteProtocolError
from trmq.message import READ, WRITE, MessageQueue
from trmq.wire.bodies.mapping import MappingInfo, logical_broker
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.codes import ResponseCode

from .views import MASTER_ID

QUEUES_MAX = 1 << 18
"""The most queues of one topic on all brokers. Each becomes an object, and a route may claim any number."""

BrokerTest: TypeAlias = Callable[[str], bool]
"""Whether the broker with this name may be chosen."""


def publish_queues(topic: str, route: TopicRouteData) -> tuple[MessageQueue, ...]:
    """The writable queues: the first `write_queue_nums` of each broker group that has a master and WRITE permission.

    They are sorted by broker name and queue id, or in the order that the order configuration gives.
    """
    if route.order_topic_conf:
        return _order_queues(topic, route.order_topic_conf)
    masters = {group.broker_name for group in route.broker_datas if MASTER_ID in group.broker_addrs}
    writable = [data for data in route.queue_datas if data.perm & WRITE and data.broker_name in masters]
    writable.sort(key=lambda data: data.broker_name)
    return _queues(topic, [(data.broker_name, data.write_queue_nums) for data in writable])


def _queues(topic: str, counts: list[tuple[str, int]]) -> tuple[MessageQueue, ...]:
    """The queues for these (broker name, count) pairs. Raises `RemoteProtocolError` for too many."""
    if sum(max(0, count) for _, count in counts) > QUEUES_MAX:
        raise RemoteProtocolError(f"the route of topic {topic} has more than {QUEUES_MAX} queues", ResponseCode.SYSTEM_ERROR)
    return tuple(MessageQueue(topic, name, i) for name, count in counts for i in range(count))


def _order_queues(topic: str, conf: str) -> tuple[MessageQueue, ...]:
    """The queues that an order configuration (`broker-a:4;broker-b:4`) names. Malformed parts are skipped."""
    counts = []
    for part in conf.split(";"):
        name, _, count = part.partition(":")
        if name and count.strip().isdecimal():
            counts.append((name, int(count.strip()[:100])))  # `int` refuses thousands of digits
    return _queues(topic, counts)


def subscribe_queues(topic: str, route: TopicRouteData) -> tuple[MessageQueue, ...]:
    """The readable queues, sorted: the first `read_queue_nums` of each broker group with READ permission, also without a master."""
    found = _queues(topic, [(data.broker_name, data.read_queue_nums) for data in route.queue_datas if data.perm & READ])
    return tuple(sorted(found))


def mapping_infos(topic: str, route: TopicRouteData) -> dict[str, MappingInfo]:
    """What each broker group says about a static topic. The highest epoch comes last."""
    try:
        infos = msgspec.convert(route.topic_queue_mapping_by_broker, dict[str, MappingInfo], strict=False)
    except ValueError as error:
        raise RemoteProtocolError(f"the route of the static topic {topic} cannot be read: {error}", ResponseCode.SYSTEM_ERROR) from None
    return {name: infos[name] for name in sorted(infos, key=lambda name: (infos[name].epoch, name))}


def logical_count(infos: dict[str, MappingInfo]) -> tuple[str, int]:
    """The broker name that clients give to the logical queues of a static topic, and their number. `infos` is from `mapping_infos`."""
    return logical_broker([*infos.values()][-1].scope), max(info.total_queues for info in infos.values())


def logical_queues(topic: str, route: TopicRouteData) -> tuple[tuple[MessageQueue, ...], dict[int, str]]:
    """The queues of a static topic, and the leader of each. During a remapping two groups claim a queue, and the higher epoch wins.

    Source: `ClientMetadata#topicRouteData2EndpointsForStaticTopic`.
    """
    infos = mapping_infos(topic, route)
    logical, count = logical_count(infos)
    queues = _queues(topic, [(logical, count)])
    claims = {number: name for name, info in infos.items() for number in info.curr_id_map}
    return queues, {number: claims.get(number, logical) for number in range(len(queues))}


@attrs.define
class RoundRobin:
    """One producer's position in the queues of one topic. `turn` starts at a random value, so that producers spread their load."""

    turn: int = 0

    def choose(
        self, queues: Sequence[MessageQueue], last_broker: str | None = None, preferences: Sequence[BrokerTest] = ()
    ) -> MessageQueue | None:
        """The next queue, or None if there is none.

        `last_broker` has just failed, and is chosen only if no other broker has a queue. `preferences` are tried in order, the strictest
        first. The first one that accepts a queue of another broker decides.
        """
        if not queues:
            return None
        if last_broker is not None or preferences:
            for accepts in (*preferences, _anyone):
                found = self._next(queues, lambda name, accepts=accepts: name != last_broker and accepts(name))  # type: ignore[misc]  # mypy cannot infer a lambda's default argument
                if found is not None:
                    return found
        return self._next(queues, _anyone)

    def _next(self, queues: Sequence[MessageQueue], accepts: BrokerTest) -> MessageQueue | None:
        """Advance `turn` to the next queue whose broker passes `accepts`, and return that queue. None if no queue passes."""
        for _ in range(len(queues)):
            queue = queues[self.turn % len(queues)]
            self.turn += 1
            if accepts(queue.broker_name):
                return queue
        return None


def _anyone(broker_name: str) -> bool:
    return True
