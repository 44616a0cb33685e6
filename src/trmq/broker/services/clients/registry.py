"""The registry of connected producers and consumers, by group. Heartbeats keep them registered.

One TCP connection is one member of each group that it announces. It leaves when it unregisters, when it closes, or after 120 s without a
heartbeat. The registry does no I/O: connections are opaque keys, times are seconds of a monotonic clock, and the caller sends the notices.

Clients are not trusted, so the registry's size is limited. At a limit, new registrations are refused.

Each member reads with its own subscriptions (`Variants`). The group also has one set, which the newest heartbeat sets and which admin
commands show. If two members subscribe differently, that set changes back and forth, as in Apache RocketMQ (`Conflicts`).

Source: ref:client#2; `ConsumerManager`, `ConsumerGroupInfo`, `ProducerManager`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from itertools import islice
from typing import Generic, TypeVar

import attrs
import msgspec

from trmq.common import client_times
from trmq.errors import RemoteProtocolError
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import ConsumerData, ConsumerList
from trmq.wire.codes import ResponseCode
from trmq.wire.group_state import NO_WISHES, Wishes, wishes_of
from trmq.wire.names import INNER_PRODUCER_GROUP, TOPIC_LENGTH_MAX

from .conflicts import Conflicts
from .pullers import Pullers
from .subscription import Subscription, from_heartbeat
from .variants import BROADCASTING, Variant, Variants

EXPIRY_S = client_times.MEMBER_EXPIRY_S
NAMED_MAX = 5
"""The most topics that one log line names."""
NANOSECONDS = 10**15
"""A larger timestamp is in nanoseconds. In milliseconds it would be 30,000 years from now."""
MILLISECONDS = 10**11
"""A larger timestamp, up to `NANOSECONDS`, is in milliseconds."""
SECONDS = 10**9
"""A larger timestamp, up to `MILLISECONDS`, is in seconds. A smaller version is no time: in seconds it would be before 2001."""

GROUPS_MAX = 5_000
"""The most groups of one connection."""
MEMBERS_MAX = 300_000
"""The most members of all groups together. Each takes half a KiB."""
CHARS_A_MEMBER = 256
"""A member counts as one more member for each 256 characters of its client id and group name."""

WEIGHT_MAX = 1_000_000
"""The largest `weight` of the subscriptions of all groups together."""
GROUP_WEIGHT_MAX = 60_000
"""The largest `weight` of the subscriptions of one group."""

GROUP_TOPICS_MAX = 5_000
"""The most topics of one group. Registering them takes one step of about 10 ms."""
NO_ROOM = (
    "there is no room for so many topics and tags: the broker limits the subscriptions of each consumer group, and of all together; "
    "subscribe to fewer"
)

ASKED_BYTES_MAX = 64 << 20
"""The memory limit for all unanswered requests of the broker to its clients."""
REQUEST_OVERHEAD_BYTES = 2048
"""What each such request counts in addition to its size."""

C = TypeVar("C")


class Parting(Enum):
    """How a member has given up its subscriptions."""

    CHANGED = auto()
    """It has announced others."""
    CLOSED = auto()
    """It has unregistered."""
    LOST = auto()
    """Its connection has ended."""


@attrs.define
class ClientMembership(Generic[C]):
    """One client in one group. `heard` is the time of its last heartbeat. `since_ms` is when it subscribed, by the client's clock."""

    conn: C
    client_id: str
    language: str
    version: int
    heard: float
    since_ms: int = 0
    wishes: Wishes = NO_WISHES
    """This member's own subscriptions, in a short form for the operator."""
    variant: Variant | None = None
    """The same in full. None until a heartbeat has named them."""
    holder: int = 0
    """The number by which leases name this member, if it is a gRPC push consumer. Otherwise 0."""
    broadcasts: bool = False
    user_mark: str = ""
    """For a consumer: a digest of the name of the user who has signed the heartbeat, or ""."""
    first_heard: float = attrs.Factory(lambda self: self.heard, takes_self=True)


