"""`Admin`: queries and changes topics, groups, brokers, messages and offsets.

Each method finds the brokers through the name servers, asks them, and returns plain values. A broker's refusal raises `RemoteRefused` with
its code and remark.

While a master is down, its slave answers and a warning is logged (`BrokerGroups`). If no broker of a group answers, the call raises
`ConnectionLost`. A change needs every master, also those of broker groups that are down: they would return without it.
Source: `DefaultMQAdminExtImpl`, `MQClientAPIImpl`; ref:protocol#11.1, #11.6.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from trmq.client.core.abilities import Abilities, Need
from trmq.client.core.broker_groups import BrokerGroups, GroupAddresses, no_route, without_master
from trmq.client.core.calls import properties_of
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each
from trmq.client.core.routes import MASTER, TopicRoute
from trmq.client.core.unsupported import Unsupported
from trmq.client.fetch.offsets import BrokerOffsets
from trmq.client.values.messages import Received, decode_received
from trmq.client.values.namespace import full_name
from trmq.client.values.options import whole_ms
from trmq.errors import ConfigError, MessageIllegal, RemoteRefused, RouteNotFound, TrmqError
from trmq.message import CHECK_MAX_TOPIC, DLQ_PREFIX, RETRY_PREFIX, TRACE_TOPIC, MessageQueue, decode_message_id
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.report import HARuntimeInfo
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode, is_denied
from trmq.wire.headers.admin import ONLY_GROUP
from trmq.wire.limits import CONSUME_RATE, PAUSED_UNTIL
from trmq.wire.lite import BIND_TOPIC
from trmq.wire.names import check_group, check_topic
from trmq.wire.pop import ORDER_IS_CHOSEN
from trmq.wire.retry_policy import listed_policy
from trmq.wire.trace import FIELDS, TraceRecord, decode_trace

from . import limits
from .access import CHANGE_S, Access
from .dead_letters import DeadLetter, DeadLetters, Selection
from .elections import Elections
from .group_states import GroupStates
from .inquiries import Inquiries
from .key_query import QUERY_TIMEOUT, KeyQuery
from .new_broker import introduce_groups
from .offset_query import message_at
from .offset_reset import OffsetReset
from .pop_resend import TO_ORIGIN, needs_way_for_pops
from .results import BrokerInfo, QueueProgress, QueueStats
from .retention import end_subscription, purge
from .role_change import change_role
from .sites import Sites
from .tables import BrokerTables, topic_fields

logger = logging.getLogger("trmq.client")

NEW_TOPIC_QUEUES = 8
REGISTRATION_TIMEOUT = 3.0
REGISTRATION_PAUSE = 0.01
DELAY_S_MAX = 365 * 86_400
NEW_GROUP = {
    "brokerId": 0,
    "consumeBroadcastEnable": True,
    "consumeEnable": True,
    "consumeFromMinEnable": True,
    "consumeMessageOrderly": False,
    "consumeTimeoutMinute": 15,
    "groupSysFlag": 0,
    "notifyConsumerIdsChangedEnable": True,
    "retryMaxTimes": 16,
    "retryQueueNums": 1,
    "whichBrokerWhenConsumeSlowly": 1,
}
SETTINGS = (*NEW_GROUP, "attributes", "groupName", "groupRetryPolicy", "subscriptionDataSet")
NEWER_TYPES = {"LITE": Need.LITE_SETTINGS, "PRIORITY": Need.PRIORITY_SETTINGS}
"""The values of message.type that change what a broker does. Apache 4.9 serves all other types alike."""
TRACES_MAX = 64
"""The most messages that a broker returns for one key."""


class Admin:
    """Queries and changes the cluster's topics, groups, brokers, messages and offsets. This is `client.admin`."""

    def __init__(self, instance: Instance) -> None:
        self.access = Access(instance, self.cluster)
        self.elections = Elections(instance, self.broker_config)
        self.sites = Sites(instance, partial(self.cluster, own_addresses=True, with_standbys=True), self.generations)
        self.name_servers = instance.name_servers
        self._instance = instance
        self._groups = BrokerGroups(instance)
        # Asks the broker groups of a topic what has happened to a message, and which messages wait.
        self.inquiries = Inquiries(self._groups, self.route, self._broker_groups)
        self._lacking: dict[str, list[str]] = {}
        """Topic -> the broker groups that its last `topic_stats` lacked. This keeps the warning from being repeated."""

    # --- the cluster and its brokers

    async def cluster(self, *, own_addresses: bool = False, with_standbys: bool = False) -> list[BrokerInfo]:
        """All brokers, sorted by cluster, name and id.

        Behind the proxy, the addresses are its ports, and each leads to another broker after a failover. With `own_addresses`, they are
        those that the brokers have registered. This client's admin calls then reach exactly that broker, through the proxy.

        `with_standbys` adds the standbys, and the brokers that a forced switch has replaced. The proxy does not show them.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         (master,) = await mq.admin.masters()
        ...         print(master.broker_name, await mq.admin.cluster() == [master], (await mq.admin.ha_status(master.address)).master)
        ...         await mq.admin.update_broker_config(master.address, {"defaultQueryMaxNum": "50"})
        ...         await mq.admin.change_role(master.address, "SYNC_MASTER")
        ...         config, runtime = await mq.admin.broker_config(master.address), await mq.admin.broker_runtime(master.address)
        ...         print(config["defaultQueryMaxNum"], config["brokerRole"], runtime["commitLogMaxOffset"])
        >>> trio.run(main)
        broker-a True True
        50 SYNC_MASTER 0
        """
        roster = await self._instance.name_servers.roster(with_entries=False)
        own = self._instance.proxied.learn(roster) if own_addresses else {}
        found = [
            BrokerInfo(group.cluster, name, member, own.get(address, address))
            for name, group in roster.groups.items()
            for member, address in group.broker_addrs.items()
        ]
        if with_standbys:
            for name, group in roster.groups.items():
                found += [BrokerInfo(group.cluster, name, member, address, standby=True) for address, member in roster.hidden(name).items()]
        return sorted(found, key=lambda info: (info.cluster, info.broker_name, info.broker_id))

    async def generations(self) -> dict[str, int]:
        """For each broker group, the highest generation that an answering name server remembers. Each forced switch raises it.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         print(await mq.admin.generations())
        >>> trio.run(main)
        {'broker-a': 0}
        """
        roster = await self._instance.name_servers.roster(with_entries=False)
        return {name: group.generation for name, group in roster.groups.items()}

    async def masters(self, cluster: str | None = None) -> list[BrokerInfo]:
        """Brokers with id 0. Raises `ConfigError` when there is none (of that cluster)."""
        found = [info for info in await self.cluster() if info.broker_id == MASTER and cluster in (None, info.cluster)]
        if not found:
            raise ConfigError(f"no master broker is registered{f' in cluster {cluster!r}' if cluster else ''}")
        return found

    async def _broker_groups(self, cluster: str | None = None, brokers: Collection[BrokerInfo] = ()) -> dict[str, GroupAddresses]:
        """The running broker groups, or those of `brokers`. Raises `ConfigError` when there is none (of that cluster)."""
        found: dict[str, dict[int, str]] = {}
        for info in brokers:
            if cluster in (None, info.cluster):
                found.setdefault(info.broker_name, {})[info.broker_id] = info.address
        return _some(found if brokers else await self._groups.running(cluster), cluster)

    async def _all_groups(self, cluster: str | None = None) -> dict[str, GroupAddresses]:
        """The broker groups for a change, including those that are down. Raises `ConfigError` when there is none (of that cluster)."""
        return _some(await self._groups.to_change(cluster), cluster)

    async def _every_master(self, cluster: str | None = None, route: TopicRoute | None = None) -> dict[str, str]:
        """The address of each master, of a cluster or of a route's topic. Raises `ConnectionLost` if a broker group has none."""
        groups = await (self._all_groups(cluster) if route is None else self._groups.to_change(cluster, route))
        self._groups.every_master(groups)
        return {name: members[MASTER] for name, members in groups.items() if MASTER in members}

    async def _masters_to_set(self, cluster: str | None, what: str, only_declares: Callable[[str], Awaitable[bool]]) -> list[str]:
        """Return the masters at which to create or change a topic or a group. `what` names it in the warning.

        A change needs every master, so a missing one raises `ConnectionLost`. But an application that declares its topics must also start
        during an outage. So if `only_declares` is true for each running master, this logs a warning and returns those masters. A call only
        declares if it gives just a name, or the values that the master has already.
        """
        groups = await self._all_groups(cluster)
        found, missing = self._groups.masters(groups)
        if missing:
            declares = [await only_declares(address) for address in found]
            if not (declares and all(declares)):
                return self._groups.every_master(groups)
            logger.warning(
                "%s: %s is not set there, only at the broker groups that have a master; set it again when the master is back",
                without_master(missing),
                what,
            )
        return found

    async def broker_runtime(self, address: str) -> dict[str, str]:
        """A broker's runtime statistics (rates, offsets, versions), as text by name."""
        answer = await self._instance.ask(address, RequestCode.GET_BROKER_RUNTIME_INFO)
        return {str(name): str(value) for name, value in sorted((fastjson.loads(answer.body).get("table") or {}).items())}

    async def ha_status(self, address: str) -> HARuntimeInfo:
        """The replication status of a broker. A master reports its slaves; a slave reports its connection to the master."""
        return decode_body((await self._instance.ask(address, RequestCode.GET_BROKER_HA_STATUS)).body, HARuntimeInfo)

    async def broker_config(self, address: str) -> dict[str, str]:
        """A broker's configuration, as text by key."""
        return properties_of(await self._instance.ask(address, RequestCode.GET_BROKER_CONFIG))

    async def change_role(self, address: str, role: str, broker_id: int = 0) -> None:
        """Make a running trmq broker a SYNC_MASTER, an ASYNC_MASTER, or a SLAVE with `broker_id`. Returns when it serves in that role."""
        await change_role(self._instance, address, role, broker_id)

    async def update_broker_config(self, address: str, values: Mapping[str, str]) -> None:
        """Change keys of a running broker, and with trmq's brokers of its whole group. Raises `RemoteRefused` if that is not allowed."""
        body = "".join(f"{name}={value}\n" for name, value in values.items()).encode()
        answer = await self._instance.ask(address, RequestCode.UPDATE_BROKER_CONFIG, {}, body, timeout=CHANGE_S)
        if answer.remark:
            logger.warning("%s: %s", address, answer.remark)

    # --- topics

    async def topics(self) -> list[str]:
        """The names of all topics, sorted. System topics are included."""
        answer = await self._instance.name_servers.ask(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
        return sorted(fastjson.loads(answer.body).get("topicList") or ())

    async def route(self, topic: str) -> TopicRoute:
        """The route as it is now. Raises `RouteNotFound`."""
        await self._instance.refresh(topic)
        return await self._instance.route(topic)

    async def _route_to_change(self, topic: str, cluster: str | None = None) -> TopicRoute:
        """Fetch the route of a topic that is to be changed.

        Raises `ConnectionLost` instead of `RouteNotFound` if the topic may be in a broker group that is down.
        """
        try:
            return await self.route(topic)
        except RouteNotFound:
            await self._check_absent(topic, cluster)
            raise

    async def _check_absent(self, topic: str, cluster: str | None = None) -> None:
        """Raise `ConnectionLost` if this topic, which has no route, may be in a broker group that is down."""
        await self._every_master(cluster, no_route(topic))

    async def topic_stats(self, topic: str) -> list[QueueStats]:
        """Offsets of every queue. Warns once while a broker group of the topic is down. Raises `RouteNotFound`."""
        route = await self.route(topic)
        told = self._lacking.pop(topic, None)
        if missing := await self._groups.gone(route):
            self._lacking[topic] = missing
        if missing and missing != told:
            logger.warning("%s: the result lacks some queues of topic %s", without_master(missing), topic)
        return await self._queue_stats(topic, route.brokers)

    async def _queue_stats(self, topic: str, groups: Mapping[str, GroupAddresses]) -> list[QueueStats]:
        """Ask these broker groups for the offsets of the topic's queues. A group that lacks the topic is left out."""
        found = []
        answers = await self._groups.ask(
            groups, RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic}, nothing=(ResponseCode.TOPIC_NOT_EXIST,)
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

        Raises `ConnectionLost`, and changes nothing, while a broker group has no master. A call that changes nothing at the other
        groups, or that gives only the `queues` of a new topic, goes to those groups and logs a warning.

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
        _require(check_topic(topic))
        if (queues is not None and queues < 1) or perm not in (None, *range(8)):
            raise ConfigError(f"queues={queues}, perm={perm}: queues must be at least 1 and perm one of 2 (write), 4 (read), 6 (both)")
        # The topic's present queue count (0 for a new topic), and the number of messages that the new count would hide.
        before, messages = (0, 0) if shrink and queues else await self.hidden(topic, read_queues or queues, cluster=cluster, broker=broker)
        if messages and not shrink:
            problem = (
                f"topic {topic} has {before} queues on a broker; with {read_queues or queues} queues, consumers would not see {messages:,}"
            )
            if read_queues:
                raise ConfigError(f"{problem} of its messages: give read_queues={before}, or shrink=True to hide these messages")
            logger.warning(
                "%s of its messages, so the surplus queues get no new messages, and stay readable until you give shrink=True, which "
                "hides their messages",
                problem,
            )
            read_queues = before
        has_settings = bool(attributes) or any(one is not None for one in (read_queues, perm, order))
        keeps_queues = queues in (None, before) or not (before or shrink)
        read_queues = read_queues or queues
        wanted = {"write_queue_nums": queues, "read_queue_nums": read_queues, "perm": perm, "order": order, "attributes": attributes}
        only_declares = partial(self._topic_has, topic, wanted if has_settings or not keeps_queues else {})
        given: dict[str, Any] = {name: value for name, value in wanted.items() if value is not None}
        changes = {f"+{name}": value for name, value in (attributes or {}).items()}
        perms = []
        # For each master that lacked the topic: its address -> that of the broker that took the change, which differs after a hand-over.
        new_at = dict[str, str]()
        masters = [broker] if broker else await self._masters_to_set(cluster, f"topic {topic}", only_declares)
        if (need := _need_of_topic(attributes or {})) is not None:
            await self._instance.feature(Abilities).require(need, masters)

        async def write(first: str, address: str) -> TopicConfig:
            """Create or change the topic at `address`, which is the master `first` or its successor."""
            if (known := await self._topic_config(address, topic)) is None or first in new_at:
                new_at[first] = address
            config = replace(known or TopicConfig(topic, before or NEW_TOPIC_QUEUES, before or NEW_TOPIC_QUEUES), **given)
            await self._instance.ask(address, RequestCode.UPDATE_AND_CREATE_TOPIC, topic_fields(config, changes), timeout=5.0)
            return config

        for address in masters:
            config = await (write(address, address) if broker else self._groups.at_master(address, partial(write, address)))
            perms.append(config.perm)
        may_be_elsewhere = len(new_at) < len(perms) or broker or cluster
        # The topic may have come to a further broker group. Stopped consumer groups would show no lag there, unless it is told of them.
        if new_at and may_be_elsewhere:
            await introduce_groups(self._instance, self._groups, topic, list(new_at.values()))
        # Only a writable topic (2 is the permission to write) shows its queues in the route for producers.
        if any(each & 2 for each in perms):
            await self._until_known(topic, config.write_queue_nums)

    async def _topic_has(self, topic: str, wanted: Mapping[str, Any], address: str) -> bool:
        """Whether the topic at this broker has the `wanted` values already. A value of None is not compared."""
        if not wanted:
            return True
        known = await self._topic_config(address, topic)
        return known is not None and all(_includes(getattr(known, name), value) for name, value in wanted.items() if value is not None)

    async def _topic_config(self, address: str, topic: str) -> TopicConfig | None:
        """The topic's configuration on this broker. None if the topic is new there, or if the server cannot tell."""
        tables = BrokerTables(self._instance, address)
        try:
            with suppress(Unsupported):
                return await tables.topic(topic)
            return (await tables.topics()).topic_config_table.get(topic)  # Apache 4.9 shows only the whole table
        except RemoteRefused as error:
            if error.code not in (ResponseCode.TOPIC_NOT_EXIST, ResponseCode.REQUEST_CODE_NOT_SUPPORTED):
                raise
            return None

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
        """Delete the topic with its messages on every master, then on every name server. One that is down causes only a warning.

        Raises `RouteNotFound` for an unknown topic, and `ConnectionLost` while one of its masters is down: that master would restore it.
        """
        _require(check_topic(topic))
        route = await self._route_to_change(topic, cluster)
        homes = await self._every_master(cluster, route)
        delete = partial(self._instance.ask, code=RequestCode.DELETE_TOPIC_IN_BROKER, fields={"topic": topic}, timeout=5.0)
        listed = {name: members[MASTER] for name, members in (await self._all_groups(cluster)).items() if MASTER in members}
        for address in (homes | listed).values():
            await self._groups.at_master(address, delete)
        only = {} if cluster is None else {"clusterName": cluster}
        try:
            await self.name_servers.ask_all(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": topic, **only})
        except NO_ANSWER as error:  # a name server stores no route, so one that is down returns without this one
            text = (
                "the topic %s is deleted, but a name server that is running but unreachable may keep its route (%s): if so, delete it again"
            )
            logger.warning(text, topic, error)
        self._instance.forget_route(topic)

    async def purge_topic(self, topic: str, *, cluster: str | None = None) -> int:
        """Hide all messages that the topic has now, for ever, and return their number. The topic and its groups stay. No disk is freed.

        Timers and open transactions arrive later. Raises `RouteNotFound`, `ConnectionLost` while one of the topic's masters is down, and
        `RemoteRefused` at Apache's broker.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1, attributes={"reserve.time": "12"})
        ...         await producer.send("orders", b"o-17")
        ...         print(await mq.admin.purge_topic("orders"), [stats.min_offset for stats in await mq.admin.topic_stats("orders")])
        >>> trio.run(main)
        1 [1]
        """
        _require(check_topic(topic))
        route = await self._route_to_change(topic, cluster)
        await self._all_groups(cluster)  # refuses an unknown cluster
        return await purge(self._instance, topic, await self._every_master(cluster, route))

    # --- consumer groups and their offsets

    async def groups(self) -> dict[str, dict[str, Any]]:
        """Settings of every consumer group, by name."""
        return await self._group_table({})

    async def group(self, group: str) -> dict[str, Any] | None:
        """Settings of one consumer group, or None if no broker has it. Unlike `groups`, this needs a right only on that group."""
        return (await self._group_table({ONLY_GROUP: group})).get(group)

    async def _group_table(self, fields: Mapping[str, str]) -> dict[str, dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {}
        for answer in (await self._groups.ask(await self._broker_groups(), RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, fields)).values():
            found |= fastjson.loads(answer.body).get("subscriptionGroupTable") or {}
        return dict(sorted(found.items()))

    async def create_group(
        self, group: str, *, cluster: str | None = None, retry_delays: Sequence[float] | None = None, **settings: Any
    ) -> None:
        """Create or change a group on every master. `settings` use the protocol's names (`retryMaxTimes=3`); other settings stay.

        `retry_delays`: the seconds before the first retry, the second, and so on. The last one repeats. Empty: the delay levels.
        Raises `ConfigError` for an unknown setting. While a broker group has no master, a call with new settings raises `ConnectionLost`
        and changes nothing. Any other goes to the other broker groups, and logs a warning.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_group("billing", retryMaxTimes=3, retry_delays=[1, 30])
        ...         print((await mq.admin.group("billing"))["retryMaxTimes"])
        ...         for topic in ("orders", "%DLQ%billing"):
        ...             await mq.admin.create_topic(topic, queues=1)
        ...         await producer.send("orders", b"o-17")
        ...         async with mq.consumer("orders", group="billing", from_where="first") as consumer:
        ...             (member,) = await mq.admin.members("billing")
        ...             print((await mq.admin.running_info("billing", member["clientId"]))["properties"]["PROP_CONSUME_TYPE"])
        ...             await (await anext(consumer)).nack(delay_level=-1)
        ...         await mq.admin.reset_offset("billing", "orders", to_ms=0)
        ...         print(sum(queue.lag for queue in await mq.admin.progress("billing", "orders")), await mq.admin.dead_letters("billing"))
        ...         await mq.admin.delete_group("billing")
        ...         print("billing" in await mq.admin.groups())
        >>> trio.run(main)
        3
        CONSUME_PASSIVELY
        1 1
        False
        """
        _require(check_group(group))
        _check_settings(settings)
        if retry_delays is not None:
            if not all(0 <= delay <= DELAY_S_MAX for delay in retry_delays):
                raise ConfigError(f"retry_delays={retry_delays}: give seconds from 0 to {DELAY_S_MAX}")
            settings["groupRetryPolicy"] = listed_policy([round(delay * 1000) for delay in retry_delays])
        if parent := (settings.get("attributes") or {}).get(f"+{BIND_TOPIC}"):
            settings["attributes"] = {**settings["attributes"], f"+{BIND_TOPIC}": full_name(self._instance.namespace, parent)}
        defaults = {**NEW_GROUP, "groupName": group}
        fields = {ORDER_IS_CHOSEN: "true"} if "consumeMessageOrderly" in settings else {}
        masters = await self._masters_to_set(cluster, f"group {group}", partial(self._group_has, group, settings))
        if (need := _need_of_group(settings, retry_delays)) is not None:
            await self._instance.feature(Abilities).require(need, masters)

        async def write(address: str) -> None:
            before = await self._group_config(address, group) or defaults
            body = fastjson.dumps({**before, "attributes": {}, **settings}, quoted_keys=True)  # "attributes" lists only changes
            await self._instance.ask(address, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, fields, body)

        for address in masters:
            await self._groups.at_master(address, write)

    async def _group_config(self, address: str, group: str) -> dict[str, Any]:
        """Return the group's settings at this broker. They are empty if the group is new there."""
        answer = await self._instance.ask(address, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {ONLY_GROUP: group})
        return dict((fastjson.loads(answer.body).get("subscriptionGroupTable") or {}).get(group, {}))

    async def _group_has(self, group: str, settings: Mapping[str, Any], address: str) -> bool:
        """Whether the group at this broker has these `settings` already, so that writing them would change nothing."""
        known = await self._group_config(address, group)
        changes = settings.get("attributes") or {}
        # The attributes are given as changes: `+name` sets one, and `-name` removes one.
        wanted = {**settings, "attributes": {name[1:]: value if name.startswith("+") else None for name, value in changes.items()}}
        if policy := settings.get("groupRetryPolicy"):  # a policy without a list of delays removes the stored list
            wanted["groupRetryPolicy"] = {"customizedRetryPolicy": None, **policy}
        return _includes(known, wanted)

    async def delete_group(self, group: str, *, clean_offsets: bool = True, cluster: str | None = None) -> None:
        """Delete a group on every master, with its offsets, retry and dead-letter topics. Raises `ConnectionLost` if a master is down.

        The dead letters stay, with a warning, if the user may not delete their topic.
        """
        _require(check_group(group))
        masters = (await self._every_master(cluster)).values()
        for address in masters:
            # Apache 4.9 knows the flag as removeOffset.
            fields = {"groupName": group} | dict.fromkeys(("cleanOffset", "removeOffset"), "true" if clean_offsets else "false")
            await self._instance.ask(address, RequestCode.DELETE_SUBSCRIPTIONGROUP, fields, timeout=5.0)
        # Pops have a retry topic for each topic of the group: `%RETRY%GROUP+TOPIC`.
        of_pops = [topic for topic in await self.topics() if topic.startswith(f"{RETRY_PREFIX}{group}+")]
        for topic in (RETRY_PREFIX + group, DLQ_PREFIX + group, *of_pops):
            try:
                if topic in of_pops:
                    await self._delete_pop_retries(topic, masters, cluster)
                else:
                    await self.delete_topic(topic, cluster=cluster)
            except RouteNotFound:
                pass
            except RemoteRefused as error:
                if not is_denied(error.code, error.remark):
                    raise
                logger.warning("group %s is deleted, but its topic %s stays: %s", group, topic, error.remark)

    async def end_subscription(self, group: str, topic: str, *, cluster: str | None = None) -> bool:
        """Remove a group's offsets in one topic, so that the brokers no longer keep its messages for that group.

        Returns False if the group has not subscribed to the topic. Raises `RemoteRefused` while its consumers read the topic, and
        `ConnectionLost` while one of the topic's masters is down.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         print(await mq.admin.end_subscription("billing", "orders"))
        >>> trio.run(main)
        False
        """
        _require(check_group(group) or check_topic(topic))
        route = await self._route_to_change(topic, cluster)
        return await end_subscription(self._instance, group, topic, await self._every_master(cluster, route))

    async def _delete_pop_retries(self, topic: str, masters: Collection[str], cluster: str | None) -> None:
        """`delete_topic` for a name with a `+`. Apache's broker and earlier releases keep such a topic when its group is deleted."""
        for address in masters:
            try:
                await self._instance.ask(address, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}, timeout=5.0)
            except RemoteRefused as error:
                if error.code != ResponseCode.INVALID_PARAMETER:  # a master without the topic refuses its name
                    raise
        only = {} if cluster is None else {"clusterName": cluster}
        await self._instance.name_servers.ask_all(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": topic, **only})

    async def members(self, group: str, *, brokers: Collection[BrokerInfo] = ()) -> list[dict[str, Any]]:
        """A group's consumers (clientId, clientAddr, language, version); [] when it is offline. `brokers`: see `progress`."""
        found: dict[str, dict[str, Any]] = {}
        for answer in await self._connections(group, brokers):
            for connection in answer.get("connectionSet") or ():
                found[str(connection["clientId"])] = connection
        return [found[name] for name in sorted(found)]

    async def _connections(self, group: str, brokers: Collection[BrokerInfo] = ()) -> list[dict[str, Any]]:
        """Ask each broker group for the members of a consumer group. A broker group at which it is offline is left out."""
        answers = await self._groups.ask(
            await self._broker_groups(brokers=brokers),
            RequestCode.GET_CONSUMER_CONNECTION_LIST,
            {"consumerGroup": group},
            nothing=(ResponseCode.CONSUMER_NOT_ONLINE,),
        )
        return [fastjson.loads(answer.body) for answer in answers.values()]

    async def running_info(self, group: str, client_id: str) -> dict[str, Any]:
        """The state that one consumer reports. A broker relays it."""
        fields = {"consumerGroup": group, "clientId": client_id, "jstackEnable": "false"}
        told = await self._groups.collect(await self._broker_groups(), RequestCode.GET_CONSUMER_RUNNING_INFO, fields, timeout=10.0)
        for answer in told.answers.values():
            found: dict[str, Any] = fastjson.loads(answer.body)
            return found
        raise next(iter(told.failures.values()))

    async def progress(self, group: str, topic: str | None = None, *, brokers: Collection[BrokerInfo] = ()) -> list[QueueProgress]:
        """Offsets and lag of every queue the group has consumed from, or of `topic`. Warns if an unknown name is why there is none.

        `brokers`: a result of `cluster`, to save requests when you ask about many groups. Only these are asked, and no name is checked.
        """
        fields = {"consumerGroup": group}
        if topic is not None:
            fields["topic"] = topic
        found = []
        answers = await self._groups.ask(
            await self._broker_groups(brokers=brokers),
            RequestCode.GET_CONSUME_STATS,
            fields,
            timeout=5.0,
            nothing=(ResponseCode.SYSTEM_ERROR, ResponseCode.TOPIC_NOT_EXIST, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST),
        )
        for answer in answers.values():
            for queue, stats in (fastjson.loads(answer.body).get("offsetTable") or {}).items():
                found.append(_progress(queue, stats))
        if brokers and not found:
            return []
        with suppress(TrmqError):  # Apache's brokers show a group only to a user who may list all
            if not found and await self.group(group) is None:
                logger.warning("group %s does not exist, so it shows no lag: check its name", group)
            elif not found and topic is not None and topic not in await self.topics():
                logger.warning("topic %s does not exist, so group %s shows no lag in it: check its name", topic, group)
        return sorted(found, key=lambda progress: progress.queue)

    async def _group_states(self, brokers: Collection[BrokerInfo] = ()) -> dict[str, GroupStates]:
        """Return a `GroupStates` for each broker group, to ask it about consumer groups. The survey joins the answers."""
        return {name: GroupStates(self._groups, name, members) for name, members in (await self._broker_groups(brokers=brokers)).items()}

    async def dead_letters(self, group: str, *, brokers: Collection[BrokerInfo] = ()) -> int:
        """The number of messages in the group's dead-letter topic. `brokers`: see `progress`."""
        topic = DLQ_PREFIX + group
        try:
            found = await (self._queue_stats(topic, await self._broker_groups(brokers=brokers)) if brokers else self.topic_stats(topic))
            return sum(stats.max_offset - stats.min_offset for stats in found)
        except RouteNotFound:
            if missing := await self._groups.gone(no_route(topic)):
                logger.warning("%s: the result may lack dead letters of group %s", without_master(missing), group)
            return 0

    async def _dead_letter_queues(self, group: str) -> list[QueueStats]:
        """Return the offsets of the queues of the group's dead-letter topic, or [] if there is no such topic.

        A broker creates the topic with the first dead letter, and registers it afterwards. So if there is no route, this asks the brokers,
        and waits for the route if one of them answers for the topic.
        """
        topic = DLQ_PREFIX + group
        with suppress(RouteNotFound):
            return await self.topic_stats(topic)
        if (await self._groups.collect(await self._broker_groups(), RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic})).answers:
            await self._until_known(topic, 1)
            with suppress(RouteNotFound):
                return await self.topic_stats(topic)
        return []

    async def _retry_obstacle(self, group: str) -> str | None:
        """Why the group would not get a message that is sent to its retry topic, or None."""
        topic = RETRY_PREFIX + group
        answers = await self._groups.ask(await self._broker_groups(), RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})
        if not any(group in (fastjson.loads(answer.body).get("groupList") or ()) for answer in answers.values()):
            return f"no consumer has read {topic}: start a consumer of the group, or {TO_ORIGIN}"
        for member in (await self.members(group))[:1]:
            with suppress(TrmqError):  # not every client reports its state
                if (await self.running_info(group, member["clientId"])).get("properties", {}).get("PROP_CONSUMEORDERLY") == "true":
                    return (
                        f"group {group} consumes in order, so a broker turns its retries into dead letters: stop its consumers, or "
                        f"{TO_ORIGIN}"
                    )
        return None

    async def reset_offset(self, group: str, topic: str, *, to_ms: float, force: bool = True) -> dict[MessageQueue, int]:
        """Move the group to a time in every queue: ms since the epoch, -1 for the end, 0 for the beginning. Returns the new offsets.

        The broker notifies online consumers. The offsets of an offline group are stored directly. Without `force`, offsets only move back.
        Raises `ConnectionLost`, and moves nothing, while a master of the topic is down.
        """
        ms = whole_ms("to_ms", to_ms)
        route = _ordinary(await self._route_to_change(topic))
        masters = list((await self._every_master(route=route)).values())
        return await OffsetReset(self._instance, group, route, ms, force).run(masters)

    async def clone_offsets(self, source_group: str, target_group: str, topic: str) -> dict[MessageQueue, int]:
        """Move the target group to the offsets that the source has in the topic, and return them. Its consumers may be online.

        A queue in which the source has no offset stays. Raises `ConfigError` if it has none at all, `RemoteRefused` if the target does not
        exist, and `ConnectionLost` while a master of the topic is down.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         await producer.send("orders", b"o-17")
        ...         for group in ("billing", "billing-v2"):
        ...             await mq.admin.create_group(group)
        ...         await mq.admin.reset_offset("billing", "orders", to_ms=-1)
        ...         print(*(await mq.admin.clone_offsets("billing", "billing-v2", "orders")).values())
        >>> trio.run(main)
        1
        """
        route = _ordinary(await self._route_to_change(topic))
        await self._every_master(route=route)
        stored = BrokerOffsets(self._instance, source_group)
        offsets = {}
        for stats in await self.topic_stats(topic):
            if stats.queue in route.subscribe and (offset := await stored.read(stats.queue)) is not None:
                offsets[stats.queue] = min(max(offset, stats.min_offset), stats.max_offset)
        if not offsets:
            raise ConfigError(f"group {source_group} has no offsets in topic {topic}: check both names")
        await OffsetReset(self._instance, target_group, route, -1, True).move(offsets)
        return offsets

    # --- rate limits and pauses

    async def limit_group(self, group: str, rate: int | None, *, cluster: str | None = None) -> list[str]:
        """Give the group at most `rate` messages a second at each broker group, and return their names. None removes the limit.

        Like the next methods, it raises `ConfigError` for an unknown name, and if a broker has no limits, as Apache's. It raises
        `ConnectionLost` or `RequestTimeout` if a broker group has no master that answers. The other broker groups have the change then.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         await mq.admin.create_topic("orders")
        ...         await mq.admin.create_group("billing")
        ...         print(await mq.admin.limit_topic("orders", 5000), await mq.admin.limit_group("billing", 100))
        ...         await mq.admin.pause_group("billing", seconds=600)
        ...         await mq.admin.resume_group("billing")
        ...         print((await mq.admin.group("billing"))["attributes"])
        >>> trio.run(main)
        ['broker-a'] ['broker-a']
        {'trmq.consume.rate': '100'}
        """
        return await self._set_of_group(group, CONSUME_RATE, limits.checked_rate(rate), cluster)

    async def pause_group(self, group: str, *, seconds: float | None = None, cluster: str | None = None) -> None:
        """Give the group no messages for `seconds`, or until `resume_group`. The end is a time of this machine's clock."""
        await self._set_of_group(group, PAUSED_UNTIL, limits.pause_end_ms(self._instance.host.wall_ms(), seconds), cluster)

    async def resume_group(self, group: str, *, cluster: str | None = None) -> None:
        """End the group's pause. Its rate limit stays."""
        await self._set_of_group(group, PAUSED_UNTIL, None, cluster)

    async def _set_of_group(self, group: str, name: str, value: int | None, cluster: str | None) -> list[str]:
        """Set an attribute of a consumer group at each broker group, and return their names. None removes the attribute."""
        return await limits.set_of_group(self._instance, await self._all_groups(cluster), group, name, value)

    async def limit_topic(self, topic: str, rate: int | None, *, cluster: str | None = None) -> list[str]:
        """Let producers send `rate` messages a second to the topic at each of its broker groups, and return their names. None removes
        the limit."""
        limits.checked_rate(rate)
        try:
            groups = await self._groups.concerned(cluster, await self.route(topic))
        except RouteNotFound:
            groups = await self._groups.concerned(cluster, no_route(topic))
            if not groups:
                raise ConfigError(f"topic {topic} does not exist: check its name, or create it first") from None
        if not groups:
            raise ConfigError(f"no broker of cluster {cluster!r} has topic {topic}: check both names")
        return await limits.limit_topic(self._instance, groups, topic, rate)

    # --- messages

    async def message_by_id(self, offset_message_id: str, *, listed_only: bool = False) -> Received:
        """Fetch a message, also if its broker has another address by now. Raises `MessageIllegal` for a bad id, `RemoteRefused` if it is
        deleted. `listed_only`: ask only the brokers of the cluster, and never another address that the id names.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         sent = await producer.send("orders", b"paid", keys=["o-17"])
        ...         (by_key,) = await mq.admin.messages_by_key("orders", "o-17")
        ...         (copy,) = await mq.admin.message_by_unique_key("orders", sent.message_id)
        ...         print((await mq.admin.message_by_id(sent.offset_message_id)).body, by_key.body, copy.body)
        ...         print((await mq.admin.message_at(sent.queue, sent.offset)).body)
        >>> trio.run(main)
        b'paid' b'paid' b'paid'
        b'paid'
        """
        (ip, port), phy_offset = decode_message_id(offset_message_id)
        brokers = await self.cluster()
        if (found := await self._search(offset_message_id, brokers)) is not None:
            return found
        name = next((info.broker_name for info in brokers if info.address == f"{ip}:{port}"), "")
        if listed_only and not name:
            raise MessageIllegal(f"no broker of this cluster has a message with the id {offset_message_id}")
        return await self._message_at(f"{ip}:{port}", name or f"{ip}:{port}", phy_offset)

    async def message_at(self, queue: MessageQueue, offset: int) -> Received:
        """The message at an offset of a queue. Raises `RouteNotFound`, `ConfigError` if the topic has no such queue, and `MessageIllegal`
        if the message has expired or is not there yet."""
        return await message_at(self._instance, queue, offset, await self.topic_stats(queue.topic))

    async def _search(self, offset_message_id: str, brokers: Collection[BrokerInfo]) -> Received | None:
        """Find the message with exactly this id, or return None. The broker at the id's address is asked first, and then all others."""
        (ip, port), phy_offset = stored = decode_message_id(offset_message_id)
        names = {info.address: info.broker_name for info in brokers}
        found = list[Received]()

        async def ask(address: str) -> None:
            message = await self._message_at(address, names[address], phy_offset)
            # Another broker may have a different message at the same log offset.
            if decode_message_id(message.offset_message_id) == stored:
                found.append(message)
                search.cancel()

        with trio.CancelScope() as search:
            await ask_each(names.keys() & {f"{ip}:{port}"}, ask)
            if not found:
                await ask_each([address for address in names if address != f"{ip}:{port}"], ask)
        return found[0] if found else None

    async def _message_at(self, address: str, broker_name: str, phy_offset: int) -> Received:
        """Read the message at a log offset of one broker. Raises `MessageIllegal` if the answer has none."""
        answer = await self._instance.ask(address, RequestCode.VIEW_MESSAGE_BY_ID, {"offset": str(phy_offset)}, timeout=QUERY_TIMEOUT)
        found = decode_received(answer.body, broker_name, Received)
        if not found:
            raise MessageIllegal(f"the broker at {address} has no message at log offset {phy_offset}")
        return found[0]

    async def resume_transaction(self, offset_message_id: str) -> None:
        """Let the broker ask again about a transaction that had too many checks. The id names its message in TRANS_CHECK_MAX_TIME_TOPIC.

        Raises `RemoteRefused` for any other message, and if the broker's key index shows that the transaction has committed since.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         try:
        ...             await mq.admin.resume_transaction((await producer.send("orders", b"paid")).offset_message_id)
        ...         except trmq.RemoteRefused as error:
        ...             print(error.code)
        >>> trio.run(main)
        1
        """
        (ip, port), _ = decode_message_id(offset_message_id)
        brokers = await self.cluster()
        stored_at = f"{ip}:{port}"
        group = {info.broker_name for info in brokers if info.address == stored_at}
        found = None
        # A user may lack the right to look the message up. A broker that does not answer ends the call.
        with suppress(RemoteRefused, MessageIllegal):
            found = await self.message_by_id(offset_message_id)
        if found is not None:
            # Apache's broker would make a transaction of any message, and so could deliver it again.
            if found.queue.topic != CHECK_MAX_TOPIC:
                text = f"the message {offset_message_id} is in topic {found.queue.topic}: give the id of a message in {CHECK_MAX_TOPIC}"
                raise RemoteRefused(ResponseCode.SYSTEM_ERROR, text)
            group = {found.queue.broker_name}
        master = next((info.address for info in brokers if info.broker_name in group and not info.broker_id), (ip, port))
        await self._instance.ask(master, RequestCode.RESUME_CHECK_HALF_MESSAGE, {"topic": CHECK_MAX_TOPIC, "msgId": offset_message_id})

    def dead_letters_of(
        self,
        group: str,
        *,
        ids: Collection[str] = (),
        topic: str | None = None,
        since_ms: int = 0,
        until_ms: int = (1 << 63) - 1,
        offsets: Mapping[MessageQueue, range] | None = None,
    ) -> DeadLetters:
        """The group's dead letters, to iterate over and to resend. Reading them changes nothing.

        `ids`: only those with such a `message_id` or `offset_message_id`. `topic`: only those that came from this topic. `since_ms` and
        `until_ms`: only those that became dead letters in this time, both inclusive. `offsets`: read only these parts of these queues.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         print([letter.body async for letter in mq.admin.dead_letters_of("billing", topic="orders")])
        >>> trio.run(main)
        []
        """
        _require(check_group(group))
        selection = Selection(frozenset([ids] if isinstance(ids, str) else ids), topic, since_ms, until_ms, offsets)
        return DeadLetters(self._instance, self, group, selection)

    async def _way_for_pops(self, group: str, letter: DeadLetter, origin: str) -> bool:
        """Whether the group only pops, so that a resent dead letter must go to its retry topic for pops. See `needs_way_for_pops`."""
        return await needs_way_for_pops(self._groups, await self.route(origin), group, await self.group(group) or {}, letter)

    async def messages_by_key(
        self, topic: str, key: str, *, max_count: int = 64, begin_ms: int = 0, end_ms: int = (1 << 63) - 1, waiting: bool = False
    ) -> list[Received]:
        """The messages that have this key, oldest first. The store times `begin_ms` and `end_ms` are inclusive.

        `waiting`: trmq's brokers add the pending timers and, for a Super user, the open transactions. Their `queue` is a system topic's.
        Raises `ConnectionLost` if no message was found while a master of the topic is down.
        """
        return await KeyQuery(key, max_count, begin_ms, end_ms, waiting=waiting).run(self._groups, await self.route(topic))

    async def message_by_unique_key(self, topic: str, unique_key: str, *, delayed: bool = True, waiting: bool = False) -> list[Received]:
        """The stored copies of a message, oldest first. A retry can store several copies; [] means that no try arrived.

        `delayed`: also find a message that is not due yet. With access control, that needs Get on the topic.
        `waiting`: as for `messages_by_key`.
        The key of a batch finds its first message; a batch is stored whole or not at all.
        Raises `ConnectionLost` if no copy was found while a master of the topic is down.
        """
        key = unique_key.partition(",")[0]
        return await KeyQuery(key, unique=True, delayed=delayed, waiting=waiting).run(self._groups, await self.route(topic))

    async def message_trace(self, key: str, *, trace_topic: str = TRACE_TOPIC) -> list[TraceRecord]:
        """What clients with a message trace have reported about the messages with this id or key, oldest first.

        Raises `RouteNotFound` if the trace topic does not exist.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         await mq.admin.create_topic("traces")
        ...         async with trmq.connect(namesrv, message_trace="traces") as shop, shop.producer(group="shop") as producer:
        ...             await producer.send("orders", b"paid", keys=["o-17"])
        ...         found = await mq.admin.message_trace("o-17", trace_topic="traces")
        ...         print([(record.kind, record.group, record.success) for record in found])
        >>> trio.run(main)
        [('Pub', 'shop', True)]
        """
        await self._instance.refresh(trace_topic)
        messages = await KeyQuery(key, TRACES_MAX).run(self._groups, await self._instance.route(trace_topic))
        records = [record for message in messages for record in decode_trace(message.body)]
        found = [record for record in records if key in (*record.message_id.split(","), *record.details.get("keys", "").split())]
        return sorted(found, key=lambda record: (record.time_ms, list(FIELDS).index(record.kind)))


def _require(problem: str | None) -> None:
    if problem is not None:
        raise ConfigError(problem)


def _some(groups: Mapping[str, GroupAddresses], cluster: str | None) -> dict[str, GroupAddresses]:
    """Return the broker groups, or raise `ConfigError` if there is none."""
    if not groups:
        raise ConfigError(f"no broker is registered{f' in cluster {cluster!r}' if cluster else ''}")
    return dict(groups)


def _includes(known: Any, wanted: Any) -> bool:
    """Whether a stored value is the wanted one. A stored table may have further keys."""
    if isinstance(wanted, Mapping):
        table = known if isinstance(known, Mapping) else {}
        return all(_includes(table.get(name), value) for name, value in wanted.items())
    return bool(known == wanted)


def _check_settings(settings: Mapping[str, Any]) -> None:
    """Raise `ConfigError` for an unknown setting of a group. A broker would silently drop it."""
    folded = {name.lower(): name for name in (*SETTINGS, "retry_delays", "cluster")}
    for name in settings:
        if name not in SETTINGS:
            near = get_close_matches(name.lower(), folded, 1)
            remedy = f"did you mean {folded[near[0]]}?" if near else f"the settings are {', '.join(SETTINGS)}"
            raise ConfigError(f"{name} is not a setting of a group; {remedy}")


def _need_of_topic(attributes: Mapping[str, str]) -> Need | None:
    """What a broker needs for the newest of these settings. None if every broker has them."""
    if (need := NEWER_TYPES.get(attributes.get("message.type", ""))) is not None:
        return need
    return Need.SETTINGS if attributes.keys() - {"message.type"} else None


def _need_of_group(settings: Mapping[str, Any], retry_delays: Sequence[float] | None) -> Need | None:
    """The same for the settings of a group."""
    if attributes := settings.get("attributes"):
        return Need.LITE_SETTINGS if f"+{BIND_TOPIC}" in attributes else Need.PRIORITY_SETTINGS
    return Need.SETTINGS if retry_delays else None


def _ordinary(route: TopicRoute) -> TopicRoute:
    """Return the route, or raise `ConfigError` if it is that of a static topic."""
    if route.leaders:
        raise ConfigError(
            f"{route.topic} is a static topic, and brokers reset only physical queues: call seek() in the group's consumers instead"
        )
    return route


def _progress(queue: MessageQueue, stats: Mapping[str, Any]) -> QueueProgress:
    pulled = int(stats.get("pullOffset") or 0)
    last_ms = int(stats.get("lastTimestamp") or 0)
    return QueueProgress(queue, int(stats["brokerOffset"]), int(stats["consumerOffset"]), pulled, last_ms)
