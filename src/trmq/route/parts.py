"""Reads a large registration in steps and splits it into parts, so that the name server can answer clients in between."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from trmq.wire.bodies.route import RegisterBrokerBody, TopicConfigSerializeWrapper
from trmq.wire.codes import VERSION_REGISTER_BODY
from trmq.wire.command import Command
from trmq.wire.fastjson import Steps
from trmq.wire.registration import registration_in_steps

from .registry import PART, Registry
from .values import BrokerMember

TOPICS_A_PART = 1_000
ZLIB_MARK = b"\x78"


def read_topics(command: Command, compressed: bool) -> Steps[TopicConfigSerializeWrapper]:
    """The topics of a registration. Some brokers compress the body without setting the flag, so the first byte is checked too."""
    if not command.body:
        return RegisterBrokerBody().topic_config_serialize_wrapper
    data = command.body
    deflated = compressed or command.body[:1] == ZLIB_MARK
    # A very old broker sends only the table of topics, uncompressed. It gets the wrapping of a newer one.
    if command.version < VERSION_REGISTER_BODY:
        data = b'{"topicConfigSerializeWrapper":%b}' % data
        deflated = False
    body = yield from registration_in_steps(data, compressed=deflated, version=command.version)
    return body.topic_config_serialize_wrapper


def registration_parts(
    registry: Registry, member: BrokerMember, body: TopicConfigSerializeWrapper
) -> Iterator[TopicConfigSerializeWrapper]:
    """Split a registration into parts, to be registered in order.

    Each part has a different data version, so that the registry accepts its topics. Only the last part has the broker's version. So after
    an interruption, the next registration is applied in full. A registration that deletes unlisted topics is not split.
    """
    table = body.topic_config_table
    if len(table) <= TOPICS_A_PART or (registry.config.delete_topic_with_broker_registration and len(table) < PART):
        yield body
        return
    # If the registry has this version of the table already, all parts keep it. Otherwise each early part gets a negative counter of its
    # own.
    known = registry.has_id(member) and not registry.version_changed(member, body.data_version)
    names = list(table)
    for first in range(0, len(names), TOPICS_A_PART):
        some = {name: table[name] for name in names[first : first + TOPICS_A_PART]}
        if first + TOPICS_A_PART >= len(names):
            yield msgspec.structs.replace(body, topic_config_table=some)
        else:
            version = body.data_version if known else msgspec.structs.replace(body.data_version, counter=-1 - first)
            yield TopicConfigSerializeWrapper(data_version=version, topic_config_table=some)
