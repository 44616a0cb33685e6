"""The topic table on disk: Apache's `config/topics.json`, and `trmq/topic-changes.json` with the changes since it was written.

A large table is not written again for each change. Of n topics, the second file takes about the square root of n. That makes the cost of
a change lowest. A clean stop writes the whole table, so Apache's broker finds every topic.

The changes apply only to the table with the same serial number. Each write of the table raises it, and other brokers leave it out.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from trmq.wire.bodies import Body, body_pieces, decode_body
from trmq.wire.bodies.route import DataVersion, TopicConfig

from .topics import Copied, TopicTable

CHANGES_PATH = "trmq/topic-changes.json"
SMALL_TABLE = 200
"""A table of so many topics costs no more than its fsync."""


class _Table(Body):
    data_version: DataVersion = DataVersion()
    topic_config_table: dict[str, TopicConfig] = msgspec.field(default_factory=dict)
    trmq_copied: Copied | msgspec.UnsetType = msgspec.UNSET
    """Apache ignores it. It is in this file because it must match the table after a crash."""
    trmq_serial: int | msgspec.UnsetType = msgspec.UNSET


class _Changes(Body):
    serial: int
    version: DataVersion
    changed: dict[str, TopicConfig]
    deleted: list[str]
    copied: Copied | msgspec.UnsetType = msgspec.UNSET


class TopicFile:
    """The `Supplement` of the table's file."""

    path = CHANGES_PATH

    def __init__(self, topics: TopicTable) -> None:
        self._topics = topics
        self._serial = 0
        """The highest number that either file may have."""
        self._numbered = False
        """The table that this process encoded last has that number."""

    def load_table(self, data: bytes | None) -> None:
        """Raises `RemoteProtocolError` if the text is invalid."""
        if data is not None:
            found = decode_body(data, _Table)
            self._topics.load(found.topic_config_table, found.data_version, found.trmq_copied or None)
            self._serial = found.trmq_serial or 0

    def load(self, data: bytes | None) -> None:
        """Load the changes, after `load_table`."""
        if data is not None:
            found = decode_body(data, _Changes)
            if found.serial == self._serial:
                self._topics.load({**found.changed, **dict.fromkeys(found.deleted)}, found.version, found.copied or None)
            self._serial = max(self._serial, found.serial)

    def encode_table(self) -> Iterator[bytes]:
        topics = self._topics
        topics.touched.clear()
        self._serial += 1
        self._numbered = len(topics.table) > SMALL_TABLE
        serial = self._serial if self._numbered else msgspec.UNSET
        return body_pieces(_Table(topics.version, topics.table, topics.copied or msgspec.UNSET, serial))

    def suffices(self) -> bool:
        return self._numbered and len(self._topics.touched) ** 2 <= 2 * len(self._topics.table)

    def encode(self) -> Iterator[bytes]:
        topics = self._topics
        changed = {name: topics.table[name] for name in topics.touched if name in topics}
        deleted = sorted(topics.touched - changed.keys())
        return body_pieces(_Changes(self._serial, topics.version, changed, deleted, topics.copied or msgspec.UNSET))
