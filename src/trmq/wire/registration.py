"""Decodes the body of REGISTER_BROKER (103): JSON, or the compressed form that brokers send by default from 5.0 on.

The body may be huge or hostile. So the name server decodes it in steps, and limits each of its parts.

Compressed form, inside one zlib stream (lengths are int32, texts UTF-8):

    length, DataVersion JSON | topic count | per topic: length, `name read write perm filterType attributesJson` |
    length, filter server list JSON | from version 413: mapping count | per mapping: length, TopicQueueMappingInfo JSON

`order` and `topicSysFlag` of a topic are not carried. Source: ref:protocol#10; `RegisterBrokerBody#encode`, `#decode`,
`TopicConfig#encode`.
"""

from __future__ import annotations

import struct
import zlib
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from trmq.errors import RemoteProtocolError

from .bodies import Body, decode_body, decode_in_steps
from .bodies.base import dialect_in_steps, map_in_steps
from .bodies.route import DataVersion, RegisterBrokerBody, TopicConfig, TopicConfigSerializeWrapper
from .codes import VERSION, VERSION_TOPIC_QUEUE_MAPPING, ResponseCode
from .fastjson import Steps, read_standard, run

T = TypeVar("T")
INFLATED_BYTES_MAX = 64 * 1024 * 1024
"""The limit for a decompressed body. It is enough for `TOPICS_MAX` topics."""
INFLATE_BYTES = 64 * 1024
"""Compressed bytes per step. They may grow a thousand times, so a step also ends after 1 MiB of output."""
AT_ONCE_BYTES = 64 * 1024
"""A shorter body is read in one step."""
PART_BYTES_MAX = 256 * 1024
"""The most bytes of a table in standard JSON that one step reads."""
STEP_BYTES = 16 * 1024
"""Decompressed bytes that one step reads. In fastjson's dialect, a KiB takes up to a millisecond."""
TEXT_BYTES_MAX = 16 * 1024
"""The limit for the text of one topic, of the version, or of the filter servers."""

MAPPING_BYTES_MAX = 32 * 1024
"""The limit for the mapping of one static topic."""
MAPPINGS_BYTES_MAX = 4 * 1024 * 1024
"""The limit for all mappings together. A decoded text takes up to forty times its size."""

DIALECT_BYTES_MAX = 4 * 1024 * 1024
"""The limit for a whole body in fastjson's dialect, also because of its decoded size."""
DIALECT_MEMBERS_MAX = 120_000
"""Members of all objects in such a body. One step converts them all to their types."""

MAPPINGS_MAX = 5_000
"""The most static topics of one broker."""
MAPPING_PARTS_MAX = 1_000
"""The most lists and objects in one mapping. A real mapping has two."""

