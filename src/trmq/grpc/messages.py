"""Translates between a message of gRPC and the properties of a record.

Source: ref:grpc#5.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from hashlib import md5
from typing import TYPE_CHECKING

from trmq import kernel
from trmq import message as names
from trmq.client.values.forwarding import BORN_HOST, OF_APACHES_BROKER, SYSTEM, TRACE_CONTEXT
from trmq.client.values.messages import Received, host_text
from trmq.wire.lite import check_lite_topic
from trmq.wire.transaction import CHECK_IMMUNITY, CHECK_TIMES, RELEASED, TRANSACTION_ID

from . import schema as pb
from .schema import Code, MessageType, ms_of
from .status import Refused

if TYPE_CHECKING:
    from trmq._kernel import GrpcTranslator

# Apache's limits.
PROPERTIES_MAX = 128
KEYS_MAX = 1_000
PROPERTY_BYTES_MAX = 16 << 10
GROUP_BYTES_MAX = 63

ID_BYTES_MAX = 255
TIME_MS_MAX = 253_402_300_799_000
"""The year 9999, where a Timestamp ends."""
NORMAL, FIFO, DELAY, TRANSACTION, LITE, PRIORITY = MessageType
_DELAYS = (names.DELAY, *names.TIMERS)
_TYPED = frozenset({names.TRAN_MSG, names.SHARDING_KEY, names.LITE_TOPIC, names.PRIORITY, *_DELAYS})
"""The properties that give a message another type than NORMAL."""
_TOLERATED = frozenset(
    {names.SHARDING_KEY, TRACE_CONTEXT, CHECK_IMMUNITY, CHECK_TIMES, TRANSACTION_ID, names.CHECKER, *RELEASED}
    | {names.INNER_NUM, names.INNER_BASE, names.LITE_QUEUE, names.LITE_SINCE, names.DEAD_LETTER_ID, names.DEAD_LETTER_AGAIN}
    | OF_APACHES_BROKER
)
"""System properties that are dropped from a producer's user properties, and not refused.

Apache's proxy takes them as user properties, and shows them to consumers, which may send them on. `properties_of` uses the first three if
the message lacks the corresponding field.
"""
_has_control = re.compile(r"[\x00-\x1f\x7f-\x9f]").search
_host_text = lru_cache(1024)(host_text)


@cache
def translator() -> GrpcTranslator:
    """The kernel's form of `properties_of` and `fill`, for normal messages and those with a message group."""
    rare = _TYPED - {names.SHARDING_KEY} | {names.TIMER_OUT_MS}
    limits = PROPERTIES_MAX, KEYS_MAX, PROPERTY_BYTES_MAX, GROUP_BYTES_MAX, ID_BYTES_MAX
    return kernel.native.GrpcTranslator([name.encode() for name in SYSTEM], [name.encode() for name in rare], limits)


def type_of(properties: Mapping[str, str]) -> MessageType:
    """Return the gRPC message type that a record's properties imply."""
    if _TYPED.isdisjoint(properties):
        return NORMAL
    if names.TRAN_MSG in properties:
        return TRANSACTION
    if not properties.keys().isdisjoint(_DELAYS):
        return DELAY
    return FIFO if names.SHARDING_KEY in properties else LITE if names.LITE_TOPIC in properties else PRIORITY


# --- from a producer


def _check_text(text: str, code: Code, what: str, bytes_max: int = PROPERTY_BYTES_MAX) -> str:
    """Return `text`. Raises `Refused` with `code` if it is too long, is blank or has a control character."""
    if len(text.encode()) > bytes_max:
        raise Refused(code, f"{what} is too long: give at most {bytes_max} bytes")
    if not text.strip() or _has_control(text):
        raise Refused(code, f"{what} {text[:40]!r} is blank or has a control character: give printable text")
    return text


def checked_id(message_id: str) -> str:
    return _check_text(message_id, Code.ILLEGAL_MESSAGE_ID, "the message id", ID_BYTES_MAX)


def _user_properties(given: Mapping[str, str], tag: str, keys: Sequence[str]) -> dict[str, str]:
    """Check a message's user properties, tag and keys, and return them as properties of a record. Raises `Refused`."""
    if len(given) > PROPERTIES_MAX or len(keys) > KEYS_MAX:
        raise Refused(
            Code.MESSAGE_PROPERTIES_TOO_LARGE, f"a message may have at most {PROPERTIES_MAX} properties and {KEYS_MAX} keys: give fewer"
        )
    found = {name: given[name] for name in sorted(given)}
    keys = list(filter(None, keys))
    text = "".join((*found, *found.values(), tag, *keys))
    if (size := len(text.encode())) > PROPERTY_BYTES_MAX:
        raise Refused(Code.MESSAGE_PROPERTIES_TOO_LARGE, f"properties, tag and keys have {size} bytes: give at most {PROPERTY_BYTES_MAX}")
    if not SYSTEM.isdisjoint(found):
        if reserved := SYSTEM.intersection(found) - _TOLERATED:
            raise Refused(Code.ILLEGAL_MESSAGE_PROPERTY_KEY, f"the property {min(reserved)} is reserved by RocketMQ: rename yours")
        found = {name: value for name, value in found.items() if name not in _TOLERATED}
    if "|" in tag:
        raise Refused(Code.ILLEGAL_MESSAGE_TAG, f"the tag {tag[:40]!r} has a |, which separates tags in a filter: leave it out")
    if tag:
        found[names.TAGS] = _check_text(tag, Code.ILLEGAL_MESSAGE_TAG, "the tag")
    if keys:
        found[names.KEYS] = " ".join([_check_text(key, Code.ILLEGAL_MESSAGE_KEY, "the message key") for key in keys])
    if _has_control(text):
        raise Refused(Code.ILLEGAL_MESSAGE_PROPERTY_KEY, "a property has a control character: give printable names and values")
    return found


