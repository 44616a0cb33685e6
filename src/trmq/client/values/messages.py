"""The client's message types: `Message` to send, `SendResult` as the broker's answer, and `Received`.

All are values; nothing here waits. Limits are checked when a message is made, before anything reaches a socket.
Source: ref:protocol#7, #8; `MessageClientIDSetter`, `DefaultMQProducerImpl#sendKernelImpl`, `MessageDecoder`.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from enum import IntEnum
from typing import Any, TypedDict, TypeVar

import attrs

from trmq.common.inner_batch import InnerBatch
from trmq.common.message_filter import TAG_SEPARATOR
from trmq.common.option_names import unknown_option
from trmq.common.record import CRC_MASK, HEAD_V4, MAGIC_V1, decode_record
from trmq.errors import CorruptRecord, MessageIllegal
from trmq.host import address_text
from trmq.message import (
    COMPRESSED,
    COMPRESSION_MASK,
    DELAY,
    DELAY_LEVELS_MS,
    HOSTS_V6,
    INNER_BATCH,
    KEY_SEPARATOR,
    KEYS,
    LITE_TOPIC,
    NAME_SEPARATOR,
    ORIGIN_MESSAGE_ID,
    PRIORITY,
    PROPERTY_SEPARATOR,
    RETRY_PREFIX,
    RETRY_TOPIC,
    SHARDING_KEY,
    TAGS,
    TIMER_DELAY_MS,
    TIMER_DELIVER_MS,
    UNIQ_KEY,
    WAIT,
    MessageQueue,
    StoredMessage,
    decode_host,
    decode_properties,
    encode_host,
    encode_properties,
    message_id,
)
from trmq.wire.lite import check_lite_topic
from trmq.wire.names import check_topic

from .forwarding import RESERVED, SYSTEM, without_control
from .namespace import short_name
from .packing import decompress

BODY_BYTES_MAX = 4 << 20
"""The default of `max_message_size`."""
LARGER = "raise max_message_size of `connect`, and maxMessageSize of the brokers"
"""The advice in the error for a body that is too large."""
SENT_PROPERTIES_BYTES_MAX = 30_000
"""The limit for a sent message's properties.

Brokers store 32767 bytes, but they add properties: cluster and region, and many more for a delay or a retry.
"""
Body = bytes | bytearray | memoryview | str


class MessageOptions(TypedDict, total=False):
    """The optional fields of a message.

    tag           one word to filter by
    keys          to find the message by: one, or several
    properties    of your own: names and values, both text; of a received message's, RocketMQ's are left out, also its tag and keys
    delay_level   1 to 18: delivered after 1 s 5 s 10 s 30 s 1 m 2 m ... 2 h
    delay         delivered after this time: seconds, or a timedelta; `Producer.recall` can cancel it
    deliver_at    delivered at this time: a datetime, or seconds since the epoch
    sharding_key  messages with the same key go to the same queue, in order
    priority      0 or more, in a priority topic: simple consumers get higher numbers first
    lite_topic    the message's stream within a topic of type LITE; it replaces the sharding_key
    flag          a number that RocketMQ only carries
    wait          False: the broker answers before flush and replication
    """

    tag: str | None
    keys: Sequence[str] | str
    properties: Mapping[str, str] | None
    delay_level: int
    delay: float | timedelta | None
    deliver_at: datetime | float | None
    sharding_key: str | None
    priority: int | None
    lite_topic: str | None
    flag: int
    wait: bool


class SendStatus(IntEnum):
    """The response codes of a stored message, as in Java's SendStatus. All four mean that the broker has the message."""

    SEND_OK = 0
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12


@attrs.frozen
class SendResult:
    """The broker's answer to a send. `message_id` is the UNIQ_KEY (of a batch: comma-joined); `offset` the (first) queue offset."""

    status: SendStatus
    message_id: str
    offset_message_id: str
    queue: MessageQueue
    offset: int
    recall_handle: str | None = attrs.field(default=None, repr=False)
    """For `Producer.recall`, if the message waits for its `delay` or `deliver_at`."""


