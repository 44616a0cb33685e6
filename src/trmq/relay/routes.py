"""The name servers' answers as the proxy's clients get them: with the proxy's addresses in place of the brokers'."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from trmq.message import WRITE
from trmq.route.views import MASTER_ID
from trmq.wire.bodies.route import BrokerData, ClusterInfo, TopicRouteData


class Served(NamedTuple):
    """How the proxy serves one broker group. `addresses` has the proxy's address for each broker id, always with the master's."""

    addresses: Mapping[int, str]
    takes_sends: bool
    """The group has a master, or may still elect one in time."""
    shadows: frozenset[int] = frozenset()
    """The ids of the slaves to which the master's port leads too."""
    stand_in: str = ""
    """The own address of the slave to which the master's port leads, while there is no master. Otherwise it is empty."""
    hides_master: bool = False
    """This client must not take a slave for the master; see `stand_ins`."""

    def distinct(self) -> dict[int, str]:
        """The addresses for a route, with each broker only once.

        A slave to which the master's port leads appears as the master. With `hides_master` it appears as a slave, and the route has no
        master.
        """
        omitted = {MASTER_ID} if self.hides_master else self.shadows
        return {id: address for id, address in self.addresses.items() if id not in omitted}


def route_for_client(route: TopicRouteData, served: Mapping[str, Served]) -> TopicRouteData:
    """Rewrite a topic's route with the proxy's addresses. Groups that are not in `served` are left out.

    The route names a master also for a group that has none, unless it `hides_master`. Otherwise a producer that polls during an election
    would fail until its next poll, and a pop consumer asks only the master. Such a group loses its write permission instead, when no master
    is elected in time. That is as with Apache's acting master.
    """
    brokers = [_at(one, served[one.broker_name].distinct()) for one in route.broker_datas if one.broker_name in served]
    queues = [
        one if served[one.broker_name].takes_sends else replace(one, perm=one.perm & ~WRITE)
        for one in route.queue_datas
        if one.broker_name in served
    ]
    return replace(route, broker_datas=brokers, queue_datas=queues, filter_server_table={})


def cluster_for_client(cluster: ClusterInfo, served: Mapping[str, Served]) -> ClusterInfo:
    """Rewrite the list of all brokers with the proxy's addresses. Tools read it, so it names a master only if there is one."""
    groups = {name: _at(one, members_for_client(name, one.broker_addrs, served)) for name, one in cluster.broker_addr_table.items()}
    return replace(cluster, broker_addr_table=groups)


def members_for_client(name: str, members: Mapping[int, str], served: Mapping[str, Served]) -> dict[int, str]:
    """The proxy's addresses for the `members` of the group `name`, by broker id.

    A master appears only when the routes have its queues too. Otherwise its group would seem to be read-only on purpose.
    """
    if name not in served:
        return {}
    addresses = served[name].addresses
    takes_sends = served[name].takes_sends
    return {id: address for id, address in addresses.items() if id in members and (takes_sends or id != MASTER_ID)}


def any_master(served: Mapping[str, Served]) -> str | None:
    """The proxy's address for the master of the first group that takes sends, or None."""
    return next((group.addresses[MASTER_ID] for group in served.values() if group.takes_sends), None)


def _at(group: BrokerData, addresses: Mapping[int, str]) -> BrokerData:
    """A copy of `group` with these addresses. The addresses of its hidden brokers are removed."""
    return replace(group, broker_addrs=dict(addresses), trmq_hidden={} if group.trmq_hidden else None)
