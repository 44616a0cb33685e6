"""Reads and writes the file of definitions: the topics, consumer groups and users that a cluster should have.

`trmq cluster export` writes it. `trmq cluster diff`, `trmq cluster apply` and `trmq serve --definitions` read it.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

from trmq.client.admin.admin import DELAY_S_MAX
from trmq.client.admin.tables import STATE_PREFIX
from trmq.errors import ConfigError
from trmq.wire.names import check_group, check_topic
from trmq.wire.retry_policy import check_policy

from .document import Document, Place
from .metadata import OF_CLUSTER, is_metadata, translate
from .settings import GROUP, TOPIC, Kind, Settings
from .user_file import Users, users_in, written_users

ONLY_ON = "only_on"
PER_BROKER = "per_broker"


class Definition(NamedTuple):
    """The file's entry for one topic or consumer group."""

    settings: Settings
    only_on: list[str] | None
    """The broker groups that should have it. None means all."""
    per_broker: dict[str, Settings]
    """For single broker groups, the settings that override `settings` there."""

    def belongs_on(self, broker: str) -> bool:
        return self.only_on is None or broker in self.only_on


class Definitions(NamedTuple):
    """The content of a file of definitions. `document` gives later errors their lines."""

    document: Document
    sections: dict[str, dict[str, Definition]]
    """The entries by their names, under "topics" and "groups". A section that the file lacks is missing here too."""
    users: Users
    has_sums: bool
    """The file's queue counts are those of all broker groups together: see `queue_sums`."""


def read_definitions(path: Path, *, whole_cluster: bool = False) -> Definitions:
    """Read a file of definitions, or one of `mqadmin exportMetadata`, and check all that does not depend on the brokers.

    `whole_cluster` says that the caller knows all broker groups. Only then may the file have sums of queues. Raises `ConfigError`.
    """
    document = Document(path)
    has_sums = False
    if is_metadata(document):
        has_sums = OF_CLUSTER in document.data
        translate(document)
    if has_sums and not whole_cluster:
        remedy = "give it to `trmq cluster apply` without --broker, or export one broker with `mqadmin exportMetadata -b ADDRESS -t` and -g"
        raise ConfigError(
            f"{document.name} is an export of a whole cluster: each topic's queue count is the sum over all broker groups, so it cannot "
            f"be applied to one broker group: {remedy}"
        )
    present = document.members((), (TOPIC.section, GROUP.section, "users"))
    sections = {
        kind.section: {name: _definition(document, kind, name) for name in document.read((kind.section,), dict[str, Any])}
        for kind in (TOPIC, GROUP)
        if kind.section in present
    }
    return Definitions(document, sections, users_in(document) if "users" in present else {}, has_sums)


def _definition(document: Document, kind: Kind, name: str) -> Definition:
    """Read and check the entry of one topic or consumer group. Raises `ConfigError`."""
    place = kind.section, name
    if (complaint := check_topic(name) if kind is TOPIC else check_group(name)) is not None:
        raise document.error(place, complaint)
    if kind.is_made_by_brokers(name):
        raise belongs_to_brokers(document, kind, name)
    settings = _settings(document, kind, place, ONLY_ON, PER_BROKER)
    only_on = document.read((*place, ONLY_ON), list[str]) if settings.pop(ONLY_ON, None) is not None else None
    if only_on == []:
        raise document.error((*place, ONLY_ON), f"{kind.word} {name}: {ONLY_ON} is empty: name a broker group, or remove it")
    brokers = document.read((*place, PER_BROKER), dict[str, Any]) if settings.pop(PER_BROKER, None) is not None else {}
    found = Definition(settings, only_on, {broker: _settings(document, kind, (*place, PER_BROKER, broker)) for broker in brokers})
    for broker in brokers:
        if not found.belongs_on(broker):
            raise document.error(
                (*place, PER_BROKER, broker),
                f"{kind.word} {name}: {broker[:128]!r} is not in {ONLY_ON}, but has settings in {PER_BROKER}: add it to {ONLY_ON}",
            )
    for one in (settings, *(settings | own for own in found.per_broker.values())):
        if one.get("retry_delays") is not None and one.get("retry_policy") is not None:
            raise document.error(place, f"group {name} has both retry_delays and retry_policy: remove one")
    return found


