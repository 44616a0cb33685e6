"""`BrokerGroup`: the settings and topics of a broker group as its master had them a moment ago, and the requests to it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

import attrs
import msgspec

from trmq.client.admin import Admin
from trmq.client.admin.tables import TABLE_S, BrokerTables, is_users_topic
from trmq.client.core.broker_groups import GroupAddresses
from trmq.client.core.parallel import ask_together
from trmq.client.core.routes import MASTER
from trmq.client.fetch.pull_source import plain_pull
from trmq.common.record import decode_records
from trmq.errors import ConnectionLost, RemoteRefused
from trmq.message import PAUSED, PREPARED, READ, SENDS_STATE, WRITE, MessageQueue, StoredMessage
from trmq.wire import fastjson
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command

PERMISSION, ANNOUNCE = "brokerPermission", "announceWritable"
PAGE = 32
Spans = dict[tuple[str, int], range]
"""(topic, queue id) -> the offsets that the queue has."""


@attrs.define
class BrokerGroup:
    admin: Admin
    name: str
    members: GroupAddresses
    config: Mapping[str, str]
    tables: BrokerTables
    topics: dict[str, TopicConfig]
    static_topics: frozenset[str]
    is_settled: bool = False
    """Whether all that the master had stored when it was read is known to be safe. After a failure, read the group again."""

    @classmethod
    async def read(cls, admin: Admin, name: str, members: GroupAddresses) -> BrokerGroup:
        config, tables = await admin.broker_config(members[MASTER]), BrokerTables(admin._instance, members[MASTER])
        if config.get("brokerRole") == "SLAVE" or config.get("brokerName", name) != name:  # the name servers are a moment behind
            raise ConnectionLost(f"the broker at {members[MASTER]} is not the master of {name} any more", definite=True)
        table = await tables.topics()
        return cls(admin, name, members, config, tables, table.topic_config_table, frozenset(table.topic_queue_mapping_detail_map))

    @property
    def cluster(self) -> str:
        return self.config.get("brokerClusterName", "")

    @property
    def users_topics(self) -> dict[str, TopicConfig]:
        return {name: config for name, config in self.topics.items() if is_users_topic(name, self.name, self.cluster)}

    async def ask(self, code: int, fields: Mapping[str, str] | None = None, body: bytes = b"") -> Command:
        return await self.admin._instance.ask(self.members[MASTER], code, fields, body, timeout=TABLE_S)

    @contextmanager
    def naming(self, what: str) -> Iterator[None]:
        """A broker's refusal does not always say what it is about."""
        try:
            yield
        except RemoteRefused as error:
            cause = error.remark or "its slaves or its disk do not have it yet"
            raise RemoteRefused(error.code, f"{self.name} refuses {what}: {cause}") from None

    # --- routes

    @property
    def separates_routes(self) -> bool:
        """Whether its routes can differ from what it accepts. That is so for trmq's brokers, but not for Apache's."""
        return ANNOUNCE in self.config

    @property
    def is_earlier_trmq(self) -> bool:
        """Such a broker can leave the routes only by refusing all sends. The key is one that every release has, and Apache lacks."""
        return "holdMsMax" in self.config and not self.separates_routes

    @property
    def is_open(self) -> bool:
        """Whether the routes send producers to it."""
        return bool(_permission(self.config) & WRITE) and self.config.get(ANNOUNCE) != "false"

    def takes(self, topic: str) -> bool:
        """Whether the topic's own settings put it into the producers' routes."""
        config = self.topics.get(topic)
        return config is not None and config.write_queue_nums > 0 and (bool(config.perm & WRITE) or self.pauses(topic))

    def pauses(self, topic: str) -> bool:
        return self.topics[topic].attributes.get(SENDS_STATE) == PAUSED

    async def prepared(self, topics: Collection[str]) -> set[str]:
        """Those of `topics` that `add` has made read-only in this group, and not opened yet."""
        closed = [topic for topic in topics if topic in self.topics and self.topics[topic].write_queue_nums and not self.takes(topic)]
        if self.separates_routes:
            return {topic for topic in closed if self.topics[topic].attributes.get(SENDS_STATE) == PREPARED}
        # Apache's broker refuses the attribute. A topic that an operator has made read-only usually has messages.
        return set(closed) - {topic for (topic, _), span in (await self.spans(closed)).items() if span.stop}

    def closed(self, config: TopicConfig, state: str) -> TopicConfig:
        """The topic without WRITE. `state` says why."""
        marked = config.attributes | ({SENDS_STATE: state} if self.separates_routes else {})
        return msgspec.structs.replace(config, perm=config.perm & ~WRITE, attributes=marked)

    async def withdraw_routes(self) -> None:
        """Clients with an old route can still send. Apache's broker accepts them although brokerPermission lacks write."""
        if not self.separates_routes:
            await self._set_permission(writable=False)
        elif self.config[ANNOUNCE] != "false":
            await self.admin.update_broker_config(self.members[MASTER], {ANNOUNCE: "false"})

    async def refuse_sends(self) -> bool:
        """Returns whether that is a change."""
        await self._set_permission(writable=False)
        return bool(_permission(self.config) & WRITE)

    async def open(self) -> None:
        await self._set_permission(writable=True)
        if self.config.get(ANNOUNCE) == "false":
            await self.admin.update_broker_config(self.members[MASTER], {ANNOUNCE: "true"})

    async def _set_permission(self, *, writable: bool) -> None:
        """trmq's slaves copy a setting. Each of Apache's brokers has its own, and a failover would bring the old one back."""
        for member, address in [(MASTER, self.members[MASTER])] if self.separates_routes else sorted(self.members.items()):
            before = _permission(self.config if member == MASTER else await self.admin.broker_config(address))
            if (wanted := before | WRITE if writable else before & ~WRITE) != before:
                await self.admin.update_broker_config(address, {PERMISSION: str(wanted)})

    # --- topics and queues

    async def write_topic(self, config: TopicConfig, *, without: Collection[str] = ()) -> None:
        with self.naming(f"the topic {config.topic_name}"):
            await self.tables.write_topic(config, self.topics.get(config.topic_name), without=without)
        self.topics[config.topic_name] = config

    async def permit(self, topic: str, bits: int) -> None:
        """Add READ or WRITE to a topic. WRITE also ends a pause."""
        config = self.topics[topic]
        ended = [SENDS_STATE] if bits & WRITE and SENDS_STATE in config.attributes else []
        if ended or config.perm & bits != bits:
            kept = {name: value for name, value in config.attributes.items() if name not in ended}
            await self.write_topic(msgspec.structs.replace(config, perm=config.perm | bits, attributes=kept), without=ended)

    async def spans(self, topics: Collection[str]) -> Spans:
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
        """Also of a system queue that the table of topics lacks."""
        place = {"topic": topic, "queueId": str(queue_id)}
        first, end = [int((await self.ask(code, place)).ext["offset"]) for code in (RequestCode.GET_MIN_OFFSET, RequestCode.GET_MAX_OFFSET)]
        return range(max(0, first), max(0, end))

    async def records(self, topic: str, queue_id: int, offset: int, count: int = PAGE) -> tuple[list[StoredMessage], int]:
        """Some records from `offset` on, as they are stored, and the offset behind them. Expired ones are skipped."""
        if not self.topics[topic].perm & READ:  # Apache 4 makes its dead-letter topics write-only
            await self.permit(topic, READ)
        try:
            answer = await self.ask(RequestCode.PULL_MESSAGE, plain_pull(MessageQueue(topic, self.name, queue_id), offset, count))
        except RemoteRefused as error:
            if error.code not in (ResponseCode.PULL_OFFSET_MOVED, ResponseCode.PULL_RETRY_IMMEDIATELY):
                raise
            if (first := (await self.span(topic, queue_id)).start) <= offset:
                raise
            return [], first
        return list(decode_records(answer.body)), int(answer.ext["nextBeginOffset"])


def _permission(config: Mapping[str, str]) -> int:
    return int(config.get(PERMISSION, READ | WRITE))
