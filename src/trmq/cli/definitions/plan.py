"""Compares the masters with a file of definitions, and plans the requests that make them equal. Planning changes nothing."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from trmq.broker.tables import attributes
from trmq.client import Client
from trmq.client.admin.new_broker import introduce_groups
from trmq.client.admin.results import QueueStats
from trmq.client.core.routes import MASTER
from trmq.errors import ConfigError
from trmq.message import SENDS_STATE, WRITE
from trmq.wire.bodies.route import TopicConfig

from . import user_plan
from .file import ONLY_ON, PER_BROKER, Definitions, belongs_to_brokers
from .masters import Master, naming
from .settings import GROUP, TOPIC, Config, Kind, config_of, settings_of
from .user_plan import Step

NAMED_MAX = 5
NOT_IN_APACHE = ("trmq.", "reserve.")
"""Prefixes of the attributes that Apache 5 refuses. It knows reserve.time only with its tiered store."""


class Plan:
    """`notes` say what stays different. `hiding` is the error for the first step that would hide messages."""

    def __init__(self, mq: Client, file: Definitions, masters: Sequence[Master]) -> None:
        self._mq, self._file, self._masters = mq, file, masters
        self.steps: list[Step] = []
        self.notes: list[str] = []
        self.hiding: ConfigError | None = None

    def check_broker_names(self) -> None:
        """Call it if the masters are those of the whole cluster. A misspelt name would silently leave a topic out."""
        known = [master.name for master in self._masters]
        for section, entries in self._file.sections.items():
            for name, one in entries.items():
                for key, broker in (*((ONLY_ON, each) for each in one.only_on or ()), *((PER_BROKER, each) for each in one.per_broker)):
                    if broker not in known:
                        text = f"{name}: there is no broker group {broker[:128]!r}, only {', '.join(known)}: correct the name, or remove it"
                        raise self._file.document.error((section, name, key, broker), text)

    async def add_changes(self, passwords: Mapping[str, str]) -> None:
        """Raises `ConfigError`. Consumer groups come first, so that they can get their offsets in a topic that is new on a broker."""
        for kind in GROUP, TOPIC:
            for master in self._masters:
                lacking: set[str] = set()
                for name in self._file.sections.get(kind.section, ()):
                    await trio.lowlevel.checkpoint()  # `trmq serve` plans on its broker's event loop
                    await self._compare(kind, name, master, lacking)
                if lacking:
                    self.notes.append(f"{master.name} runs {master.release}, so its {kind.section} do not get {', '.join(sorted(lacking))}")
        for master in self._masters if self._file.users else ():
            if is_apache_4(master):
                self.notes.append(f"{master.name} runs {master.release}, so it gets no users")
                continue
            with naming(f"the users of broker group {master.name}"):
                present = await user_plan.users_of(master.access)
            wanted = self._file.users
            if master.release.startswith("Apache") and any(user.send_rate for user in wanted.values()):
                self.notes.append(f"{master.name} runs {master.release}, so its users do not get send_rate")
                wanted = {name: replace(user, send_rate=0) for name, user in wanted.items()}
            self.steps += user_plan.plan(master.access, master.name, present, wanted, passwords)

    async def _compare(self, kind: Kind, name: str, master: Master, lacking: set[str]) -> None:
        document, place, subject = self._file.document, (kind.section, name), f"{kind.word} {name}"
        present = master.sections[kind.section].get(name)
        if kind is TOPIC and name in master.own_topics:
            raise belongs_to_brokers(document, kind, name)
        if kind is TOPIC and name in master.static_topics:
            raise document.error(place, f"{subject} is a static topic, which only mqadmin changes: remove it from the file")
        if not self._file.sections[kind.section][name].belongs_on(master.name):
            if present is not None:
                self.notes.append(f"{subject} stays on {master.name}, although its {ONLY_ON} lacks that broker group")
            return
        wanted = checked_config(self._file, kind, name, master.name, present)
        wanted = _storable(kind, master, wanted, present or kind.config(name), lacking)
        if isinstance(wanted, TopicConfig) and isinstance(present, TopicConfig) and _opens_too_soon(present, wanted):
            self.notes.append(f"{subject} stays read-only on {master.name}, until `trmq cluster add` or `drain` opens it")
            wanted = replace(wanted, perm=wanted.perm & ~WRITE)
        if not (text := _change(kind, present, wanted)):
            return
        if isinstance(wanted, TopicConfig) and isinstance(present, TopicConfig):
            for key, default in attributes.FIXED.items():
                if (fixed := present.attributes.get(key, default)) != wanted.attributes.get(key, default):
                    remedy = "give it that attribute, or use another topic"
                    raise document.error((*place, "attributes", key), f"{subject} has {key}={fixed}, which cannot change: {remedy}")
            text += await self._consequences(master, present, wanted)
        self.steps.append(Step(f"{master.name}: {subject}: {text}", partial(self._write, master, name, wanted, present)))

    async def _queues(self, master: Master, topic: str) -> list[QueueStats]:
        return await self._mq.admin._queue_stats(topic, {master.name: {MASTER: master.tables.address}})

    async def _consequences(self, master: Master, present: TopicConfig, wanted: TopicConfig) -> str:
        name, text = wanted.topic_name, ""
        if wanted.read_queue_nums < present.read_queue_nums:
            queues = await self._queues(master, name)
            removed = range(wanted.read_queue_nums, present.read_queue_nums)
            if hidden := sum(one.max_offset - one.min_offset for one in queues if one.queue.queue_id in removed):
                text += f"; this hides {hidden:,} message{'s' * (hidden != 1)} from consumers"
                problem = f"topic {name} has {present.read_queue_nums} queues on {master.name}, and with {wanted.read_queue_nums} consumers"
                remedy = f'add "read_queues": {present.read_queue_nums}, or run `trmq cluster apply` with --shrink'
                error = self._file.document.error((TOPIC.section, name), f"{problem} would not see {hidden:,} of its messages: {remedy}")
                self.hiding = self.hiding or error
        if wanted.write_queue_nums != present.write_queue_nums and (present.order or present.attributes.get("message.type") == "FIFO"):
            text += "; sharding keys move to other queues, so unread messages can lose their order"
        return text

    async def _write(self, master: Master, name: str, wanted: Any, present: Any) -> None:
        is_topic, admin = isinstance(wanted, TopicConfig), self._mq.admin
        with naming(f"{master.name}: {name}"):
            await (master.tables.write_topic if is_topic else master.tables.write_group)(wanted, present)
        if is_topic and present is None:
            await introduce_groups(admin._instance, admin._groups, name, [master.tables.address])

    def add_deletions(self, cluster: str | None) -> None:
        """The masters must be those of the whole cluster, because name servers forget a topic for all broker groups."""
        for kind, names in self._further():
            delete = self._mq.admin.delete_topic if kind is TOPIC else self._mq.admin.delete_group
            loss = "its messages" if kind is TOPIC else "its offsets, retries and dead letters"
            self.steps += [Step(f"{kind.word} {name}: delete with {loss}", partial(delete, name, cluster=cluster)) for name in names]

    def note_further(self) -> None:
        for kind, names in self._further():
            more = f" and {len(names) - NAMED_MAX:,} more" if len(names) > NAMED_MAX else ""
            self.notes.append(f"{kind.section} that are not in the file stay without --delete: {', '.join(names[:NAMED_MAX])}{more}")

    def _further(self) -> Iterator[tuple[Kind, list[str]]]:
        """What the brokers have and the file lacks. A file without the section of a kind says nothing about it."""
        for kind in GROUP, TOPIC:
            if (named := self._file.sections.get(kind.section)) is not None:
                found = {name for master in self._masters for name in master.sections[kind.section]}
                if names := sorted(found - named.keys()):
                    yield kind, names


def checked_config(file: Definitions, kind: Kind, name: str, broker: str, present: Config | None) -> Config:
    """What the file wants on this broker group. Raises `ConfigError` if trmq's broker would refuse its attributes.

    Those that the broker has already are not judged, because Apache knows further ones."""
    entry, subject = file.sections[kind.section][name], f"{kind.word} {name}"
    own = entry.per_broker.get(broker, {})
    wanted, before = config_of(kind, name, entry.settings | own, present), {} if present is None else present.attributes
    place = kind.section, name, *((PER_BROKER, broker) if "attributes" in own else ()), "attributes"
    changes = {key: value for key, value in wanted.attributes.items() if before.get(key) != value}
    for key, value in changes.items():
        with file.document.at((*place, key), subject):
            attributes.changed({}, {key: value}, attributes.TOPIC_VALUES if kind is TOPIC else attributes.GROUP_VALUES)
    if isinstance(wanted, TopicConfig) and changes:
        with file.document.at(place, subject):
            attributes.check_policy(wanted)
    return wanted


def is_apache_4(master: Master) -> bool:
    return master.release.startswith("Apache 4")


def _storable(kind: Kind, master: Master, wanted: Config, present: Config, lacking: set[str]) -> Config:
    """`wanted` without the changes that this broker would refuse or forget. Their names are added to `lacking`."""
    storable = wanted
    if is_apache_4(master):
        storable = replace(wanted, **{one.field: getattr(present, one.field) for one in kind.settings.values() if one.since_5})
    elif master.release.startswith("Apache"):
        kept = {name: value for name, value in present.attributes.items() if name.startswith(NOT_IN_APACHE)}
        taken = {name: value for name, value in wanted.attributes.items() if not name.startswith(NOT_IN_APACHE)}
        storable = replace(wanted, attributes=kept | taken)
    if storable is not wanted:
        lacking.update(name for name, _, _ in _differences(kind, storable, wanted))
    return storable


def _opens_too_soon(present: TopicConfig, wanted: TopicConfig) -> bool:
    """Whether the change would end the pause of an ordered topic, or give sends to a broker group that is being added."""
    return SENDS_STATE in present.attributes and bool(wanted.perm & ~present.perm & WRITE)


def _change(kind: Kind, present: Config | None, wanted: Config) -> str:
    """The change in words, or "" if there is none."""
    if present is None:
        given = ", ".join(f"{name} {value}" for name, value in _flat(kind, wanted).items())
        return f"create with {given}" if given else "create"
    return ", ".join(f"{name} {old} -> {new}" for name, old, new in _differences(kind, present, wanted))


def _differences(kind: Kind, present: Config, wanted: Config) -> list[tuple[str, str, str]]:
    old, new = _flat(kind, present, defaults=True), _flat(kind, wanted, defaults=True)
    named = _flat(kind, present) | _flat(kind, wanted)  # read_queues only if it differs from queues
    return [(name, old.get(name, "none"), new.get(name, "none")) for name in named if old.get(name) != new.get(name)]


def _flat(kind: Kind, config: Config, *, defaults: bool = False) -> dict[str, str]:
    """The settings and the attributes as text."""
    settings = settings_of(kind, config, defaults=defaults)
    own: dict[str, str] = settings.pop("attributes", {})
    return {name: json.dumps(value, sort_keys=True) for name, value in settings.items() if value is not None} | own
