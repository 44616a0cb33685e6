"""Compares the masters with a file of definitions, and plans the requests that make them equal. Planning changes nothing."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from trmq.broker.serving.handlers.admin.group import REPEATED_BYTES_MAX
from trmq.broker.tables import attributes
from trmq.client import Client
from trmq.client.admin.results import QueueStats
from trmq.client.admin.tables import FEW_TOPICS, TopicChange, attribute_changes
from trmq.client.core.routes import MASTER
from trmq.client.internals import Internals, configured_users
from trmq.client.topic_retention import age_at_risk
from trmq.cluster_ops.moving.order import keeps_keys_together
from trmq.cluster_ops.survey.retention_time import age_text, reserved_hours
from trmq.common.plain_text import count_of
from trmq.errors import ConfigError
from trmq.message import SENDS_STATE, WRITE
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.limits import CONSUME_RATE, SEND_RATE
from trmq.wire.retention import HOUR_MS, RESERVE_TIME, UNTIL_READ, RetentionRule

from . import user_plan
from .deletions import LISTED_MAX, Deletions
from .file import ONLY_ON, PER_BROKER, Definitions, belongs_to_brokers
from .masters import Master, naming, takes_lists
from .settings import GROUP, TOPIC, Config, Kind, config_of, settings_of
from .topic_writes import TopicWrites
from .user_plan import Step

NAMED_MAX = 5
"""The most names that a note lists."""
NEW_ATTRIBUTES = ("trmq.", "reserve.")
"""Prefixes of the attributes that Apache 5 and trmq 0.1 refuse. Apache knows reserve.time only with its tiered store."""
SINCE_MINOR = {"priority": 4, "lite": 5}
"""A message.type, or the first word of attributes -> the first release 5.x of Apache that has it."""


class Plan:
    """The steps that make these masters agree with a file. The `add_` methods collect the steps, and the caller runs them."""

    def __init__(self, mq: Client, file: Definitions, masters: Sequence[Master]) -> None:
        self._mq = mq
        self._file = file
        self._masters = masters
        self._topic_writes: TopicWrites | None = None
        self.steps: list[Step] = []
        self.notes: list[str] = []
        """Sentences for the operator about what stays different."""
        self.hiding: ConfigError | None = None
        """The error for the first step that would hide messages. That step is planned anyway, and the caller decides whether to raise."""

    def check_broker_names(self) -> None:
        """Raise `ConfigError` if the file names a broker group that does not exist. A misspelt name would silently leave a topic out.

        Call it only if the masters are those of the whole cluster.
        """
        known = [master.name for master in self._masters]
        for section, entries in self._file.sections.items():
            for name, one in entries.items():
                for key, broker in (*((ONLY_ON, each) for each in one.only_on or ()), *((PER_BROKER, each) for each in one.per_broker)):
                    if broker not in known:
                        text = f"{name}: there is no broker group {broker[:128]!r}, only {', '.join(known)}: correct the name, or remove it"
                        raise self._file.document.error((section, name, key, broker), text)

    async def add_changes(self, passwords: Mapping[str, str]) -> None:
        """Add the steps that create and change consumer groups, topics and users. `passwords` are for the users that are new.

        Consumer groups come first, so that they can get their offsets in a topic that is new on a broker. Raises `ConfigError`.
        """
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
                configured = await configured_users(master.access)
            wanted = self._file.users
            if _lacks_new_attributes(master) and any(user.send_rate for user in wanted.values()):
                self.notes.append(f"{master.name} runs {master.release}, so its users do not get send_rate")
                wanted = {name: replace(user, send_rate=0) for name, user in wanted.items()}
            self.steps += user_plan.plan(master.access, master.name, present, wanted, passwords, configured)

    async def _compare(self, kind: Kind, name: str, master: Master, lacking: set[str]) -> None:
        """Compare one topic or consumer group on one master with the file, and add a step if it must be created or changed.

        The settings that this master's release cannot store are added to `lacking`. Raises `ConfigError` for a change that is not allowed.
        """
        document = self._file.document
        place = (kind.section, name)
        subject = f"{kind.word} {name}"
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
            self.notes.append(f"{subject} stays read-only on {master.name}, until `trmq cluster add` or `drain` makes it writable")
            wanted = replace(wanted, perm=wanted.perm & ~WRITE)
        # The broker has created this consumer group automatically, and would delete it when idle. Writing it, even unchanged, keeps it.
        kept = "keep it when it is idle" if kind is GROUP and name in master.expiring_groups else ""
        if not (text := _change(kind, present, wanted) or kept):
            return
        if isinstance(wanted, TopicConfig) and isinstance(present, TopicConfig):
            for key, default in attributes.FIXED.items():
                if (fixed := present.attributes.get(key, default)) != wanted.attributes.get(key, default):
                    remedy = "write that value into the topic's attributes in the file, or use another topic"
                    raise document.error((*place, "attributes", key), f"{subject} has {key}={fixed}, which cannot change: {remedy}")
            text += await self._removed_queues(master, present, wanted) + await self._stricter_retention(master, present, wanted)
        if isinstance(wanted, TopicConfig):
            before = present if isinstance(present, TopicConfig) else TopicConfig(name, 0, 0)
            text += self._unread_queues(master, before, wanted) + self._moved_keys(before, wanted)
        self.steps.append(self._step(f"{master.name}: {subject}: {text}", master, wanted, present))

    async def _queues(self, master: Master, topic: str) -> list[QueueStats]:
        return await Internals(self._mq.admin).queue_stats(topic, {master.name: {MASTER: master.tables.address}})

    def _hides(self, topic: str, problem: str, remedy: str) -> None:
        """Record that a change of `topic` would hide messages. Only the first such error is kept."""
        text = f"topic {topic} {problem}: {remedy}, or run `trmq cluster apply` with --shrink"
        self.hiding = self.hiding or self._file.document.error((TOPIC.section, topic), text)

    # Each of the next methods returns one consequence of a change in words, or "".

    async def _removed_queues(self, master: Master, present: TopicConfig, wanted: TopicConfig) -> str:
        """Say how many messages lie in the queues that consumers would stop reading. If there are any, record that in `hiding`."""
        name = wanted.topic_name
        removed = range(wanted.read_queue_nums, present.read_queue_nums)
        queues = await self._queues(master, name) if removed else []
        if not (hidden := sum(one.max_offset - one.min_offset for one in queues if one.queue.queue_id in removed)):
            return ""
        problem = f"has {present.read_queue_nums} queues on {master.name}, and with {wanted.read_queue_nums} queues, consumers"
        self._hides(name, f"{problem} would not see {hidden:,} of its messages", f'add "read_queues": {present.read_queue_nums}')
        return f"; this hides {count_of(hidden, 'message')} from consumers"

    async def _stricter_retention(self, master: Master, present: TopicConfig, wanted: TopicConfig) -> str:
        """Say how many messages are too old for the topic's new retention rule. If there are any, record that in `hiding`."""
        old = RetentionRule.of(present.attributes)
        new = RetentionRule.of(wanted.attributes)
        address = master.tables.address
        if old == new or (age := age_at_risk(old, new, await reserved_hours(self._mq, address))) is None:
            return ""
        name = wanted.topic_name
        internals = Internals(self._mq.admin)
        before_ms = internals.wall_ms() - round(age.hours * HOUR_MS)
        if not (count := await internals.count_before(await self._queues(master, name), before_ms, address)):
            return ""
        messages = f"{count_of(count, 'message')} {age_text(age)}"
        problem = f"has {messages} on {master.name}, which the file's retention discards permanently"
        self._hides(name, problem, f"write the topic's present {RESERVE_TIME} and {UNTIL_READ} into the file")
        return f"; this discards {messages} permanently"

    def _unread_queues(self, master: Master, present: TopicConfig, wanted: TopicConfig) -> str:
        """Say how many queues would take messages that no consumer reads, and record that in `hiding`.

        A topic that has such queues already is accepted, if the change adds no write queue and removes no read queue.
        """
        written = wanted.write_queue_nums
        read = wanted.read_queue_nums
        was_so = present.read_queue_nums <= read and written <= present.write_queue_nums
        if written <= read or was_so:
            return ""
        problem = f"would accept messages in {written} queues on {master.name}, and consumers would read only {read}"
        self._hides(wanted.topic_name, problem, "remove read_queues")
        return f"; consumers do not read {written - read} of the queues that accept messages"

    def _moved_keys(self, present: TopicConfig, wanted: TopicConfig) -> str:
        """Warn if an ordered topic gets another number of write queues.

        A sharding key's queue depends on the queues of all broker groups, so creating the topic on a further group moves keys too.
        """
        existing = [one for master in self._masters if (one := master.sections[TOPIC.section].get(wanted.topic_name)) is not None]
        if wanted.write_queue_nums == present.write_queue_nums or not any(map(_is_ordered, existing)):
            return ""
        return "; sharding keys move to other queues, so unread messages can lose their order"

    def _step(self, text: str, master: Master, wanted: Config, present: Any) -> Step:
        """Return the next step, which writes a topic or a consumer group to a master. `present` is None if it is new there."""
        replaces_limit = _replaces_limit(present, wanted)
        if isinstance(wanted, SubscriptionGroupConfig):
            return Step(text, partial(_write_group, master, wanted, present), replaces_limit)
        if self._topic_writes is None or len(self.steps) < FEW_TOPICS or not self._topic_writes.has_room_for(master):
            self._topic_writes = TopicWrites(self._mq, master)
        self._topic_writes.add(TopicChange(wanted, present))
        return Step(text, self._topic_writes.run, replaces_limit, partial(self._topic_writes.has_written, wanted.topic_name))

    def add_deletions(self, cluster: str | None) -> None:
        """Add the steps that delete the topics and consumer groups that the file lacks.

        The masters must be those of the whole cluster, because name servers forget a topic for all broker groups.
        """
        for kind, names in self._further():
            delete = self._mq.admin.delete_topic if kind is TOPIC else self._mq.admin.delete_group
            loss = "its messages" if kind is TOPIC else "its offsets, retries and dead letters"
            texts = {name: f"{kind.word} {name}: delete with {loss}" for name in names}
            if len(names) <= FEW_TOPICS or not all(map(takes_lists, self._masters)):
                self.steps += [Step(texts[name], partial(delete, name, cluster=cluster)) for name in names]
                continue
            for first in range(0, len(names), LISTED_MAX):
                listed = names[first : first + LISTED_MAX]
                deletions = Deletions(self._mq, kind, listed, cluster)
                self.steps += [Step(texts[name], partial(deletions.run, name), is_made=deletions.is_done) for name in listed]

    def note_further(self) -> None:
        """Add notes that name the topics and consumer groups that the file lacks. This is the alternative to `add_deletions`."""
        for kind, names in self._further():
            more = f" and {len(names) - NAMED_MAX:,} more" if len(names) > NAMED_MAX else ""
            self.notes.append(f"{kind.section} that are not in the file stay without --delete: {', '.join(names[:NAMED_MAX])}{more}")

    def _further(self) -> Iterator[tuple[Kind, list[str]]]:
        """Yield for each kind the names that the brokers have and the file lacks. A file without a kind's section says nothing about it."""
        for kind in GROUP, TOPIC:
            if (named := self._file.sections.get(kind.section)) is not None:
                found = {name for master in self._masters for name in master.sections[kind.section]}
                if names := sorted(found - named.keys()):
                    yield kind, names


