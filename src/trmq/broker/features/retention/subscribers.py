"""Which consumer groups a topic's messages are owed to, and where the first of them starts.

A group subscribes to a topic from its first heartbeat, pop or commit for that topic on, also while it is stopped. The table of offsets
records that. Readers and broadcasting groups keep their positions themselves, and leave no such record. A subscription at another broker
group counts too; `elsewhere` asks for those.
"""

from __future__ import annotations

import hashlib
from itertools import chain
from math import inf
from typing import NamedTuple

import msgspec
import trio

from trmq.broker.features.feature import BrokerServices
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.common import client_times
from trmq.message import DLQ_PREFIX, RETRY_PREFIX
from trmq.runtime.signals import paced
from trmq.wire.lite import BIND_TOPIC
from trmq.wire.names import is_system_group
from trmq.wire.retention import TRIAL_GROUP_PREFIX, UNTIL_READ, RetentionRule

BEFORE_ALL_MS = 1
"""A group that began at this time starts with the first message. 0 would mean an unknown time."""
LEFT_S = 2 * client_times.HEARTBEAT_S
"""A running group has dropped a topic when no member has subscribed to it for this long. A new master has heard all members by then."""
DEPLOYMENT_S = 600.0
PAGE_KEYS = 2_000
LISTING_SHARE = 0.01
"""Making the list for other broker groups takes at most this share of the time."""


def can_be_owed(group: str) -> bool:
    """Whether messages are kept for such a group. They are not for a system group, or for a trial with `trmq consume`."""
    return not is_system_group(group) and not group.startswith(TRIAL_GROUP_PREFIX)


def is_listed(key: str) -> bool:
    """Whether other broker groups need to know this `topic@group`. Each keeps a group's retries without being told."""
    return not key.startswith(RETRY_PREFIX) and can_be_owed(key.rpartition("@")[2])


def parent_topic(topics: TopicTable, groups: GroupTable, group: str) -> str | None:
    """The topic whose lite topics this group reads, if any. That binding is its subscription."""
    config = groups.get(group)
    bound = None if config is None else topics.get(config.attributes.get(BIND_TOPIC, ""))
    # The binding may be left from an earlier topic of that name.
    return bound.topic_name if bound is not None and bound.attributes.get("message.type") == "LITE" else None


def is_kept_for(topics: TopicTable, group: str, topic: str) -> bool:
    """Whether the topic's rule names this group, and so keeps the messages for it even if it does not subscribe."""
    config = topics.get(topic)
    return config is not None and UNTIL_READ in config.attributes and group in RetentionRule.of(config.attributes).groups


def _since_ms(offsets: OffsetTable, group: str, topic: str) -> int | None:
    """`OffsetTable.since_ms`, or else the time that another broker group has told."""
    own_ms = offsets.since_ms(group, topic)
    return offsets.elsewhere.since_ms(f"{topic}@{group}") if own_ms is None else own_ms


def is_first_group(groups: GroupTable, offsets: OffsetTable, group: str, topic: str) -> bool:
    """Whether this group subscribes to the topic, and no other has done so before."""
    own_ms = _since_ms(offsets, group, topic)
    if own_ms is None or not can_be_owed(group):
        return False
    for other in groups.table:
        other_ms = offsets.since_ms(other, topic)
        if other_ms is not None and other_ms < own_ms and can_be_owed(other):
            return False
    told = (offsets.elsewhere.since_ms(f"{topic}@{other}") for other in offsets.elsewhere.groups_of(topic))
    return all(other_ms is None or other_ms >= own_ms for other_ms in told)


def reads_since_ms(topics: TopicTable, groups: GroupTable, offsets: OffsetTable, group: str, topic: str) -> int | None:
    """The time from which a group without an offset reads, as `OffsetTable.since_ms`.

    A topic's first group starts with the first message, because nobody has read that yet. So does a group that the topic's rule names.
    """
    if is_kept_for(topics, group, topic) or is_first_group(groups, offsets, group, topic):
        return BEFORE_ALL_MS
    return _since_ms(offsets, group, topic)


def kept_offset(offsets: OffsetTable, group: str, topic: str, queue_id: int) -> int:
    """The offset from which a group needs a queue. The cleaner, the lag, the diagnosis and a drain all use this function.

    A pending reset counts at once. A group without an offset has read nothing, and one that pops needs its lowest message without an ack.
    """
    return offsets.query(group, topic, queue_id) or 0


class Listing(NamedTuple):
    """A broker's own subscribers, for other broker groups. Each page is a JSON object: `topic@group` -> since when (ms, above 0)."""

    digest: str
    pages: list[bytes]


