"""The events by which P-DMG-1 compares a message that a consumer gets with the one that was sent."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

from trmq.message import StoredMessage, decode_properties
from trmq.wire.headers.send import SendMessageV2
from trmq_specs.damage import ContentSent, ContentServed

BROKERS_PROPERTIES = frozenset({"CLUSTER", "MSG_REGION", "TRACE_ON"})
"""A broker adds these."""


def _checksum(properties: Mapping[str, str], *fields: object) -> int:
    return zlib.crc32(repr((sorted(pair for pair in properties.items() if pair[0] not in BROKERS_PROPERTIES), fields)).encode())


def content_sent(id: str, header: SendMessageV2, body: bytes) -> ContentSent:
    properties = decode_properties((header.properties or "").encode())
    rest = _checksum(properties, header.topic, header.queue_id, header.flag, header.sys_flag, header.born_timestamp, 0)
    return ContentSent(id, zlib.crc32(body), rest)


def content_served(id: str, node: str, one: StoredMessage) -> ContentServed:
    rest = _checksum(one.properties, one.topic, one.queue_id, one.flag, one.sys_flag, one.born_ms, one.reconsume_times)
    return ContentServed(node, id, zlib.crc32(one.body), rest)
