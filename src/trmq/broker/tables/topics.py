"""The topic table: queue counts and permissions. Persisted as Apache's config/topics.json.

An unknown topic is created at its first message, from a template that the producer names. That is normally TBW102, which exists only with
autoCreateTopicEnable. Retry and dead-letter topics are created on first use. At autoCreateTopicMax topics, clients get the answer for an
unknown topic, but an operator can still create topics. Each change gets a new DataVersion. It is sent to the name servers at once, because
clients ask for the route of a new topic immediately.

A large table is not written again for each change. `trmq/topic-changes.json` has the topics that have changed since the table was
written. With n topics, it holds up to about the square root of n, which makes the average cost of a change lowest. The changes apply only
to the table with the same serial number. Each write of the table raises that number, and other brokers leave it out of the file. A clean
stop writes the whole table, so Apache's broker finds every topic.

Source: ref:protocol#7, ref:name-server#2; `TopicConfigManager`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Self

import msgspec

from trmq.broker.base.version import newer_state, next_version
from trmq.config import BrokerConfig
from trmq.message import (
    AUTO_CREATE_TOPIC,
    BENCHMARK_TOPIC,
    DELAY_LEVELS_MS,
    DLQ_PREFIX,
    HALF_TOPIC,
    INHERIT,
    MEMBER_TOPIC_PREFIX,
    OFFSET_MOVED_TOPIC,
    OP_HALF_TOPIC,
    PAUSED,
    READ,
    REPLY_TOPIC_SUFFIX,
    RETRY_PREFIX,
    REVIVE_TOPIC_PREFIX,
    ROCKSDB_TOPICS,
    SCHEDULE_TOPIC,
    SELF_TEST_TOPIC,
    SENDS_STATE,
    TIMER_TOPIC,
    UNLISTED_TOPICS,
    WRITE,
)
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import Body, body_pieces, decode_body
from trmq.wire.bodies.mapping import QueueMapping
from trmq.wire.bodies.route import DataVersion, TopicConfig, TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode
from trmq.wire.names import check_topic
from trmq.wire.retention import RESERVE_TIME, UNTIL_READ

from .mappings import PATH as MAPPINGS_PATH
from .mappings import MappingFile
from .old_routes import OldRoutes
from .table import WHOLE, Entry, Key, Table

PATH = "config/topics.json"
CHANGES_PATH = "trmq/topic-changes.json"
SMALL_TABLE = 200
"""A table of up to so many topics is always written whole, because encoding it costs no more than its fsync."""
REGISTERED_KEYS = "broker_permission", "announce_writable", "auto_create_topic_enable"
"""A change of these settings changes the registration."""


class Copied(Body):
    """The Apache master from which a slave has its table; see `apache_topics`."""

    master: str = ""
    version: DataVersion = DataVersion()
    since: int = 0
    """The log below this offset may be from another master."""
    hidden: list[str] = msgspec.field(default_factory=list)
    """The topics that have messages, but that the master does not list."""


class _Table(Body):
    """The content of the table's file."""

    data_version: DataVersion = DataVersion()
    topic_config_table: dict[str, TopicConfig] = msgspec.field(default_factory=dict)
    trmq_copied: Copied | msgspec.UnsetType = msgspec.UNSET
    """Apache ignores it. It is in this file because it must match the table after a crash."""
    trmq_serial: int | msgspec.UnsetType = msgspec.UNSET


class _Changes(Body):
    """The content of the file with the changes. `serial` is that of the table to which they apply."""

    serial: int
    version: DataVersion
    changed: dict[str, TopicConfig]
    deleted: list[str]
    copied: Copied | msgspec.UnsetType = msgspec.UNSET


class TopicEntry(Entry, tag="topic", frozen=True):
    """One topic, as a record of the log stores it. `config` is None for a deleted topic. Only a static topic has a `mapping`."""

    config: TopicConfig | None
    mapping: QueueMapping | None = None

    @classmethod
    def read(cls, table: TopicTable, name: str, part: None) -> Self:
        return cls(name, table.get(name), table.mappings.get(name))

    def apply(self, table: TopicTable) -> None:
        if self.config is None:
            table.delete(self.name)
        elif self != self.read(table, self.name, None):
            table.mappings.pop(self.name, None)
            table.update(self.config, self.mapping)


