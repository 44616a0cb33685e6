"""Messages as values: property names and their text form, hashes, hosts and ids. Shared by the log, the wire and the client.

Nothing here does I/O. Everything that goes on the wire or to disk is big-endian and signed, as in Java.
Source: ref:protocol#8.1, #8.3, #8.4; `MessageConst`, `MessageDecoder`, `MessageSysFlag` of Apache RocketMQ.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from functools import lru_cache

import attrs
import msgspec

from .errors import MessageIllegal

# --- property names (MessageConst)
KEYS = "KEYS"
TAGS = "TAGS"
WAIT = "WAIT"
DELAY = "DELAY"
RETRY_TOPIC = "RETRY_TOPIC"
REAL_TOPIC = "REAL_TOPIC"
REAL_QID = "REAL_QID"
PRODUCER_GROUP = "PGROUP"
MIN_OFFSET = "MIN_OFFSET"
MAX_OFFSET = "MAX_OFFSET"
ORIGIN_MESSAGE_ID = "ORIGIN_MESSAGE_ID"
RECONSUME_TIME = "RECONSUME_TIME"
MSG_REGION = "MSG_REGION"
TRACE_ON = "TRACE_ON"
UNIQ_KEY = "UNIQ_KEY"
MAX_RECONSUME_TIMES = "MAX_RECONSUME_TIMES"
CLUSTER = "CLUSTER"
SHARDING_KEY = "__SHARDINGKEY"
INNER_NUM = "INNER_NUM"
INNER_BASE = "INNER_BASE"
POP_CK = "POP_CK"
LITE_TOPIC = "__LITE_TOPIC"
LITE_QUEUE = "INNER_MULTI_DISPATCH"
LITE_OFFSET = "INNER_MULTI_QUEUE_OFFSET"
LITE_SINCE = "TRMQ_LITE_SINCE"
PRIORITY = "_SYS_MSG_PRIORITY_"
TRAN_MSG = "TRAN_MSG"
TIMER_DELAY_SEC = "TIMER_DELAY_SEC"
TIMER_DELAY_MS = "TIMER_DELAY_MS"
TIMER_DELIVER_MS = "TIMER_DELIVER_MS"
TIMERS = (TIMER_DELIVER_MS, TIMER_DELAY_SEC, TIMER_DELAY_MS)
START_DELIVER_TIME = "__STARTDELIVERTIME"
"""The name that Alibaba's `ons-client` has for TIMER_DELIVER_MS."""
TIMER_OUT_MS = "TIMER_OUT_MS"
TIMER_ROLL_TIMES = "TIMER_ROLL_TIMES"
TIMER_DEL_UNIQKEY = "TIMER_DEL_UNIQKEY"
TIMER_PROPERTIES = frozenset(
    {TIMER_DELAY_SEC, TIMER_DELAY_MS, TIMER_DELIVER_MS, TIMER_OUT_MS, TIMER_ROLL_TIMES, "TIMER_ENQUEUE_MS", "TIMER_DEQUEUE_MS"}
)
"""The timer properties that a message still has after its timer has delivered it."""
DEAD_LETTER_REASON = "DEAD_LETTER_REASON"  # trmq's own: the error of the handler's last try, or why a typed consumer refused it
DEAD_LETTER_ID = "DEAD_LETTER_ID"  # trmq's own: the dead letter of which this message is a copy
DEAD_LETTER_AGAIN = "DEAD_LETTER_AGAIN"  # trmq's own: tells a wanted further copy from a duplicate
DEAD_LETTER_ORIGINAL = "DEAD_LETTER_ORIGINAL"  # trmq's own: what a dead letter that a drain has copied knows of its original
MOVED_FROM = "TRMQ_MOVED_FROM"  # trmq's own: the timer or dead letter of a drained broker group of which this message is a copy
CHECKER = "TRMQ_CHECKER"  # trmq's own: a hash of the name of the checker of a producer without a group
KEY_SEPARATOR = " "
KEYS_MAX = 5_000
"""The most keys that one message may have at a broker of trmq, which indexes them in one step. A trace message of Java 4 has the ids and
keys of hundreds of messages: a few thousand fit its properties."""

# --- sysFlag bits (MessageSysFlag)
COMPRESSED = 0x1
MULTI_TAGS = 0x2
TRANSACTION_MASK = 0xC
TRANSACTION_PREPARED = 0x4
TRANSACTION_COMMIT = 0x8
TRANSACTION_ROLLBACK = 0xC
BORN_HOST_V6 = 0x10
STORE_HOST_V6 = 0x20
HOSTS_V6 = BORN_HOST_V6 | STORE_HOST_V6
NEED_UNWRAP = 0x40
INNER_BATCH = 0x80
COMPRESSION_MASK = 0x700
COMPRESSION_LZ4 = 0x100
COMPRESSION_ZSTD = 0x200
COMPRESSION_ZLIB = 0x300

