"""The name server's tables of broker groups, members and topics. No I/O.

A registration adds a broker. Missing heartbeats, a closed connection or an unregistration remove it. Nothing is stored on disk. Rules:

- A broker *group* (one broker name) contributes once to a topic, however many members it has; members appear as addresses.
- A group's topics come from its master. Without a master, they come from the member with the lowest id.
- A broker's known topics are updated only when its data version changes (any of the three fields). So a wiped write permission survives the
  periodic registrations.
- A member with an older state version than the live member with its id is fenced: it gets the master's address and is removed. The state
  version rises when a slave's store becomes a master's (in Apache, it is the controller's epoch). On a tie the last one wins.
- A hidden broker (`fencing`) is live, but is no member of its group. A group with only such brokers is down.

Routes are read far more often than they change, so each topic's encoded route is cached. `now` is monotonic, in seconds. `link` is any
hashable value for the connection through which a broker registered.

Source: `RouteInfoManager` of the name server, read against 5.4.0; ref:name-server#3 to #7. Different on
purpose: a refused first registration leaves no trace of the group, a lost connection removes all brokers that registered
through it (Java: the first), and liveness is checked at the deadline instead of at the next five-second scan.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from itertools import islice

import attrs
import msgspec

from trmq.config import NamesrvConfig
from trmq.message import MEMBER_TOPIC_PREFIX, SELF_TEST_TOPIC, WRITE
from trmq.wire.bodies.route import (
    BrokerData,
    BrokerMemberGroup,
    ClusterInfo,
    DataVersion,
    MemberGroup,
    QueueData,
    TopicConfigSerializeWrapper,
    TopicList,
    TopicRouteData,
)
from trmq.wire.fastjson import Steps, run, step

from .fencing import Fencing
from .java_order import in_java_order
from .lists import TOPICS_A_STEP, add_sorted, first_brokers
from .queue_table import QueueTable
from .values import BrokerMember, Key, LiveBroker, Notice, Registered, RegistryStatistics, group_bytes
from .views import MASTER_ID, show_acting_masters, show_balancers

ALWAYS_THERE = SELF_TEST_TOPIC
"""Every broker has this topic. So a registration without it is incremental."""
FEW = 200
"""The most brokers and topics together that `are_small` accepts. They are removed in a fraction of a millisecond."""
PART = 10_000
"""A trmq broker splits its registration into parts of this many topics."""
DOWN_MAX = 1_000
"""The most groups without a broker in `Registry.down`, which drops the oldest. It also limits the groups that join the roster."""


@attrs.define(eq=False)
class Registry:
    """The name server's knowledge of live brokers, their groups, their clusters and their topics.

    A broker that comes or goes changes its group, its cluster and its liveness in one step. `_live` also has the hidden brokers, and
    `_groups` does not.
    """

    config: NamesrvConfig = attrs.field(factory=NamesrvConfig)
    order_conf: Callable[[str], str | None] = lambda topic: None
    """Returns the order configuration of a topic. Called only with `orderMessageEnable`."""
    balancers: dict[str, str] = attrs.field(default=attrs.Factory(lambda self: self.config.balancers, takes_self=True), init=False)
    """broker name -> the address that routes show in place of the group's brokers. The setting cannot change while the server runs."""
    queues: QueueTable = attrs.field(factory=QueueTable, init=False)
    fencing: Fencing = attrs.field(factory=Fencing, init=False)
    _groups: dict[str, BrokerData] = attrs.field(factory=dict, init=False)
    _clusters: dict[str, dict[str, None]] = attrs.field(factory=dict, init=False)
    """cluster -> broker names, in order of arrival."""
    _clusters_of: dict[str, dict[str, None]] = attrs.field(factory=dict, init=False)
    """broker name -> the clusters of its members, usually one: the inverse of `_clusters`."""
    _live: dict[Key, LiveBroker] = attrs.field(factory=dict, init=False)
    _links: dict[Hashable, set[Key]] = attrs.field(factory=dict, init=False)
    """connection -> the live brokers whose last registration came through it."""
    down: dict[str, str] = attrs.field(factory=dict, init=False)
    """broker name -> cluster, of the groups that have no broker now. At the start, these are the groups of the roster."""
    groups_bytes: dict[str, int] = attrs.field(factory=dict, init=False)
    """broker name -> its `group_bytes`."""
    later: Callable[[str, Steps[None]], object] = lambda broker_name, steps: run(steps)
    """Runs long work for a broker group: the first step at once, and the rest later. It replaces the group's unfinished work."""

    # ------------------------------------------------------------------------------------------------- registration
    def register(
        self,
        member: BrokerMember,
        body: TopicConfigSerializeWrapper,
        now: float,
        *,
        link: Hashable = None,
        ha_address: str = "",
        timeout: float | None = None,
        acting_master: bool | None = None,
        zone: str | None = None,
        whole: bool = True,
    ) -> Registered:
        """Register a broker, and its topics by the rules in the module's docstring.

        `timeout` is in seconds, and None means the configured one. `acting_master` says whether a slave may act for a missing master. It is
        None for brokers before 5.0. `whole` says that `body` was not split into parts.
        """
        group = self._groups.get(member.broker_name)
        if not self.has_id(member) and len(body.topic_config_table) == 1:
            # An incremental registration came before the first full one. The broker would be known with only one topic.
            return Registered("register broker failed: the first registration must list all topics of the broker, at least two")
        if former := self.former(member):
            self.unregister([former])  # nothing else would ever remove it
        if group is None:
            group = self._groups[member.broker_name] = BrokerData(member.broker_name, {}, member.cluster)
            group.trmq_generation = self.fencing.generation(member.broker_name) or None
            self.down.pop(member.broker_name, None)
        before = (dict(group.broker_addrs), group.enable_acting_master, group.zone_name)
        first = not group.broker_addrs
        group.enable_acting_master = bool(acting_master)
        group.zone_name = zone
        addresses = group.broker_addrs
        lowest_changed = bool(addresses) and member.broker_id < min(addresses)
        for other in [i for i, address in addresses.items() if address == member.address and i != member.broker_id]:
            del addresses[other]  # a role switch: one address has one id
        # A deposed master registers while its successor is live. It stays out of the routes, and learns the successor's address.
        if self._fenced(member, body.data_version):
            self._forget((member.cluster, member.address))
            self._changed_group(member.broker_name, before)
            return Registered(*self._master_of(member))
        # If this broker takes the id of a live one with an older state version, the caller must tell that one.
        older = self._live.get((member.cluster, addresses.get(member.broker_id, "")))
        replaced = older.link if older is not None and self._newer(body.data_version, older.version) else None
        first = first or member.broker_id not in addresses
        addresses[member.broker_id] = member.address
        self._clusters.setdefault(member.cluster, {})[member.broker_name] = None
        self._clusters_of.setdefault(member.broker_name, {})[member.cluster] = None
        self._changed_group(member.broker_name, before)

        # In a group without a master, the slave with the lowest id supplies the topics.
        prime_slave = acting_master is not None and member.broker_id != MASTER_ID and member.broker_id == min(addresses)
        if member.broker_id == MASTER_ID or prime_slave:
            self._take_topics(member, body, everything=first, read_only=prime_slave and group.enable_acting_master, whole=whole)
        self._refresh(member, body.data_version, now, link, ha_address, timeout)

        notice = None
        if lowest_changed and self.config.notify_min_broker_id_changed:
            notice = Notice.of(group, None, ha_address)
        if member.broker_id == MASTER_ID:
            return Registered(notice=notice, replaced=replaced)
        return Registered(*self._master_of(member), notice=notice)

    def register_hidden(self, live: LiveBroker) -> Registered:
        """Register a broker that clients must not find: it is live, but has no topics and is taken out of its group."""
        member = live.member
        if former := self.former(member):
            self.unregister([former])
        notices = self.unregister([member])
        self._refresh(member, live.version, live.refreshed, live.link, live.ha_address, live.timeout)
        self.fencing.add(self._live[member.cluster, member.address])
        if member.broker_name not in self._groups:
            self._note_down(member.broker_name, member.cluster)
            return Registered()
        return Registered(*self._master_of(member), notice=next(iter(notices), None))

    def outdated_member(self, name: str) -> LiveBroker | None:
        """Return one member of a group that is listed with an earlier generation than its highest known one, or None.

        The caller must hide all such members before a broker of the newer generation joins.
        """
        group = self._groups.get(name)
        if group is None or group.generation >= self.fencing.generation(name):
            return None
        keys = ((cluster, address) for address in group.broker_addrs.values() for cluster in self._clusters_of.get(name, ()))
        return next((self._live[key] for key in keys if key in self._live and self._live[key].member.broker_name == name), None)

    def former(self, member: BrokerMember) -> BrokerMember | None:
        """Return the member that is registered at the same address under another broker name, or None."""
        known = self._live.get((member.cluster, member.address))
        return known.member if known is not None and known.member.broker_name != member.broker_name else None

    def _master_of(self, member: BrokerMember) -> tuple[str | None, str | None, str | None]:
        """The first fields of `Registered`: no refusal, and the address and HA address of the group's live master."""
        address = self._groups[member.broker_name].broker_addrs.get(MASTER_ID, "")
        live = self._live.get((member.cluster, address))
        return (None, None, None) if live is None else (None, address, live.ha_address)

    @staticmethod
    def _newer(one: DataVersion, other: DataVersion) -> bool:
        return one.state_version > other.state_version

    def _fenced(self, member: BrokerMember, version: DataVersion) -> bool:
        """Whether another live broker has this member's id, and a newer state version than `version`."""
        there = self._groups[member.broker_name].broker_addrs.get(member.broker_id)
        live = self._live.get((member.cluster, there)) if there not in (None, member.address) else None
        return live is not None and self._newer(live.version, version)

    def _take_topics(
        self, member: BrokerMember, body: TopicConfigSerializeWrapper, *, everything: bool, read_only: bool, whole: bool
    ) -> None:
        """Copy a registration's topics into the queue table.

        A known topic is updated only if the data version has changed, or with `everything`. `read_only` removes the write permission. With
        `deleteTopicWithBrokerRegistration`, a master's complete table also removes the topics that it does not list.
        """
        name = member.broker_name
        table = body.topic_config_table
        complete = whole and ALWAYS_THERE in table and len(table) < PART and not body.topic_queue_mapping_info_map
        # Only a master's table deletes topics: a slave with a new disk registers before it has copied them.
        if complete and member.broker_id == MASTER_ID and self.config.delete_topic_with_broker_registration:
            for topic in self.queues.topics_of.get(name, set()) - table.keys():
                self.queues.drop(topic, name)
        newer = everything or self.version_changed(member, body.data_version)
        for topic, config in table.items():
            if newer or name not in self.queues.topics.get(topic, ()):
                perm = config.perm & ~WRITE if read_only else config.perm
                self.queues.put(topic, QueueData(name, config.read_queue_nums, config.write_queue_nums, perm, config.topic_sys_flag))
        if newer:
            for topic, mapping in body.topic_queue_mapping_info_map.items():
                self.queues.put_mapping(topic, name, mapping)

    def _refresh(
        self, member: BrokerMember, version: DataVersion, now: float, link: Hashable, ha_address: str, timeout: float | None
    ) -> None:
        """Replace the broker's entry among the live brokers, and note its connection. Its timeout begins again at `now`."""
        key = (member.cluster, member.address)
        self._forget(key)
        seconds = timeout if timeout is not None else self.config.broker_timeout_ms / 1000
        self._live[key] = LiveBroker(member, now, seconds, version, link, ha_address)
        if link is not None:
            self._links.setdefault(link, set()).add(key)

    def register_topic(self, topic: str, queues: Iterable[QueueData]) -> list[str]:
        """Add queues to a topic (request 217). Skips the queues of unknown brokers, and returns the names of these brokers."""
        unknown = []
        for queue in queues:
            if queue.broker_name in self._groups:
                self.queues.put(topic, queue)
            else:
                unknown.append(queue.broker_name)
        return unknown

    # ----------------------------------------------------------------------------------------------------- liveness
    def heartbeat(self, cluster: str, address: str, now: float) -> bool:
        """Record a heartbeat. Returns False for an unknown address: a heartbeat does not register a broker."""
        live = self._live.get((cluster, address))
        if live is not None:
            live.refreshed = now
        return live is not None

    def known_version(self, cluster: str, address: str) -> DataVersion | None:
        live = self._live.get((cluster, address))
        return live.version if live else None

    def version_changed(self, member: BrokerMember, version: DataVersion) -> bool:
        """Whether `version` differs from the broker's known data version, in any of its three fields."""
        return self.known_version(member.cluster, member.address) != version

    def next_expiry(self) -> float | None:
        """The earliest time at which a broker times out, or None if there is no broker."""
        return min((live.refreshed + live.timeout for live in self._live.values()), default=None)

    def expire(self, now: float) -> tuple[list[LiveBroker], list[Notice]]:
        """Remove brokers that have timed out, as many as fit into one step. Returns them, so that the caller closes their links."""
        return self._leave(live for live in self._live.values() if live.refreshed + live.timeout <= now)

    def link_lost(self, link: Hashable) -> tuple[list[LiveBroker], list[Notice]]:
        """Remove brokers that last registered through `link`, as many as fit into one step. Call again while `link` is in `links`."""
        return self._leave(self._live[key] for key in sorted(self._links.get(link, ())))

    def _leave(self, brokers: Iterable[LiveBroker]) -> tuple[list[LiveBroker], list[Notice]]:
        """Unregister the first of `brokers`, as many as fit into one step. Returns the removed ones, and the notices to send."""
        gone = []
        for live in first_brokers(brokers, lambda live: len(self.queues.topics_of.get(live.member.broker_name, ()))):
            # This broker has too many topics for one step. It stays, and a later call continues with it.
            if self.drop_some_topics(live.member):
                break
            gone.append(live)
        return gone, self.unregister(live.member for live in gone)

    def drop_some_topics(self, member: BrokerMember) -> bool:
        """Drop some topics of a leaving broker, if it has too many for one step. Returns whether it dropped any.

        Only a group's last member takes the topics with it. Call this until it returns False, and then unregister the broker.
        """
        name = member.broker_name
        group = self._groups.get(member.broker_name)
        topics = self.queues.topics_of.get(name, set())
        if len(topics) <= TOPICS_A_STEP or group is None or list(group.broker_addrs.values()) != [member.address]:
            return False
        # The broker may stay after all. With a changed data version, it must register all its topics again.
        if live := self._live.get((member.cluster, member.address)):
            live.version = msgspec.structs.replace(live.version, counter=-1)
        for topic in list(islice(topics, TOPICS_A_STEP)):
            self.queues.drop(topic, name)
        return True

    def are_small(self, brokers: Iterable[Key]) -> bool:
        """Whether these brokers have so few topics that they can be removed at once, even if many others leave at the same time."""
        return (
            sum(1 + len(self.queues.topics_of.get(self._live[key].member.broker_name, ())) for key in brokers if key in self._live) <= FEW
        )

    @property
    def links(self) -> Mapping[Hashable, Collection[Key]]:
        return self._links

    def unregister(self, members: Iterable[BrokerMember]) -> list[Notice]:
        """Remove members, and return a notice for each group whose lowest broker id has changed.

        Also removes groups without members, clusters without groups, and topics without queues. There are no notices without
        `notifyMinBrokerIdChanged`.
        """
        notices = {}
        for member in members:
            live = self._live.get((member.cluster, member.address))
            if live is None or live.member.broker_name == member.broker_name:  # else it has returned under another name
                self._forget((member.cluster, member.address))
            group = self._groups.get(member.broker_name)
            if group is None:
                continue
            before = (dict(group.broker_addrs), group.enable_acting_master, group.zone_name)
            lowest = min(group.broker_addrs, default=None)
            for broker_id in [i for i, address in group.broker_addrs.items() if address == member.address]:
                del group.broker_addrs[broker_id]
            if group.broker_addrs:
                if lowest not in group.broker_addrs:
                    notices[member.broker_name] = (group, member.address)
                if not any((member.cluster, address) in self._live for address in group.broker_addrs.values()):
                    self._leave_cluster(member.broker_name, member.cluster)
                self._changed_group(member.broker_name, before)
                self.later(group.broker_name, self._make_read_only(group))
            else:
                notices.pop(member.broker_name, None)
                self._remove_group(member.broker_name)
        if not self.config.notify_min_broker_id_changed:
            return []
        return [Notice.of(group, offline, None) for group, offline in notices.values()]

    def _make_read_only(self, group: BrokerData) -> Steps[None]:
        """Make the topics of a group read-only while it has an acting master. Stops when a master returns or the last member leaves."""
        steps = self.queues.wipe_write_perm(group.broker_name)
        while group.enable_acting_master and group.broker_addrs and MASTER_ID not in group.broker_addrs and step(steps):
            yield

    def _note_down(self, name: str, cluster: str) -> None:
        """Remember that a group has no member. Beyond `DOWN_MAX` such groups, forget the oldest."""
        self.down[name] = cluster
        if len(self.down) > DOWN_MAX:
            del self.down[next(iter(self.down))]

    def _remove_group(self, name: str) -> None:
        """Remove a group that has lost its last member, with its topics, and note it as down."""
        self._note_down(name, self._groups[name].cluster)
        del self._groups[name], self.groups_bytes[name]
        for cluster in list(self._clusters_of.get(name, ())):
            self._leave_cluster(name, cluster)
        self.queues.drop_all(name)

    def _leave_cluster(self, name: str, cluster: str) -> None:
        for table, key, other in ((self._clusters, cluster, name), (self._clusters_of, name, cluster)):
            names = table.get(key, {})
            names.pop(other, None)
            if not names:
                table.pop(key, None)

    def delete_topic(self, topic: str, cluster: str | None = None) -> None:
        """Remove a topic, or its queues in one cluster. A broker that still has the topic will register it again."""
        for name in self.groups_with_topic(topic, cluster):
            self.queues.drop(topic, name)

    def groups_with_topic(self, topic: str, cluster: str | None = None) -> list[str]:
        """The broker groups that have queues of the topic: all, or those of one cluster."""
        return [name for name in self.queues.topics.get(topic, ()) if cluster is None or name in self._clusters.get(cluster, ())]

    # ------------------------------------------------------------------------------------------------------ routes
    def route(self, topic: str) -> TopicRouteData | None:
        """Build the route of `topic`, or return None if it has none. The answer shares no mutable part with the tables."""
        queues = self.queues.topics.get(topic)
        names = in_java_order(queues or ())
        groups = [self._groups[name] for name in names if name in self._groups]
        if not queues or not groups:
            return None
        order = self.order_conf(topic) if self.config.order_message_enable else None
        found = TopicRouteData(
            [msgspec.structs.replace(group, broker_addrs=dict(group.broker_addrs)) for group in groups],
            [msgspec.structs.replace(queues[name]) for name in names],
            order_topic_conf=order,
            topic_queue_mapping_by_broker=self.queues.mappings.get(topic),
        )
        # Apache's brokers read their group's members from the route of such a topic. So that route keeps the real ids and addresses.
        if not topic.startswith(MEMBER_TOPIC_PREFIX):
            if self.config.support_acting_master:
                show_acting_masters(found)
            show_balancers(found, self.balancers)
        return found

    def answer(self, topic: str, *, quoted_keys: bool) -> bytes | None:
        """Return the encoded route of `topic`, or None if it has none. It is cached until the route changes.

        `quoted_keys` chooses standard JSON, in place of fastjson's bare integer keys.
        """
        body = self.queues.answers.get(topic, quoted_keys)
        if body is None and topic in self.queues.topics:
            found = self.route(topic)
            if found is not None:
                body = self.queues.answers.put(topic, found, quoted_keys)
        return body

    def forget_answers(self, topics: Collection[str] | None = None) -> None:
        """Drop the cached routes of `topics`, or all routes (after a change of the configuration)."""
        self.queues.answers.forget_all(topics)

    # ------------------------------------------------------------------------------------------------------- lists
    def cluster_info(self, *, with_down: bool = False) -> ClusterInfo:
        """Return a copy of all groups and clusters. `with_down` adds the groups without a member, and each group's hidden brokers."""
        groups = {name: msgspec.structs.replace(group, broker_addrs=dict(group.broker_addrs)) for name, group in self._groups.items()}
        if with_down:
            groups |= {name: BrokerData(name, {}, cluster) for name, cluster in self.down.items()}
            for name, group in groups.items():
                group.trmq_hidden = {live.member.address: live.member.broker_id for live in self.fencing.hidden(name)} or None
                if not group.broker_addrs:
                    group.trmq_generation = self.fencing.generation(name) or None
        return ClusterInfo(groups, {cluster: list(names) for cluster, names in self._clusters.items()})

    def has_id(self, member: BrokerMember) -> bool:
        """Whether the member's id is in use in its group."""
        return member.broker_name in self._groups and member.broker_id in self._groups[member.broker_name].broker_addrs

    def master_address(self, broker_name: str) -> str | None:
        group = self._groups.get(broker_name)
        return None if group is None else group.broker_addrs.get(MASTER_ID)

    def is_link_of_master(self, link: Hashable, broker_name: str) -> bool:
        """Whether the group's master has registered on this connection."""
        address = self.master_address(broker_name)
        keys = self._links.get(link, ())
        return address is not None and any((cluster, address) in keys for cluster in self._clusters_of.get(broker_name, ()))

    def has_members(self, broker_name: str, count: int) -> bool:
        """Whether a group has at least `count` members and hidden brokers."""
        group = self._groups.get(broker_name)
        return (len(group.broker_addrs) if group else 0) + len(self.fencing.hidden(broker_name)) >= count

    def member_group(self, cluster: str, broker_name: str) -> BrokerMemberGroup:
        group = self._groups.get(broker_name)
        return BrokerMemberGroup(MemberGroup(dict(group.broker_addrs) if group else {}, broker_name, cluster))

    def topics_of_cluster(self, cluster: str) -> Steps[TopicList]:
        found: dict[str, None] = {}
        for name in list(self._clusters.get(cluster, ())):
            yield from add_sorted(found, list(self.queues.topics_of.get(name, ())))
        return TopicList(list(found))

    def system_topics(self) -> TopicList:
        """List the names of all clusters and broker groups, each of which is a topic too. The list also has the address of some broker."""
        names: dict[str, None] = {}
        for cluster, members in self._clusters.items():
            names[cluster] = None
            names |= members
        address = next((a for group in self._groups.values() for _, a in sorted(group.broker_addrs.items())), None)
        return TopicList(list(names), address)

    def statistics(self) -> RegistryStatistics:
        queues, mappings = (sum(map(len, table.values())) for table in (self.queues.topics_of, self.queues.mappings))
        return RegistryStatistics(
            clusters=len(self._clusters),
            broker_names=len(self._groups),
            brokers=len(self._live),
            topics=len(self.queues.topics),
            queues=queues,
            mappings=mappings,
        )

    def _forget(self, key: Key) -> None:
        """Remove a broker from the live brokers, the hidden brokers and its connection. Its group does not change."""
        live = self._live.pop(key, None)
        if live is not None:
            self.fencing.discard(live.member)
        if live is not None and live.link is not None:
            keys = self._links[live.link]
            keys.discard(key)
            if not keys:
                del self._links[live.link]

    def _changed_group(self, broker_name: str, before: tuple[Mapping[int, str], bool, str | None]) -> None:
        """Update a group's size, and drop the cached routes of its topics if the group differs from `before`.

        `before` has the earlier addresses, `enable_acting_master` and zone.
        """
        group = self._groups[broker_name]
        self.groups_bytes[broker_name] = group_bytes(group, self._clusters_of.get(broker_name, ()))
        if before != (group.broker_addrs, group.enable_acting_master, group.zone_name):
            self.forget_answers(self.queues.topics_of.get(broker_name, ()))