def queues(name: str, count: int, perm: int = READ | WRITE, sys_flag: int = 0) -> TopicConfig:
    """Make the configuration of a topic with `count` queues for reading and for writing."""
    return TopicConfig(topic_name=name, read_queue_nums=count, write_queue_nums=count, perm=perm, topic_sys_flag=sys_flag)


def width(config: TopicConfig) -> int:
    """The number of queues that can be read or written."""
    return max(config.read_queue_nums, config.write_queue_nums)


def system_topics(config: BrokerConfig) -> list[TopicConfig]:
    """The topics every broker has and registers from the first moment."""
    cluster = config.broker_cluster_name
    name = config.broker_name
    topics = [
        queues(SELF_TEST_TOPIC, 1),
        queues(BENCHMARK_TOPIC, 1024),
        queues(cluster, 16, INHERIT | READ | WRITE if config.cluster_topic_enable else INHERIT),
        queues(name, 1, INHERIT | READ | WRITE if config.broker_topic_enable else INHERIT),
        queues(OFFSET_MOVED_TOPIC, 1),
        queues(SCHEDULE_TOPIC, len(DELAY_LEVELS_MS)),
        queues(cluster + REPLY_TOPIC_SUFFIX, 1),
        queues(REVIVE_TOPIC_PREFIX + cluster, 8),
        queues(MEMBER_TOPIC_PREFIX + name, 1, INHERIT),
        queues(HALF_TOPIC, 1),
        queues(OP_HALF_TOPIC, 1),
        queues(TIMER_TOPIC, 1),
        *(queues(topic, 1) for topic in ROCKSDB_TOPICS),
    ]
    if config.auto_create_topic_enable:
        topics.append(queues(AUTO_CREATE_TOPIC, config.default_topic_queue_nums, INHERIT | READ | WRITE))
    if config.trace_topic_enable:
        topics.append(queues(config.msg_trace_topic_name, 1))
    return topics