# --- system topics (`wire.names` has the rules for them, and the system groups)
SCHEDULE_TOPIC = "SCHEDULE_TOPIC_XXXX"
HALF_TOPIC = "RMQ_SYS_TRANS_HALF_TOPIC"
OP_HALF_TOPIC = "RMQ_SYS_TRANS_OP_HALF_TOPIC"
ROCKSDB_TOPICS = ("RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC", "RMQ_SYS_ROCKSDB_TRANS_OP_HALF_TOPIC")  # every 5.5 broker lists them; unused here
RETRY_PREFIX = "%RETRY%"
DLQ_PREFIX = "%DLQ%"
AUTO_CREATE_TOPIC = "TBW102"
TIMER_TOPIC = "rmq_sys_wheel_timer"
CHECK_MAX_TOPIC = "TRANS_CHECK_MAX_TIME_TOPIC"
TRACE_TOPIC = "RMQ_SYS_TRACE_TOPIC"
SELF_TEST_TOPIC = "SELF_TEST_TOPIC"
BENCHMARK_TOPIC = "BenchmarkTest"
OFFSET_MOVED_TOPIC = "OFFSET_MOVED_EVENT"
REVIVE_TOPIC_PREFIX = "rmq_sys_REVIVE_LOG_"
MEMBER_TOPIC_PREFIX = "rmq_sys_SYNC_BROKER_MEMBER_"
COMPACTED_TOPIC = "rmq_sys_trmq_compacted"
CARRIED_TOPIC = "rmq_sys_trmq_carried"
UNLISTED_TOPICS = frozenset({COMPACTED_TOPIC, CARRIED_TOPIC})
"""Their records hold messages of other topics. So they are in no table of topics, and no client can read them."""
REPLY_TOPIC_SUFFIX = "_REPLY_TOPIC"

# --- agreements between brokers and clients

# The bits of a topic's `perm`. INHERIT: the topic may be a template for new topics.
INHERIT = 1
WRITE = 2
READ = 4

SENDS_STATE = "trmq.state.sends"
"""A topic attribute that says why the topic's `perm` lacks WRITE for now. `trmq cluster add` or `drain` gives WRITE later."""

PREPARED = "prepared"
"""A value of `SENDS_STATE`: the topic is new in this broker group, and takes no sends yet."""
PAUSED = "paused"
"""A value of `SENDS_STATE`: the routes offer the topic's queues for sends, but the broker refuses these sends."""


# The unit-mode bits of a topic's sysFlag.
UNIT = 1
UNIT_SUBSCRIPTION = 2

DELAY_LEVELS_MS = tuple(1000 * s for s in (1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200))
"""The default delay of each level, starting at level 1. A broker may set its own (messageDelayLevel)."""
DELAY_UNITS_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
FIRST_RETRY_LEVEL = 3
"""The delay level of a message's first retry (10 s). Each further retry uses the next level."""
QUEUE_LOCK_MS = 60_000
"""How long a queue's lock lasts on the broker. The consumer trusts it for half that time, so two consumers never overlap."""

PROPERTIES_BYTES_MAX = 32767
RETRY_TOPIC_BYTES_MAX = 255

# Bytes of an encoded host: address and port.
HOST_V4_SIZE = 8
HOST_V6_SIZE = 20

NAME_SEPARATOR = "\x01"
PROPERTY_SEPARATOR = "\x02"


def encode_properties(properties: Mapping[str, str]) -> bytes:
    """Encode as `name 0x01 value 0x02`, repeated, in UTF-8. Raises `MessageIllegal` if a name or value contains a separator.

    0x01 is allowed inside a value. Brokers store it, and decoded properties must be encodable again.
    """
    if not properties:
        return b""
    encoded = ("\x02".join(map("\x01".join, properties.items())) + "\x02").encode()
    # Each pair adds two separators. Only if there are more is it worth searching the names and values.
    if encoded.count(1) + encoded.count(2) != 2 * len(properties):
        for name, value in properties.items():
            if NAME_SEPARATOR in name or PROPERTY_SEPARATOR in name or PROPERTY_SEPARATOR in value:
                raise MessageIllegal(f"property {name!r} contains a reserved control character (0x01 or 0x02)")
    return encoded


def decode_properties(text: str | bytes | bytearray | memoryview) -> dict[str, str]:
    """The pairs of a properties text; tolerates a missing final 0x02 and drops pairs without a name or a value, as Java does."""
    if not isinstance(text, str):
        text = str(text, "utf-8", "replace")
    found = {}
    for pair in text.split("\x02"):
        name, _, value = pair.partition("\x01")
        if name and value:
            found[name] = value
    return found


def property_of(text: str, name: str) -> str:
    """The value that `decode_properties` would give for `name`, or "". It is quicker, because it usually decodes nothing else."""
    before, found, after = text.rpartition(f"{name}\x01")
    value = after.partition("\x02")[0]
    return value if found and value and before[-1:] in ("", "\x02") else decode_properties(text).get(name, "")


