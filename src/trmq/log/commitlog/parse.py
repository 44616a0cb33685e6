"""Parses one stored record, strictly: its magic, its lengths, its own log offset and the CRC of its body.

Source: `CommitLog#checkMessageAndReturnSize`; ref:store#1.
"""

from __future__ import annotations

import struct
import zlib
from typing import NamedTuple

from trmq.common.record import BLANK_SIZE_MIN, CRC_MASK, FIXED_SIZE, HEAD_V4, HEADS, MAGIC_V1, MAGIC_V2
from trmq.message import BORN_HOST_V6, HOSTS_V6, STORE_HOST_V6

HEAD_SIZE = HEAD_V4.size
INDEXED_HEAD = struct.Struct(">IIIi4xqqi16xq20xi")
"""The fields of `HEAD_V4` that the indexes need."""
assert INDEXED_HEAD.size == HEAD_SIZE


class Scanned(NamedTuple):
    """The fields of a good record that the indexes need. `head_check` is its checksum without the body."""

    phy: int
    size: int
    topic: str
    queue_id: int
    queue_offset: int
    sys_flag: int
    store_ms: int
    properties: bytes
    head_check: int


def parse_record(view: memoryview, at: int, room: int, phy: int, *, check_body: bool = True) -> Scanned | str:
    """Parse the record at `view[at:]`, or return a text that says why there is none.

    The record must state log offset `phy`, and fit the `room` bytes left in its segment. A record that is longer than the view counts as
    bad.
    """
    there = len(view) - at
    if there < FIXED_SIZE:
        return "fewer bytes than any record has"
    size, magic, crc, queue_id, queue_offset, own, sys_flag, store_ms, body_size = _unpack(view, at)
    body_at = at + HEAD_SIZE
    topic_at = body_at + body_size
    # The fast path, for a good record in the usual layout: IPv4 hosts, and one byte for the topic's length.
    if magic == MAGIC_V1 and own == phy and not sys_flag & HOSTS_V6 and size <= there and size + BLANK_SIZE_MIN <= room and body_size >= 0:
        tail = bytes(view[topic_at : at + size])  # topic length 1, topic, properties length 2, properties
        cut = tail[0] + 1 if tail else 0
        adds_up = len(tail) >= cut + 2 and tail[cut] << 8 | tail[cut + 1] == len(tail) - cut - 2
        if adds_up and (not check_body or _crc32(view[body_at:topic_at]) & CRC_MASK == crc):
            topic = tail[1:cut].decode("utf-8", "replace")
            if "\ufffd" not in topic:
                check = _crc32(tail, _crc32(view[at:body_at]))
                return Scanned(phy, size, topic, queue_id, queue_offset, sys_flag, store_ms, tail[cut + 2 :], check)
    return _parse_any(view, at, room, phy, check_body=check_body)


def _parse_any(view: memoryview, at: int, room: int, phy: int, *, check_body: bool) -> Scanned | str:
    """The general path of `parse_record`: any record layout, and all error texts."""
    head = HEAD_V4
    fields = HEAD_V4.unpack_from(view, at)
    size = fields[0]
    magic = fields[1]
    if magic not in (MAGIC_V1, MAGIC_V2):
        return f"magic {magic:#010x} is not that of a message"
    if size < FIXED_SIZE or size + BLANK_SIZE_MIN > room:
        return f"total size {size} is impossible, {room} bytes are left in the segment"
    if at + size > len(view):
        return "total size is larger than the available bytes"
    if fields[7] & (BORN_HOST_V6 | STORE_HOST_V6):
        head = HEADS[bool(fields[7] & BORN_HOST_V6), bool(fields[7] & STORE_HOST_V6)]
        if size < head.size + 3:
            return "total size is less than the header"
        fields = head.unpack_from(view, at)
    _, _, crc, queue_id, _, queue_offset, own, sys_flag, _, _, store_ms, _, _, _, body_size = fields
    wide = 2 if magic == MAGIC_V2 else 1
    body_at = at + head.size
    topic_at = body_at + body_size + wide
    end = at + size
    if body_size < 0 or topic_at + 2 > end:
        return f"body length {body_size} does not fit total size {size}"
    topic_size = int.from_bytes(view[topic_at - wide : topic_at], "big")
    properties_at = topic_at + topic_size + 2
    if properties_at > end or properties_at + int.from_bytes(view[properties_at - 2 : properties_at], "big") != end:
        return f"the parts do not add up to total size {size}"
    if own != phy:
        return f"it says it belongs at {own}: left over from before a truncation"
    if check_body and zlib.crc32(view[body_at : body_at + body_size]) & CRC_MASK != crc:
        return "the body does not match its CRC"
    try:
        topic = str(view[topic_at : topic_at + topic_size], "utf-8")
    except UnicodeDecodeError:
        return "the topic is not UTF-8"
    check = zlib.crc32(view[body_at + body_size : end], zlib.crc32(view[at:body_at]))
    return Scanned(phy, size, topic, queue_id, queue_offset, sys_flag, store_ms, bytes(view[properties_at:end]), check)


_crc32 = zlib.crc32
_unpack = INDEXED_HEAD.unpack_from