async def _write_group(master: Master, wanted: SubscriptionGroupConfig, present: SubscriptionGroupConfig | None) -> None:
    with naming(f"{master.name}: {wanted.group_name}"):
        await master.tables.write_group(wanted, present)


def checked_config(file: Definitions, kind: Kind, name: str, broker: str, present: Config | None) -> Config:
    """Build the table entry that the file wants for a topic or consumer group on the broker group `broker`.

    `present` is that broker group's entry, or None. Raises `ConfigError` if trmq's broker would refuse the attributes. Those that the
    broker has already are not judged, because Apache knows further ones.
    """
    entry = file.sections[kind.section][name]
    subject = f"{kind.word} {name}"
    own = entry.per_broker.get(broker, {})
    wanted = config_of(kind, name, entry.settings | own, present)
    before = {} if present is None else present.attributes
    place = kind.section, name, *((PER_BROKER, broker) if "attributes" in own else ()), "attributes"
    changes = {key: value for key, value in wanted.attributes.items() if before.get(key) != value}
    for key, value in changes.items():
        with file.document.at((*place, key), subject):
            attributes.changed({}, {key: value}, attributes.TOPIC_VALUES if kind is TOPIC else attributes.GROUP_VALUES)
    if isinstance(wanted, TopicConfig) and changes:
        with file.document.at(place, subject):
            attributes.check_policy(wanted)
    if isinstance(wanted, SubscriptionGroupConfig) and _change(kind, present, wanted):
        stored = [wanted.group_retry_policy, wanted.subscription_data_set or [], attribute_changes(before, wanted.attributes)]
        if len(encode_body(stored)) > REPEATED_BYTES_MAX:
            text = f"{subject}: its retry delays and attributes may have {REPEATED_BYTES_MAX:,} bytes together, but are larger: give fewer"
            raise file.document.error((kind.section, name), text)
    return wanted


