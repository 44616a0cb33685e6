"""Changes of the broker's tables, as records of the commit log. No Trio.

An elected master writes each change of a topic, a group, an offset or the delay progress into queue 0 of the group's member topic. Apache's
brokers have that system topic too, and copy its records like any others. The body of a record is a JSON list of changes.
Each is a list of its tag and its fields. So a tag never changes, and a new field comes last, with a default.

A change states the present value of one entry. So a broker may apply a change twice, or to a table that is newer than the change. Its
tables are right when it has applied all later changes too. Upholds P-EL-12.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeAlias

import attrs
import msgspec

from trmq.broker.access import users
from trmq.broker.delay.service import DelayService
from trmq.broker.pop.modes import ModeTable
from trmq.broker.tables.groups import READ_BIT, GroupTable
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.config import BrokerConfig
from trmq.host import Buffer
from trmq.message import MEMBER_TOPIC_PREFIX
from trmq.wire.bodies.client import SetMessageRequestModeRequestBody
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.mapping import QueueMapping
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.names import BROKER_GROUPS


def log_topic(config: BrokerConfig) -> str:
    """No client may write or read it."""
    return MEMBER_TOPIC_PREFIX + config.broker_name


@attrs.frozen
class Tables:
    topics: TopicTable
    groups: GroupTable
    offsets: OffsetTable
    delay: DelayService
    modes: ModeTable
    users: users.UserTable


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """The value of one entry of a table. None stands for an entry that is gone."""

    name: str

    @classmethod
    def read(cls, tables: Tables, name: str, part: Any) -> Entry:
        raise NotImplementedError

    def apply(self, tables: Tables) -> None:
        raise NotImplementedError


class Topic(Entry, tag="topic", frozen=True):
    config: TopicConfig | None
    mapping: QueueMapping | None = None

    @classmethod
    def read(cls, tables: Tables, name: str, part: None) -> Topic:
        return cls(name, tables.topics.get(name), tables.topics.mappings.get(name))

    def apply(self, tables: Tables) -> None:
        if self.config is None:
            tables.topics.delete(self.name)
        elif self != self.read(tables, self.name, None):
            tables.topics.mappings.pop(self.name, None)
            tables.topics.update(self.config, self.mapping)


class Group(Entry, tag="group", frozen=True):
    config: SubscriptionGroupConfig | None

    @classmethod
    def read(cls, tables: Tables, name: str, part: None) -> Group:
        return cls(name, tables.groups.get(name))

    def apply(self, tables: Tables) -> None:
        if self.config is None:
            tables.groups.delete(self.name)
        elif self.config != tables.groups.get(self.name):
            tables.groups.update(self.config)


class Forbidden(Entry, tag="forbidden", frozen=True):
    """Whether the group `name` must not read `topic`."""

    topic: str
    forbidden: bool

    @classmethod
    def read(cls, tables: Tables, name: str, part: str) -> Forbidden:
        return cls(name, part, tables.groups.forbids_reading(name, part))

    def apply(self, tables: Tables) -> None:
        if self.forbidden != tables.groups.forbids_reading(self.name, self.topic):
            tables.groups.forbid_reading(self.name, self.topic, self.forbidden)


class Offset(Entry, tag="offset", frozen=True):
    """`name` is `topic@group`. With `reset`, no consumer has pulled from the offset since an operator set it."""

    queue_id: int
    offset: int | None
    reset: bool
    provisional_ms: int | None = None

    @classmethod
    def read(cls, tables: Tables, name: str, part: int) -> Offset:
        offsets = tables.offsets
        provisional_ms = offsets.provisional.get(name, {}).get(part)
        return cls(name, part, offsets.table.get(name, {}).get(part), part in offsets.resets.get(name, ()), provisional_ms)

    def apply(self, tables: Tables) -> None:
        offsets = tables.offsets
        _put(offsets.table, self.name, self.queue_id, self.offset)
        _put(offsets.resets, self.name, self.queue_id, self.offset if self.reset else None)
        _put(offsets.provisional, self.name, self.queue_id, self.provisional_ms)
        _put(offsets.owed, self.name, self.queue_id, None)
        offsets.dirty = True


class Began(Entry, tag="began", frozen=True):
    """Since when (ms) a group consumes a topic. `name` is `topic@group`."""

    ms: int | None

    @classmethod
    def read(cls, tables: Tables, name: str, part: None) -> Began:
        return cls(name, tables.offsets.began.get(name))

    def apply(self, tables: Tables) -> None:
        if self.ms is not None:
            tables.offsets.began[self.name] = self.ms
            tables.offsets.dirty = True


class Delay(Entry, tag="delay", frozen=True):
    """The progress of all delay levels, as the text of their file."""

    text: str

    @classmethod
    def read(cls, tables: Tables, name: str, part: None) -> Delay:
        return cls(name, tables.delay.text().decode())

    def apply(self, tables: Tables) -> None:
        tables.delay.replace(self.text.encode())


class Mode(Entry, tag="mode", frozen=True):
    """Whether a group pulls or pops the topic `name`."""

    mode: SetMessageRequestModeRequestBody

    @classmethod
    def read(cls, tables: Tables, name: str, part: str) -> Mode:
        return cls(name, tables.modes.table[name][part])

    def apply(self, tables: Tables) -> None:
        tables.modes.set(self.mode)


class User(Entry, tag="user", frozen=True):
    """A user with its policies. The password is sealed."""

    user: users.User | None

    @classmethod
    def read(cls, tables: Tables, name: str, part: None) -> User:
        return cls(name, tables.users.table.get(name))

    def apply(self, tables: Tables) -> None:
        tables.users.put(self.name, self.user)


class Deletion(msgspec.Struct, array_like=True, tag="deletion", frozen=True):
    """A topic lost its queues and offsets, or a group its offsets, when the log ended at `end`. `DeletedTopics` explains the name.

    This change is no value of an entry. It must come before the later changes of those offsets."""

    name: str
    end: int


Change: TypeAlias = Topic | Group | Forbidden | Offset | Began | Delay | Mode | User | Deletion
Key: TypeAlias = tuple[type[Entry], str]
"""With a *part* (a queue id, a topic, or None), it names one entry."""
_DECODER = msgspec.json.Decoder(list[Change])


def decode_changes(body: Buffer) -> list[Change]:
    """Raises `msgspec.DecodeError`. The record that begins an epoch has no changes."""
    return _DECODER.decode(body) if body[:1] == b"[" else []


def all_entries(tables: Tables) -> Iterator[tuple[Key, set[Any]]]:
    """The keys and parts of all entries that a new broker lacks. The tables may change between two of them."""
    topics, groups, offsets = tables.topics, tables.groups, tables.offsets
    yield from (((Topic, name), {None}) for name in list(topics.table) if name not in topics.system)
    for name in list(groups.table):
        if name not in BROKER_GROUPS or groups.get(name) != SubscriptionGroupConfig(group_name=name):
            yield (Group, name), {None}
        for topic, bits in list(groups.forbidden.get(name, {}).items()):
            if bits & READ_BIT:
                yield (Forbidden, name), {topic}
    yield from (((Offset, key), set(offsets.table.get(key, ()))) for key in list(offsets.table))
    yield from (((Began, key), {None}) for key in list(offsets.began))
    yield from (((Mode, name), set(modes)) for name, modes in list(tables.modes.table.items()))
    yield from (((User, name), {None}) for name in list(tables.users.table))
    if any(level.offset for level in tables.delay.levels):
        yield (Delay, ""), {None}


def _put(table: dict[str, dict[int, int]], key: str, queue_id: int, offset: int | None) -> None:
    if offset is not None:
        table.setdefault(key, {})[queue_id] = offset
    elif (queues := table.get(key)) is not None:
        queues.pop(queue_id, None)
        if not queues:
            del table[key]