class StoredInRetryTopic(SendResult):
    """The result for the copy of a dead letter, if the broker has confirmed that the copy is no dead letter."""

    __slots__ = ()


@attrs.frozen
class Message:
    """A message ready to be sent, with the UNIQ_KEY it will carry. Made by `Producer.prepare`, which checks it."""

    topic: str
    body: bytes
    unique_key: str
    properties: str
    """Encoded properties, UNIQ_KEY included."""
    sharding_key: str | None = None
    flag: int = 0
    delayed: bool = False
    lite: bool = False
    """Its `sharding_key` is the name of its lite topic."""


def make_message(
    topic: str,
    body: bytes | bytearray | memoryview | str,
    unique_key: str,
    size_max: int = BODY_BYTES_MAX,
    *,
    tag: str | None = None,
    keys: Sequence[str] | str = (),
    properties: Mapping[str, str] | None = None,
    delay_level: int = 0,
    delay: float | timedelta | None = None,
    deliver_at: datetime | float | None = None,
    sharding_key: str | None = None,
    priority: int | None = None,
    lite_topic: str | None = None,
    flag: int = 0,
    wait: bool = True,
    **unknown: object,
) -> Message:
    """A checked message. Raises `MessageIllegal` naming what is wrong: topic, body, tag, keys, a property or their total size."""
    if unknown:
        raise unknown_option("the message", next(iter(unknown)), MessageOptions.__annotations__)
    if not isinstance(topic, str):
        raise TypeError(f"the topic must be a str, not {type(topic).__name__}")
    if (problem := check_topic(topic)) is not None:
        raise MessageIllegal(problem)
    if isinstance(body, str):
        data = _utf8("the body", body)
    elif isinstance(body, Body):
        data = bytes(body)
    else:
        raise TypeError(f"the body must be bytes or str, not {type(body).__name__}; encode it first, for example with json.dumps")
    if not data:
        raise MessageIllegal("the body is empty; RocketMQ stores no message without a body")
    if len(data) > size_max:
        raise MessageIllegal(f"the body has {len(data)} bytes; at most {size_max} are allowed: {LARGER}")
    if properties:
        properties = without_control(properties, topic)
    text = f"{UNIQ_KEY}\x01{unique_key}\x02{WAIT}\x01{'true' if wait else 'false'}\x02"
    if timed := delay is not None or deliver_at is not None:
        properties = with_timer(properties or {}, delay_level, delay, deliver_at)
    if priority is not None:
        properties = {**(properties or {}), PRIORITY: priority_text(priority, timed or bool(delay_level) or sharding_key is not None)}
    if lite_topic is not None:
        if (problem := check_lite_topic(lite_topic)) is not None or timed or delay_level or sharding_key is not None:
            raise MessageIllegal(problem or "a message with a lite_topic can have no delay and no sharding_key")
        properties = {**(properties or {}), LITE_TOPIC: lite_topic}
    if tag or keys or properties or delay_level or sharding_key is not None:
        text += _encode_extra(tag, keys, properties, delay_level, sharding_key)
        # A character has at most four bytes in UTF-8, so a short text need not be encoded for this check.
        if len(text) > SENT_PROPERTIES_BYTES_MAX // 4 and len(text.encode()) > SENT_PROPERTIES_BYTES_MAX:
            raise MessageIllegal(f"the properties take {len(text.encode())} bytes; at most {SENT_PROPERTIES_BYTES_MAX} are allowed")
    return Message(
        topic,
        body=data,
        unique_key=unique_key,
        properties=text,
        sharding_key=lite_topic or sharding_key,
        flag=flag,
        delayed=delay_level > 0 or timed,
        lite=bool(lite_topic),
    )


