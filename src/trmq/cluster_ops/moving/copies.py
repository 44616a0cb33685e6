"""Copies a stored message to another broker group, only once. A drain moves timers and dead letters in this way.

The copy keeps the message's id, keys, tag, body and born time. Its property TRMQ_MOVED_FROM has the *origin*, a text that names the
original. So the key indexes tell whether an interrupted drain has sent the copy already. All groups are asked, because that drain may have
had other targets.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

import trio

from trmq import message as names
from trmq.client.core.broker_groups import without_master
from trmq.client.values.forwarding import CONTROL
from trmq.client.values.messages import Message
from trmq.errors import ConnectionLost, RemoteRefused
from trmq.message import MessageQueue, StoredMessage, encode_properties
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.limits import MOVED
from trmq.wire.names import INNER_PRODUCER_GROUP
from trmq.wire.recall import ASKED_DELAY, FIRST_OFFSET

from .broker_group import BrokerGroup
from .lease import Lease

NOT_COPIED = (CONTROL | names.TIMER_PROPERTIES | {FIRST_OFFSET, ASKED_DELAY}) - {
    names.DEAD_LETTER_REASON,
    names.DEAD_LETTER_ID,
    names.DEAD_LETTER_ORIGINAL,
}
"""The properties that describe a message's way through the old broker. They would delay the copy, or make it a half message."""
BODY_FLAGS = names.COMPRESSED | names.COMPRESSION_MASK | names.MULTI_TAGS

CATCH_UP_S = 15.0
"""How long to wait until a broker shows a record that it has acknowledged."""
CATCH_UP_STEP_S = 0.1
"""The pause between two looks during that wait."""


class Move(NamedTuple):
    """What all copies from the broker group `source` share.

    `absent` names the broker groups that do not answer, and `peers` are all others but the source. `lease` keeps a second drain from
    copying at the same time.
    """

    source: BrokerGroup
    peers: Sequence[BrokerGroup]
    lease: Lease
    absent: Sequence[str] = ()
    leads_ms: Mapping[str, int] = MappingProxyType({})
    """How far the clocks of the timers' targets are ahead of the source's."""


def way_mark(origin: str) -> str:
    """Return a checksum of `origin`. If a timer's copy with this origin is moved on, the origin of the next copy ends with it."""
    return f":{zlib.crc32(origin.encode())}"


def place_of(broker_name: str, message: StoredMessage) -> str:
    """Return a text that identifies a record by its broker group, log offset and store time."""
    return f"{broker_name}:{message.phy_offset}:{message.store_ms}"


def _key_of(message: StoredMessage) -> str:
    """The message's unique key or, if it has none, the id that its store host and log offset give."""
    return message.properties.get(names.UNIQ_KEY) or names.message_id(names.encode_host(message.store_host), message.phy_offset)


async def has_copy(move: Move, original: StoredMessage, origin: str, counts: Callable[[StoredMessage], bool] | None = None) -> bool:
    """Whether one of the peers has a copy of `original`. A copy that is found is as safe as an acknowledged message.

    `origin` tells this message from all others with its id. `counts` can rule out a copy that is outdated. Raises `ConnectionLost` if a
    broker group is absent, because that group may have the copy.
    """
    is_timer = original.topic == names.TIMER_TOPIC

    def is_copy(broker_name: str, message: StoredMessage) -> bool:
        """Whether `message` is the copy, a copy of the copy, or the first original: a dead letter may return to its first group."""
        if counts is not None and not counts(message):
            return False
        moved_from = message.properties.get(names.MOVED_FROM, "")
        return origin in (moved_from, place_of(broker_name, message)) or (is_timer and moved_from.endswith(way_mark(origin)))

    if move.absent:
        raise ConnectionLost(
            f"{without_master(move.absent)}: the drain cannot check which messages of {move.source.name} it has copied there already, so "
            "to avoid duplicates, it copies no more while a master is missing",
            definite=True,
        )
    await move.lease.hold()
    topic = original.properties.get(names.REAL_TOPIC) if is_timer else original.topic
    # A drained group keeps the dead letters that it has passed on, maybe to the source, and is stopped with them.
    for peer in (one for one in move.peers if topic in one.topics and (is_timer or one.is_open)):
        if not peer.is_settled:
            await _settle(peer)  # the key index does not show a copy of an earlier try while it waits for a slow slave
        if await peer.has_record(original.topic, _key_of(original), partial(is_copy, peer.name)):
            await _settle(peer)  # a delayed request may have stored the copy since, and the original is given up next
            return True
    return False


async def copy_once(
    move: Move,
    target: BrokerGroup,
    queue: MessageQueue,
    original: StoredMessage,
    origin: str,
    added: Mapping[str, str],
    counts: Callable[[StoredMessage], bool] | None = None,
) -> None:
    """Send a copy of `original` to `queue` of `target`, unless `has_copy` finds one. The copy also gets the properties `added`."""
    if await has_copy(move, original, origin, counts):
        return
    await move.lease.hold()
    properties = {name: value for name, value in original.properties.items() if name not in NOT_COPIED}
    properties |= {names.UNIQ_KEY: _key_of(original), names.MOVED_FROM: origin, **added}
    # The header of SEND_MESSAGE_V2 has letters for names.
    kept = {"f": original.sys_flag & BODY_FLAGS, "g": original.born_ms, "h": original.flag, "j": original.reconsume_times}
    await send(target, queue, original.body, properties, {name: str(value) for name, value in kept.items()})


async def _settle(target: BrokerGroup) -> None:
    """Wait until all that the target's master has stored is as safe as an acknowledged message, and in its key index.

    For that, it sends a marker message and waits until the key index has it. Raises `RemoteRefused` if that takes over `CATCH_UP_S`.
    """
    if not target.is_writable:  # it has been drained since it got its last copy
        return
    key = target.internals.new_key()
    until = trio.current_time() + CATCH_UP_S
    await send(target, MessageQueue(names.BENCHMARK_TOPIC, target.name, 0), b"0", {names.UNIQ_KEY: key}, {})
    while target.has_key_index and not await target.has_record(names.BENCHMARK_TOPIC, key, lambda record: True):
        if trio.current_time() > until:
            raise RemoteRefused(
                ResponseCode.SYSTEM_BUSY,
                f"the key index of {target.name} is behind its log, so the drain cannot check yet which messages it has copied to that "
                "broker group",
            )
        await trio.sleep(CATCH_UP_STEP_S)
    target.is_settled = True


async def send(broker: BrokerGroup, queue: MessageQueue, body: bytes, properties: Mapping[str, str], fields: Mapping[str, str]) -> None:
    """Send one message to the group's master, in one try and whatever the routes say.

    `fields` replace those of the header of SEND_MESSAGE_V2. Raises `RemoteRefused` for any answer but SEND_OK.
    """
    message = Message(queue.topic, body, properties[names.UNIQ_KEY], encode_properties({**properties, names.WAIT: "true"}).decode())
    header = broker.internals.send_header(INNER_PRODUCER_GROUP, message, queue)
    await broker.ask(RequestCode.SEND_MESSAGE_V2, {**header, **fields, MOVED: "true"}, body)
