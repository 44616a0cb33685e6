"""# Routes and name servers

A name server accepts the registrations of brokers, and checks that the brokers are alive. Name servers do not talk to each other, but each
has all routes (ref:articles#components). A broker registers with all name servers, so clients find the brokers even while some name servers
are down (ref:articles#name-servers).

A route lists the brokers whose registrations at the name server have not expired, apart from the exceptions of P-RT-1 and P-RT-4. A name
server does not store routes on disk. After a restart it learns the routes from the brokers, which register as soon as they have
reconnected.

The clauses of this page are also based on `RouteInfoManager` and `BrokerOuterAPI#registerBrokerAll` in the source code of Apache RocketMQ
5.4.0, and on the description of Apache RocketMQ in ref:name-server#3 to #7.

**Not promised**:

- A client's route may be out of date. Clients refresh routes every 30 s. trmq's client also refreshes a route after a failed send or pull.
- At a given moment, two name servers may have different routes.
- A name server may not know a broker that cannot reach it.
- A route does not list a broker group's own brokers if the name server's setting `balancerAddresses` gives a load balancer for that group.
  The route lists the load balancer as the group's master instead, even while the group has no master.
- If a broker dies without closing its connections, it may stay in the routes until its timeout at the name server has elapsed.
- A slave that an operator makes the master (`trmq ha promote`) may lack a topic that the old master created in its last moment, before any
  message was sent to that topic.
"""

from __future__ import annotations

from collections.abc import Iterator

from .clause import PAIRS, Witnesses, clause, once_per_history
from .history import (
    LATE,
    BrokerLinkLost,
    BrokerRegistered,
    BrokerStarted,
    BrokerUnregistered,
    History,
    NameServerStarted,
    NodeStopped,
    RouteSeen,
    SendAnswered,
    SendFinished,
    TopicCreated,
    TopicDeleted,
)
from .history.faults import Faults

ALIVE = "ref:articles#components"
WHOLE = "ref:articles#components"
ALL = "ref:articles#name-servers"
SOME_DOWN = "ref:articles#name-servers"
MANAGER = "org.apache.rocketmq.namesrv.routeinfo.RouteInfoManager"
LOST_S = 5.0
"""How long a route may still name a broker whose registration has ended (P-RT-1)."""
EXPIRED_S = 5.0
"""The time in which a broker leaves the routes after its connection has ended or its timeout has passed (P-RT-2)."""
TOLD_S = 1.0
"""The time in which a registration shows in the routes (P-RT-4)."""
AGAIN_S = 10.0
"""The time in which a broker registers again with a restarted name server (P-RT-5)."""
GIVES_WAY_S = 10.0
"""The time in which the older of two masters stops accepting messages (P-RT-7)."""
BACK_S = 200.0
"""The time in which the only master of a group is in the routes (P-RT-8)."""
COPIED_S = 65.0
"""A topic of this age has reached all members of its group."""


class Registrations:
    """Model: the registrations at one name server. Each address has one broker id, and each id has one address. A broker that registers
    under the id of a live broker takes that id over, unless its state version (a number that tells a newer master from an older one) is
    lower than the live broker's."""

    def __init__(self) -> None:
        self.live: dict[tuple[str, int], BrokerRegistered] = {}  # by (broker group, broker id); expired ones stay, see `held`
        self.links: dict[str, float] = {}  # link → when it ended
        self.displaced: dict[BrokerRegistered, BrokerRegistered] = {}  # a registration → the one that took its address or id

    def step(self, event: object) -> None:
        match event:
            case BrokerRegistered(group=group, broker_id=id, address=address) if not event.refused:
                before = [one for one in self.live.values() if one.link != event.link]
                # An address has only one id, so its registration under another id ends.
                self.live = {key: r for key, r in self.live.items() if r.address != address or key == (group, id)}
                holder = self.live.get((group, id))
                fenced = holder is not None and holder.address != address and event.state < holder.state and self.held(holder, event.at)
                if not fenced:
                    self.live[group, id] = event
                self.displaced |= {one: event for one in before if self.live.get((one.group, one.broker_id)) is not one}
            case BrokerUnregistered(group=group, address=address):
                self.live = {key: r for key, r in self.live.items() if key[0] != group or r.address != address}
            case BrokerLinkLost(link=link, at=at):
                self.links[link] = at

    def held(self, one: BrokerRegistered, now: float, grace: float = 0.0) -> bool:
        """Whether at `now` the registration has neither expired nor lost its connection. `grace` moves both ends by that many seconds."""
        ended = self.links.get(one.link)
        lost = ended is not None and ended >= one.at and now > ended + grace
        return not lost and now <= one.at + one.timeout_s + grace

    def perhaps_kept(self) -> list[BrokerRegistered]:
        """The displaced registrations that the name server may still have.

        A broker died while the name server read its registration. The name server may have dropped that one, and kept the earlier one.
        """
        return [one for one, successor in self.displaced.items() if self.links.get(successor.link) == successor.at]

    def known(self, group: str, id: int, address: str, now: float, grace: float) -> bool:
        """Whether the address is registered under this id, or acts as id 0 for a missing master."""
        acting = id == 0 and (group, 0) not in self.live
        holders = [r for r in (*self.live.values(), *self.perhaps_kept()) if r.group == group and (r.broker_id == id or acting)]
        return any(holder.address == address and self.held(holder, now, grace) for holder in holders)