@attrs.define
class ConsumerGroup(Generic[C]):
    """The consumers of one group and their subscriptions."""

    name: str
    consume_type: str
    message_model: str
    consume_from_where: str
    members: dict[C, ClientMembership[C]] = attrs.Factory(dict)
    subscriptions: dict[str, Subscription] = attrs.Factory(dict)
    variants: Variants = attrs.Factory(Variants)
    differs: bool = False
    """There is more than one variant."""
    weight: int = 0
    fingerprint: int = 0
    """The fingerprint of the last full heartbeat that had one, or 0. Later heartbeats may send it instead of the subscriptions."""
    announcer: C | None = None
    """The member whose heartbeat last set the subscriptions."""
    conflicts: str = ""
    """The first topics found on which the members' subscriptions or filters differ."""
    _broadcasters: int = 0
    """The number of members with `broadcasts`."""
    _wishes: Wishes = NO_WISHES
    """The last that a member has announced. Members with equal wishes share this object."""
    _listed: bytes | None = None
    """The cache of `listed`."""

    @property
    def client_ids(self) -> list[str]:
        """The members' client ids, each once. A client may have several connections."""
        return list(dict.fromkeys(member.client_id for member in self.members.values()))

    def readers_of(self, topic: str, asking: str) -> list[str]:
        """The client ids, without those of members that are known not to subscribe to the topic. The client `asking` does subscribe."""
        if not self.differs:
            return self.client_ids
        members = self.members.values()
        readers = (one for one in members if one.variant is None or topic in one.variant.subscriptions or one.client_id == asking)
        return list(dict.fromkeys(one.client_id for one in readers))

    @property
    def listed(self) -> bytes:
        """The member ids as a body. Every member asks for it after each change, so it is kept until the next one."""
        if self._listed is None:
            self._listed = encode_body(ConsumerList(self.client_ids))
        return self._listed

    def add(self, member: ClientMembership[C]) -> bool:
        """Add or refresh a member. Returns True if it is new."""
        before = self.members.get(member.conn)
        if before is None or before.client_id != member.client_id:
            self._listed = None
        if before is not None:  # later heartbeats may omit the subscriptions
            member.since_ms = before.since_ms
            member.wishes = before.wishes
            member.variant = before.variant
            member.holder = before.holder
            member.first_heard = before.first_heard
            self._broadcasters -= before.broadcasts
        self._broadcasters += member.broadcasts
        self.members[member.conn] = member
        return before is None

    def remove(self, conn: C) -> None:
        """Remove the member with this connection."""
        self._listed = None
        self._broadcasters -= self.members.pop(conn).broadcasts

    @property
    def is_push(self) -> bool:
        """Whether its members are push consumers that pull."""
        return self.consume_type == "CONSUME_PASSIVELY"

    @property
    def broadcasting(self) -> bool:
        return self.message_model == BROADCASTING

    @property
    def all_broadcast(self) -> bool:
        """Whether no member uses the group's offsets. `broadcasting` only follows the last heartbeat."""
        return self._broadcasters == len(self.members)

    def subscribe(self, announced: Iterable[Subscription], announcer: C) -> bool:
        """Apply the subscriptions of a heartbeat. Returns True if a topic was added or removed.

        The group gets exactly the announced topics. For a topic that it has already, only a newer version replaces the subscription.
        """
        wanted = {one.topic: one for one in announced}
        # Another member, which is still in the group, has set the present subscriptions. So any difference is a conflict between them.
        if announcer != self.announcer and self.announcer in self.members and not self.conflicts:
            self.conflicts = self._differences(wanted)
        self.announcer = announcer
        changed = wanted.keys() != self.subscriptions.keys()
        for topic, one in wanted.items():
            old = self.subscriptions.get(topic)
            if old is None or one.version > old.version:
                self.subscriptions[topic] = one
        for topic in self.subscriptions.keys() - wanted.keys():
            del self.subscriptions[topic]
        return changed

    def note_wishes(self, member: ClientMembership[C], wishes: Wishes) -> None:
        """Record a member's own subscriptions. Members with equal ones share the object."""
        if wishes != self._wishes:
            self._wishes = wishes
        member.wishes = self._wishes

    def settle(self) -> None:
        """If all members have the same subscriptions now, end the conflict, and make those subscriptions the group's.

        The group's may be those of a member that has left. After a rollback they have the highest version, so no heartbeat replaces them.
        """
        self.differs = len(self.variants) > 1
        if len(self.variants) != 1:
            return
        self.conflicts = ""
        (variant,) = self.variants
        former = self.subscriptions
        self.subscriptions = {}
        for topic, own in variant.subscriptions.items():
            old = former.get(topic)
            if old is not None and old.interest == own.interest:
                self.subscriptions[topic] = old
            else:
                self.subscriptions[topic] = attrs.evolve(own, version=variant.version)

    def subscription_of(self, conn: C, topic: str) -> Subscription | None:
        """The subscription of the member with this connection. None if it has none for the topic, or is no member."""
        variant = self.variant_of(conn)
        own = None if variant is None else variant.subscriptions.get(topic)
        return None if variant is None or own is None else attrs.evolve(own, version=variant.version)

    def variant_of(self, conn: C) -> Variant | None:
        member = self.members.get(conn)
        return None if member is None else member.variant

    def kept_of(self, data: ConsumerData) -> ConsumerData:
        """`data` with the subscriptions that the group will have after `subscribe`. Only a newer version replaces a subscription."""
        kept = {}
        for one in data.subscription_data_set:
            old = self.subscriptions.get(one.topic)
            kept[one.topic] = one if old is None or one.sub_version > old.version else old.data
        return msgspec.structs.replace(data, subscription_data_set=list(kept.values()))

    def _differences(self, wanted: Mapping[str, Subscription]) -> str:
        """Name the first topics that only `wanted` or only the group has, or that they filter differently. "" if there are none."""
        known = self.subscriptions
        topics = sorted(
            topic
            for topic in wanted.keys() | known.keys()
            if topic not in wanted or topic not in known or not wanted[topic].selects_like(known[topic])
        )
        named = [topic[:TOPIC_LENGTH_MAX] for topic in topics[:NAMED_MAX]]
        if len(topics) > NAMED_MAX:
            named.append("...")
        return ", ".join(named)