class TopicTable(Table):
    """The topics of one broker. `changed(names)` is called after every change with the topics it touched. A slave copies them with
    `TopicCopy`, which also carries out deletions."""

    path = PATH
    kinds = (TopicEntry,)
    copied_by = RequestCode.GET_ALL_TOPIC_CONFIG
    supplement: TopicFile

    def __init__(
        self, config: BrokerConfig, now_ms: Callable[[], int], changed: Callable[[Iterable[str]], None], clock_ms: Callable[[], int]
    ) -> None:
        """Make a table with the system topics. `now_ms` gives the date, and `clock_ms` is monotonic."""
        self._config = config
        self._now_ms = now_ms
        self._changed = changed
        self.supplement = TopicFile(self)
        self.on_first_send: Callable[[TopicConfig], None] | None = None
        """Called with each topic that a send has created."""
        self.on_made: Callable[[str], None] = lambda topic: None
        self.version = DataVersion(counter=0, state_version=0, timestamp=now_ms())
        self.table: dict[str, TopicConfig] = {}
        self.copied: Copied | None = None
        self.mappings: dict[str, QueueMapping] = {}
        """The queue mappings of the static topics. Each is copied and deleted with its topic's entry, and shares the table's version."""
        self.had_mappings = False
        """Whether the table has had a mapping since it was loaded. Only then is the file of mappings written."""
        self.old_routes = OldRoutes(config, clock_ms)
        self.with_retention: dict[str, None] = {}
        """The topics that have, or have had, an attribute of retention.

        So `TopicRetention` need not search the table. It removes the topics that have lost the attribute.
        """
        self.system: frozenset[str] = frozenset()
        """The names of the system topics."""
        self.touched: set[str] = set()
        """The topics that have changed since `TopicFile` last emptied this set."""
        self.is_withheld = bool(config.await_users_of) and config.authentication_enabled
        """While this is true, the name servers get no topic that applications use. `announce` ends that."""
        self._add_system_topics()

    def was_remapped(self, topic: str) -> bool:
        """Whether this is a static topic of which a queue has moved."""
        mapping = self.mappings.get(topic)
        return mapping is not None and any(parts[-1].gen for parts in mapping.hosted_queues.values())

    def get(self, topic: str) -> TopicConfig | None:
        return self.table.get(topic)

    @property
    def full(self) -> bool:
        """Whether the limit for auto-created topics is reached."""
        config = self._config
        return len(self.table) >= config.auto_create_topic_max

    def __contains__(self, topic: str) -> bool:
        return topic in self.table

    def create_for_send(self, topic: str, template: str, queue_count: int, sys_flag: int = 0) -> TopicConfig | None:
        """Return the topic, or create it for its first message, with the queues and permissions of `template`.

        None when the template doesn't exist or may not be inherited from. A retry topic is made anyway, with one queue.
        Source: `TopicConfigManager#createTopicInSendMessageMethod`, `AbstractSendMessageProcessor#msgCheck`.
        """
        known = self.table.get(topic)
        if known is not None:
            return known
        if self.full:
            return None
        shape = self.table.get(template)
        if shape is not None and shape.perm & INHERIT and (template != AUTO_CREATE_TOPIC or self._config.auto_create_topic_enable):
            count = max(1, min(queue_count, shape.write_queue_nums))
            made = queues(topic, count, shape.perm & ~INHERIT, sys_flag)
        elif topic.startswith(RETRY_PREFIX):
            made = queues(topic, 1, READ | WRITE, sys_flag)
        else:
            return None
        self.update(made)
        if self.on_first_send is not None:
            self.on_first_send(made)
        return made

    def create(self, topic: str, queue_count: int, perm: int = READ | WRITE, sys_flag: int = 0) -> TopicConfig:
        """Return the topic, or create it. The broker uses this for retry and dead-letter topics."""
        known = self.table.get(topic)
        if known is None:
            known = queues(topic, queue_count, perm, sys_flag)
            self.update(known)
        return known

    def adopt(self, topic: str, queue_count: int) -> TopicConfig | None:
        """Create a topic that has messages in the store, but no entry. Otherwise this broker and its slaves would lose the topic.

        Returns the entry; an existing one stays as it is. Returns None for an invalid name, and for the topic of snapshots, which no client
        may read.

        The topic gets `queue_count` queues, or defaultTopicQueueNums if that is more. A retry or dead-letter topic gets exactly
        `queue_count`, and so does any topic under a controller. There, an Apache broker may be elected again before it has copied this
        entry, and its own entry would hide the messages of further queues.
        """
        if topic not in self.table and (check_topic(topic) is not None or topic in UNLISTED_TOPICS):
            return None
        if self.copied is not None and topic not in self.table:
            self.copied.hidden.append(topic)
        exact = topic.startswith((RETRY_PREFIX, DLQ_PREFIX)) or self._config.enable_controller_mode
        return self.create(topic, queue_count if exact else max(queue_count, self._config.default_topic_queue_nums))

    def update(self, config: TopicConfig, mapping: QueueMapping | None = None) -> None:
        """Create or replace a topic. Without `mapping`, a static topic keeps its own."""
        if mapping is not None:
            self.mappings[config.topic_name] = mapping
            self.had_mappings = True
        if config.topic_name not in self.table:
            self.on_made(config.topic_name)
        self.old_routes.note_topic(config.topic_name, self.table.get(config.topic_name), config)
        self.table[config.topic_name] = config
        self._note_retention(config.topic_name, config)
        self._entries_changed((config.topic_name,))

    def delete(self, topic: str) -> bool:
        """Remove a topic's entry and its mapping, but not its messages. Returns whether the topic existed."""
        self.mappings.pop(topic, None)
        self.old_routes.note_topic(topic, self.table.get(topic), None)
        if self.table.pop(topic, None) is None:
            # The topic may be gone by an earlier deletion whose record was never committed. So this deletion gets a record too.
            self.on_change(TopicEntry, topic)
            return False
        self._entries_changed((topic,))
        return True

    def set_order(self, ordered: Iterable[str]) -> None:
        """Mark the topics that the name server lists as ordered. Other topics keep their setting.

        Source: `TopicConfigManager#updateOrderTopicConfig`.
        """
        touched = [name for name in ordered if name in self.table and not self.table[name].order]
        for name in touched:
            self.table[name] = msgspec.structs.replace(self.table[name], order=True)
        if touched:
            self._entries_changed(touched)

    def reconfigure(self, config: BrokerConfig) -> None:
        """Apply a new configuration. All topics are registered again, because permissions may have changed."""
        self._config = config
        self.old_routes.reconfigure(config)
        self._add_system_topics()
        self._next(list(self.table))

    def announce(self) -> None:
        """End `is_withheld`, and have all topics registered at the name servers."""
        self.is_withheld = False
        self._changed(list(self.table))

    def registration(self, topics: Iterable[str] | None = None) -> TopicConfigSerializeWrapper:
        """The registration body for all topics or for some. brokerPermission and announceWritable mask each topic's permissions."""
        names = self.table if topics is None else [name for name in topics if name in self.table]
        if self.is_withheld:
            own = SELF_TEST_TOPIC, self._config.broker_name, MEMBER_TOPIC_PREFIX + self._config.broker_name
            names = [name for name in names if name in own]
        mask = (self._config.broker_permission | INHERIT) & ~(0 if self._config.announce_writable else WRITE)
        table = {}
        for name in names:
            config = self.table[name]
            perm = (config.perm | WRITE if config.attributes.get(SENDS_STATE) == PAUSED else config.perm) & mask
            table[name] = config if perm == config.perm else msgspec.structs.replace(config, perm=perm)
        static = {name: mapping.info() for name, mapping in self.mappings.items() if name in table}
        return TopicConfigSerializeWrapper(topic_config_table=table, data_version=self.version, topic_queue_mapping_info_map=static)

    def files(self) -> dict[str, Callable[[bytes | None], None]]:
        return {PATH: self.supplement.load_table, CHANGES_PATH: self.supplement.load, MAPPINGS_PATH: self.load_mappings}

    def encode(self) -> Iterator[bytes]:
        return self.supplement.encode_table()

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        return (((TopicEntry, name), WHOLE) for name in list(self.table) if name not in self.system)

    def take(self, found: Mapping[str, TopicConfig | None], version: DataVersion, copied: Copied | None) -> None:
        """Take the entries of a file. None stands for a deleted topic."""
        for name, config in found.items():
            if config is None or (name == AUTO_CREATE_TOPIC and not self._config.auto_create_topic_enable):
                self.table.pop(name, None)
            else:
                self.table[name] = config
                self._note_retention(name, config)
        self.version = version
        self.copied = copied

    def load_mappings(self, data: bytes | None) -> None:
        """Load the file of mappings. Call this after the table is loaded.

        A crash may have come between the writes of the two files. So a static topic that is missing, or has too few queues, gets the queues
        of its mapping.
        """
        self.mappings = {} if data is None else decode_body(data, MappingFile).topic_queue_mapping_info_map
        self.had_mappings = bool(self.mappings)
        for name, mapping in self.mappings.items():
            count = 1 + max((part.queue_id for _, part in mapping.own()), default=-1)
            config = self.table.setdefault(name, queues(name, count))
            if config.read_queue_nums < count:
                self.table[name] = msgspec.structs.replace(config, read_queue_nums=count, write_queue_nums=count)

    def follow(self, found: TopicConfigSerializeWrapper, copied: Copied | None = None) -> Iterator[None]:
        """Replace a slave's table with its master's. It is compared in steps and swapped in one, so readers never see a partial table
        (P-META-2)."""
        own = {topic.topic_name: topic for topic in system_topics(self._config)}
        table: dict[str, TopicConfig] = {}
        changed: dict[str, None] = {}
        mappings = found.topic_queue_mapping_detail_map
        pace = Pace()
        for name in [*own, *found.topic_config_table]:
            table[name] = config = found.topic_config_table.get(name) or own[name]
            if self.table.get(name) != config or self.mappings.get(name) != mappings.get(name):
                changed[name] = None
            if pace.due():
                yield
        self.touched.update(changed, self.table.keys() - table.keys())
        for name in changed:
            self.old_routes.note_topic(name, self.table.get(name), table[name])
        self.mappings = {name: mapping for name, mapping in mappings.items() if name in table}
        self.table = table
        self.had_mappings |= bool(mappings)
        for name in changed:
            self._note_retention(name, table[name])
        self.version = found.data_version
        self.copied = copied
        self._changed(list(changed))

    def take_over(self, epoch: int | None = None) -> None:
        """Raise the state version at a promotion. An elected master uses its `epoch`, as Apache's does."""
        self.version = newer_state(self.version, self._now_ms())
        self.copied = None
        if epoch is not None:
            self.version = msgspec.structs.replace(self.version, state_version=epoch)

    def encode_mappings(self) -> Iterator[bytes]:
        return body_pieces(MappingFile(self.version, dict(self.mappings)), quoted_keys=True)

    def _add_system_topics(self) -> None:
        """Add the system topics that the table lacks. Existing entries stay as they are."""
        topics = system_topics(self._config)
        self.system = frozenset(topic.topic_name for topic in topics)
        for config in topics:
            self.table.setdefault(config.topic_name, config)

    def _note_retention(self, name: str, config: TopicConfig) -> None:
        if config.attributes and (RESERVE_TIME in config.attributes or UNTIL_READ in config.attributes):
            self.with_retention[name] = None

    def _entries_changed(self, names: Collection[str]) -> None:
        """Do as `_next`, and also have these topics written into the log."""
        self._next(names)
        for name in names:
            self.on_change(TopicEntry, name)

    def _next(self, touched: Collection[str]) -> None:
        """Raise the version after a change, and have the `touched` topics saved and registered."""
        self.version = next_version(self.version, self._now_ms())
        self.touched.update(touched)
        self._changed(touched)


