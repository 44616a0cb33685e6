"""An application and its operator. They give each file of a store some content, and later read all of it through requests."""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import product
from typing import Any

import trio

from simulated.broker import secured
from simulated.broker.harness import Client, send_header
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, TrmqError
from trmq.message import StoredMessage, encode_properties
from trmq.remoting import RemotingClient
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.mapping import QueueMapping
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.admin import CreateTopic, DeleteTopic, GetSubscriptionGroupConfig, GetTopicConfig
from trmq.wire.headers.pull import GetMaxOffset, QueryConsumerOffset, QueryMessage, UpdateConsumerOffset
from trmq.wire.retention import PurgeTopic
from trmq_lab.group_clients.content import content_sent, content_served
from trmq_lab.taps.network_tap import PORT
from trmq_lab.testbed.servers import Servers
from trmq_specs.damage import MENDS_S, ApplicationLooked

OK = ResponseCode.SUCCESS
ORDERS = 205
"""They fill three queue files. Only a file with 100 units has a checksum file."""
TOPICS = ("orders", "purged", "reborn", "delayed")
"""The first message in "purged" is hidden. "reborn" was deleted with a message, and created again."""
KEYS = ("first", "middle", "last")
"""Each is the key of some orders in one third of the log."""
COMMITTED = 12
USERS = ("shop", "fired")
"""The second is deleted."""
ENTRIES: dict[str, tuple[Code, Any]] = {
    **{f"topic {name}": (Code.GET_TOPIC_CONFIG, GetTopicConfig(name)) for name in (*TOPICS, "static", "deleted", "late")},
    "group": (Code.GET_SUBSCRIPTIONGROUP_CONFIG, GetSubscriptionGroupConfig("g")),
    "modes": (Code.GET_ALL_MESSAGE_REQUEST_MODE, None),
    "users": (Code.AUTH_LIST_USER, {}),
    "rights": (Code.AUTH_LIST_ACL, {}),
}