_HASHED_AT_ONCE = 64
_POWERS: list[int] = [pow(31, i, 1 << 32) for i in range(_HASHED_AT_ONCE + 1)]


def java_hash_extend(start: int, text: str) -> int:
    """`String.hashCode` of `prefix + text` (unsigned 32 bit), where `start` is that of `prefix`.

    The hash reads a text as a number in base 31, with the characters as digits. A loop over them would be slow. So each character is
    split into its hex digits. `int(..., 31)` reads all first hex digits in one call, then all second ones, and so on. The results are
    shifted and added.
    """
    if not 0 < len(text) <= _HASHED_AT_ONCE:
        for at in range(0, len(text), _HASHED_AT_ONCE):
            start = java_hash_extend(start, text[at : at + _HASHED_AT_ONCE])
        return start
    if text.isascii():
        digits = text.encode().hex()
        return start * _POWERS[len(text)] + (int(digits[::2], 31) << 4) + int(digits[1::2], 31) & 0xFFFFFFFF
    digits = text.encode("utf-16-be", "surrogatepass").hex()
    high = (int(digits[::4], 31) << 12) + (int(digits[1::4], 31) << 8) + (int(digits[2::4], 31) << 4)
    return start * pow(31, len(digits) // 4, 1 << 32) + high + int(digits[3::4], 31) & 0xFFFFFFFF


def java_hash(text: str) -> int:
    """Java's `String.hashCode`: signed 32 bit over UTF-16 code units."""
    h = java_hash_extend(0, text)
    return h - (1 << 32) if h & 0x80000000 else h


def tags_code(tags: str | None) -> int:
    """The filter code of a consume-queue unit: the `hashCode` of the TAGS property, or 0 without tags."""
    return java_hash(tags) if tags else 0


@lru_cache(maxsize=8192)
def encode_host(address: tuple[str, int]) -> bytes:
    """Encode an address as a record holds it: the ip (4 or 16 bytes), and the port as **four** bytes (ref:store#S2).

    Raises `MessageIllegal` for a host name.
    """
    ip, port = address
    try:
        packed = ipaddress.ip_address(ip.partition("%")[0]).packed
    except ValueError:
        raise MessageIllegal(f"{ip!r} is not an IP address; a record holds only literal addresses") from None
    if len(packed) == 16 and packed[:12] == b"\0" * 10 + b"\xff\xff":
        packed = packed[12:]  # an IPv4 peer seen through an IPv6 socket
    return packed + port.to_bytes(4, "big")


def decode_host(data: bytes | memoryview) -> tuple[str, int]:
    """The inverse of `encode_host`: 8 bytes are IPv4, 20 are IPv6."""
    return _decode_host(data if type(data) is bytes else bytes(data))


@lru_cache(maxsize=8192)
def _decode_host(raw: bytes) -> tuple[str, int]:
    return str(ipaddress.ip_address(raw[:-4])), int.from_bytes(raw[-4:], "big")


def message_id(store_host: bytes, phy_offset: int) -> str:
    """offsetMsgId: upper-case hex of the encoded store host and the 8-byte physical offset; 32 or 56 characters."""
    return (store_host + phy_offset.to_bytes(8, "big")).hex().upper()


def decode_message_id(text: str) -> tuple[tuple[str, int], int]:
    """((ip, port), phy_offset) of an offsetMsgId. Raises `MessageIllegal` if it isn't one."""
    try:
        raw = bytes.fromhex(text)
    except ValueError:
        raw = b""
    if len(raw) not in (16, 28):
        raise MessageIllegal(f"{text!r} is not an offset message id: 32 or 56 hexadecimal digits are expected")
    return decode_host(raw[:-8]), int.from_bytes(raw[-8:], "big")


@attrs.frozen(order=True)
class MessageQueue:
    """One queue of a topic on one broker group. Orders as Java's MessageQueue: topic, broker name, queue id."""

    topic: str
    broker_name: str
    queue_id: int


class StoredMessage(msgspec.Struct, frozen=True, gc=False):
    """One decoded record. `body` is as stored (possibly compressed, see `sys_flag`); offsets as in the record."""

    topic: str
    queue_id: int
    queue_offset: int
    phy_offset: int
    body: bytes
    properties: Mapping[str, str]
    flag: int
    sys_flag: int
    body_crc: int
    born_ms: int
    born_host: tuple[str, int]
    store_ms: int
    store_host: tuple[str, int]
    reconsume_times: int
    prepared_offset: int
    size: int


def parse_delay_levels(value: str) -> tuple[int, ...]:
    """Milliseconds of each level of a text like `1s 5s 2h`. Raises `ValueError`."""
    levels = []
    for part in value.split():
        unit = DELAY_UNITS_MS.get(part[-1])
        if unit is None or not part[:-1].isdecimal():
            raise ValueError(part)
        levels.append(int(part[:-1]) * unit)
    return tuple(levels)
