"""`BrokerGroup`: one broker group as the commands in `moving` see it, such as a drain. It reads and changes the group through its master.

The group may run trmq or Apache's broker. They leave the producers' routes in different ways, and `separates_routes` tells them apart.
trmq has one setting for that (`ANNOUNCE`). At Apache's broker, each topic is *withdrawn*: it is changed so that the routes offer none of
its queues for sends, and is marked with `WITHDRAWN`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from functools import partial
from typing import Any

import attrs
import msgspec

from trmq.client.admin import Admin
from trmq.client.admin.key_query import UNCUT, KeyQuery
from trmq.client.admin.tables import FEW_TOPICS, TABLE_S, BrokerTables, Connections, TopicChange, is_users_topic
from trmq.client.core.broker_groups import GroupAddresses
from trmq.client.core.calls import PassedOver
from trmq.client.core.parallel import ask_together
from trmq.client.core.routes import MASTER
from trmq.client.fetch.pull_source import plain_pull
from trmq.client.internals import Internals
from trmq.common.message_filter import ALL_TAGS, TAG
from trmq.common.record import decode_records
from trmq.errors import ConnectionLost, RemoteRefused
from trmq.message import PAUSED, PREPARED, READ, RETRY_PREFIX, SENDS_STATE, UNIQ_KEY, WRITE, MessageQueue, StoredMessage
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable, TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.names import is_system_group
from trmq.wire.signature import AWAITS_USERS

PERMISSION = "brokerPermission"
ANNOUNCE = "announceWritable"
"""A setting of trmq's broker. With "false" it leaves the producers' routes, but still accepts sends."""
PAGE = 32
"""The records that one read asks for by default."""
WITHDRAWN = 1 << 20
"""A bit of topicSysFlag, which Apache's broker stores and does not use: a drain has taken the topic out of the routes."""
Spans = dict[tuple[str, int], range]
"""(topic, queue id) -> the offsets that the queue has."""