TOPICS_MAX = 100_000
"""Topics of one broker. Each takes two JSON objects."""
ATTRIBUTES_MAX = 5 * TOPICS_MAX
"""Attributes of all topics in the compressed form. Most topics have none or one."""
MARKS_MAX = {b"[": TOPICS_MAX // 2, b",": 20 * TOPICS_MAX}
"""How often `[` and `,` may occur in the JSON form. This limits the lists and values that one step scans. A topic has no list, and eight
values besides its attributes."""

_LENGTH = struct.Struct(">i")
_MAPPINGS = b',"topicQueueMappingInfoMap":'
_attributes = msgspec.json.Decoder(dict[str, str])
"""fastjson writes a map of strings as standard JSON."""


def decode_registration(data: bytes, *, compressed: bool, version: int = VERSION) -> RegisterBrokerBody:
    """Decode a registration's body. Raises `RemoteProtocolError`, which names the invalid part."""
    return run(registration_in_steps(data, compressed=compressed, version=version))


def registration_in_steps(data: bytes, *, compressed: bool, version: int = VERSION) -> Steps[RegisterBrokerBody]:
    """Decode a registration's body in steps, because a broker may have many topics."""
    if not compressed:
        found = yield from _plain_in_steps(data)
        return found
    reader = _Reader((yield from _inflate(data)))
    wrapper = TopicConfigSerializeWrapper(data_version=decode_body(reader.text(TEXT_BYTES_MAX), DataVersion))
    count = reader.count()
    if count > TOPICS_MAX:
        raise _too_many()
    attributes = 0
    for _ in range(count):
        topic = _topic(reader.text(TEXT_BYTES_MAX))
        attributes += len(topic.attributes)
        if attributes > ATTRIBUTES_MAX:
            raise _bad(f"its topics may have at most {ATTRIBUTES_MAX} attributes together")
        wrapper.topic_config_table[topic.topic_name] = topic
        if reader.step_is_over():
            yield
    filters = decode_body(reader.text(TEXT_BYTES_MAX), list[str])
    if version >= VERSION_TOPIC_QUEUE_MAPPING and not reader.at_end():
        if len(reader.data) - reader.at > MAPPINGS_BYTES_MAX:
            raise _bad(f"the mappings of its static topics take more than {MAPPINGS_BYTES_MAX} bytes, which is the limit")
        count = reader.count()
        for _ in range(count):
            text = reader.text(MAPPING_BYTES_MAX)
            _check_mapping(text, count)
            info = yield from decode_in_steps(text, dict[str, Any])
            wrapper.topic_queue_mapping_info_map[str(info.get("topic"))] = info
            if reader.step_is_over():
                yield
    return RegisterBrokerBody(filter_server_list=filters, topic_config_serialize_wrapper=wrapper)


class _RawTopics(Body):
    """A `TopicConfigSerializeWrapper` whose topics are not read yet."""

    data_version: msgspec.Raw = msgspec.Raw(b"{}")
    topic_config_table: msgspec.Raw = msgspec.Raw(b"{}")
    topic_queue_mapping_info_map: msgspec.Raw = msgspec.Raw(b"{}")


class _RawBody(Body):
    topic_config_serialize_wrapper: _RawTopics = msgspec.field(default_factory=_RawTopics)


_raw = msgspec.json.Decoder(_RawBody, strict=False)


def _plain_in_steps(data: bytes) -> Steps[RegisterBrokerBody]:
    """Decode the JSON form with the fastest method that can read it."""
    if len(data) <= AT_ONCE_BYTES:
        body = yield from decode_in_steps(data, RegisterBrokerBody)
    else:
        yield from _check_counts(data)
        with suppress(ValueError, RecursionError):  # fastjson's dialect, nulls, or invalid JSON
            return (yield from _standard(data))
        body = (yield from _standard_but_the_end(data)) or (yield from _dialect(data, RegisterBrokerBody))
    mappings = body.topic_config_serialize_wrapper.topic_queue_mapping_info_map
    for mapping in mappings.values():
        yield
        try:
            _check_mapping(msgspec.json.encode(mapping), len(mappings))
        except TypeError:
            raise _bad("the mapping of a static topic uses a JSON object as a key, which is not supported") from None
    return body


def _standard(data: bytes) -> Steps[RegisterBrokerBody]:
    """Decode standard JSON, a few topics per step. Skips the obsolete filter servers. Raises `ValueError` for other JSON, and
    `RecursionError` for deep nesting."""
    raw = _raw.decode(data).topic_config_serialize_wrapper
    if len(raw.data_version) > TEXT_BYTES_MAX:
        raise _bad(f"its version takes {len(raw.data_version)} bytes (field dataVersion), but at most {TEXT_BYTES_MAX} are allowed")
    wrapper = TopicConfigSerializeWrapper(data_version=msgspec.json.decode(raw.data_version, type=DataVersion, strict=False))
    wrapper.topic_config_table = yield from map_in_steps(raw.topic_config_table, TopicConfig, PART_BYTES_MAX)
    if len(raw.topic_queue_mapping_info_map) > MAPPINGS_BYTES_MAX:
        raise _bad(f"the mappings of its static topics take more than {MAPPINGS_BYTES_MAX} bytes, which is the limit")
    mappings = yield from map_in_steps(raw.topic_queue_mapping_info_map, msgspec.Raw, PART_BYTES_MAX)
    for topic, info in mappings.items():
        _check_mapping(bytes(info), len(mappings))
        wrapper.topic_queue_mapping_info_map[topic] = read_standard(info)
        yield
    return RegisterBrokerBody([], wrapper)


def _standard_but_the_end(data: bytes) -> Steps[RegisterBrokerBody | None]:
    """Decode the topics as standard JSON, and the static topics behind them in fastjson's dialect. None if that fails.

    This is the layout of Apache's brokers: static topics come last, and only they have bare keys.
    """
    yield
    at = data.find(_MAPPINGS)
    if at < 0 or not data.endswith(b"}}"):
        return None
    yield
    before = b"".join((memoryview(data)[:at], b"}}"))
    mappings = data[at + len(_MAPPINGS) : -2]
    yield
    try:
        body = yield from _standard(before)
        body.topic_config_serialize_wrapper.topic_queue_mapping_info_map = yield from _dialect(mappings, dict[str, Any])
    except (ValueError, RecursionError, RemoteProtocolError):
        return None
    return body


def _dialect(data: bytes, kind: type[T]) -> Steps[T]:
    """Decode a text in fastjson's dialect, within the stricter limits for that slow parser."""
    if len(data) > DIALECT_BYTES_MAX:
        raise _bad(
            f"it is not standard JSON, and non-standard JSON (such as fastjson's unquoted keys) may have at most {DIALECT_BYTES_MAX} "
            "bytes: send standard JSON, or register fewer topics"
        )
    yield
    if data.count(b":") > DIALECT_MEMBERS_MAX:
        raise _bad(
            f"it is not standard JSON, and non-standard JSON (such as fastjson's unquoted keys) may have at most {DIALECT_MEMBERS_MAX} "
            "members (key-value pairs): send standard JSON, or register fewer topics"
        )
    return (yield from dialect_in_steps(data, kind))


def _check_counts(data: bytes) -> Steps[None]:
    """Check the numbers of objects, lists and values. Each pass over the text is a separate step."""
    yield
    if data.count(b"{") > 2 * TOPICS_MAX + 1000:
        raise _too_many()
    for mark, most in MARKS_MAX.items():
        yield
        if data.count(mark) > most:
            raise _bad(f"it is too complex: it may contain the character {mark.decode()!r} at most {most} times")
    yield


def _check_mapping(text: bytes, count: int) -> None:
    """Check the mapping of one static topic, and the `count` of static topics."""
    if count > MAPPINGS_MAX:
        raise _bad(f"it may have at most {MAPPINGS_MAX} static topics")
    if len(text) > MAPPING_BYTES_MAX:
        raise _bad(f"the mapping of a static topic takes {len(text)} bytes, but at most {MAPPING_BYTES_MAX} are allowed: use fewer queues")
    if text.count(b"[") + text.count(b"{") > MAPPING_PARTS_MAX:
        raise _bad(f"the JSON mapping of a static topic may have at most {MAPPING_PARTS_MAX} lists and objects")


def _inflate(data: bytes) -> Steps[bytearray]:
    """Decompress a zlib stream in steps, up to `INFLATED_BYTES_MAX`. It may grow a thousand times.

    For a long stream the first step keeps no data, because thousands of requests may wait after their first step.
    """
    try:
        long = len(data) > STEP_BYTES or len(zlib.decompressobj().decompress(data, STEP_BYTES)) == STEP_BYTES
        if long:
            yield
        inflater = zlib.decompressobj()
        found = bytearray()
        for at in range(0, len(data), INFLATE_BYTES):
            rest = data[at : at + INFLATE_BYTES]
            while rest and not inflater.eof and len(found) <= INFLATED_BYTES_MAX:
                found += inflater.decompress(rest, 1 << 20)  # to join 64 MiB at the end would be a long step
                rest = inflater.unconsumed_tail
                if long:
                    yield
    except zlib.error as error:
        raise _bad(f"it is not a zlib stream ({error})") from None
    if not inflater.eof or len(found) > INFLATED_BYTES_MAX:
        raise _bad(f"its zlib stream is cut off or holds more than {INFLATED_BYTES_MAX} bytes (the limit after decompression)")
    return found


def _topic(text: bytes) -> TopicConfig:
    """Parse one topic of the compressed form: `name read write perm filterType attributesJson`. The attributes may be absent."""
    parts = text.decode("utf-8", "replace").split(" ", 5)
    try:
        name, read, write, perm, filter_type = parts[:5]
        numbers = int(read), int(write), int(perm)
        attributes = _attributes.decode(parts[5]) if len(parts) > 5 and parts[5] else {}
    except ValueError:
        raise _bad(f"{text[:80]!r} is not a topic: `name read write perm filterType attributes` is expected") from None
    return TopicConfig(name, *numbers, topic_filter_type=filter_type, attributes=attributes)


class _Reader:
    """Reads the decompressed form. Checks every length against the remaining bytes."""

    def __init__(self, data: bytearray) -> None:
        self.data = data
        self.at = 0
        self._step_at = 0

    def step_is_over(self) -> bool:
        """Whether `STEP_BYTES` were read in this step. If so, the next step begins."""
        if self.at - self._step_at < STEP_BYTES:
            return False
        self._step_at = self.at
        return True

    def at_end(self) -> bool:
        return self.at == len(self.data)

    def count(self) -> int:
        """Read a length or a count. Neither can be larger than the number of remaining bytes."""
        if len(self.data) - self.at < 4:
            raise _bad(f"it is cut off: it ends at byte {len(self.data)} where a length is expected")
        (value,) = _LENGTH.unpack_from(self.data, self.at)
        self.at += 4
        if not 0 <= value <= len(self.data) - self.at:
            raise _bad(f"the length or count {value} at byte {self.at - 4} is impossible with {len(self.data) - self.at} bytes left")
        return int(value)

    def text(self, size_max: int) -> bytes:
        """Read a length, and then that many bytes. Raises `RemoteProtocolError` for more than `size_max`."""
        size = self.count()
        if size > size_max:
            raise _bad(
                f"the entry at byte {self.at} (a topic, a static topic's mapping, the data version or the filter server list) has {size} "
                f"bytes, but at most {size_max} are allowed for this entry"
            )
        self.at += size
        return bytes(self.data[self.at - size : self.at])


def _too_many() -> RemoteProtocolError:
    return RemoteProtocolError(
        f"the registration is refused, because a broker may register at most {TOPICS_MAX} topics: delete unused topics",
        ResponseCode.INVALID_PARAMETER,
    )


def _bad(reason: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"the registration body cannot be read: {reason}", ResponseCode.INVALID_PARAMETER)
