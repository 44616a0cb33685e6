"""The calls of `Admin` about topics."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping

import attrs
import trio

from trmq.client.core.broker_groups import without_master
from trmq.client.core.routes import TopicRoute
from trmq.errors import ConfigError, RemoteRefused, RouteNotFound
from trmq.message import AUTO_CREATE_TOPIC, MessageQueue
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.names import check_topic

from .admin_cluster import ClusterAdmin, require

logger = logging.getLogger("trmq.client")

NEW_TOPIC_QUEUES = 8
REGISTRATION_TIMEOUT = 3.0
REGISTRATION_PAUSE = 0.01


@attrs.frozen
class QueueStats:
    """One queue: its first and next offset, and when its newest message was stored (ms, 0 if never)."""

    queue: MessageQueue
    min_offset: int
    max_offset: int
    last_update_ms: int


class TopicAdmin(ClusterAdmin):
    async def topics(self) -> list[str]:
        """The names of all topics, sorted. System topics are included."""
        answer = await self._instance.name_servers.ask(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
        return sorted(fastjson.loads(answer.body).get("topicList") or ())

    async def route(self, topic: str) -> TopicRoute:
        """The route as it is now. Raises `RouteNotFound`."""
        await self._instance.refresh(topic)
        return await self._instance.route(topic)

    async def topic_stats(self, topic: str) -> list[QueueStats]:
        """Offsets of every queue. Raises `RouteNotFound`."""
        found = []
        route = await self.route(topic)
        if missing := self._groups.gone(route):
            logger.warning("%s: the result lacks some queues of topic %s", without_master(missing), topic)
        answers = await self._groups.ask(
            route.brokers, RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic}, nothing=(ResponseCode.TOPIC_NOT_EXIST,)
        )
        for answer in answers.values():
            for queue, stats in (fastjson.loads(answer.body).get("offsetTable") or {}).items():
                found.append(QueueStats(queue, int(stats["minOffset"]), int(stats["maxOffset"]), int(stats["lastUpdateTimestamp"])))
        return sorted(found, key=lambda stats: stats.queue)

    async def create_topic(
        self,
        topic: str,
        *,
        queues: int | None = None,
        read_queues: int | None = None,
        perm: int | None = None,
        order: bool | None = None,
        cluster: str | None = None,
        broker: str | None = None,
        attributes: Mapping[str, str] | None = None,
        shrink: bool = False,
    ) -> None:
        """Create or change a topic on one `broker` (an address) or on every master. Wait until the route shows it, if it is writable.

        `queues` counts per broker. `perm`: 2 write, 4 read, 6 both. Without `shrink`, queues beyond that count stay readable if they hold
        messages, but get no new ones; too few `read_queues` then raise `ConfigError`. Each broker keeps its `queues`, `perm` and `order`
        unless you give them. A new topic has 8, 6 and False.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=3)
        ...         await producer.send("orders", b"o-17", queue=(await mq.admin.route("orders")).publish[2])
        ...         print([stats.max_offset for stats in await mq.admin.topic_stats("orders")], await mq.admin.hidden("orders", 2))
        ...         await mq.admin.delete_topic("orders")
        ...         print("orders" in await mq.admin.topics())
        >>> trio.run(main)
        [0, 0, 1] (3, 1)
        False
        """
        require(check_topic(topic))
        if (queues is not None and queues < 1) or perm not in (None, *range(8)):
            raise ConfigError(f"queues={queues}, perm={perm}: queues must be at least 1 and perm one of 2 (write), 4 (read), 6 (both)")
        before, messages = (0, 0) if shrink and queues else await self.hidden(topic, read_queues or queues, cluster=cluster, broker=broker)
        if messages and not shrink:
            problem = f"topic {topic} has {before} queues on a broker; with {read_queues or queues} consumers would not see {messages:,}"
            if read_queues:
                raise ConfigError(f"{problem} of its messages: give read_queues={before}, or shrink=True to do it")
            logger.warning("%s of its messages: the other queues get no new ones, and stay readable until you give shrink=True", problem)
            read_queues = before
        read_queues = read_queues or queues
        fields = {"topic": topic, "defaultTopic": AUTO_CREATE_TOPIC}
        if attributes:
            fields["attributes"] = ",".join(f"+{name}={value}" for name, value in attributes.items())
        perms = []
        for address in [broker] if broker else await self._available_masters(cluster, f"topic {topic}"):
            old = await self._topic_config(address, topic, before or NEW_TOPIC_QUEUES)
            perms.append(old.perm if perm is None else perm)
            settings = {
                "readQueueNums": str(read_queues or old.read_queue_nums),
                "writeQueueNums": str(queues or old.write_queue_nums),
                "perm": str(perms[-1]),
                "order": str(bool(old.order if order is None else order)).lower(),
                "topicFilterType": old.topic_filter_type,
                "topicSysFlag": str(old.topic_sys_flag),
            }
            await self._instance.ask(address, RequestCode.UPDATE_AND_CREATE_TOPIC, fields | settings, timeout=5.0)
        if any(each & 2 for each in perms):
            await self._until_known(topic, queues or old.write_queue_nums)

    async def _topic_config(self, address: str, topic: str, queues: int) -> TopicConfig:
        """The topic's configuration on this broker, or the defaults with `queues` queues if the topic is new."""
        try:
            answer = await self._instance.ask(address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": "true"})
        except RemoteRefused as error:
            if error.code not in (ResponseCode.TOPIC_NOT_EXIST, ResponseCode.REQUEST_CODE_NOT_SUPPORTED):
                raise
            return TopicConfig(topic, queues, queues)
        return decode_body(answer.body, TopicConfig)

    async def hidden(self, topic: str, queues: int | None, *, cluster: str | None = None, broker: str | None = None) -> tuple[int, int]:
        """Returns the topic's largest queue count on one broker, and the number of messages beyond the first `queues` queues."""
        try:
            stats = await self.topic_stats(topic)
        except RouteNotFound:
            return 0, 0
        except RemoteRefused as error:
            if error.code != ResponseCode.TOPIC_NOT_EXIST:
                raise
            return 0, 0  # the broker restarted with an empty store, and the name servers still have the route
        names = {
            info.broker_name for info in await self.cluster() if (info.address == broker if broker else cluster in (None, info.cluster))
        }
        if broker and not names:  # name servers know it by another address
            names = {(await self.broker_config(broker)).get("brokerName", "")}
        there = [each for each in stats if each.queue.broker_name in names]
        most = 1 + max((each.queue.queue_id for each in there), default=-1)
        return most, sum(each.max_offset - each.min_offset for each in there if queues is not None and each.queue.queue_id >= queues)

    async def _until_known(self, topic: str, queues: int) -> None:
        """Wait until the route shows the new queue count, for at most `REGISTRATION_TIMEOUT`.

        This polls, because a broker answers before it registers the topic, and name servers do not notify clients.
        """
        with trio.move_on_after(REGISTRATION_TIMEOUT):
            while True:
                try:
                    route = await self.route(topic)
                    per_broker = Counter(queue.broker_name for queue in route.publish)
                    if per_broker and queues in per_broker.values():
                        return
                except RouteNotFound:
                    pass
                await trio.sleep(REGISTRATION_PAUSE)

    async def delete_topic(self, topic: str, *, cluster: str | None = None) -> None:
        """Delete the topic with its messages on every master, then on every name server.

        Raises `RouteNotFound` for an unknown topic, and `ConnectionLost` while one of its masters is down: that master would restore it.
        """
        require(check_topic(topic))
        route = await self.route(topic)
        members = await self._broker_groups(cluster)
        self._groups.every_master({name: members[name] for name in route.brokers if name in members}, self._groups.gone(route))
        for address in self._groups.masters(members)[0]:
            await self._instance.ask(address, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}, timeout=5.0)
        only = {} if cluster is None else {"clusterName": cluster}
        await self._instance.name_servers.ask_all(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": topic, **only})
        self._instance.forget_route(topic)