@attrs.define
class BrokerGroup:
    """A snapshot of a broker group's settings and topics, and the requests to its master.

    `write_topic` and `configure` update the snapshot. Changes of `PERMISSION` and `ANNOUNCE` by the other methods do not.
    """

    admin: Admin
    name: str
    members: GroupAddresses
    config: Mapping[str, str]
    tables: BrokerTables
    topics: dict[str, TopicConfig]
    """All topics by name. A withdrawn topic appears with the settings that it had before it was withdrawn."""
    static_topics: frozenset[str]
    withdrawn: set[str] = attrs.Factory(set)
    """The topics of Apache's broker that a drain has taken out of the routes."""
    is_settled: bool = False
    """Whether all that the master had stored at the time of this snapshot is as safe as an acknowledged message (`copies._settle`).
    After a failure, read the group again."""
    awaits_users: bool = False
    """The group is new, and in no route until it has the users of the other groups. Then all its topics appear at once."""

    @classmethod
    async def read(cls, admin: Admin, name: str, members: GroupAddresses) -> BrokerGroup:
        """Take a snapshot from the group's master. Raises `ConnectionLost` if the broker at that address is no longer the master."""
        config = await admin.broker_config(members[MASTER])
        tables = Internals(admin).tables(members[MASTER])
        if config.get("brokerRole") == "SLAVE" or config.get("brokerName", name) != name:  # the name servers are a moment behind
            raise ConnectionLost(f"the broker at {members[MASTER]} is not the master of {name} any more", definite=True)
        table = await tables.topics()
        topics = {topic: _restored(one) for topic, one in table.topic_config_table.items()}
        marked = {topic: one for topic, one in table.topic_config_table.items() if one.topic_sys_flag & WITHDRAWN}
        withdrawn = {topic for topic, one in marked.items() if one == _withdrawn(one)}  # an operator may have opened one since
        group = cls(admin, name, members, config, tables, topics, frozenset(table.topic_queue_mapping_detail_map), withdrawn)
        group.awaits_users = bool(config.get("awaitUsersOf")) and AWAITS_USERS in await group.runtime_info()
        return group

    @property
    def internals(self) -> Internals:
        """The part of the admin client that only trmq's own tools use, such as raw requests."""
        return Internals(self.admin)

    @property
    def cluster(self) -> str:
        return self.config.get("brokerClusterName", "")

    @property
    def users_topics(self) -> dict[str, TopicConfig]:
        """The topics of applications: without system topics, retry topics and dead-letter topics."""
        return {name: config for name, config in self.topics.items() if is_users_topic(name, self.name, self.cluster)}

    async def ask(self, code: int, fields: Mapping[str, str] | None = None, body: bytes = b"") -> Command:
        return await self.internals.ask(self.members[MASTER], code, fields, body, timeout=TABLE_S)

    async def runtime_info(self, fields: Mapping[str, str] | None = None) -> Mapping[str, str]:
        """Ask the master for its runtime info, with the long timeout of `ask`.

        A busy broker of Apache's with a timer wheel needs longer for this than an ordinary request waits.
        """
        return decode_body((await self.ask(RequestCode.GET_BROKER_RUNTIME_INFO, fields)).body, KVTable).table

    @contextmanager
    def naming(self, what: str) -> Iterator[None]:
        """Add the group's name and `what` to a `RemoteRefused` from the block. A broker's refusal does not always say what it is about."""
        try:
            yield
        except RemoteRefused as error:
            cause = error.remark or "its slaves or its disk do not have it yet"
            raise RemoteRefused(error.code, f"{self.name} refuses {what}: {cause}") from None

    async def configure(self, values: Mapping[str, str]) -> None:
        """Change settings of the whole group.

        trmq's slaves copy a setting from their master. Each of Apache's brokers has its own settings, and a failover would bring the old
        value back. So there each broker is changed, the master last.
        """
        for address in [self.members[MASTER]] if self.separates_routes else [self.members[at] for at in sorted(self.members, reverse=True)]:
            await self.admin.update_broker_config(address, values)
        self.config = {**self.config, **values}

    async def consumers(self) -> dict[str, Connections]:
        """The connected members of each consumer group of an application. A stopped group is listed too."""
        found: dict[str, Connections] = {}

        async def ask(group: str) -> None:
            found[group] = await self.tables.connections(group)

        await ask_together([name for name in (await self.tables.groups()).subscription_group_table if not is_system_group(name)], ask)
        return dict(sorted(found.items()))

    # --- routes

    @property
    def separates_routes(self) -> bool:
        """Whether the group's routes can differ from what it accepts. True for trmq's brokers, and False for Apache's."""
        return ANNOUNCE in self.config

    @property
    def is_earlier_trmq(self) -> bool:
        """Whether the group runs a release of trmq without `ANNOUNCE`, which can leave the routes only by refusing all sends.

        Every release of trmq has the key holdMsMax, and Apache's broker lacks it.
        """
        return "holdMsMax" in self.config and not self.separates_routes

    @property
    def is_open(self) -> bool:
        """Whether the routes send producers to this group."""
        is_withdrawn = self.config.get(ANNOUNCE) == "false" or bool(self.withdrawn and not self.routed_topics)
        return self.is_writable and not is_withdrawn

    @property
    def is_writable(self) -> bool:
        return bool(_permission(self.config) & WRITE)

    @property
    def routed_topics(self) -> list[str]:
        """The applications' topics that take sends here and are not withdrawn."""
        return [topic for topic in self.users_topics if self.takes(topic) and topic not in self.withdrawn]

    @property
    def has_key_index(self) -> bool:
        return self.config.get("messageIndexEnable") != "false"

    def takes(self, topic: str) -> bool:
        """Whether the topic's own settings put it into the producers' routes."""
        config = self.topics.get(topic)
        return config is not None and config.write_queue_nums > 0 and (bool(config.perm & WRITE) or self.pauses(topic))

    def pauses(self, topic: str) -> bool:
        """Whether the topic is paused here: it is in the producers' routes, but its sends are refused."""
        return self.topics[topic].attributes.get(SENDS_STATE) == PAUSED

    async def prepared(self, topics: Collection[str]) -> set[str]:
        """Those of `topics` that `add` has made read-only in this group, and not opened yet."""
        closed = [topic for topic in topics if topic in self.topics and self.topics[topic].write_queue_nums and not self.takes(topic)]
        if self.separates_routes:
            return {topic for topic in closed if self.topics[topic].attributes.get(SENDS_STATE) == PREPARED}
        # Apache's broker refuses the attribute. A topic that an operator has made read-only usually has messages.
        return set(closed) - {topic for (topic, _), span in (await self.spans(closed)).items() if span.stop}

    def closed(self, config: TopicConfig, state: str) -> TopicConfig:
        """A copy of the topic's settings without WRITE. For trmq's broker, the copy has `state` as its `SENDS_STATE`."""
        marked = config.attributes | ({SENDS_STATE: state} if self.separates_routes else {})
        return msgspec.structs.replace(config, perm=config.perm & ~WRITE, attributes=marked)

    async def withdraw_routes(self) -> bool:
        """Take the group out of the producers' routes, and return whether it was in them. Clients with an old route can still send.

        Apache's broker leaves the routes topic by topic. With a brokerPermission that lacks write, it would refuse the messages that
        consumers fail, and Go's client would drop them.
        """
        if not self.separates_routes:
            await self.withdraw_topics(routed := self.routed_topics)
            return bool(routed)
        if self.config[ANNOUNCE] != "false":
            await self.admin.update_broker_config(self.members[MASTER], {ANNOUNCE: "false"})
        return self.is_open

    async def withdraw_topics(self, topics: Collection[str]) -> None:
        """Take topics of Apache's broker out of the producers' routes. That broker accepts sends whatever a topic's settings say."""
        for topic in sorted(set(topics) - self.withdrawn):
            self.withdrawn.add(topic)
            await self.write_topic(self.topics[topic])

    async def refuse_sends(self) -> bool:
        """Make the group read-only. Returns whether it was writable at the time of the snapshot."""
        await self._set_permission(writable=False)
        return self.is_writable

    async def accept_sends(self) -> None:
        """Make the group writable. This does not put it back into routes from which it was withdrawn."""
        await self._set_permission(writable=True)

    async def open(self) -> None:
        """Undo `withdraw_routes` and `refuse_sends`, so that producers send to this group again."""
        for topic in sorted(self.withdrawn):
            self.withdrawn.remove(topic)
            await self.write_topic(self.topics[topic])
        await self.accept_sends()
        if self.config.get(ANNOUNCE) == "false":
            await self.admin.update_broker_config(self.members[MASTER], {ANNOUNCE: "true"})

    async def _set_permission(self, *, writable: bool) -> None:
        """Set or clear WRITE in brokerPermission. It reaches the same brokers as `configure`, and each keeps its other bits."""
        for member, address in [(MASTER, self.members[MASTER])] if self.separates_routes else sorted(self.members.items()):
            before = _permission(self.config if member == MASTER else await self.admin.broker_config(address))
            if (wanted := before | WRITE if writable else before & ~WRITE) != before:
                await self.admin.update_broker_config(address, {PERMISSION: str(wanted)})

    # --- topics and queues

    async def write_topic(self, config: TopicConfig, *, without: Collection[str] = ()) -> None:
        """Create or change a topic, and remove the attributes named in `without`. A withdrawn topic stays withdrawn."""
        stored = _withdrawn(config) if config.topic_name in self.withdrawn else config
        with self.naming(f"the topic {config.topic_name}"):
            await self.tables.write_topic(stored, self.topics.get(config.topic_name), without=without)
        self.topics[config.topic_name] = config

    async def write_topics(self, configs: Sequence[TopicConfig], *, without: Collection[str] = ()) -> None:
        """Do what `write_topic` does for each of these, in any order."""
        if not self._takes_as_list(configs):
            await ask_together(configs, partial(self.write_topic, without=without))
            return
        with self.naming(f"one of {len(configs):,} topics"):
            await self.tables.write_topics([TopicChange(one, self.topics.get(one.topic_name)) for one in configs], without=without)
        self.topics |= {one.topic_name: one for one in configs}

    def _takes_as_list(self, topics: Sized) -> bool:
        """Whether these are many topics for trmq's broker. Only Apache's has withdrawn topics."""
        return self.separates_routes and len(topics) > FEW_TOPICS

    async def permit_sends(self, topics: Sequence[str]) -> None:
        """Add WRITE to each of these topics, as `permit` does."""
        if self._takes_as_list(topics):
            changed = [config for topic in topics if (config := _permitted(self.topics[topic], WRITE)) != self.topics[topic]]
            await self.write_topics(changed, without=[SENDS_STATE])
        else:
            for topic in topics:
                await self.permit(topic, WRITE)

    async def permit(self, topic: str, bits: int) -> None:
        """Add READ or WRITE to a topic. WRITE also removes its `SENDS_STATE`, so that it is neither paused nor prepared any more."""
        if (config := _permitted(self.topics[topic], bits)) != self.topics[topic]:
            await self.write_topic(config, without=[SENDS_STATE] if bits & WRITE else [])

    async def spans(self, topics: Collection[str]) -> Spans:
        """The range of offsets in each queue of these topics. Topics that the group lacks are left out."""
        found: Spans = {}

        async def one(topic: str) -> None:
            answer = await self.ask(RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic})
            for queue, stats in (fastjson.loads(answer.body).get("offsetTable") or {}).items():
                found[topic, queue.queue_id] = range(int(stats["minOffset"]), int(stats["maxOffset"]))
            config = self.topics[topic]
            for queue_id in range(config.write_queue_nums, config.read_queue_nums):  # Apache lists only the queues that take sends
                if (topic, queue_id) not in found:
                    found[topic, queue_id] = await self.span(topic, queue_id)

        await ask_together([topic for topic in topics if topic in self.topics], one)
        return found

    async def span(self, topic: str, queue_id: int) -> range:
        """The range of offsets in one queue. It may be a system queue that the table of topics lacks."""
        place = {"topic": topic, "queueId": str(queue_id)}
        first, end = [int((await self.ask(code, place)).ext["offset"]) for code in (RequestCode.GET_MIN_OFFSET, RequestCode.GET_MAX_OFFSET)]
        return range(max(0, first), max(0, end))

    async def records(self, topic: str, queue_id: int, offset: int, count: int = PAGE) -> tuple[list[StoredMessage], int]:
        """Read up to `count` records from `offset` on, as they are stored. Returns them, and the offset at which to go on.

        If the record at `offset` has expired, it returns no records and a later offset. It adds READ to a topic without it.
        """
        if topic not in self.topics:
            return await self._records_by_units(topic, queue_id, offset, count)
        if not self.topics[topic].perm & READ:  # Apache 4 makes its dead-letter topics write-only
            await self.permit(topic, READ)
        try:
            answer = await self.ask(RequestCode.PULL_MESSAGE, plain_pull(MessageQueue(topic, self.name, queue_id), offset, count))
        except RemoteRefused as error:
            if isinstance(error, PassedOver) and error.next_offset > offset:
                return [], error.next_offset
            if error.code not in (ResponseCode.PULL_OFFSET_MOVED, ResponseCode.PULL_RETRY_IMMEDIATELY):
                raise
            if (first := (await self.span(topic, queue_id)).start) <= offset:
                raise
            return [], first
        return list(decode_records(answer.body)), int(answer.ext["nextBeginOffset"])

    async def _records_by_units(self, topic: str, queue_id: int, offset: int, count: int) -> tuple[list[StoredMessage], int]:
        """Like `records`, without a pull: read the queue's units, and then fetch each record by its log offset.

        Before 5.3.1, Apache's table of topics lacks the timers' topic, so its broker serves no pull of that topic.
        """
        fields = {"topic": topic, "queueId": str(queue_id), "index": str(offset), "count": str(count)}
        body = (await self.ask(RequestCode.QUERY_CONSUME_QUEUE, fields)).body
        found = list[StoredMessage]()
        if not (units := fastjson.loads(body).get("queueData") if body else None):
            if (first := (await self.span(topic, queue_id)).start) <= offset:
                raise RemoteRefused(ResponseCode.PULL_NOT_FOUND, f"{self.name} has no offset {offset} in {topic}")
            return [], first

        async def view(phy_offset: int) -> None:
            found.extend(decode_records((await self.ask(RequestCode.VIEW_MESSAGE_BY_ID, {"topic": topic, "offset": str(phy_offset)})).body))

        await ask_together([unit["physicOffset"] for unit in units], view)
        return sorted(found, key=lambda record: record.queue_offset), offset + len(units)

    async def has_record(self, topic: str, key: str, wanted: Callable[[StoredMessage], bool]) -> bool:
        """Whether the master's key index finds a record with this UNIQ_KEY that `wanted` accepts.

        One answer has only the newest records. So the query is repeated for earlier and earlier times.
        """
        query = KeyQuery(key, UNCUT, unique=True)
        while True:
            try:
                records = list(decode_records((await self.ask(RequestCode.QUERY_MESSAGE, query.fields(topic))).body))
            except RemoteRefused as error:
                if error.code != ResponseCode.QUERY_NOT_FOUND:
                    raise
                return False
            if any(record.properties.get(UNIQ_KEY) == key and wanted(record) for record in records):
                return True
            if not (times_ms := [one.store_ms for one in records if one.store_ms <= query.end_ms]):  # Apache's index has seconds
                return False
            query = attrs.evolve(query, end_ms=min(times_ms) - 1)

    async def selects_any(self, subscription: Mapping[str, Any], queue_id: int, offsets: range) -> bool:
        """Whether a subscription may select one of these messages of its topic. False only if it surely rejects all.

        `subscription` has the form in which clients report it. The broker applies the filter, in pulls that this method sends.
        """
        expression = subscription.get("subString") or ALL_TAGS
        offset = offsets.start
        while expression != ALL_TAGS and offset < offsets.stop:
            fields = plain_pull(MessageQueue(subscription["topic"], self.name, queue_id), offset, 1)
            fields |= {"subscription": expression, "expressionType": subscription.get("expressionType") or TAG}
            answer = await self.internals.remoting.request(self.members[MASTER], RequestCode.PULL_MESSAGE, fields, timeout=TABLE_S)
            if answer.code != ResponseCode.PULL_RETRY_IMMEDIATELY or int(answer.ext["nextBeginOffset"]) <= offset:
                break
            offset = int(answer.ext["nextBeginOffset"])
        return offset < offsets.stop