def is_apache_4(master: Master) -> bool:
    return master.release.startswith("Apache 4")


def _lacks_new_attributes(master: Master) -> bool:
    """Whether this master's release refuses the attributes of `NEW_ATTRIBUTES`."""
    return master.release.startswith(("Apache", "trmq 0.1."))


def _refuses(master: Master, name: str, value: str) -> bool:
    """Whether Apache 5 or trmq 0.1 refuses this attribute, in the master's release."""
    if name.startswith(NEW_ATTRIBUTES):
        return True
    minor = re.match(r"Apache 5\.(\d+)", master.release)
    feature = value.lower() if name == "message.type" else name.partition(".")[0]
    return minor is not None and int(minor[1]) < SINCE_MINOR.get(feature, 0)


def _storable(kind: Kind, master: Master, wanted: Config, present: Config, lacking: set[str]) -> Config:
    """`wanted` without the changes that this broker would refuse or forget. Their names are added to `lacking`."""
    storable = wanted
    if is_apache_4(master):
        storable = replace(wanted, **{one.field: getattr(present, one.field) for one in kind.settings.values() if one.since_5})
    elif _lacks_new_attributes(master):
        refused = {name for name, value in (*present.attributes.items(), *wanted.attributes.items()) if _refuses(master, name, value)}
        kept = {name: value for name, value in present.attributes.items() if name in refused}
        taken = {name: value for name, value in wanted.attributes.items() if name not in refused}
        storable = replace(wanted, attributes=kept | taken)
    if storable is not wanted:
        lacking.update(name for name, _, _ in _differences(kind, storable, wanted))
    return storable


