"""Changes of the broker's tables, as records of the commit log. No Trio.

A master writes each change of a table into queue 0 of the group's member topic. Apache's brokers have that system topic too, and
copy its records like any others. The body of a record is a JSON list of changes: each is an `Entry` of a table, or a `Deletion`.

A broker's tables are right when it has applied all later changes too. Upholds P-EL-12.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import reduce
from operator import or_
from types import GenericAlias
from typing import Any, TypeAlias

import msgspec

from trmq.broker.tables.table import Entry
from trmq.config import BrokerConfig
from trmq.host import Buffer
from trmq.log import Put, StoreService
from trmq.message import MEMBER_TOPIC_PREFIX, StoredMessage

LOCK_QUEUE = 1
"""The queue of the member topic in which `lock_journal` writes the queue locks."""
PROGRESS_TAGS = ["offset"], ["began"], ["delay"]
"""The tags of the changes that `has_only_progress` accepts. Each is a list, for the comparison with `change[:1]`."""


def log_topic(config: BrokerConfig) -> str:
    """The name of the broker group's member topic, which has the changes. No client may write or read it."""
    return MEMBER_TOPIC_PREFIX + config.broker_name


def append_changes(service: StoreService, topic: str, texts: list[bytes]) -> Put:
    """Append one record with these encoded changes. Raises the errors of `Store.append`."""
    body = b"[%b]" % b",".join(texts)
    return service.store.append_internal(topic, queue_id=0, body=body, born_ms=service.host.wall_ms())


def has_only_progress(record: StoredMessage) -> bool:
    """Whether this record has only queue locks or only offsets. A joining slave may give up such a record of its tail.

    The master's own files have each move back of an offset that the master has confirmed.
    """
    if not record.topic.startswith(MEMBER_TOPIC_PREFIX):
        return False
    with suppress(msgspec.DecodeError):
        return record.queue_id == LOCK_QUEUE or all(
            change[:1] in PROGRESS_TAGS for change in msgspec.json.decode(record.body, type=list[list[Any]])
        )
    return False


class Deletion(msgspec.Struct, array_like=True, tag="deletion", frozen=True):
    """The change that says: a topic lost its queues and offsets, or a consumer group its offsets, when the log ended at `end`.

    `name` has the form of a key of `DeletedTopics`. Unlike an `Entry`, a deletion states no present value. So it must come before the later
    changes of those offsets.
    """

    name: str
    end: int


Change: TypeAlias = Entry | Deletion


class ChangeDecoder:
    """Decodes the bodies of change records. It knows `Deletion` and the given kinds of entries."""

    def __init__(self, kinds: Iterable[type[Entry]]) -> None:
        self._decoder: msgspec.json.Decoder[list[Change]] = msgspec.json.Decoder(GenericAlias(list, reduce(or_, kinds, Deletion)))

    def decode(self, body: Buffer) -> list[Change]:
        """The changes in a record's body. Raises `msgspec.DecodeError`. The record that begins an epoch has no changes."""
        return self._decoder.decode(body) if body[:1] == b"[" else []
