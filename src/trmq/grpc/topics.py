"""`Topics`: the gRPC endpoint's cache of the topics that clients use, with their queues and message types. It also chooses a send's queue.

A *message group* is gRPC's sharding key, and the number of a topic's queues decides its queue. So a broker group's queues stay in the topic
while the group has no master. Otherwise a message group would move to another queue, and overtake its older messages.

The name servers' *roster* lists all broker groups, also those that are down. It has the queues of a group that was already down when this
endpoint started.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial

import attrs
import trio

from trmq.client.core.broker_groups import retire_hint, without_master
from trmq.client.core.calls import SOON
from trmq.client.core.first_routes import only_at
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.client.core.roster import Roster
from trmq.client.core.routes import GONE_FOR_GOOD, TopicRoute
from trmq.errors import RouteNotFound, TrmqError
from trmq.message import AUTO_CREATE_TOPIC, READ, WRITE, MessageQueue, java_hash
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode
from trmq.wire.command import fields_of
from trmq.wire.headers.admin import IF_ABSENT, CreateTopic
from trmq.wire.lite import lite_shard
from trmq.wire.names import check_topic, is_system_topic

from .flow import Flow, Tasks
from .schema import Code, MessageType
from .status import Refused, code_of

FRESH_S = 1.0
"""A topic that was fetched this recently is not fetched again, even if a caller asks for a fresh one."""
STALE_S = 40.0
"""`Topics.keep_fresh` fetches a topic that is older than this."""
QUEUES_MAX = 1 << 16
"""The most queues of one broker group that are taken from the roster. Any peer of a name server can write a number there."""
ANY_TYPE = tuple(kind for kind in MessageType if kind is not MessageType.LITE)
"""The message types that a topic without the attribute `message.type` takes. At Apache's proxy that is only NORMAL."""


@attrs.define(eq=False)
class Topic:
    """What the endpoint knows of one topic. The queues are sorted, and include those of broker groups that have no master now."""

    name: str
    types: tuple[MessageType, ...] = ANY_TYPE
    writable: tuple[MessageQueue, ...] = ()
    readable: tuple[MessageQueue, ...] = ()
    brokers: tuple[str, ...] = ()
    """The names of the broker groups that have a writable or a readable queue."""
    readable_brokers: tuple[str, ...] = ()
    fetched: float = 0.0
    """When the last fetch ended, in Trio's time. A failed fetch of a known topic counts too."""
    turn: int = 0
    """The counter of the round robin for messages without a message group."""
    unordered: set[str] = attrs.Factory(set)
    """The consumer groups for which a warning was logged that they read this FIFO topic in any order."""
    uncounted: tuple[str, ...] = ()
    """The broker groups that are down, and whose number of queues for this topic is unknown. While there are any, the queue of a message
    group cannot be calculated."""
    acting: set[str] = attrs.Factory(set)
    """The broker groups whose master is down, and for which the route names a slave in its place."""

    @property
    def is_fifo(self) -> bool:
        return self.types == (MessageType.FIFO,)

    def needs_roster(self, route: TopicRoute) -> bool:
        """Whether the route may lack queues of this topic, so that `follow` needs the roster too."""
        has_new_slave = any(name not in self.brokers for name in route.brokers.keys() - route.masters().keys())
        has_lost_group = any(name not in route.brokers for name in self.brokers)
        return not self.brokers or bool(self.uncounted) or has_new_slave or has_lost_group or bool(route.read_only())

    def follow(self, route: TopicRoute, masterless: tuple[str, ...], roster: Roster | None) -> None:
        """Update the queues from a new route, and keep those of broker groups that have no master.

        `masterless` has the groups that the route table knows to be without a master. The `roster` adds further ones, and gives the queues
        of those that this object has not seen yet.
        """
        away = {} if roster is None else _queues_beside(route, roster)
        unseen = {name: count for name, count in away.items() if name not in self.brokers}
        recalled = [MessageQueue(self.name, name, id) for name, count in unseen.items() for id in range(min(count or 0, QUEUES_MAX))]
        # The roster has no number for this group. Then its slave's readable queues are all that is known of the master's writable ones.
        recalled += [queue for queue in route.subscribe if unseen.get(queue.broker_name, 0) is None]
        kept = {*masterless, *away}

        def with_former(listed: tuple[MessageQueue, ...], former: tuple[MessageQueue, ...]) -> tuple[MessageQueue, ...]:
            return tuple(sorted({*listed, *(queue for queue in former if queue.broker_name in kept)}))

        self.uncounted = tuple(name for name, count in unseen.items() if count is None and name not in route.brokers)
        self.acting = route.read_only().intersection(away)
        self.writable = with_former((*route.publish, *recalled), self.writable)
        self.readable = with_former(route.subscribe, self.readable)
        self.brokers = tuple(sorted({queue.broker_name for queue in (*self.writable, *self.readable)}))
        self.readable_brokers = tuple(sorted({queue.broker_name for queue in self.readable}))


