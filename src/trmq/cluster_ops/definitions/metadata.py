"""Translates a file of `mqadmin exportMetadata` into definitions. Source: Apache's ExportMetadataCommand."""

from __future__ import annotations

import json
from typing import Any

from trmq.errors import ConfigError
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.retry_policy import check_policy

from .document import Document, Place
from .settings import GROUP, TOPIC, Kind, Settings, as_it_will_be, settings_of

TABLES = {"topicConfigTable": TOPIC, "subscriptionGroupTable": GROUP}
OF_CLUSTER = "exportTime"
"""Only the export of a cluster (-c) has this key. Its queue counts are sums over the broker groups, and it does not name these."""


def is_metadata(document: Document) -> bool:
    keys = document.data.keys() if isinstance(document.data, dict) else ()
    return any(key in TABLES for key in keys) and not any(key in (TOPIC.section, GROUP.section, "users") for key in keys)


def translate(document: Document) -> None:
    """Rewrite the document's tables as the sections of a file of definitions.

    This leaves out what brokers make themselves: the option -s exports retry topics, and some releases export groups of the system.
    """
    sections: dict[str, dict[str, Settings]] = {}
    origins: dict[Place, Place] = {}
    for table, kind in TABLES.items():
        if table in document.data:
            sections[kind.section] = {}
            for name, entry in document.read((table,), dict[str, Any]).items():
                if not kind.is_made_by_brokers(name):
                    origins[kind.section, name] = table, name
                    with document.at((table, name), f"{kind.word} {name[:128]}"):
                        sections[kind.section][name] = _settings(kind, json.dumps(entry))
    document.rewrite(sections, origins)


def _settings(kind: Kind, entry: str) -> Settings:
    if kind is TOPIC:
        return settings_of(kind, as_it_will_be(decode_body(entry, TopicConfig)))
    group = decode_body(entry, SubscriptionGroupConfig)
    if (problem := check_policy(group.group_retry_policy)) is not None:
        raise ConfigError(f"groupRetryPolicy is not valid, so correct or remove it: {problem}")
    return settings_of(kind, group)
