"""`Admin`: queries and changes topics, groups, brokers, messages and offsets.

Each method finds the brokers through the name servers, asks them, and returns plain values. A broker's refusal raises `RemoteRefused` with
its code and remark. The calls about messages are here. The others are in the base classes: `GroupAdmin`, `TopicAdmin`, `ClusterAdmin`.

While a master is down, its slave answers and a warning is logged (`BrokerGroups`). If no broker of a group answers, the call raises
`ConnectionLost`. Reset and delete need every master, because a returning master would undo a part of the change.
Source: `DefaultMQAdminExtImpl`, `MQClientAPIImpl`; ref:protocol#11.1, #11.6.
"""

from __future__ import annotations

from collections.abc import Collection

import trio

from trmq.client.core.parallel import ask_each
from trmq.client.values.messages import Received, decode_received
from trmq.errors import MessageIllegal
from trmq.message import CHECK_MAX_TOPIC, DEAD_LETTER_ID, TRACE_TOPIC, decode_message_id
from trmq.wire.codes import RequestCode
from trmq.wire.names import check_group
from trmq.wire.trace import FIELDS, TraceRecord, decode_trace

from .admin_cluster import BrokerInfo, require
from .admin_groups import GroupAdmin, QueueProgress
from .admin_topics import QueueStats
from .dead_letters import DeadLetters, Selection
from .key_query import QUERY_TIMEOUT, KeyQuery

__all__ = ["Admin", "BrokerInfo", "QueueProgress", "QueueStats"]

TRACES_MAX = 64
"""The most messages that a broker returns for one key."""


class Admin(GroupAdmin):
    """`client.admin`."""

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
        >>> trio.run(main)
        b'paid' b'paid' b'paid'
        """
        (ip, port), phy_offset = decode_message_id(offset_message_id)
        brokers = await self.cluster()
        if (found := await self._search(offset_message_id, brokers)) is not None:
            return found
        name = next((info.broker_name for info in brokers if info.address == f"{ip}:{port}"), "")
        if listed_only and not name:
            raise MessageIllegal(f"no broker of this cluster has a message with the id {offset_message_id}")
        return await self._message_at(f"{ip}:{port}", name or f"{ip}:{port}", phy_offset)

    async def _search(self, offset_message_id: str, brokers: Collection[BrokerInfo]) -> Received | None:
        """The message with exactly this id. The broker at the id's address is asked first, and then all others."""
        (ip, port), phy_offset = stored = decode_message_id(offset_message_id)
        names, found = {info.address: info.broker_name for info in brokers}, list[Received]()

        async def ask(address: str) -> None:
            message = await self._message_at(address, names[address], phy_offset)
            if decode_message_id(message.offset_message_id) == stored:
                found.append(message)
                search.cancel()

        with trio.CancelScope() as search:
            await ask_each(names.keys() & {f"{ip}:{port}"}, ask)
            await ask_each([address for address in names if address != f"{ip}:{port}" and not found], ask)
        return found[0] if found else None

    async def _message_at(self, address: str, broker_name: str, phy_offset: int) -> Received:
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
        brokers, stored_at = await self.cluster(), f"{ip}:{port}"
        group = {info.broker_name for info in brokers if info.address == stored_at}
        if (found := await self._search(offset_message_id, brokers)) is not None:
            group = {found.queue.broker_name}
        master = next((info.address for info in brokers if info.broker_name in group and not info.broker_id), (ip, port))
        await self._instance.ask(master, RequestCode.RESUME_CHECK_HALF_MESSAGE, {"topic": CHECK_MAX_TOPIC, "msgId": offset_message_id})

    def dead_letters_of(
        self, group: str, *, ids: Collection[str] = (), topic: str | None = None, since_ms: int = 0, until_ms: int = (1 << 63) - 1
    ) -> DeadLetters:
        """The group's dead letters, to iterate over and to resend. Reading them changes nothing.

        `ids`: only those with such a `message_id` or `offset_message_id`. `topic`: only those that came from this topic. `since_ms` and
        `until_ms`: only those that became dead letters in this time, both inclusive.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         print([letter.body async for letter in mq.admin.dead_letters_of("billing", topic="orders")])
        >>> trio.run(main)
        []
        """
        require(check_group(group))
        selection = Selection(frozenset([ids] if isinstance(ids, str) else ids), topic, since_ms, until_ms)
        return DeadLetters(self._instance, self, group, selection)

    async def _has_copy(self, topic: str, letter: Received) -> bool:
        """Whether a resend of this dead letter has reached the topic."""

        def is_copy(message: Received) -> bool:
            return message.properties.get(DEAD_LETTER_ID) == letter.offset_message_id

        return await KeyQuery(letter.message_id, unique=True).any_is(is_copy, self._groups, await self.route(topic))

    async def messages_by_key(
        self, topic: str, key: str, *, max_count: int = 64, begin_ms: int = 0, end_ms: int = (1 << 63) - 1
    ) -> list[Received]:
        """The messages that have this key, oldest first. The store times `begin_ms` and `end_ms` are inclusive.

        Raises `ConnectionLost` if no message was found while a master of the topic is down.
        """
        return await KeyQuery(key, max_count, begin_ms, end_ms).run(self._groups, await self.route(topic))

    async def message_by_unique_key(self, topic: str, unique_key: str) -> list[Received]:
        """The stored copies of a message, oldest first. A retry can store several copies; [] means that no try arrived.

        A delayed message is found even before it is due. The key of a batch finds its first message; a batch is stored whole or not at all.
        Raises `ConnectionLost` if no copy was found while a master of the topic is down.
        """
        key = unique_key.partition(",")[0]
        return await KeyQuery(key, unique=True, delayed=True).run(self._groups, await self.route(topic))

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
