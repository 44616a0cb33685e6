"""Writes the body of REGISTER_BROKER as Apache's broker does. trmq's name server reads the compressed form, but its broker sends none."""

from __future__ import annotations

import struct
import zlib

from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import RegisterBrokerBody
from trmq.wire.codes import VERSION, VERSION_TOPIC_QUEUE_MAPPING
from trmq.wire.fastjson import dumps

_LENGTH = struct.Struct(">i")


def encode_registration(body: RegisterBrokerBody, *, compressed: bool, version: int = VERSION) -> bytes:
    """The bytes to send; `body_crc32` of the header is CRC-32 of these."""
    if not compressed:
        return encode_body(body)
    wrapper = body.topic_config_serialize_wrapper
    parts = [_sized(encode_body(wrapper.data_version)), _LENGTH.pack(len(wrapper.topic_config_table))]
    for topic in wrapper.topic_config_table.values():
        attributes = dumps(topic.attributes, quoted_keys=True).decode()
        numbers = f"{topic.read_queue_nums} {topic.write_queue_nums} {topic.perm}"
        parts.append(_sized(f"{topic.topic_name} {numbers} {topic.topic_filter_type} {attributes}".encode()))
    parts.append(_sized(dumps(body.filter_server_list, quoted_keys=True)))
    if version >= VERSION_TOPIC_QUEUE_MAPPING:
        mappings = wrapper.topic_queue_mapping_info_map
        parts.append(_LENGTH.pack(len(mappings)))
        parts += [_sized(dumps(info, quoted_keys=False)) for info in mappings.values()]
    return zlib.compress(b"".join(parts), 6)


def _sized(data: bytes) -> bytes:
    return _LENGTH.pack(len(data)) + data
