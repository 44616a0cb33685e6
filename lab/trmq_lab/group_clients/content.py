"""The events by which P-DMG-1 compares a message that a consumer gets with the one that was sent."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

from trmq.message import StoredMessage, decode_properties
from trmq.wire.headers.send import SendMessageV2
from trmq_specs.damage import ContentSent, ContentServed


def _rest(properties: Mapping[str, str], *fields: object) -> frozenset[str]:
    return frozenset({repr(fields), *map(repr, properties.items())})


def content_sent(id: str, header: SendMessageV2, body: bytes) -> ContentSent:
    properties = decode_properties((header.properties or "").encode())
    rest = _rest(properties, header.topic, header.queue_id, header.flag, header.sys_flag, header.born_timestamp, 0)
    return ContentSent(id, zlib.crc32(body), rest)


def content_served(id: str, node: str, one: StoredMessage) -> ContentServed:
    rest = _rest(one.properties, one.topic, one.queue_id, one.flag, one.sys_flag, one.born_ms, one.reconsume_times)
    return ContentServed(node, id, zlib.crc32(one.body), rest)