def _utf8(what: str, text: str) -> bytes:
    """Encode the text. Raises `MessageIllegal`, in which `what` names the text."""
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise MessageIllegal(f"{what} has a character that UTF-8 cannot carry, at {error.start}: {error.reason}") from None


def _encode_extra(
    tag: str | None, keys: Sequence[str] | str, properties: Mapping[str, str] | None, delay_level: int, sharding_key: str | None
) -> str:
    """Check the application's properties and the options that become properties, and encode them. Raises `MessageIllegal`, `TypeError`."""
    extra: dict[str, str] = {}
    found = [keys] if isinstance(keys, (str, bytes, int)) else list(keys or ())
    for at, text in enumerate((tag, sharding_key, *found)):
        if text is not None and not isinstance(text, str):
            what = ("the tag", "the sharding_key", "each key")[min(at, 2)]
            raise TypeError(f"{what} must be a str, not {type(text).__name__}: convert {text!r} first")
    for name, value in (properties or {}).items():
        if name in RESERVED:
            raise MessageIllegal(f"property {name!r} is reserved: rename it, or use the argument made for it, such as tag= or keys=")
        if not name or not isinstance(value, str) or not value:
            raise MessageIllegal(f"property {name!r} needs a name and a value that is a non-empty string")
        extra[name] = value
    if tag:
        if TAG_SEPARATOR in tag or tag != tag.strip():
            raise MessageIllegal(f"tag {tag!r} must not contain '||' or blanks at its ends; one message has one tag")
        extra[TAGS] = tag
    if keys:
        for key in found:
            if not key or KEY_SEPARATOR in key:
                raise MessageIllegal(f"key {key!r} must not be empty or contain a blank, which separates keys")
        extra[KEYS] = KEY_SEPARATOR.join(found)
    if delay_level:
        if not 0 < delay_level <= len(DELAY_LEVELS_MS):
            raise MessageIllegal(f"delay_level {delay_level} is outside 1 to {len(DELAY_LEVELS_MS)}")
        extra[DELAY] = str(delay_level)
    if sharding_key is not None:
        extra[SHARDING_KEY] = sharding_key
    for name, value in extra.items():
        if not (both := name + value).isascii():
            _utf8(f"property {name!r}", both)
        if NAME_SEPARATOR in both or PROPERTY_SEPARATOR in both:
            raise MessageIllegal(f"property {name!r} contains a reserved control character (0x01 or 0x02)")
    return encode_properties(extra).decode()


