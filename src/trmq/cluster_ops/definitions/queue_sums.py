"""`mqadmin exportMetadata -c` adds up the queues of all broker groups. This module divides them again."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil

from .file import Definition, Definitions
from .settings import GROUP, TOPIC, Config, Kind, config_of

SUMMED = "queues", "read_queues", "retry_queues"
Cluster = Mapping[str, Mapping[str, Mapping[str, Config]]]
"""Broker group -> section -> name -> what its master has."""


def divided(file: Definitions, cluster: Cluster) -> Definitions:
    sections = {
        kind.section: {name: _divided(kind, name, entry, cluster) for name, entry in file.sections[kind.section].items()}
        for kind in (TOPIC, GROUP)
        if kind.section in file.sections
    }
    return file._replace(sections=sections, has_sums=False)


def _divided(kind: Kind, name: str, entry: Definition, cluster: Cluster) -> Definition:
    sums = _counts(kind, config_of(kind, name, entry.settings, None))
    even = entry.settings | {key: ceil(total / len(cluster)) for key, total in sums.items()}
    present = {broker: _counts(kind, has[kind.section][name]) for broker, has in cluster.items() if name in has[kind.section]}
    if present and sums == {key: sum(counts[key] for counts in present.values()) for key in sums}:
        # The file may come from this cluster. Even shares would then move the sharding keys of an uneven topic.
        return Definition(even, list(present) if kind is TOPIC else None, present)
    return Definition(even, None, {})


def _counts(kind: Kind, config: Config) -> dict[str, int]:
    return {key: getattr(config, kind.settings[key].field) for key in SUMMED if key in kind.settings}