def _queues_beside(route: TopicRoute, roster: Roster) -> dict[str, int | None]:
    """Return the topic's broker groups whose master the route lacks, each with its number of writable queues (None if unknown).

    The master of such a group may have returned just now, so that the roster shows it and the route does not.
    """
    homes = roster.homes(route.topic)
    away = {*route.brokers, *roster.unrouted(route), *homes} - route.masters().keys()
    away |= route.read_only().intersection(roster.masterless())
    return {name: roster.write_queues(name, route.topic) if name in homes else None for name in sorted(away)}


def _outage(topic: str, down: Sequence[str]) -> Refused:
    """The refusal for a topic whose queues cannot be known while these broker groups are down."""
    problem = f"{without_master(down)}, and messages of topic {topic} could lose their order in other queues"
    return Refused(Code.INTERNAL_SERVER_ERROR, f"{problem}: start it{retire_hint(down)}")


class Topics:
    """The cache of topics that all sessions of a proxy share.

    With `create`, an unknown topic is created on all masters that have autoCreateTopicEnable.
    """

    def __init__(self, instance: Instance, tasks: Tasks, *, create: bool) -> None:
        self.known: dict[str, Topic] = {}
        self._instance = instance
        self._tasks = tasks
        self._create = create

    def get(self, name: str, *, fresh: bool = False, may_create: bool = True) -> Flow[Topic]:
        """Return the topic from the cache, or fetch it. With `fresh`, a cached topic is fetched again if it is older than `FRESH_S`.

        Clients ask for a `fresh` route every 30 s, which keeps a topic up to date. Concurrent callers share one fetch. Raises `Refused` for
        an illegal name or a missing topic.
        """
        topic = self.known.get(name)
        if topic is not None and not (fresh and trio.current_time() > topic.fetched + FRESH_S):
            return topic
        if (complaint := check_topic(name)) or is_system_topic(name):
            raise Refused(Code.ILLEGAL_TOPIC, complaint or f"{name} is a system topic: choose another name")
        create = may_create and self._create and name[0] != "%"
        return (yield from self._tasks.wait(partial(self._fetch, name, create=create), ("topic", name, create)))

    def keep_fresh(self, name: str) -> Flow[Topic]:
        """Return the topic, and fetch it again if it is older than `STALE_S`. This never creates a topic.

        It is for a client that only waits for transaction checks here: a balancer may give its requests for the route to other endpoints.
        """
        is_stale = name in self.known and trio.current_time() > self.known[name].fetched + STALE_S
        return self.get(name, fresh=is_stale, may_create=False)

    async def _fetch(self, name: str, *, create: bool) -> Topic:
        """Fetch the topic's route and message type, and update the cache.

        If the fetch fails or is slow, a cached topic is returned with what is known of it. Only a topic that does not exist is removed.
        """
        instance = self._instance
        topic = self.known.get(name) or Topic(name)
        try:
            with trio.move_on_after(2 * SOON if topic.brokers else float("inf")):
                route = await self._route(name, create=create)
                if route.leaders:
                    raise Refused(Code.ILLEGAL_TOPIC, f"{name} is a static topic, which gRPC cannot use: use a remoting client")
                route, roster = await self._with_roster(route) if topic.needs_roster(route) else (route, None)
                homes = [group for group in roster.unrouted(route) if roster.write_queues(group, name)] if roster else []
                # The route is that of the template for new topics, but the roster knows this topic: all its brokers are down. It must not
                # be created again on other brokers.
                if homes and name in instance.table.borrowed:
                    raise _outage(name, homes)
                topic.follow(route, instance.table.masterless(name), roster)
                await self._fetch_types(topic, route)
        except RouteNotFound:
            self._forget(name)
            raise Refused(Code.TOPIC_NOT_FOUND, f"there is no topic {name}: create it with `trmq topic create {name}`") from None
        except TrmqError:
            if name not in self.known:
                raise
        topic.fetched = trio.current_time()
        self.known[name] = topic
        return topic

    async def _route(self, name: str, *, create: bool) -> TopicRoute:
        """Fetch the topic's route. Raises `RouteNotFound` only if no broker group that is down may have the topic.

        A topic whose brokers are all down has no route either. That is refused as a server's error: clients must not take it for their own
        mistake, and give up.
        """
        try:
            return await self._instance.table.fetch(name, create=create)
        except RouteNotFound:
            roster = await self._instance.name_servers.recent_roster()
        if down := roster.unrouted(TopicRoute(name, (), (), {})):
            raise Refused(Code.INTERNAL_SERVER_ERROR, only_at(down, name))
        # The topic's master may have registered between the request for the route and that for the roster.
        return await self._instance.table.refresh(name)

    async def _with_roster(self, route: TopicRoute) -> tuple[TopicRoute, Roster]:
        """Fetch the roster, and return it with a route that agrees with it.

        A route can show a broker group as read-only because it was set so, or because a slave acts for its dead master. A group is
        read-only on purpose only if the routes say so before and after a roster in which it has a master. So this repeats until the route
        after the roster has no further read-only group.
        """
        while True:
            roster = await self._instance.name_servers.roster()
            # The first route may come from a name server that has missed a forced switch. The roster has asked the others too.
            is_switched = any(map(self._instance.name_servers.generations.highest, route.brokers))
            if (before := route.read_only()) or is_switched:
                route = await self._instance.table.refresh(route.topic)
            if route.read_only() <= before:
                return route, roster

    async def _fetch_types(self, topic: Topic, route: TopicRoute) -> None:
        """Ask the topic's brokers for its message type, and set `topic.types`. If the topic is new, create it on them.

        Raises `RouteNotFound` if the topic was deleted. Only the brokers know that: a name server also lacks a topic while they restart.
        """
        ask = partial(self._instance.ask_group, topic.name, code=RequestCode.GET_TOPIC_CONFIG, fields={"topic": topic.name})
        answers, failures = await ask_each(route.brokers, ask, patience=SOON if len(route.brokers) > 1 else None)
        lacking = [name for name, error in failures.items() if code_of(error) is Code.TOPIC_NOT_FOUND]
        if not answers and len(lacking) < len(failures):
            raise next(error for name, error in failures.items() if name not in lacking)
        for answer in answers.values():
            kind = MessageType.__members__.get(decode_body(answer.body, TopicConfig).attributes.get("message.type", ""))
            topic.types = ANY_TYPE if kind is None else (kind,)
            return
        # No broker has the topic. It is new only if its route was borrowed from the template for new topics.
        if topic.name not in self._instance.table.borrowed:
            raise RouteNotFound(topic.name)
        for name, count in Counter(queue.broker_name for queue in route.publish).items():
            fields = fields_of(
                CreateTopic(
                    topic=topic.name,
                    default_topic=AUTO_CREATE_TOPIC,
                    read_queue_nums=count,
                    write_queue_nums=count,
                    perm=READ | WRITE,
                    topic_filter_type="SINGLE_TAG",
                    order=False,
                )
            )
            await self._instance.ask_group(topic.name, name, RequestCode.UPDATE_AND_CREATE_TOPIC, fields | {IF_ABSENT: "true"})

    def _forget(self, name: str) -> None:
        self.known.pop(name, None)
        self._instance.forget_route(name)

    def forget_unused(self) -> None:
        """Remove the topics that were not fetched for `GONE_FOR_GOOD`."""
        before = trio.current_time() - GONE_FOR_GOOD
        for name in [name for name, topic in self.known.items() if topic.fetched < before]:
            self._forget(name)

    def is_up(self, topic: str, broker: str) -> bool:
        """Whether the route names a master for this broker group, and that address is not marked as lost. It may be an acting slave's."""
        address = self._instance.master(topic, broker)
        return address is not None and not self._instance.health.is_lost(address)

    def has_master(self, topic: Topic, broker: str) -> bool:
        """Whether the broker group is up with a real master, and not with a slave that acts for it."""
        return broker not in topic.acting and self.is_up(topic.name, broker)

    def any_broker(self, topic: Topic) -> str:
        """Return one of the topic's broker groups: one that is up, if there is any. "" if the topic has none."""
        return min(topic.brokers, key=lambda broker: not self.is_up(topic.name, broker), default="")

    def queues_for(self, topic: Topic, keys: Sequence[str | None]) -> list[MessageQueue]:
        """Return `queue_for` of each key. The topic must have a writable queue."""
        if len(topic.brokers) > 1 or any(keys):
            return [self.queue_for(topic, key) for key in keys]
        queues = topic.writable
        first = topic.turn + 1
        topic.turn += len(keys)
        return [queues[turn % len(queues)] for turn in range(first, topic.turn + 1)]

    def queue_for(self, topic: Topic, key: str | None) -> MessageQueue:
        """Choose the queue for a message. `key` is its message group or its lite topic.

        A key has one queue, the same as at Apache's proxy. Messages without a key go round robin to the broker groups that have a master.
        Raises `Refused` if no queue is writable, or for a key while the number of queues is unknown.
        """
        queues = topic.writable
        if not queues:
            raise Refused(Code.FORBIDDEN, f"topic {topic.name} has no writable queue: check its perm, and that of its brokers")
        if key is not None:
            if topic.uncounted:
                raise _outage(topic.name, topic.uncounted)
            return queues[lite_shard(java_hash(key), len(queues))]
        for _ in queues:
            topic.turn += 1
            queue = queues[topic.turn % len(queues)]
            if len(topic.brokers) == 1 or self.has_master(topic, queue.broker_name):
                break
        return queue