def routes(history: History) -> Iterator[tuple[RouteSeen, Registrations]]:
    """Yields each route, with the registrations that its name server had at that time. A name server starts without any."""
    servers: dict[str, Registrations] = {}
    for event in history.events:
        if isinstance(event, NameServerStarted):
            servers[event.server] = Registrations()
        elif isinstance(event, RouteSeen):
            yield event, servers.setdefault(event.server, Registrations())
        elif isinstance(event, BrokerRegistered | BrokerUnregistered | BrokerLinkLost):
            servers.setdefault(event.server, Registrations()).step(event)


@clause(
    "P-RT-1",
    "A route lists only the addresses of brokers that are registered at the name server now, apart from the short time that the name "
    "server needs to remove a broker (P-RT-2). A route lists no address under two broker ids. Exception: a route may list a slave in "
    "place of a missing master, as a name server with supportActingMaster=true does. Exception: if a broker's connection ends at the "
    "moment at which it registers, the name server may keep the earlier registration that the new one would have replaced.",
    source=f"{MANAGER}#pickupTopicRouteData",
    mutants=("unregistered_stays", "one_address_two_ids"),
)
def routes_name_the_registered(history: History) -> Witnesses:
    for event, names in routes(history):
        every = [address for members in event.brokers.values() for address in members.values()]
        known = all(
            names.known(group, id, address, event.at, LOST_S) for group, members in event.brokers.items() for id, address in members.items()
        )
        yield event, known and len(every) == len(set(every))


@clause(
    "P-RT-2",
    "A name server removes a broker from its routes within 5 s after the broker's connection ends. If a broker goes silent without "
    "closing its connection, the name server removes it within the broker's heartbeat timeout plus 5 s. Exception: a broker may stay in "
    "the routes for longer if its connection ended at the moment at which it registered, and the name server has therefore kept an "
    "earlier registration of that broker (P-RT-1).",
    source=ALIVE,
    kind="eventually",
    mutants=("lost_links_stay", "nobody_expires"),
    faults=("kill", "machine", "cut"),
)
def the_gone_leave(history: History) -> Witnesses:
    for event, names in routes(history):
        kept = {(one.broker_id, one.address) for one in names.perhaps_kept() if names.held(one, event.at, EXPIRED_S)}
        for (group, id), one in list(names.live.items()):
            if not names.held(one, event.at, EXPIRED_S) and (id, one.address) not in kept:
                yield (event, one), event.brokers.get(group, {}).get(id) != one.address


@clause(
    "P-RT-3",
    "If a live broker is registered under a broker id, another broker's registration with an older state version does not replace it at "
    "the name server. The state version is a number in the registration that tells a newer master from an older one. A route never shows "
    "a broker group without a master as writable.",
    source=f"{MANAGER}#registerBroker",
    mutants=("older_state_replaces", "slaves_are_writable"),
)
def the_older_does_not_replace(history: History) -> Witnesses:
    for event, names in routes(history):
        for group, members in event.brokers.items():
            for id, address in members.items():
                holder = names.live.get((group, id))
                if holder is not None and names.held(holder, event.at):
                    yield (event, id), holder.address == address
            yield (event, group), (group, 0) in names.live or group not in event.writable


@clause(
    "P-RT-4",
    "If a broker group has a master, a name server's route lists each of the group's brokers within 1 s after that broker has "
    "registered, independently of the other name servers. This applies to the route of a topic if any name server's route of that topic "
    "has listed this broker group before, while the group had its present master. If the topic was deleted in that broker group, or the "
    "master has lost its disk, the clause applies only from 65 s after the topic is created again. Exception: routes list no standby (a "
    "broker that copies the log but does not vote, P-SITE-1), and no broker that an operator has replaced with `trmq ha switch --force` "
    "(P-SITE-4).",
    source=WHOLE,
    kind="eventually",
    mutants=("slaves_are_left_out", "group_hides_another"),
)
def routes_are_whole(history: History) -> Witnesses:
    having: dict[tuple[str, str], str] = {}  # (topic, group) → the master when a route last listed the topic there
    for event, names in routes(history):
        emptied = may_lack_the_topic(history, event)
        for group in event.brokers:
            if (group, 0) in names.live:
                having[event.topic, group] = names.live[group, 0].address
        for (group, id), one in names.live.items():
            master = names.live.get((group, 0))
            if master is None or group in emptied or having.get((event.topic, group)) != master.address:
                continue
            # The member and its master must both be registered for `TOLD_S`, and not be about to expire.
            if all(names.held(r, event.at, -TOLD_S) and event.at - r.at >= TOLD_S for r in (one, master)):
                yield (event, one), event.brokers.get(group, {}).get(id) == one.address


