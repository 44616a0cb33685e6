"""The broker's table of consumer groups (Apache's subscription groups) and their settings. Saved as Apache's config/subscriptionGroup.json.

An unknown group is created with defaults at its first heartbeat or pull, unless autoCreateSubscriptionGroup is off. At
autoCreateSubscriptionGroupMax such *automatic* groups, the oldest one without consumers is removed. That loses nothing: its next request
creates it again, and it continues at its offsets. `upkeep.leftovers` cleans up after a removed group.

A group is automatic if it has the default settings, and no operator has *declared* it. Slaves learn both, so the limit outlasts a failover.

Source: ref:store#9; `SubscriptionGroupManager`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice, takewhile
from typing import Any, Self, cast

from msgspec import UNSET

from trmq.broker.base.version import next_version
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import body_pieces, decode_body, decode_table
from trmq.wire.bodies.group import SubscriptionGroupConfig, SubscriptionGroupWrapper
from trmq.wire.bodies.route import DataVersion
from trmq.wire.codes import RequestCode
from trmq.wire.fastjson import Steps, run
from trmq.wire.names import BROKER_GROUPS, SYSTEM_GROUP_PREFIX, check_group

from .table import WHOLE, Entry, Key, Table

PATH = "config/subscriptionGroup.json"
READ_BIT = 1 << 2
"""The bit of `forbiddenTable` that forbids reading (`PermName.INDEX_PERM_READ`)."""
LOOKS_MAX = 16
"""The most groups that are checked to find one without consumers, after a search through all has found none."""


def _has_defaults(config: SubscriptionGroupConfig) -> bool:
    return config == SubscriptionGroupConfig(group_name=config.group_name)


class _ShortGroupEntry(Entry, tag="group", frozen=True):
    """Encodes a `GroupEntry` without its last fields. Most groups have their defaults there."""

    config: SubscriptionGroupConfig | None


class GroupEntry(Entry, tag="group", frozen=True):
    """One group, as a record of the log stores it. `config` is None if the table does not have the group.

    A group that the limit has removed has no `config`, but may have an `idle_since`.
    """

    config: SubscriptionGroupConfig | None
    declared: bool = False
    idle_since: tuple[int, int] | None = None

    @classmethod
    def read(cls, table: GroupTable, name: str, part: None) -> Self:
        if name not in table.declared and name not in table.idle_since:
            return cast(Self, _ShortGroupEntry(name, table.get(name)))
        return cls(name, table.get(name), name in table.declared, table.idle_since.get(name))

    def apply(self, table: GroupTable) -> None:
        if self.config is None:
            table.delete(self.name)
        elif self.config != table.get(self.name) or (self.declared and self.name not in table.declared):
            # A record never makes a declared group automatic again: a master of an earlier release does not write `declared`.
            table.update(self.config, declared=self.declared or self.name in table.declared)
        table.note_idle(self.name, self.idle_since)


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

    path = PATH
    kinds = (GroupEntry, ForbiddenEntry)
    copied_by = RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG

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
        self._made: dict[str, None] = {}
        """The groups that have the default settings and are not declared, the longest unused first. `_made_max` limits their number."""
        self._made_max = made_max
        self._in_use = in_use
        """Says whether a group must not be removed now."""
        self._all_in_use = False
        """The last search found no group to remove. So the next one checks only `LOOKS_MAX` groups."""
        self.declared: dict[str, bool] = {}
        """The groups that have the default settings, but are not automatic. A master of an earlier release cannot undo a declaration."""
        self.idle_since: dict[str, tuple[int, int]] = {}
        """With idleGroupExpirySec: the log offset and the time (ms) at which a master first found each group unused.

        Any use of the group removes its entry.
        """
        self.on_removed: Callable[[str], None] = lambda group: None
        self.on_made: Callable[[str], None] = lambda group: None
        self._now_ms = now_ms
        self._changed = changed
        self.version = DataVersion(counter=0, state_version=0, timestamp=now_ms())
        self.on_attributes: Callable[[str], None] = lambda group: None
        """The attributes of this group may have changed."""
        self.forbidden: dict[str, dict[str, int]] = {}
        """Group -> topic -> the bits of what an administrator has forbidden. See `READ_BIT`."""
        self.table: dict[str, SubscriptionGroupConfig] = {}
        for name in BROKER_GROUPS:
            self.table[name] = SubscriptionGroupConfig(group_name=name)

    def get(self, group: str) -> SubscriptionGroupConfig | None:
        return self.table.get(group)

    def find(self, group: str) -> SubscriptionGroupConfig | None:
        """Return the group's settings for a client's request, and note that the group is in use.

        An unknown group is created with the default settings. Returns None if that is not allowed, or if there is no room.
        """
        if self.idle_since:
            self.note_idle(group, None)
        found = self.table.get(group)
        if found is not None:
            if group in self._made:
                self._made[group] = self._made.pop(group)  # move it to the end
            return found
        if not self._may_auto_create(group) or check_group(group) is not None or not self._has_room():
            return None
        config = SubscriptionGroupConfig(group_name=group)
        self.update(config, declared=False)
        return config

    @property
    def is_at_limit(self) -> bool:
        return len(self._made) >= self._made_max

    def is_automatic(self, group: str) -> bool:
        """Whether the group can be removed without a loss, because its next request would create the same entry again."""
        return group in self._made and group not in self.forbidden and self._may_auto_create(group)

    def note_idle(self, group: str, since: tuple[int, int] | None) -> None:
        """Set the group's entry in `idle_since`. None removes the entry: the group is in use, or nothing is left of it."""
        if since == self.idle_since.get(group):
            return
        if since is None:
            del self.idle_since[group]
        else:
            self.idle_since[group] = since
        self._next(group)

    def _may_auto_create(self, group: str) -> bool:
        return self.auto_create or group.startswith(SYSTEM_GROUP_PREFIX)

    def _has_room(self) -> bool:
        """Whether one more group may be auto-created. At the limit, this removes an old unused group."""
        if not self.is_at_limit:
            return True
        # The oldest groups that must stay go to the end of the order, so that the next search does not begin with them again.
        passed = list(takewhile(self._must_stay, islice(self._made, LOOKS_MAX if self._all_in_use else None)))
        for group in passed:
            self._made[group] = self._made.pop(group)  # move it to the end
        self._all_in_use = self._must_stay(oldest := next(iter(self._made)))
        return not self._all_in_use and self.delete(oldest)

    def _must_stay(self, group: str) -> bool:
        return self._in_use(group) or not self.is_automatic(group)

    def update(self, config: SubscriptionGroupConfig, *, declared: bool = True) -> None:
        """Create or replace a group. A group with the default settings becomes automatic, unless it is `declared`."""
        name = config.group_name
        if name not in self.table:
            self.on_made(name)
        self.table[name] = config
        self._made.pop(name, None)
        self.declared.pop(name, None)
        if _has_defaults(config) and name not in BROKER_GROUPS:
            if declared:
                self.declared[name] = True
            else:
                self._made[name] = None
        self._next(name)

    def delete(self, group: str) -> bool:
        """Remove a group, with the bans on its reading. Returns whether the group existed."""
        known = self.table.pop(group, None) is not None
        forbidden = self.forbidden.pop(group, {})
        self._made.pop(group, None)
        self.declared.pop(group, None)
        if known:
            self._next(group, forbidden)
            self.on_removed(group)
        else:
            # The group may be gone by an earlier deletion whose record was never committed. So this deletion gets a record too.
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
        self._take(found, run(_automatic_in(found)))
        for name, config in found.subscription_group_table.items():
            if config.attributes:
                self.on_attributes(name)

    def replace(self, text: bytes) -> Steps[None]:
        """Make a slave's table equal to its master's. This drops the groups that only the slave has created automatically.

        The text is decoded in steps, but the table changes in one step.
        """
        found = yield from decode_table(text, SubscriptionGroupWrapper)
        # A master of an earlier release sends no declarations. So the slave keeps its own.
        kept = {name: True for name in self.declared if name in found.subscription_group_table}
        found.trmq_declared = kept | (found.trmq_declared or {})
        made = yield from _automatic_in(found)
        own = {name: self.table[name] for name in BROKER_GROUPS if name in self.table}
        former = self.table
        self.table = own | found.subscription_group_table
        for name in {name: None for table in (former, self.table) for name, config in table.items() if config.attributes}:
            if name not in former or name not in self.table or former[name].attributes != self.table[name].attributes:
                self.on_attributes(name)
        self._take(found, made)
        self._changed()
        for name in former.keys() - self.table.keys():
            self.on_removed(name)

    def _take(self, found: SubscriptionGroupWrapper, made: dict[str, None]) -> None:
        """Take all but the groups' settings from a decoded table. `made` has its automatic groups."""
        self.forbidden = dict(found.forbidden_table)
        self.version = found.data_version
        self.declared = found.trmq_declared or {}
        self.idle_since = found.trmq_idle_since or {}
        self._made = made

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
        return SubscriptionGroupWrapper(self.version, self.table, self.forbidden, self.declared or UNSET, self.idle_since or UNSET)

    def _next(self, group: str, forbidden: Collection[str] = ()) -> None:
        """Announce a change of `group`: raise the version, and have the change saved and written into the log.

        `forbidden` names the topics whose `ForbiddenEntry` has changed too.
        """
        self.version = next_version(self.version, self._now_ms())
        self._changed()
        self.on_attributes(group)
        self.on_change(GroupEntry, group)
        if forbidden:
            self.on_change(ForbiddenEntry, group, forbidden)


def _automatic_in(found: SubscriptionGroupWrapper) -> Steps[dict[str, None]]:
    """Find the automatic groups of a decoded table, in steps."""
    made = dict[str, None]()
    declared = found.trmq_declared or {}
    pace = Pace()
    for name, config in found.subscription_group_table.items():
        if name in BROKER_GROUPS:
            continue
        if name not in declared and _has_defaults(config):
            made[name] = None
        if pace.due():
            yield
    return made