class Subscribers:
    """Lists the subscribers of all topics. It remembers what it has seen of running groups, to tell which topics they have dropped."""

    def __init__(self, broker: BrokerServices) -> None:
        self._broker = broker
        self._topics_since: dict[str, tuple[set[str], float]] = {}
        """By running group: the topics that it subscribes to, and since when it has exactly these."""
        self._differ_since: dict[str, float] = {}
        """By group: since when its members have different subscriptions."""
        self._shared_names: set[str] = set()
        """The groups whose members have differed for longer than a deployment takes. They are several services under one name, and one
        of these may be down while another runs."""
        self.last_listing = Listing("", [])
        self._listing_good_until = -inf
        self._listing_lock = trio.Lock()

    async def watch(self) -> None:
        """Look at the running groups. Call it in each round of the cleaner."""
        now = trio.current_time()
        topics_since: dict[str, tuple[set[str], float]] = {}
        differ_since: dict[str, float] = {}
        async for group in paced(list(self._broker.clients.consumers.values())):
            known = self._topics_since.get(group.name)
            topics_since[group.name] = known if known and known[0] == group.subscriptions.keys() else (set(group.subscriptions), now)
            if group.conflicts:
                differ_since[group.name] = self._differ_since.get(group.name, now)
        self._topics_since = topics_since
        self._differ_since = differ_since
        self._shared_names.update(name for name, since in differ_since.items() if now >= since + DEPLOYMENT_S)
        self._shared_names = {name for name in self._shared_names if name in self._broker.groups.table}

    async def by_topic(self) -> dict[str, list[str]]:
        """The groups that each topic's messages are owed to. Topics without one are left out."""
        elsewhere = self._broker.offsets.elsewhere
        # These are copied first, because a key may move from there to the own ones in the meantime.
        told = [key async for key in paced(list(elsewhere.table)) if elsewhere.is_owed(key)]
        own = await self._own_keys()
        found: dict[str, list[str]] = {}
        async for key in paced(chain(own, told)):
            topic, _, group = key.rpartition("@")
            if not self._runs_without(group, topic):
                found.setdefault(topic, []).append(group)
        groups = self._broker.groups
        async for group in paced(list(groups.table)):
            if parent := parent_topic(self._broker.topics, groups, group):
                found.setdefault(parent, []).append(group)
        return found

    async def _own_keys(self) -> dict[str, None]:
        """Each `topic@group` that has subscribed at this broker group, and can be owed messages."""
        offsets = self._broker.offsets
        found: dict[str, None] = {}
        async for key in paced([*offsets.began, *offsets.table]):
            group = key.rpartition("@")[2]
            # A group that the limit of groups has removed is still owed its messages. A deleted one has lost its start times.
            is_deleted = group not in self._broker.groups.table and not offsets.began.get(key)
            if not is_deleted and can_be_owed(group):
                found[key] = None
        return found

    async def listing(self) -> Listing:
        """List the own subscribers again, unless a large list is still recent."""
        async with self._listing_lock:
            began = trio.current_time()
            if began >= self._listing_good_until:
                self.last_listing = await self._new_listing()
                self._listing_good_until = began + (trio.current_time() - began) / LISTING_SHARE
            return self.last_listing

    async def _new_listing(self) -> Listing:
        times = self._broker.offsets.began
        parts: list[dict[str, int]] = [{}]
        async for key in paced(await self._own_keys()):
            topic, _, group = key.rpartition("@")
            if is_listed(key) and not self._runs_without(group, topic):
                if len(parts[-1]) == PAGE_KEYS:
                    parts.append({})
                parts[-1][key] = times.get(key) or BEFORE_ALL_MS
        digest = hashlib.blake2s(digest_size=16)
        pages = []
        for part in parts:
            pages.append(msgspec.json.encode(part))
            digest.update(pages[-1])
            await trio.lowlevel.checkpoint()
        return Listing(digest.hexdigest(), pages)

    def _runs_without(self, group: str, topic: str) -> bool:
        """Whether the group runs, and none of its members will ever move its offsets in this topic."""
        clients = self._broker.clients
        running = clients.consumers.get(group)
        if running is None or group in self._shared_names or topic.startswith((RETRY_PREFIX, DLQ_PREFIX)):
            return False
        topics, since = self._topics_since.get(group, (set(), inf))
        if trio.current_time() < since + LEFT_S or (topic in topics and not running.broadcasting):
            return False
        if running.broadcasting:
            return running.all_broadcast
        # Only the heartbeat of a push consumer that pulls names all its topics. Others may pop or assign a topic without naming it.
        names_all_topics = running.is_push and RETRY_PREFIX + group in running.subscriptions
        return names_all_topics and clients.has_left(group, topic)
