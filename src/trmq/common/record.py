"""The stored message record: commit-log entry and pull answer are the same bytes (so reads never re-encode).

Layout (big-endian, signed; N = 8 for IPv4 hosts, 20 for IPv6):

    totalSize 4 | magic 4 | bodyCRC 4 | queueId 4 | flag 4 | queueOffset 8 | physicalOffset 8 | sysFlag 4 |
    bornTimestamp 8 | bornHost N | storeTimestamp 8 | storeHost N | reconsumeTimes 4 | preparedTransactionOffset 8 |
    bodyLen 4, body | topicLen 1 (V1) or 2 (V2), topic | propertiesLen 2, properties

`bodyCRC` is CRC-32 of the stored body & 0x7FFFFFFF. V2 is used only for topics longer than 127 bytes.
Source: ref:store#1; `MessageDecoder`, `CommitLog#checkMessageAndReturnSize`. Upholds P-LOG-1, P-LOG-8.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator

from trmq.errors import CorruptRecord
from trmq.message import BORN_HOST_V6, HOST_V4_SIZE, HOST_V6_SIZE, HOSTS_V6, STORE_HOST_V6, StoredMessage, decode_host, decode_properties

MAGIC_V1 = 0xDAA320A7
MAGIC_V2 = 0xDAA320AB
MAGIC_BLANK = 0xCBD43194
"""The magic of the filler that takes the unused end of a segment."""
BLANK_SIZE_MIN = 8
"""The size field and the magic of a filler. A segment always keeps room for them."""
FIXED_SIZE = 91
"""Bytes of a V1 record with two IPv4 hosts, without body, topic and properties."""
V1_TOPIC_BYTES_MAX = 127
CRC_MASK = 0x7FFFFFFF
"""Apache stores and sends a CRC-32 without its top bit."""

HEAD_V4 = struct.Struct(">IIIiiqqiq8sq8siqi")
"""The fields from totalSize to bodyLen when both hosts are IPv4. The hot path uses this one."""
HEADS = {
    (False, False): HEAD_V4,
    (True, False): struct.Struct(">IIIiiqqiq20sq8siqi"),
    (False, True): struct.Struct(">IIIiiqqiq8sq20siqi"),
    (True, True): struct.Struct(">IIIiiqqiq20sq20siqi"),
}
"""The head, by whether the born host and the store host are IPv6."""
SYS_FLAG_AT = 36
BORN_HOST_AT = 48
STORE_TIME_END = BORN_HOST_AT + HOST_V6_SIZE + 8
"""Every record has its store time within this many bytes."""
_LENGTH = {1: struct.Struct(">b").unpack_from, 2: struct.Struct(">h").unpack_from}
_PREFIX = struct.Struct(">II")
_BODY_AT = HEAD_V4.size
_V2_BYTE = MAGIC_V2 & 0xFF
_kind_and_body_size = struct.Struct(">7xB31xB44xI").unpack_from
"""The low bytes of magic and sysFlag, and bodyLen if both hosts are IPv4."""


def record_size(
    body_size: int, topic_size: int, properties_size: int, born_host_size: int = HOST_V4_SIZE, store_host_size: int = HOST_V4_SIZE
) -> int:
    """Bytes of the record with these parts (sizes in bytes; hosts are 8 or 20)."""
    longer_hosts = born_host_size + store_host_size - 2 * HOST_V4_SIZE
    return FIXED_SIZE + longer_hosts + body_size + topic_size + properties_size + (1 if topic_size > V1_TOPIC_BYTES_MAX else 0)


def with_host_bits(sys_flag: int, born_host: bytes, store_host: bytes) -> int:
    """`sys_flag` with the bits that say which of the two encoded hosts is IPv6."""
    bits = (BORN_HOST_V6 if len(born_host) == HOST_V6_SIZE else 0) | (STORE_HOST_V6 if len(store_host) == HOST_V6_SIZE else 0)
    return sys_flag & ~HOSTS_V6 | bits


def encode_record(
    topic: bytes,
    queue_id: int,
    queue_offset: int,
    phy_offset: int,
    body: bytes | memoryview,
    properties: bytes,
    flag: int,
    sys_flag: int,
    born_ms: int,
    born_host: bytes,
    store_ms: int,
    store_host: bytes,
    reconsume_times: int = 0,
    prepared_offset: int = 0,
) -> bytes:
    """One record. Hosts are already encoded; sysFlag's address bits are set here from their sizes."""
    born_v6 = len(born_host) == HOST_V6_SIZE
    store_v6 = len(store_host) == HOST_V6_SIZE
    sys_flag = with_host_bits(sys_flag, born_host, store_host)
    v2 = len(topic) > V1_TOPIC_BYTES_MAX
    size = record_size(len(body), len(topic), len(properties), len(born_host), len(store_host))
    head = HEADS[born_v6, store_v6].pack(
        size,
        MAGIC_V2 if v2 else MAGIC_V1,
        zlib.crc32(body) & CRC_MASK,
        queue_id,
        flag,
        queue_offset,
        phy_offset,
        sys_flag,
        born_ms,
        born_host,
        store_ms,
        store_host,
        reconsume_times,
        prepared_offset,
        len(body),
    )
    return b"".join((head, body, len(topic).to_bytes(2 if v2 else 1, "big"), topic, len(properties).to_bytes(2, "big"), properties))