def may_lack_the_topic(history: History, seen: RouteSeen) -> set[str]:
    """The broker groups that may rightly lack the route's topic, because it was deleted there or their master has lost its disk.

    A group is left out if the topic was created there again, and has had time to reach all members.
    """
    deletions = [(event.began, event.group) for event in history.all(TopicDeleted) if event.topic == seen.topic]
    created = {event.group: event.at for event in history.all(TopicCreated) if event.topic == seen.topic and event.at + COPIED_S < seen.at}
    return {group for at, group in (*deletions, *emptied_masters(history)) if created.get(group, at) <= at <= seen.at}


@once_per_history
def emptied_masters(history: History) -> list[tuple[float, str]]:
    """(time, broker group) for each time that a master lost its disk, or a broker first became the master after it lost its disk."""
    found: list[tuple[float, str]] = []
    started: dict[str, BrokerStarted] = {}
    wiped: set[str] = set()
    for event in history.of(BrokerStarted, NodeStopped):
        assert isinstance(event, BrokerStarted | NodeStopped)
        if isinstance(event, BrokerStarted):
            started[event.node] = event
        elif event.how == "disk" and event.node in started:
            wiped.add(event.node)
        if event.node in wiped and started[event.node].broker_id == 0:
            wiped.remove(event.node)
            found.append((event.at, started[event.node].group))
    return found


@clause(
    "P-RT-5",
    "A broker registers with every name server. If a name server has lost its registrations, as in a restart, the broker registers with "
    "it again within 10 s. The 10 s begin when no process is paused and no fault of a link, a disk or a clock is active; pauses and "
    "faults in other broker groups do not count. After that time, the name server lists the broker again in the route of a topic, if any "
    "name server's route of that topic has listed the broker's group before, while the group had its present master. P-RT-4 has the "
    "exceptions, such as deleted topics.",
    source=ALL,
    kind="eventually",
    mutants=("registers_at_one_only", "registers_once"),
    faults=("kill",),
)
def every_name_server_is_told(history: History) -> Witnesses:
    up: dict[str, float] = {}  # running name server → its start
    since: dict[tuple[str, int, str], float] = {}  # broker → its first registration anywhere, while it has not left
    links: dict[str, tuple[str, int, str]] = {}  # connection → the broker that registered on it, as (group, id, address)
    nodes: dict[str, tuple[str, int]] = {}  # node → (group, id)
    having: dict[tuple[str, str], str] = {}  # (topic, group) → the master when a route last listed the topic there
    faults = Faults()
    for event in history.events:
        faults.step(event)
        match event:
            case NameServerStarted(server=server):
                up[server] = event.at
            case BrokerStarted(node=node):
                nodes[node] = (event.group, event.broker_id)
            case NodeStopped(node=node):
                up.pop(node, None)
                since = {who: at for who, at in since.items() if who[:2] != nodes.get(node)}
            case BrokerRegistered(group=group, broker_id=id, address=address):
                since = {who: at for who, at in since.items() if who[:2] != (group, id) or who[2] == address}  # replaced by this one
                since = {who: at for who, at in since.items() if who[2] != address or who[1] == id}  # an address has one id
                since.setdefault((group, id, address), event.at)
                links[event.link] = (group, id, address)
            case BrokerUnregistered(group=group, broker_id=id, address=address):
                since.pop((group, id, address), None)
            case BrokerLinkLost(server=server, link=link) if server in up and link in links:
                since.pop(links[link], None)
            case RouteSeen(server=server) if server in up:
                emptied = may_lack_the_topic(history, event)
                masters = {group: address for group, id, address in since if id == 0}
                having.update(((event.topic, group), masters[group]) for group in event.brokers if group in masters)
                led = {group for group, address in masters.items() if having.get((event.topic, group)) == address} - emptied
                for (group, id, address), at in since.items():
                    if group in led and event.at - max(at, up[server], faults.calm_around(group)) >= AGAIN_S:
                        yield (event, group, id), event.brokers.get(group, {}).get(id) == address