def properties_of(message: pb.Message, system: pb.SystemProperties) -> dict[str, str]:
    """Return the properties of the record for a producer's message. Raises `Refused`."""
    given = message.user_properties
    found = _user_properties(given, system.tag, system.keys)
    found[names.UNIQ_KEY] = checked_id(system.message_id)
    if born_host := system.born_host:
        found[BORN_HOST] = born_host
    if context := system.trace_context or given.get(TRACE_CONTEXT):
        found[TRACE_CONTEXT] = context
    if group := system.message_group or given.get(names.SHARDING_KEY):
        found[names.SHARDING_KEY] = _check_text(group, Code.ILLEGAL_MESSAGE_GROUP, "the message group", GROUP_BYTES_MAX)
    if lite_topic := system.lite_topic:
        found[names.LITE_TOPIC] = checked_lite_topic(lite_topic)
    if system.HasField("delivery_timestamp"):
        found[names.TIMER_DELIVER_MS] = str(ms_of(system.delivery_timestamp))
    if system.HasField("priority"):
        found[names.PRIORITY] = str(max(0, system.priority))
    if system.message_type == TRANSACTION:
        found[names.TRAN_MSG] = "true"
        found[names.PRODUCER_GROUP] = message.topic.name
        if seconds := max(0, system.orphaned_transaction_recovery_duration.seconds) or given.get(CHECK_IMMUNITY):
            found[CHECK_IMMUNITY] = str(seconds)
    return found


def checked_lite_topic(name: str) -> str:
    if complaint := check_lite_topic(name):
        raise Refused(Code.ILLEGAL_LITE_TOPIC, complaint)
    return name


def unzipped(body: bytes, size_max: int) -> bytes:
    """Decompress a body in gzip's or zlib's format, because remoting clients cannot read gzip. Raises `Refused` if it is damaged.

    Of a body that is too large, only `size_max + 1` bytes are returned, so that the caller can refuse it.
    """
    unpacker = zlib.decompressobj(32 + zlib.MAX_WBITS)
    try:
        plain = unpacker.decompress(body, size_max + 1)
    except zlib.error:
        plain = b""
    if len(plain) <= size_max and (unpacker.unused_data or not unpacker.eof):
        raise Refused(Code.MESSAGE_CORRUPTED, "the body is not one whole gzip stream: send it uncompressed")
    return plain


# --- to a consumer


def _set_time(time: pb.Time, ms: int) -> None:
    """Set a protobuf timestamp. A time outside its range becomes 0."""
    if 0 <= ms <= TIME_MS_MAX:
        time.seconds = ms // 1000
        time.nanos = ms % 1000 * 1_000_000
    else:
        time.seconds = 0


def _number(text: str, most: int) -> int:
    """Parse a property as a number of at most `most`. 0 if it is no plain decimal number."""
    return min(int(text), most) if text.isdecimal() and len(text) < 20 else 0


def fill(message: pb.Message, stored: Received, topic: pb.Resource) -> pb.SystemProperties:
    """Fill the gRPC `message` from a stored one, and return its system properties. Raises `MessageIllegal`.

    The body is sent uncompressed and with an MD5, because the clients agree on no other encoding and digest.
    """
    properties = stored.properties
    body = stored.body
    system = message.system_properties
    message.topic.CopyFrom(topic)
    message.body = body
    own: dict[str, str] = message.user_properties  # type: ignore[assignment]  # protobuf's map can be changed
    for name, value in properties.items():
        if name not in SYSTEM:
            own[name] = value
    digest = system.body_digest
    digest.type = pb.DigestType.MD5
    digest.checksum = md5(body, usedforsecurity=False).hexdigest().upper()
    system.message_id = stored.message_id
    system.body_encoding = pb.Encoding.IDENTITY
    system.queue_id = stored.queue.queue_id
    system.queue_offset = stored.offset
    system.delivery_attempt = min(max(0, stored.reconsume_times), 1 << 30) + 1
    system.born_host = properties.get(BORN_HOST) or _host_text(stored.born_host)
    system.store_host = _host_text(stored.store_host)
    _set_time(system.born_timestamp, stored.born_ms)
    _set_time(system.store_timestamp, stored.store_ms)
    if names.TAGS in properties:
        system.tag = properties[names.TAGS]
    if names.KEYS in properties:
        system.keys.extend(stored.keys)  # type: ignore[attr-defined]  # as above
    if TRACE_CONTEXT in properties:
        system.trace_context = properties[TRACE_CONTEXT]
    if names.RETRY_TOPIC in properties and topic.name.startswith(names.DLQ_PREFIX):
        system.dead_letter_queue.topic = properties[names.RETRY_TOPIC]
        system.dead_letter_queue.message_id = stored.message_id
    system.message_type = kind = type_of(properties)
    if kind is not NORMAL:
        _fill_typed(system, properties)
    return system


def _fill_typed(system: pb.SystemProperties, properties: Mapping[str, str]) -> None:
    """Set the fields that only messages of a type other than NORMAL have."""
    if names.SHARDING_KEY in properties:
        system.message_group = properties[names.SHARDING_KEY]
    if names.LITE_TOPIC in properties:
        system.lite_topic = properties[names.LITE_TOPIC]
    if names.PRIORITY in properties:
        system.priority = _number(properties[names.PRIORITY], (1 << 31) - 1)
    if due := properties.get(names.TIMER_DELIVER_MS) or properties.get(names.TIMER_OUT_MS):
        _set_time(system.delivery_timestamp, _number(due, TIME_MS_MAX))