async def has_withdrawn_topics(admin: Admin, address: str, config: Mapping[str, str]) -> bool:
    """Whether a drain has taken topics of Apache's broker out of the routes, while that broker still takes sends."""
    if ANNOUNCE in config or not _permission(config) & WRITE:
        return False
    table = await Internals(admin).tables(address).topics()
    # A topic is withdrawn if withdrawing it again would change nothing.
    return any(one == _withdrawn(one) for one in table.topic_config_table.values())


def _permitted(config: TopicConfig, bits: int) -> TopicConfig:
    """The topic with these further permissions. With WRITE, it has no `SENDS_STATE`."""
    kept = {name: value for name, value in config.attributes.items() if not (bits & WRITE and name == SENDS_STATE)}
    return msgspec.structs.replace(config, perm=config.perm | bits, attributes=kept)


def _withdrawn(config: TopicConfig) -> TopicConfig:
    """The settings that take a topic out of the producers' routes at Apache's broker, with the mark `WITHDRAWN`.

    A retry topic must keep its WRITE, or Apache's broker refuses failed messages. So it loses its write queues instead.
    """
    marked = msgspec.structs.replace(config, topic_sys_flag=config.topic_sys_flag | WITHDRAWN)
    if config.topic_name.startswith(RETRY_PREFIX):
        return msgspec.structs.replace(marked, write_queue_nums=0)
    return msgspec.structs.replace(marked, perm=config.perm & ~WRITE)


def _restored(config: TopicConfig) -> TopicConfig:
    """Undo `_withdrawn`. A topic without the mark is returned as it is."""
    if not config.topic_sys_flag & WITHDRAWN:
        return config
    flags = config.topic_sys_flag & ~WITHDRAWN
    queues = config.write_queue_nums or config.read_queue_nums
    return msgspec.structs.replace(config, topic_sys_flag=flags, perm=config.perm | WRITE, write_queue_nums=queues)


def _permission(config: Mapping[str, str]) -> int:
    return int(config.get(PERMISSION, READ | WRITE))