def _replaces_limit(present: Config | None, wanted: Config) -> bool:
    """Whether the change alters or removes a rate limit that is set."""
    had = {} if present is None else present.attributes
    return any(rate in had and had[rate] != wanted.attributes.get(rate) for rate in (SEND_RATE, CONSUME_RATE))


def _is_ordered(topic: Config) -> bool:
    return isinstance(topic, TopicConfig) and keeps_keys_together(topic)


def _opens_too_soon(present: TopicConfig, wanted: TopicConfig) -> bool:
    """Whether the change would end the pause of an ordered topic, or give sends to a broker group that is being added."""
    return SENDS_STATE in present.attributes and bool(wanted.perm & ~present.perm & WRITE)


def _change(kind: Kind, present: Config | None, wanted: Config) -> str:
    """The change in words, or "" if there is none."""
    if present == wanted:
        return ""
    if present is None:
        given = ", ".join(f"{name} {value}" for name, value in _flat(kind, wanted).items())
        return f"create with {given}" if given else "create"
    return ", ".join(f"{name} {old} -> {new}" for name, old, new in _differences(kind, present, wanted))


def _differences(kind: Kind, present: Config, wanted: Config) -> list[tuple[str, str, str]]:
    """The name, the old value and the new value of each setting or attribute that differs. A missing value is "none"."""
    old = _flat(kind, present, defaults=True)
    new = _flat(kind, wanted, defaults=True)
    named = _flat(kind, present) | _flat(kind, wanted)  # read_queues only if it differs from queues
    return [(name, old.get(name, "none"), new.get(name, "none")) for name in named if old.get(name) != new.get(name)]


def _flat(kind: Kind, config: Config, *, defaults: bool = False) -> dict[str, str]:
    """The settings and the attributes in one dict, with their values as text. Without `defaults`, default values are left out."""
    settings = settings_of(kind, config, defaults=defaults)
    own: dict[str, str] = settings.pop("attributes", {})
    return {name: json.dumps(value, sort_keys=True) for name, value in settings.items() if value is not None} | own