def decode_record(
    data: bytes | memoryview,
    offset: int = 0,
    *,
    check_crc: bool = True,
    read_properties: Callable[[memoryview], dict[str, str]] = decode_properties,
) -> StoredMessage:
    """Decode the record at `offset` of `data`. Raises `CorruptRecord` if it is incomplete or inconsistent."""
    view = memoryview(data)[offset:]
    if len(view) < 8:
        raise CorruptRecord(f"{len(view)} bytes are too few for a record")
    size, magic = _PREFIX.unpack_from(view)
    if magic not in (MAGIC_V1, MAGIC_V2):
        raise CorruptRecord(f"magic {magic:#010x} is not a message's magic number, so no record begins here")
    if size < FIXED_SIZE or size > len(view):
        raise CorruptRecord(f"record size {size} with {len(view)} bytes available: the record is damaged or incomplete")
    hosts = view[SYS_FLAG_AT + 3]
    head = HEADS[hosts & BORN_HOST_V6 != 0, hosts & STORE_HOST_V6 != 0]
    if size < head.size:
        raise CorruptRecord(f"record size {size} is shorter than its header")
    fields = head.unpack_from(view)
    _, _, crc, queue_id, flag, queue_offset, phy, sys_flag, born_ms, born_host, store_ms, store_host, times, prepared, body_size = fields
    body_at = head.size
    topic_len_size = 2 if magic == MAGIC_V2 else 1
    topic_at = body_at + body_size + topic_len_size
    if body_size < 0 or topic_at > size:
        raise CorruptRecord(f"body length {body_size} does not fit a record of {size} bytes")
    (topic_size,) = _LENGTH[topic_len_size](view, topic_at - topic_len_size)
    properties_at = topic_at + topic_size + 2
    if topic_size < 0 or properties_at > size:
        raise CorruptRecord(f"topic length {topic_size} does not fit a record of {size} bytes")
    (properties_size,) = _LENGTH[2](view, properties_at - 2)
    if properties_size < 0 or properties_at + properties_size != size:
        raise CorruptRecord(
            f"the record is damaged: the parts add up to {properties_at + properties_size} bytes, not to the record size {size}"
        )
    body = view[body_at : body_at + body_size].tobytes()
    if check_crc and zlib.crc32(body) & CRC_MASK != crc:
        raise CorruptRecord("the body does not match its CRC")
    topic = str(view[topic_at : topic_at + topic_size], "utf-8", "replace")
    properties = read_properties(view[properties_at:size])
    born = decode_host(born_host)
    stored = decode_host(store_host)
    return StoredMessage(  # by position, which is faster
        topic, queue_id, queue_offset, phy, body, properties, flag, sys_flag, crc, born_ms, born, store_ms, stored, times, prepared, size
    )


def properties_of(records: Iterable[memoryview]) -> list[bytes]:
    """The encoded properties of each record, with 0x02 before them. Empty for a record whose lengths do not add up."""
    found = []
    for record in records:
        try:
            magic, hosts, body_size = _kind_and_body_size(record)
            at = _BODY_AT + body_size
            if hosts & HOSTS_V6:
                at = HEADS[bool(hosts & BORN_HOST_V6), bool(hosts & STORE_HOST_V6)].size
                at += int.from_bytes(record[at - 4 : at])
            # Skip the topic with its length (one byte in V1, two in V2), and the two bytes of the properties' length.
            at += record[at] + 3 if magic != _V2_BYTE else record[at] * 256 + record[at + 1] + 4
            found.append(b"\x02" + record[at:] if at + record[at - 2] * 256 + record[at - 1] == len(record) else b"")
        except (IndexError, struct.error):
            found.append(b"")
    return found


def store_time(front: memoryview) -> int | None:
    """The store time (ms since the epoch) in the first `STORE_TIME_END` bytes of a record. None if they are not a record's."""
    if int.from_bytes(front[4:8]) not in (MAGIC_V1, MAGIC_V2):
        return None
    at = BORN_HOST_AT + (HOST_V6_SIZE if int.from_bytes(front[SYS_FLAG_AT : SYS_FLAG_AT + 4]) & BORN_HOST_V6 else HOST_V4_SIZE)
    return int.from_bytes(front[at : at + 8], signed=True)


def decode_records(data: bytes | memoryview) -> Iterator[StoredMessage]:
    """The concatenated records of a pull, query or view answer. Raises `CorruptRecord` at a bad one (Java drops the rest)."""
    view = memoryview(data)
    at = 0
    while at < len(view):
        message = decode_record(view, at)
        yield message
        at += message.size