def belongs_to_brokers(document: Document, kind: Kind, name: str) -> ConfigError:
    """The error for an entry that names one of the brokers' own topics or consumer groups."""
    return document.error((kind.section, name), f"the brokers create and manage the {kind.word} {name} themselves: remove it from the file")


def _settings(document: Document, kind: Kind, place: Place, *further: str) -> Settings:
    """Read the settings at `place`, and check each one's type and value. The keys `further` are allowed too, and returned unchecked."""
    found = document.members(place, (*kind.settings, *further))
    for key, value in found.items():
        if key in kind.settings and value is not None:
            values = kind.settings[key].values
            document.read((*place, key), int if isinstance(values, range) else Literal[values] if isinstance(values, tuple) else values)
            with document.at((*place, key), f"{kind.word} {place[1]}"):
                _check_value(key, value, values)
    return found


def _check_value(key: str, value: Any, values: object) -> None:
    """Raise `ConfigError` if a value of the right type is not allowed for its setting. `values` is `Setting.values`."""
    if isinstance(values, range) and value not in values:
        raise ConfigError(f"{key} is {str(value)[:60]}: give a number from {values.start} to {values.stop - 1}")
    if key == "retry_delays" and not all(0 <= seconds <= DELAY_S_MAX for seconds in value):
        raise ConfigError(f"give retry_delays in seconds, from 0 to {DELAY_S_MAX}")
    if key == "retry_policy" and (problem := check_policy(value)) is not None:
        raise ConfigError(f"retry_policy is not valid: {problem}")
    for name, text in value.items() if key == "attributes" else ():
        if name.startswith(STATE_PREFIX):
            raise ConfigError(
                f"the attribute {name[:128]} describes the state of one broker group, and cannot be defined in a file: remove it"
            )
        if name.startswith(("+", "-")):
            raise ConfigError(f"write the attribute {name[:128]!r} without + or - before its name")
        if "," in str(text):
            raise ConfigError(f"the attribute {name[:128]} has a comma, at which a broker would split it: remove the comma")


def encode_definitions(found: Mapping[str, Mapping[str, Mapping[str, Settings]]], brokers: Collection[str], users: Users) -> str:
    """Write the text of a file of definitions. Each entry gets one line, which suits version control.

    `found` maps section -> name -> broker group -> settings. `brokers` names all broker groups.
    """
    sections = {section: {name: _written(on, brokers) for name, on in sorted(entries.items())} for section, entries in found.items()}
    parts = []
    for section, entries in (sections | ({"users": written_users(users)} if users else {})).items():
        lines = ",\n".join(f"    {json.dumps(name)}: {json.dumps(entry)}" for name, entry in entries.items())
        parts.append(f'  "{section}": {{\n{lines}\n  }}' if lines else f'  "{section}": {{}}')
    return "{\n" + ",\n".join(parts) + "\n}"


def _written(on: Mapping[str, Settings], brokers: Collection[str]) -> Settings:
    """Build the entry of one topic or consumer group from its settings `on` each broker group that has it.

    The entry has the most common settings. `per_broker` says how the other broker groups differ, and there null stands for the default.
    `only_on` is added if some of the `brokers` lack the topic or group.
    """
    common: Settings = json.loads(Counter(map(json.dumps, on.values())).most_common(1)[0][0])
    differences = {
        broker: {key: own.get(key) for key in common | own if own.get(key) != common.get(key)}
        for broker, own in on.items()
        if own != common
    }
    return common | ({ONLY_ON: sorted(on)} if len(on) < len(brokers) else {}) | ({PER_BROKER: differences} if differences else {})
