"""The records of a transaction: the half message, its copies, the committed message and the op record."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import queued_record
from trmq.broker.services.write.put_hooks import Encoded, PutRequest
from trmq.common.record import CRC_MASK, decode_record, encode_record
from trmq.errors import CorruptRecord, MessageIllegal
from trmq.log import Store, index_keys
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.message import (
    HALF_TOPIC,
    OP_HALF_TOPIC,
    PRODUCER_GROUP,
    REAL_QID,
    REAL_TOPIC,
    TAGS,
    TRAN_MSG,
    TRANSACTION_MASK,
    UNIQ_KEY,
    StoredMessage,
    decode_host,
    encode_host,
    encode_properties,
    tags_code,
)
from trmq.wire.same_message import with_start_time
from trmq.wire.transaction import (
    AWAY_MS,
    CHECK_IMMUNITY,
    CHECK_TIMES,
    FIRST_HALF,
    HELD,
    OF_A_COPY,
    RELEASED,
    TRANSACTION_ID,
    WAIT_LEFT_MS,
    renamed,
)

ADDED_BYTES_MAX = 256
"""The room that a half message leaves for the properties of its copies."""
GROUP_CHARS_MAX = 1024
"""Longer than the name of any group that a producer can join."""
OP_PROPERTIES = {TAGS: "d"}
_OP_ENCODED = encode_properties(OP_PROPERTIES)
_OP_CODE = tags_code(OP_PROPERTIES[TAGS])
_OP_KEYS = index_keys(OP_PROPERTIES)


class Recent(msgspec.Struct, frozen=True, gc=False):
    """A new half message, kept in memory as the message that its commit stores."""

    offset: int
    group: str
    committed: Encoded

    def identity(self) -> int:
        """Equal to `identity` of its record."""
        message = self.committed
        names = message.keys[0], self.group, message.topic
        return hash((names, message.born_ms, decode_host(message.born_host), zlib.crc32(message.body) & CRC_MASK))


def asks_for_transaction(request: PutRequest) -> bool:
    """Whether this send begins a transaction.

    A committed message keeps TRAN_MSG. So the property is ignored in a retry, which a consumer may send itself.
    """
    is_new = not request.again and not request.reconsume_times and request.topic != HALF_TOPIC
    return is_new and request.properties.get(TRAN_MSG, "").lower() == "true"


def as_half(request: PutRequest) -> PutRequest:
    """The half message to store for this send. Raises `MessageIllegal`."""
    given = request.properties
    if not given.get(PRODUCER_GROUP):
        raise MessageIllegal(f"a message with {TRAN_MSG}=true needs the property {PRODUCER_GROUP}: send it with a transactional producer")
    if _number(given.get(CHECK_IMMUNITY, "0")) is None and given[CHECK_IMMUNITY] != "-1":
        raise MessageIllegal(f"property {CHECK_IMMUNITY}={given[CHECK_IMMUNITY][:40]!r} must be a whole number of seconds")
    properties = renamed(with_start_time(given), HELD)
    for name in OF_A_COPY:
        properties.pop(name, None)
    properties[TRANSACTION_ID] = given.get(UNIQ_KEY, "")
    properties[REAL_TOPIC] = request.topic
    properties[REAL_QID] = str(request.queue_id)
    return replace(request, topic=HALF_TOPIC, queue_id=0, properties=properties, sys_flag=request.sys_flag & ~TRANSACTION_MASK)


def identity(message: StoredMessage) -> int:
    """A hash that is equal for a half message, its copies and its committed message.

    The key alone is not enough: Java can send one `Message` again.
    """
    properties = message.properties
    names = properties.get(UNIQ_KEY), properties.get(PRODUCER_GROUP), properties.get(REAL_TOPIC, message.topic)
    return hash((names, message.born_ms, message.born_host, message.body_crc))


def is_copy(half: StoredMessage) -> bool:
    return not OF_A_COPY.isdisjoint(half.properties)


def checks_of(half: StoredMessage) -> int:
    """The number of checks that a copy records. 0 for an original."""
    return _number(half.properties.get(CHECK_TIMES, "")) or 0


def group_of(half: StoredMessage) -> str:
    """The producer group, in a form that is cheap to keep for many transactions."""
    return sys.intern(half.properties.get(PRODUCER_GROUP, "")[:GROUP_CHARS_MAX])


def first_of(half: StoredMessage) -> StoredMessage:
    """A copy with the offsets and the store time of its first half message. Any other half message is returned as it is."""
    match [_number(text) for text in half.properties.get(FIRST_HALF, "").split(",")]:
        case [int(queue_offset), int(phy_offset), int(store_ms)]:
            return replace(half, queue_offset=queue_offset, phy_offset=phy_offset, store_ms=store_ms)
    return half


def naming(first: StoredMessage) -> dict[str, str]:
    """The property by which a copy names this first half message."""
    return {FIRST_HALF: f"{first.queue_offset},{first.phy_offset},{first.store_ms}"}


def own_wait_s(half: StoredMessage) -> float | None:
    """The time before the first check, if the producer has chosen one."""
    left_ms = _number(half.properties.get(WAIT_LEFT_MS, ""))
    return _number(half.properties.get(CHECK_IMMUNITY, "")) if left_ms is None else left_ms / 1000


def _number(text: str) -> int | None:
    """The value of a string of at most 18 digits. None for any other text."""
    return int(text) if text.isascii() and text.isdigit() and len(text) < 19 else None


def copy_of(half: StoredMessage, added: Mapping[str, str], topic: str = HALF_TOPIC) -> PutRequest:
    return PutRequest.copy_of(half, topic, 0, {**half.properties, **added})


def resumed(discarded: StoredMessage) -> PutRequest:
    """The half message that opens a discarded transaction again. It is the first one of its checks."""
    properties = {name: value for name, value in discarded.properties.items() if name != FIRST_HALF}
    return PutRequest.copy_of(discarded, HALF_TOPIC, 0, properties | {CHECK_TIMES: "0"})


def own_properties(half: StoredMessage, checks: int) -> dict[str, str]:
    """The properties of the committed message, and of the one that a check shows."""
    properties = renamed(half.properties, RELEASED)
    for name in REAL_TOPIC, REAL_QID, WAIT_LEFT_MS, AWAY_MS, FIRST_HALF:
        properties.pop(name, None)
    if checks:
        properties[CHECK_TIMES] = str(checks)
    return properties


def as_checked(half: StoredMessage, checks: int) -> bytes:
    """The body of a check: the record with its own topic and queue, and the offsets of the half message."""
    topic = half.properties[REAL_TOPIC].encode()
    queue_id = _number(half.properties.get(REAL_QID, "")) or 0
    return encode_record(
        topic,
        queue_id,
        half.queue_offset,
        half.phy_offset,
        half.body,
        properties=encode_properties(own_properties(half, checks)),
        flag=half.flag,
        sys_flag=half.sys_flag,
        born_ms=half.born_ms,
        born_host=encode_host(half.born_host),
        store_ms=half.store_ms,
        store_host=encode_host(half.store_host),
    )


def op_record(offset: int, now_ms: int, host: bytes, others: Sequence[int] = ()) -> Encoded:
    """The op record that ends the half message at queue offset `offset`, and those at `others`."""
    body = b"".join(b"%d," % one for one in (offset, *others)) if others else b"%d," % offset
    return Encoded(
        topic=OP_HALF_TOPIC,
        queue_id=0,
        body=body,
        properties=_OP_ENCODED,
        flag=0,
        sys_flag=0,
        born_ms=now_ms,
        born_host=host,
        reconsume_times=0,
        tags_code=_OP_CODE,
        keys=_OP_KEYS,
        prepared_offset=0,
        again=True,
    )


def named_by(op: StoredMessage) -> list[int]:
    """The queue offsets of the half messages that an op record ends. Apache 5 collects many in one record."""
    is_op = op.properties.get(TAGS) == OP_PROPERTIES[TAGS]
    return [int(text) for text in op.body.split(b",") if is_op and text.isdigit() and len(text) < 19]


def read(store: Store, queue: QueueIndex | None, offset: int) -> StoredMessage | None:
    """Read and decode the message at this queue offset.

    None if the queue has no such message, or if its record has expired or was given up. Raises `Damaged`, or one of `UNUSABLE`.
    """
    if queue is not None and queue.min_offset <= offset < queue.max_offset:
        unit = unit_at(queue, offset)
        if not store.min_phy <= unit.phy < unit.phy + unit.size <= store.max_phy:
            return None
        view = queued_record(store, unit.phy, unit.size)  # outside the `try`: `Unreadable` is a `CorruptRecord`, but may be temporary
        try:
            message = decode_record(view or b"", check_crc=False)
        except CorruptRecord:
            return None
        if message.phy_offset == unit.phy and message.size == unit.size:
            # A record that Apache's broker has written has no checksum for this field, and a wrong one would end another transaction.
            return message if message.queue_offset == offset else replace(message, queue_offset=offset)
    return None