class Application:
    """`messages` has the ids that a consumer must get from each topic, and that a query must find for each key."""

    def __init__(self, servers: Servers, messages: dict[str, list[str]] | None = None) -> None:
        self.servers = servers
        self.messages = {name: list((messages or {}).get(name, ())) for name in (*TOPICS, *KEYS)}
        self.committed = COMMITTED
        host = servers.world.host("client", "10.0.9.1")
        self._remoting = {name: RemotingClient(host, servers.nursery, credentials=secured.user(name)) for name in ("root", *USERS)}

    async def client(self, node: str = "", user: str = "root") -> Client:
        """A connection to this broker, or to the master."""
        return Client(await self._remoting[user].connection((self.servers.ips[node or self.servers.masters()[0]], PORT)), [], "client")

    async def done(self, code: Code, fields: Any = None, body: bytes = b"") -> None:
        answer = await (await self.client()).ask(code, fields, body)
        assert answer.code == OK, answer.remark

    # --- writing

    async def send(self, topic: str, id: str, key: str = "", *, is_kept: bool = True, **properties: str) -> None:
        text = encode_properties({"UNIQ_KEY": id, "TAGS": "tag", "amount": "EUR-100"} | ({"KEYS": key} if key else {}) | properties)
        header, body = send_header(topic, text.decode()), f"{id} of the shop. ".encode()
        if not properties:  # the broker changes those of a message that it holds back
            self.servers.events.append(content_sent(id, header, body))
        await self.done(Code.SEND_MESSAGE_V2, header, body)
        for name in filter(None, (topic, key)) if is_kept else ():
            self.messages[name].append(id)

    async def order(self, key: str = KEYS[-1]) -> None:
        await self.send("orders", f"order-{len(self.messages['orders'])}", key)

    async def create_topic(self, name: str, queues: int = 1) -> None:
        await self.done(Code.UPDATE_AND_CREATE_TOPIC, CreateTopic(name, "TBW102", queues, queues, 6, "SINGLE_TAG", False))

    async def commit(self, offset: int) -> None:
        await self.done(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "orders", 0, offset))
        self.committed = offset

    async def set_up(self) -> None:
        """Each table changes twice, so that its `.bak` has a state that must not return."""
        admin = await self.client()
        for name in (*TOPICS, "deleted"):
            await self.create_topic(name)
        for number in range(ORDERS):
            await self.order("" if number % 20 else KEYS[number * len(KEYS) // ORDERS])
        await self.done(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(SubscriptionGroupConfig("g", retry_max_times=5)))
        await self.done(Code.SET_MESSAGE_REQUEST_MODE, None, b'{"topic":"reborn","consumerGroup":"g","mode":"PULL"}')
        await self.done(Code.UPDATE_BROKER_CONFIG, None, b"fileReservedTime=100")
        for name in USERS:
            assert (await secured.create(admin, name)).code == OK
            assert (await secured.grant(admin, name, "Topic:orders", "Pub Sub")).code == OK
        for name in ("purged", "reborn", "deleted"):
            await self.send(name, f"old-{name}", is_kept=False)
        await self.send("delayed", "delayed-1", DELAY="1")
        await self.send("delayed", "timer", is_kept=False, TIMER_DELAY_SEC="80000")
        await self.done(Code.DELETE_TOPIC_IN_BROKER, DeleteTopic("reborn"))
        await self.commit(COMMITTED - 2)
        await trio.sleep(12)
        await self._change_all()

    async def _change_all(self) -> None:
        await self.done(Code.TRMQ_PURGE_TOPIC, PurgeTopic("purged"))
        await self.done(Code.DELETE_TOPIC_IN_BROKER, DeleteTopic("deleted"))
        await self.create_topic("reborn", 2)
        for name in ("purged", "reborn"):
            await self.send(name, f"new-{name}")
        await self.send("delayed", "delayed-2", DELAY="1")
        await self.done(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(SubscriptionGroupConfig("g", retry_max_times=3)))
        await self.done(Code.SET_MESSAGE_REQUEST_MODE, None, b'{"topic":"reborn","consumerGroup":"g","mode":"POP"}')
        await self.done(Code.UPDATE_BROKER_CONFIG, None, b"fileReservedTime=720")
        await self.done(Code.AUTH_DELETE_USER, {"username": "fired"})
        shape = {"readQueueNums": "1", "writeQueueNums": "1", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false"}
        mapping = encode_body(QueueMapping("static", self.servers.name, total_queues=2, epoch=1, hosted_queues={}))
        await self.done(Code.UPDATE_AND_CREATE_STATIC_TOPIC, {"topic": "static", "defaultTopic": "TBW102"} | shape, mapping)
        for group, topic in product(("g", "TOOLS_CONSUMER", "SELF_TEST_C_GROUP"), TOPICS[1:]):  # a tiny table is always written whole
            await self.done(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset(group, topic, 0, 1))
        await self.commit(COMMITTED)
        await trio.sleep(12)

    # --- reading

    async def meant(self) -> ApplicationLooked:
        """What the application has set up. The entries are as the master shows them now."""
        messages = tuple((name, tuple(ids)) for name, ids in self.messages.items())
        return ApplicationLooked("", messages, (("g", self.committed),), await self._entries(self.servers.masters()[0]))

    async def look(self, node: str) -> ApplicationLooked:
        """Read all that this broker serves."""
        messages = [(topic, await self._pull_all(node, topic)) for topic in TOPICS]
        messages += [(key, await self._query(node, key)) for key in KEYS]
        answer = await self._ask(node, Code.QUERY_CONSUMER_OFFSET, QueryConsumerOffset("g", "orders", 0, False))
        offsets = (("g", int(answer.ext["offset"])),) if answer.code == OK else ()
        return ApplicationLooked(node, tuple(messages), offsets, await self._entries(node))

    async def _ask(self, node: str, code: Code, fields: Any, user: str = "root") -> Command:
        return await self._insist(node, lambda client: client.ask(code, fields), user)

    async def _insist(self, node: str, ask: Any, user: str = "root") -> Command:
        """Repeat a request after an error, as a client does. A broker may be changing its role, or waiting for a repair."""
        deadline = trio.current_time() + MENDS_S
        while True:
            try:
                answer = await ask(await self.client(node, user))
                if answer.code not in RETRIED or trio.current_time() > deadline:
                    return answer
            except TrmqError:
                if trio.current_time() > deadline:
                    raise
            await trio.sleep(0.25)

    def _served(self, node: str, body: bytes) -> list[StoredMessage]:
        """Like Java's client, it compares no CRC, and drops the rest of an answer that it cannot decode."""
        found, at = [], 0
        with suppress(CorruptRecord):
            while at < len(body):
                found.append(decode_record(body, at, check_crc=False))
                at += found[-1].size
        self.servers.events += [content_served(_id_of(one), node, one) for one in found]
        return found

    async def _pull_all(self, node: str, topic: str) -> tuple[str, ...]:
        ids, offset = [], 0
        while True:
            answer = await self._insist(node, lambda client, at=offset: client.pull(topic, at, consumer_group="reader", subscription="tag"))
            ids += map(_id_of, self._served(node, answer.body) if answer.code == OK else ())
            following = max(int(answer.ext.get(name, 0)) for name in ("nextBeginOffset", "minOffset"))  # a slave moves no consumer
            if following <= offset:
                return tuple(ids)
            offset = following

    async def _query(self, node: str, key: str) -> tuple[str, ...]:
        answer = await self._ask(node, Code.QUERY_MESSAGE, QueryMessage("orders", key, 32, 0, 1 << 62))
        found = self._served(node, answer.body) if answer.code == OK else []
        return tuple(map(_id_of, sorted(found, key=lambda one: one.queue_offset)))

    async def _entries(self, node: str) -> tuple[tuple[str, str], ...]:
        found = {}
        for name, request in ENTRIES.items():
            answer = await self._ask(node, *request)
            found[name] = f"{answer.code} {bytes(answer.body).decode()}"
        for user in USERS:
            found[f"the answer to {user}"] = str((await self._ask(node, Code.GET_MAX_OFFSET, GetMaxOffset("orders", 0), user)).code)
        config = bytes((await self._ask(node, Code.GET_BROKER_CONFIG, None)).body).decode()
        found["setting"] = " ".join(re.findall(r"(?m)^fileReservedTime=.*", config))
        return tuple(found.items())


RETRIED = (ResponseCode.SYSTEM_ERROR, ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SLAVE_NOT_AVAILABLE)


def _id_of(message: StoredMessage) -> str:
    return message.properties.get("UNIQ_KEY", "")