@clause(
    "P-RT-6",
    "A producer's sends end without an error while at least one of several name servers is running, even for a producer that starts while "
    "the other name servers are down. This requires that a master is running, that the application does not choose the queue of the send, "
    "that no process is paused, and that no link or disk has a fault.",
    source=SOME_DOWN,
    kind="eventually",
    mutants=("one_name_server_is_asked",),
    visible="client",
    faults=("kill",),
)
def one_name_server_is_enough(history: History) -> Witnesses:
    known: set[str] = set()  # all name servers
    down: set[str] = set()
    masters: set[str] = set()
    faults = Faults()
    for event in history.events:
        faults.step(event)
        if isinstance(event, NameServerStarted):
            known.add(event.server)
            down.discard(event.server)
        elif isinstance(event, NodeStopped) and event.node in known:
            down.add(event.node)
        elif isinstance(event, NodeStopped):
            masters.discard(event.node)
        elif isinstance(event, BrokerStarted) and event.broker_id == 0:
            masters.add(event.node)
        elif isinstance(event, SendFinished) and down and known - down and masters and not event.chosen:
            unhindered = faults.unhindered_since() <= event.at
            if unhindered:
                yield event, event.status not in ("FAILED", "UNKNOWN")


@clause(
    "P-RT-7",
    "If two brokers of one broker group in master-slave mode both run as the master, the one that became the master later keeps that "
    "role. Two masters can exist after an operator has run `trmq ha promote` while the old master was cut off. The older master stops "
    "accepting messages within 10 s. The 10 s begin when no process is paused and no fault of a link, a disk or a clock is active; pauses "
    "and faults in other broker groups do not count.",
    source="org.apache.rocketmq.remoting.protocol.DataVersion#stateVersion; ref:design#D7",
    kind="eventually",
    mutants=("replaced_masters_go_on", "a_new_master_looks_like_the_old"),
    modes=PAIRS,
    faults=("cut", "pause"),
    upstream="without a controller the last registration wins, and both masters continue",
)
def the_older_master_gives_way(history: History) -> Witnesses:
    masters: dict[str, BrokerStarted] = {}  # node → its start as a master
    faults = Faults()
    for event in history.events:
        faults.step(event)
        match event:
            case BrokerStarted(node=node) | NodeStopped(node=node):
                masters.pop(node, None)
                if isinstance(event, BrokerStarted) and event.broker_id == 0:
                    masters[node] = event
            case SendAnswered(node=node, status=status) if node in masters:
                later = [one.at for one in masters.values() if one.group == masters[node].group and one.at > masters[node].at]
                if later and (calm := faults.calm_around(masters[node].group)) <= event.at:
                    yield event, status not in {"OK", *LATE} or event.at - max(calm, *later) <= GIVES_WAY_S


@clause(
    "P-RT-8",
    "In master-slave mode, if a master starts while its broker group has no other master, the routes list it after at most 200 s, "
    "whichever broker was the master before. The 200 s begin again when a name server starts, and after each pause of a process and each "
    "fault of a link, a disk or a clock; pauses and faults in other broker groups do not count. This applies to each topic whose route "
    "first listed this broker group 65 s or more before the master's start. It does not apply if, since the topic's creation, the topic "
    "was deleted in that broker group, or any master of that group has lost its disk (P-RT-4 has the exact conditions).",
    source=f"{MANAGER}#registerBroker; ref:design#D7",
    kind="eventually",
    mutants=("masters_give_way_for_good",),
    modes=PAIRS,
    faults=("kill", "power"),
)
def a_lone_master_is_found(history: History) -> Witnesses:
    masters: dict[str, BrokerStarted] = {}  # node → its start as a master
    alone: dict[str, float] = {}  # group → the start of its only master
    known: dict[tuple[str, str], float] = {}  # (topic, group) → when a route first listed them
    faults = Faults()
    names_started = 0.0
    for event in history.events:
        faults.step(event)
        match event:
            case NameServerStarted():
                names_started = event.at
            case TopicDeleted():
                known.pop((event.topic, event.group), None)
            case BrokerStarted(node=node) | NodeStopped(node=node):
                before = masters.pop(node, None)
                if before is not None:
                    alone.pop(before.group, None)
                if isinstance(event, BrokerStarted) and event.broker_id == 0:
                    masters[node] = event
                    others = [one for one in masters.values() if one.group == event.group]
                    alone = {group: at for group, at in alone.items() if group != event.group}
                    if len(others) == 1:
                        alone[event.group] = event.at
            case RouteSeen(topic=topic):
                for group in event.brokers:
                    known.setdefault((topic, group), event.at)
                emptied = may_lack_the_topic(history, event)
                for group, at in alone.items():
                    calm = max(names_started, faults.calm_around(group))
                    if event.at - max(at, calm) >= BACK_S and known.get((topic, group), at) + COPIED_S < at and group not in emptied:
                        yield (event, group), 0 in event.brokers.get(group, {})