class Received:
    """A stored message as an application sees it. Properties and compressed bodies are decoded on first use.

    `topic` is the original topic, also for a retry. `queue` names the queue that really holds the message.
    """

    __slots__ = (
        "_body",
        "_packed",
        "_properties",
        "_raw_properties",
        "born_host",
        "born_ms",
        "flag",
        "namespace",
        "offset",
        "phy_offset",
        "queue",
        "reconsume_times",
        "size",
        "store_host",
        "store_ms",
        "sys_flag",
    )

    namespace: str
    """Only the messages of a client with a namespace have it."""
    _packed: tuple[bytes | None, int]
    """The stored body and `sys_flag`. Only a message whose body was unpacked has it."""

    def __init__(
        self,
        queue: MessageQueue,
        offset: int,
        phy_offset: int,
        body: bytes,
        properties: bytes,
        flag: int,
        sys_flag: int,
        born_ms: int,
        born_host: bytes,
        store_ms: int,
        store_host: bytes,
        reconsume_times: int,
        size: int,
    ) -> None:
        self.queue = queue
        self.offset = offset
        self.phy_offset = phy_offset
        self._body: bytes | None = body
        self._raw_properties = properties
        self._properties: dict[str, str] | None = None
        self.flag = flag
        self.sys_flag = sys_flag
        self.born_ms = born_ms
        self.born_host = born_host
        self.store_ms = store_ms
        self.store_host = store_host
        self.reconsume_times = reconsume_times
        self.size = size

    @property
    def body(self) -> bytes:
        """The uncompressed body. Raises `MessageIllegal` if it cannot be decompressed."""
        if self.sys_flag & COMPRESSED:
            self._packed = self._body, self.sys_flag
            self._body = decompress(self._body or b"", self.sys_flag)
            self.sys_flag &= ~(COMPRESSED | COMPRESSION_MASK)
        return self._body or b""

    @property
    def properties(self) -> Mapping[str, str]:
        """All properties: the producer's own, and those of RocketMQ, such as TAGS."""
        if self._properties is None:
            self._properties = decode_properties(self._raw_properties)
        return self._properties

    @property
    def user_properties(self) -> dict[str, str]:
        """The producer's own properties. A message that is sent with them is an ordinary one, whatever this one was."""
        return {name: value for name, value in self.properties.items() if name not in SYSTEM}

    @property
    def topic(self) -> str:
        """The topic to which the producer sent the message, also for a retry. A client's own namespace is left out."""
        return short_name(getattr(self, "namespace", ""), self.full_topic)

    @property
    def full_topic(self) -> str:
        """`topic` as brokers know it: with the namespace."""
        if self.queue.topic.startswith(RETRY_PREFIX):
            return self.properties.get(RETRY_TOPIC, self.queue.topic)
        return self.queue.topic

    @property
    def tag(self) -> str | None:
        """The word that consumers filter by, if any."""
        return self.properties.get(TAGS)

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys by which `admin.messages_by_key` finds the message."""
        return tuple(key for key in self.properties.get(KEYS, "").split(KEY_SEPARATOR) if key)

    @property
    def sharding_key(self) -> str | None:
        """The key that chose the queue, if any."""
        return self.properties.get(SHARDING_KEY)

    @property
    def lite_topic(self) -> str | None:
        """The `lite_topic` it was sent with."""
        return self.properties.get(LITE_TOPIC)

    @property
    def message_id(self) -> str:
        """The UNIQ_KEY its producer gave it, or the offset message id without one."""
        return self.properties.get(UNIQ_KEY) or self.offset_message_id

    @property
    def offset_message_id(self) -> str:
        """The broker's address and the record's log offset, for `admin.message_by_id`."""
        return message_id(self.store_host, self.phy_offset)

    @property
    def origin_message_id(self) -> str:
        """The offset message id of the first copy, when this is a retry."""
        return self.properties.get(ORIGIN_MESSAGE_ID) or self.offset_message_id

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.message_id} {self.queue.topic} {self.queue.broker_name}/{self.queue.queue_id}@{self.offset}>"

    def as_dict(self) -> dict[str, Any]:
        """All fields by name, the body as bytes: for printing and for programs."""
        return self.without_body() | {"body": self.body}

    def without_body(self) -> dict[str, Any]:
        """All fields except the body. They can always be read."""
        return {
            "message_id": self.message_id,
            "offset_message_id": self.offset_message_id,
            "topic": self.topic,
            "tag": self.tag,
            "keys": list(self.keys),
            "sharding_key": self.sharding_key,
            "broker_name": self.queue.broker_name,
            "queue_id": self.queue.queue_id,
            "queue_offset": self.offset,
            "born_ms": self.born_ms,
            "born_host": host_text(self.born_host),
            "store_ms": self.store_ms,
            "store_host": host_text(self.store_host),
            "reconsume_times": self.reconsume_times,
            "properties": dict(self.properties),
        }


def is_unpacked(message: Received) -> bool:
    """Whether the message is compressed, and holds its unpacked body."""
    return hasattr(message, "_packed") and not message.sys_flag & COMPRESSED


def is_packed(message: Received) -> bool:
    """Whether the next use of `body` unpacks it."""
    return bool(message.sys_flag & COMPRESSED)


def read_body(message: Received) -> bytes:
    """The same as `body`, but the message does not keep the unpacked bytes."""
    return decompress(message._body or b"", message.sys_flag)


def drop_unpacked(message: Received) -> None:
    """Free the body of a message that `is_unpacked`. The next use of `body` unpacks it again."""
    message._body, message.sys_flag = message._packed


def drop_body(message: Received) -> None:
    """Free the body of a message that no application will get."""
    message._body = None


def host_text(host: bytes) -> str:
    """A record's encoded born host or store host as "ip:port"."""
    return address_text(*decode_host(host))