def weight(data: ConsumerData) -> int:
    """The memory that a consumer's subscriptions need, in units of 100 to 200 bytes."""
    texts = [data.consume_type, data.message_model, data.consume_from_where]
    count = 0
    for one in data.subscription_data_set:
        texts += one.topic, one.sub_string, one.expression_type or "", one.filter_class_source or "", *one.tags_set
        count += 4 + len(one.tags_set) + len(one.code_set)
    return count + sum(map(len, texts)) // 64


def since_ms(data: ConsumerData) -> int:
    """When a consumer first subscribed, or 0 if it does not say."""
    return version_ms(min((one.sub_version for one in data.subscription_data_set), default=0))


def version_ms(version: int) -> int:
    """Convert a subscription's version, which is a timestamp, to milliseconds.

    The Go client gives it in nanoseconds, and some older ones in seconds. Returns 0 for a client that only counts its versions. That client
    would otherwise seem older than each store, and its offsets would be moved back.
    """
    if version > NANOSECONDS:
        return version // 1_000_000
    if version > MILLISECONDS:
        return version
    return version * 1000 if version > SECONDS else 0


class Clients(Generic[C]):
    """Every producer and consumer connection of a broker.

    Invariants: no group is empty. `_groups` and `_heard` have exactly the connections that are in a group. `member_count` is the sum of the
    numbers in `_groups`, and `weight` is the sum of the consumer groups' weights, with those of their further variants.
    """

    def __init__(self, expiry_s: float = EXPIRY_S) -> None:
        self.expiry_s = expiry_s
        self.producers: dict[str, dict[C, ClientMembership[C]]] = {}
        self.consumers: dict[str, ConsumerGroup[C]] = {}
        self.on_producer: Callable[[], None] = lambda: None
        """Called when a client has announced a producer group."""
        self.on_member: Callable[[str, str, Variant], None] = lambda group, client_id, variant: None
        """Called when a member has got its first variant or another one, after the calls of `on_variant`."""
        self.on_variant: Callable[[str, Variant, Parting | None], None] = lambda group, variant, parting: None
        """Called when a variant of a group has got its first member, or has lost its last one by that parting."""
        self.conflicts = Conflicts()
        self.pullers: Pullers[C] = Pullers()
        self.changes = 0
        """Grows when a consumer group comes or goes, or gets another model or subscription. Most heartbeats change nothing."""
        self._groups: dict[C, dict[tuple[str, str], int]] = {}
        """For each connection, its groups as ("p" or "c", name), for producer or consumer. The number is its share of `member_count`."""
        self._heard: dict[C, float] = {}
        """The time of each connection's last heartbeat."""
        self._producer_ids: dict[C, set[tuple[str, str]]] = {}
        """The keys of `_by_producer_id` that each connection has announced."""
        self._by_producer_id: dict[tuple[str, str], C] = {}
        """The connection that gets a producer's reply messages, by client id and user's mark."""
        self.member_count = 0
        """What counts against `MEMBERS_MAX`."""
        self.weight = 0
        """What counts against `WEIGHT_MAX`."""
        self._asked = 0
        """The bytes that count against `ASKED_BYTES_MAX`."""

    @contextmanager
    def asking(self, size: int, count: int = 1) -> Iterator[None]:
        """Reserve memory for `count` requests of `size` bytes to clients. Raises `RemoteProtocolError` at the limit."""
        size = count * (size + REQUEST_OVERHEAD_BYTES)
        if self._asked + size > ASKED_BYTES_MAX:
            raise RemoteProtocolError("too many requests to clients are unanswered: try again later", ResponseCode.SYSTEM_BUSY)
        self._asked += size
        try:
            yield
        finally:
            self._asked -= size

    def register_producer(self, group: str, member: ClientMembership[C], *, user_mark: str = "", gets_replies: bool = True) -> None:
        """Add or refresh a member of a producer group. Raises `RemoteProtocolError` at a limit.

        Its connection gets the reply messages for its client id that carry `user_mark`. With `gets_replies`, it also gets those without a
        mark.
        """
        self._join(member, ("p", group))
        self.producers.setdefault(group, {})[member.conn] = member
        self._forget_producer_id(member.conn)
        ids = self._producer_ids[member.conn] = {(member.client_id, user_mark)}
        if gets_replies:
            ids.add((member.client_id, ""))
        self._by_producer_id.update(dict.fromkeys(ids, member.conn))
        self.on_producer()

    def find_producer(self, client_id: str, user_mark: str = "") -> C | None:
        """The connection on which this client last announced a producer group, until that connection has left all groups."""
        return self._by_producer_id.get((client_id, user_mark))

    def producing(self, senders: Iterable[C]) -> set[C]:
        """The connections of producers: the `senders` of messages, and those that have announced a producer group.

        The inner producer group does not count, because each Java client announces it.
        """
        return set(senders).union(*(members for group, members in self.producers.items() if group != INNER_PRODUCER_GROUP))

    def _forget_producer_id(self, conn: C) -> None:
        for producer_id in self._producer_ids.pop(conn, ()):
            if self._by_producer_id.get(producer_id) == conn:  # otherwise the client has a newer connection
                del self._by_producer_id[producer_id]

    def _join(self, member: ClientMembership[C], entry: tuple[str, str]) -> None:
        """Count a membership against the limits, and note the time of its heartbeat. Raises `RemoteProtocolError` at a limit."""
        groups = self._groups.get(member.conn, {})
        counts = 1 + (len(member.client_id) + len(entry[1])) // CHARS_A_MEMBER
        if more := counts - groups.get(entry, 0):
            if entry not in groups and len(groups) >= GROUPS_MAX:
                raise RemoteProtocolError(
                    f"a client may be in {GROUPS_MAX} groups at most, producer and consumer groups together", ResponseCode.INVALID_PARAMETER
                )
            if self.member_count + more > MEMBERS_MAX:
                raise RemoteProtocolError(
                    f"all groups together have {MEMBERS_MAX} members, the limit of one broker: stop unused producers or consumers",
                    ResponseCode.SYSTEM_BUSY,
                )
            self.member_count += more
            groups[entry] = counts
            self._groups[member.conn] = groups
        self._heard[member.conn] = member.heard

    def register_consumer(
        self, data: ConsumerData, member: ClientMembership[C], *, without_subscriptions: bool = False, fingerprint: int = 0
    ) -> bool:
        """Add or refresh `member` in the group of `data`. True if the group's members or topics have changed.

        With `without_subscriptions`, the heartbeat has left them out. The group keeps its own, and a new member gets those that have this
        `fingerprint`. Raises `RemoteProtocolError` if there is no room.
        """
        if len(data.subscription_data_set) > GROUP_TOPICS_MAX:  # check this first, because `weight` is slow
            raise RemoteProtocolError(NO_ROOM, ResponseCode.SYSTEM_BUSY)
        group = self.consumers.get(data.group_name)
        before = 0 if group is None else group.weight
        after = before if without_subscriptions else weight(data if group is None else group.kept_of(data))
        own_weight = weight(data)
        if max(after, own_weight) > GROUP_WEIGHT_MAX:
            raise RemoteProtocolError(NO_ROOM, ResponseCode.SYSTEM_BUSY)
        subscriptions = [from_heartbeat(one) for one in data.subscription_data_set]
        announced = None if without_subscriptions else Variant.of(data, subscriptions, member.language, own_weight)
        has_others = group is not None and any(conn != member.conn for conn in group.members)
        is_further = group is not None and has_others and announced is not None and announced not in group.variants
        if self.weight - before + after + (own_weight if is_further else 0) > WEIGHT_MAX:
            raise RemoteProtocolError(NO_ROOM, ResponseCode.SYSTEM_BUSY)
        self._join(member, ("c", data.group_name))
        if group is None:
            group = ConsumerGroup(data.group_name, data.consume_type, data.message_model, data.consume_from_where)
            self.consumers[data.group_name] = group
            self.changes += 1
        if group.message_model != data.message_model:
            self.changes += 1
        group.consume_type = data.consume_type
        group.message_model = data.message_model
        group.consume_from_where = data.consume_from_where
        member.since_ms = since_ms(data)
        member.broadcasts = group.broadcasting
        changed = group.add(member)
        self.weight += after - before
        group.weight = after
        if announced is not None:
            group.note_wishes(member, wishes_of(data.subscription_data_set))
            former = dict(group.subscriptions)
            changed |= group.subscribe(subscriptions, member.conn)
            if group.subscriptions != former:
                self.changes += 1
        elif member.variant is None:
            announced = next((one for one in group.variants if one.fingerprint == fingerprint != 0), None)
        if announced is not None:
            self._set_variant(group, member, announced, Parting.CHANGED)
        if member.variant is not None and fingerprint and not without_subscriptions:
            member.variant.fingerprint = fingerprint
        return changed

    def _set_variant(self, group: ConsumerGroup[C], member: ClientMembership[C], announced: Variant | None, parting: Parting) -> None:
        """Give a member these subscriptions, or none. `parting` says how it gives its former ones up."""
        variants = group.variants
        former = member.variant
        extra_weight = variants.extra_weight
        member.variant = None if announced is None else variants.join(announced)
        if former is not None:
            variants.leave(former)
        self.weight += variants.extra_weight - extra_weight
        if member.variant is not None and member.variant is not former and member.variant.members == 1:
            self._variants_changed(group, member.variant, None)
        if former is not None and not former.members:
            self._variants_changed(group, former, parting)
        if member.variant is not None and member.variant is not former:
            self.on_member(group.name, member.client_id, member.variant)

    def _variants_changed(self, group: ConsumerGroup[C], variant: Variant, parting: Parting | None) -> None:
        self.changes += 1
        group.settle()
        self.on_variant(group.name, variant, parting)

    def unregister_producer(self, group: str, conn: C) -> None:
        members = self.producers.get(group)
        if members and members.pop(conn, None) and not members:
            del self.producers[group]
        self._forget(conn, ("p", group))

    def unregister_consumer(self, group: str, conn: C, parting: Parting = Parting.CLOSED) -> bool:
        """Remove a member; True if it was one, so that the others have to rebalance."""
        self._forget(conn, ("c", group))
        known = self.consumers.get(group)
        if known is None or conn not in known.members:
            return False
        self._set_variant(known, known.members[conn], None, parting)
        known.remove(conn)
        if not known.members:
            self.weight -= known.weight
            del self.consumers[group]
            self.changes += 1
        return True

    def drop(self, conn: C, count_max: int = GROUPS_MAX) -> list[str]:
        """Remove a connection from up to `count_max` of its groups. Returns the consumer groups that it left."""
        left = []
        for kind, group in list(islice(self._groups.get(conn, ()), count_max)):
            if kind == "p":
                self.unregister_producer(group, conn)
            elif self.unregister_consumer(group, conn, Parting.LOST):
                left.append(group)
        return left

    def silent(self, now: float) -> list[C]:
        """The registered connections that have sent no heartbeat for `expiry_s`."""
        return [conn for conn, heard in self._heard.items() if now - heard > self.expiry_s]

    def connections(self) -> list[C]:
        """The connections that are a member of any group, the oldest first."""
        return list(self._groups)

    def groups_of(self, conn: C) -> tuple[list[str], list[str]]:
        """The producer groups and the consumer groups of a connection."""
        groups = self._groups.get(conn, {})
        return [name for kind, name in groups if kind == "p"], [name for kind, name in groups if kind == "c"]

    def member(self, group: str, conn: C) -> ClientMembership[C] | None:
        """The connection's membership in a consumer group. None unless a heartbeat on this connection has announced the group."""
        known = self.consumers.get(group)
        return None if known is None else known.members.get(conn)

    def find_consumers(self, group: str, client_id: str) -> list[ClientMembership[C]]:
        """The memberships of one client in a group. There may be several: a gRPC client behind a balancer has one for each endpoint."""
        known = self.consumers.get(group)
        return [] if known is None else [member for member in known.members.values() if member.client_id == client_id]

    def has_left(self, group: str, topic: str) -> bool:
        """Whether the group runs, and none of its members subscribes to this topic. Its offsets in that topic then never advance."""
        known = self.consumers.get(group)
        return known is not None and bool(known.subscriptions) and not known.variants.has_topic(topic)

    def groups_of_topic(self, topic: str) -> list[str]:
        """The consumer groups with a subscription to `topic`, sorted."""
        return sorted(name for name, group in self.consumers.items() if topic in group.subscriptions)

    def __contains__(self, conn: C) -> bool:
        """Whether the connection is a member of any group."""
        return conn in self._groups

    def _forget(self, conn: C, entry: tuple[str, str]) -> None:
        """Undo `_join`. A connection that has left its last group is forgotten entirely."""
        groups = self._groups.get(conn, {})
        if entry in groups:
            self.member_count -= groups.pop(entry)
            if not groups:
                del self._groups[conn], self._heard[conn]
                self._forget_producer_id(conn)
