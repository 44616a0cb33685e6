"""Sends a stored message to another broker group, once.

The copy keeps the message's id, keys, tag, body and born time. Its property TRMQ_MOVED_FROM names the original. So the key index tells
whether an interrupted drain has sent it already.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq import message as names
from trmq.client.admin.key_query import KeyQuery
from trmq.client.core.routes import MASTER, TopicRoute
from trmq.client.send.sender import Sender
from trmq.client.values.forwarding import CONTROL
from trmq.client.values.messages import Message, Received
from trmq.message import MessageQueue, StoredMessage, encode_properties
from trmq.wire.codes import RequestCode
from trmq.wire.limits import MOVED
from trmq.wire.names import INNER_PRODUCER_GROUP
from trmq.wire.recall import FIRST_OFFSET

from .broker_group import BrokerGroup

NOT_COPIED = (CONTROL | names.TIMER_PROPERTIES | {FIRST_OFFSET}) - {names.DEAD_LETTER_REASON, names.DEAD_LETTER_ID}
"""These describe the way through the old broker. They would delay the copy, or make it a half message."""
BODY_FLAGS = names.COMPRESSED | names.COMPRESSION_MASK | names.MULTI_TAGS


def place_of(broker_name: str, message: StoredMessage | Received) -> str:
    return f"{broker_name}:{message.phy_offset}:{message.store_ms}"


async def copy_once(target: BrokerGroup, queue: MessageQueue, original: StoredMessage, origin: str, due_ms: int | None = None) -> None:
    """`origin` tells this message from all others with its id. With `due_ms`, the copy is a timer."""
    key = original.properties.get(names.UNIQ_KEY) or names.message_id(names.encode_host(original.store_host), original.phy_offset)

    def is_copy(message: Received) -> bool:
        """Or the very original: a dead letter may return to the group that it came from."""
        return origin in (message.properties.get(names.MOVED_FROM), place_of(target.name, message))

    if not target.is_settled:
        await _settle(target)  # the key index does not show a copy of an earlier try while it waits for a slow slave
    stored_in = queue.topic if due_ms is None else names.TIMER_TOPIC
    only_there = TopicRoute(stored_in, (), (), {target.name: {MASTER: target.tables.address}})
    if await KeyQuery(key, unique=True).any_is(is_copy, target.admin._groups, only_there):
        await _settle(target)  # a delayed request may have stored the copy since, and the original is given up next
        return
    properties = {name: value for name, value in original.properties.items() if name not in NOT_COPIED}
    properties |= {names.UNIQ_KEY: key, names.MOVED_FROM: origin} | ({} if due_ms is None else {names.TIMER_DELIVER_MS: str(due_ms)})
    kept = {"f": original.sys_flag & BODY_FLAGS, "g": original.born_ms, "h": original.flag, "j": original.reconsume_times}
    await send(target, queue, original.body, properties, {name: str(value) for name, value in kept.items()})


async def _settle(target: BrokerGroup) -> None:
    """Returns when all that the master has stored is as safe as an acknowledged message. SEND_OK for a later record shows that."""
    barrier = {names.UNIQ_KEY: target.admin._instance.new_key()}
    await send(target, MessageQueue(names.BENCHMARK_TOPIC, target.name, 0), b"0", barrier, {})
    target.is_settled = True


async def send(broker: BrokerGroup, queue: MessageQueue, body: bytes, properties: Mapping[str, str], fields: Mapping[str, str]) -> None:
    """One try, whatever the routes say. `fields` replace those of SEND_MESSAGE_V2. Raises `RemoteRefused` for any answer but SEND_OK."""
    message = Message(queue.topic, body, properties[names.UNIQ_KEY], encode_properties({**properties, names.WAIT: "true"}).decode())
    header = Sender(broker.admin._instance, INNER_PRODUCER_GROUP).fields(message, queue, 0)
    await broker.ask(RequestCode.SEND_MESSAGE_V2, {**header, **fields, MOVED: "true"}, body)
