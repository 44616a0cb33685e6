"""Subscription groups: how a consumer group may consume. Persisted as Apache's config/subscriptionGroup.json.

An unknown group is created with defaults at its first heartbeat or pull, unless autoCreateSubscriptionGroup is off. At
autoCreateSubscriptionGroupMax such groups, the oldest one without consumers is removed. That loses nothing: its offsets stay, and its next
request creates it again.

Source: ref:store#9; `SubscriptionGroupManager`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from typing import Any, Self

from trmq.broker.base.version import next_version
from trmq.wire.bodies import body_pieces, decode_body, decode_table
from trmq.wire.bodies.group import SubscriptionGroupConfig, SubscriptionGroupWrapper
from trmq.wire.bodies.route import DataVersion
from trmq.wire.codes import RequestCode
from trmq.wire.fastjson import Steps
from trmq.wire.names import BROKER_GROUPS, SYSTEM_GROUP_PREFIX, check_group

from .table import WHOLE, Entry, Key, Table

PATH = "config/subscriptionGroup.json"
READ_BIT = 1 << 2
"""The bit of `forbiddenTable` that forbids reading (`PermName.INDEX_PERM_READ`)."""
LOOKS_MAX = 16
"""The most groups that are checked to find one without consumers."""


class GroupEntry(Entry, tag="group", frozen=True):
    config: SubscriptionGroupConfig | None

    @classmethod
    def read(cls, table: GroupTable, name: str, part: None) -> Self:
        return cls(name, table.get(name))

    def apply(self, table: GroupTable) -> None:
        if self.config is None:
            table.delete(self.name)
        elif self.config != table.get(self.name):
            table.update(self.config)


class ForbiddenEntry(Entry, tag="forbidden", frozen=True):
    """Whether the group `name` must not read `topic`."""

    topic: str
    forbidden: bool

    @classmethod
    def read(cls, table: GroupTable, name: str, part: str) -> Self:
        return cls(name, part, table.forbids_reading(name, part))

    def apply(self, table: GroupTable) -> None:
        if self.forbidden != table.forbids_reading(self.name, self.topic):
            table.forbid_reading(self.name, self.topic, self.forbidden)


class GroupTable(Table):
    """The groups of one broker. `changed` is called after every change, to have it persisted."""

    path, kinds, copied_by = PATH, (GroupEntry, ForbiddenEntry), RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG

    def __init__(
        self,
        auto_create: bool,
        now_ms: Callable[[], int],
        changed: Callable[[], None],
        *,
        made_max: int = 1 << 62,
        in_use: Callable[[str], bool] = lambda group: False,
    ) -> None:
        self.auto_create = auto_create
        self._made: dict[str, None] = {}  # auto-created groups, oldest first
        self._made_max = made_max
        self._in_use = in_use
        self._now_ms = now_ms
        self._changed = changed
        self.version = DataVersion(counter=0, state_version=0, timestamp=now_ms())
        self.on_attributes: Callable[[str], None] = lambda group: None
        """The attributes of this group may have changed."""
        self.forbidden: dict[str, dict[str, int]] = {}
        self.table: dict[str, SubscriptionGroupConfig] = {}
        for name in BROKER_GROUPS:
            self.table[name] = SubscriptionGroupConfig(group_name=name)

    def get(self, group: str) -> SubscriptionGroupConfig | None:
        return self.table.get(group)

    def find(self, group: str) -> SubscriptionGroupConfig | None:
        """The group, created with defaults if that is allowed and there is room; None if it neither exists nor may be created."""
        found = self.table.get(group)
        if found is not None:
            return found
        if not self._may_auto_create(group) or check_group(group) is not None or not self._has_room():
            return None
        config = SubscriptionGroupConfig(group_name=group)
        self.update(config)
        self._made[group] = None
        return config

    def _may_auto_create(self, group: str) -> bool:
        return self.auto_create or group.startswith(SYSTEM_GROUP_PREFIX)

    def _has_room(self) -> bool:
        """Whether one more group may be auto-created. At the limit, this removes an old unused group."""
        if len(self._made) < self._made_max:
            return True
        for oldest in list(islice(self._made, LOOKS_MAX)):
            del self._made[oldest]
            if self._in_use(oldest) or oldest in self.forbidden or not self._may_auto_create(oldest):
                self._made[oldest] = None  # move it to the end
            else:
                self.table.pop(oldest, None)
                return True
        return False

    def update(self, config: SubscriptionGroupConfig) -> None:
        self.table[config.group_name] = config
        self._made.pop(config.group_name, None)
        self._next(config.group_name)

    def delete(self, group: str) -> bool:
        known = self.table.pop(group, None) is not None
        forbidden = self.forbidden.pop(group, {})
        self._made.pop(group, None)
        if known:
            self._next(group, forbidden)
        else:  # no committed record may have an earlier deletion
            self.on_change(GroupEntry, group)
        return known

    def forbids_reading(self, group: str, topic: str) -> bool:
        """Whether an administrator forbade the group to read the topic."""
        return bool(self.forbidden.get(group, {}).get(topic, 0) & READ_BIT)

    def forbid_reading(self, group: str, topic: str, forbidden: bool) -> None:
        bits = self.forbidden.get(group, {}).get(topic, 0)
        self.forbidden.setdefault(group, {})[topic] = bits | READ_BIT if forbidden else bits & ~READ_BIT
        self._next(group, (topic,))

    def load(self, text: bytes | None) -> None:
        if text is None:
            return
        found = decode_body(text, SubscriptionGroupWrapper)
        self.table.update(found.subscription_group_table)
        self.forbidden = dict(found.forbidden_table)
        self.version = found.data_version
        for name, config in found.subscription_group_table.items():
            if config == SubscriptionGroupConfig(group_name=name) and name not in BROKER_GROUPS:
                self._made[name] = None
            elif config.attributes:
                self.on_attributes(name)

    def replace(self, text: bytes) -> Steps[None]:
        """The table changes in one step. This drops the groups that only the slave auto-created."""
        found = yield from decode_table(text, SubscriptionGroupWrapper)
        own = {name: self.table[name] for name in BROKER_GROUPS if name in self.table}
        former, self.table = self.table, own | found.subscription_group_table
        for name in {name: None for table in (former, self.table) for name, config in table.items() if config.attributes}:
            if name not in former or name not in self.table or former[name].attributes != self.table[name].attributes:
                self.on_attributes(name)
        self.forbidden = dict(found.forbidden_table)
        self.version = found.data_version
        self._made = {}
        self._changed()

    def encode(self) -> Iterator[bytes]:
        """The file's text in pieces, in Apache's shape."""
        return body_pieces(self.wrapper())

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        for name in list(self.table):
            if name not in BROKER_GROUPS or self.get(name) != SubscriptionGroupConfig(group_name=name):
                yield (GroupEntry, name), WHOLE
            for topic, bits in list(self.forbidden.get(name, {}).items()):
                if bits & READ_BIT:
                    yield (ForbiddenEntry, name), (topic,)

    def wrapper(self) -> SubscriptionGroupWrapper:
        return SubscriptionGroupWrapper(data_version=self.version, subscription_group_table=self.table, forbidden_table=self.forbidden)

    def _next(self, group: str, forbidden: Collection[str] = ()) -> None:
        self.version = next_version(self.version, self._now_ms())
        self._changed()
        self.on_attributes(group)
        self.on_change(GroupEntry, group)
        if forbidden:
            self.on_change(ForbiddenEntry, group, forbidden)