R = TypeVar("R", bound=Received)


def set_namespace(messages: Iterable[Received], namespace: str) -> None:
    """Tell the messages their client's namespace, which `Received.topic` then leaves out. Does nothing for an empty one."""
    for message in messages if namespace else ():
        message.namespace = namespace


def decode_received(data: bytes, queue_of: MessageQueue | str, kind: type[R]) -> list[R]:
    """Decode the records of a pull, query or view answer. `queue_of`: their queue, or the broker's name if the queues differ.

    Raises `CorruptRecord` at the first bad record. Otherwise a wrong length would silently lose the rest.
    """
    return list(_walk(data, queue_of, kind))


def decode_intact(data: bytes, queue_of: MessageQueue | str, kind: type[R]) -> tuple[list[R], CorruptRecord | None]:
    """Returns the records before the first bad one, and the error for that one (None if all are good)."""
    found: list[R] = []
    try:
        for record in _walk(data, queue_of, kind):
            found.append(record)
    except CorruptRecord as error:
        return found, error
    return found, None


def decode_pulled(data: bytes, queue: MessageQueue, kind: type[R], first: int, end: int) -> tuple[list[R], CorruptRecord | None]:
    """Decode a pull answer like `decode_intact`, and check that its offsets rise from `first` to below `end`.

    A record with a wrong offset counts as damaged too. If two offsets conflict, the record that follows a gap is the damaged one. With the
    offsets 5, 9, 7, only the first record is returned.
    """
    messages, problem = decode_intact(data, queue, kind)
    # An inner batch is one record with several messages. The broker sends it whole, also if only some of them are in the range.
    if messages and (messages[0].offset < first or messages[-1].offset >= end):
        messages = [message for message in messages if first <= message.offset < end or not message.sys_flag & INNER_BATCH]
    # The index of the last record so far that follows a gap in the offsets.
    after_gap = len(messages)
    for number, message in enumerate(messages):
        if not first <= message.offset < end:
            intact = after_gap if after_gap < number and message.offset <= messages[after_gap].offset else number
            return messages[:intact], CorruptRecord(f"the record has offset {message.offset}; expected {first} to {end - 1}")
        if message.offset > first:
            after_gap = number
        first = message.offset + 1
    return messages, problem


def _walk(data: bytes, queue_of: MessageQueue | str, kind: type[R]) -> Iterator[R]:
    """Yield the messages of the records in `data`, as instances of `kind`. Raises `CorruptRecord` at the first bad record.

    The common form of a record is decoded inline.
    """
    at = 0
    end = len(data)
    while at < end:
        if end - at < HEAD_V4.size:
            raise CorruptRecord(f"{end - at} bytes at the end of an answer are too few for a record")
        (
            size,
            magic,
            crc,
            queue_id,
            flag,
            offset,
            phy,
            sys_flag,
            born_ms,
            born_host,
            store_ms,
            store_host,
            reconsumed,
            _prepared,
            body_size,
        ) = HEAD_V4.unpack_from(data, at)
        body_at = at + HEAD_V4.size
        topic_at = body_at + body_size + 1
        if magic != MAGIC_V1 or sys_flag & (HOSTS_V6 | INNER_BATCH) or body_size < 0 or topic_at > end:
            message = decode_record(data, at)  # long topics, IPv6 hosts and inner batches are rare: the general decoder
            yield from _from_stored(message, queue_of, kind)
            at += message.size
            continue
        topic_end = topic_at + data[topic_at - 1]
        properties_size = int.from_bytes(data[topic_end : topic_end + 2], "big")
        if topic_end + 2 + properties_size != at + size or at + size > end:
            raise CorruptRecord(f"the lengths in a record of {size} bytes do not add up")
        body = data[body_at : topic_at - 1]
        if zlib.crc32(body) & CRC_MASK != crc:
            raise CorruptRecord(f"the body at physical offset {phy} does not match its CRC")
        queue = queue_of
        if isinstance(queue, str):
            queue = MessageQueue(data[topic_at:topic_end].decode("utf-8", "replace"), queue, queue_id)
        yield kind(
            queue,
            offset,
            phy,
            body,
            data[topic_end + 2 : at + size],
            flag,
            sys_flag,
            born_ms,
            born_host,
            store_ms,
            store_host,
            reconsumed,
            size,
        )
        at += size