class TopicFile:
    """Loads and encodes the table's two files: the whole table, and the changes since. It is the table's `Supplement`."""

    path = CHANGES_PATH

    def __init__(self, topics: TopicTable) -> None:
        self._topics = topics
        self._serial = 0
        """The highest serial number that either file may have."""
        self._numbered = False
        """Whether the table that this process encoded last has `_serial` in it. A small table has no number, and so no file of changes."""

    def load_table(self, data: bytes | None) -> None:
        """Load the file of the whole table. Raises `RemoteProtocolError` if the text is invalid."""
        if data is not None:
            found = decode_body(data, _Table)
            self._topics.take(found.topic_config_table, found.data_version, found.trmq_copied or None)
            self._serial = found.trmq_serial or 0

    def load(self, data: bytes | None) -> None:
        """Load the changes, after `load_table`. Changes with another serial number belong to another table, and are ignored."""
        if data is not None:
            found = decode_body(data, _Changes)
            if found.serial == self._serial:
                self._topics.take({**found.changed, **dict.fromkeys(found.deleted)}, found.version, found.copied or None)
            self._serial = max(self._serial, found.serial)

    def encode_table(self) -> Iterator[bytes]:
        """Encode the whole table, and begin a new set of changes. A large table gets a new serial number."""
        topics = self._topics
        topics.touched.clear()
        self._serial += 1
        self._numbered = len(topics.table) > SMALL_TABLE
        serial = self._serial if self._numbered else msgspec.UNSET
        return body_pieces(_Table(topics.version, topics.table, topics.copied or msgspec.UNSET, serial))

    def suffices(self) -> bool:
        """Whether to write only the changes. They must be few: of n topics, at most the square root of 2n."""
        return self._numbered and len(self._topics.touched) ** 2 <= 2 * len(self._topics.table)

    def encode(self) -> Iterator[bytes]:
        """Encode all changes since `encode_table`."""
        topics = self._topics
        changed = {name: topics.table[name] for name in topics.touched if name in topics}
        deleted = sorted(topics.touched - changed.keys())
        return body_pieces(_Changes(self._serial, topics.version, changed, deleted, topics.copied or msgspec.UNSET))