def _from_stored(message: StoredMessage, queue_of: MessageQueue | str, kind: type[R]) -> Iterator[R]:
    """Yield the messages of a decoded record: one, or all messages of an inner batch.

    Each gets an equal part of the record's size, because flow control adds the sizes up.
    """
    queue = MessageQueue(message.topic, queue_of, message.queue_id) if isinstance(queue_of, str) else queue_of
    parts = [(message.flag, message.body, encode_properties(message.properties))]
    sys_flag = message.sys_flag & ~INNER_BATCH
    if message.sys_flag & INNER_BATCH and (batch := InnerBatch(message)).count:
        parts = [batch.part(number) for number in range(len(batch))]
        sys_flag = message.sys_flag
    for offset, (flag, body, properties) in enumerate(parts, message.queue_offset):
        yield kind(
            queue,
            offset,
            message.phy_offset,
            body,
            properties,
            flag,
            sys_flag,
            message.born_ms,
            encode_host(message.born_host),
            message.store_ms,
            encode_host(message.store_host),
            message.reconsume_times,
            message.size // len(parts),
        )


def with_timer(
    properties: Mapping[str, str], delay_level: int, delay: float | timedelta | None, deliver_at: datetime | float | None
) -> dict[str, str]:
    """The properties with the timer for `delay` or `deliver_at`. Raises `MessageIllegal` if more than one time is given.

    The timer properties of a received message are dropped: with them, a broker would deliver at once.
    """
    if delay_level or (delay is not None and deliver_at is not None):
        raise MessageIllegal("a message has one time of delivery: give only one of delay, deliver_at and delay_level")
    kept = {name: value for name, value in properties.items() if not name.startswith("TIMER_")}
    if delay is not None:
        return kept | {TIMER_DELAY_MS: _ms("delay", delay.total_seconds() if isinstance(delay, timedelta) else delay)}
    return kept | {TIMER_DELIVER_MS: _ms("deliver_at", deliver_at.timestamp() if isinstance(deliver_at, datetime) else deliver_at)}


def _ms(option: str, seconds: object) -> str:
    """Check the seconds of a timer option, and return them as text in ms. They are rounded up, so that the message is never early."""
    if not isinstance(seconds, int | float) or isinstance(seconds, bool):
        raise TypeError(f"{option} must be seconds or a {'timedelta' if option == 'delay' else 'datetime'}, not {type(seconds).__name__}")
    if not abs(seconds) < 1e11:
        raise MessageIllegal(f"{option}={seconds} is out of range: give seconds, not milliseconds")
    return str(math.ceil(round(seconds * 1000, 2)))


def priority_text(priority: int, has_own_queue: bool) -> str:
    """Check a priority, and return it as text. `has_own_queue`: the message has a delay or a sharding key, which excludes a priority."""
    if not isinstance(priority, int) or not 0 <= priority < 1 << 31:
        raise MessageIllegal(f"priority {priority!r} must be a whole number, 0 or more")
    if has_own_queue:
        raise MessageIllegal("a broker ignores the priority of a message with a delay or a sharding_key: give only one of them")
    return f"{priority:d}"
