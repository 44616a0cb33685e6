"""Variants of a route: with acting masters shown as masters, with balancers in place of brokers, or limited to one zone."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from trmq.message import WRITE
from trmq.wire.bodies.route import TopicRouteData

MASTER_ID = 0


def show_acting_masters(found: TopicRouteData) -> None:
    """Show the lowest member of each read-only group without a master under id 0, for clients that know no acting masters."""
    perms = {queue.broker_name: queue.perm for queue in found.queue_datas}
    for group in found.broker_datas:
        masterless = group.broker_addrs and MASTER_ID not in group.broker_addrs
        if masterless and group.enable_acting_master and not perms.get(group.broker_name, WRITE) & WRITE:
            group.broker_addrs[MASTER_ID] = group.broker_addrs.pop(min(group.broker_addrs))


def show_balancers(found: TopicRouteData, balancers: Mapping[str, str]) -> None:
    """Show each group's balancer as its only broker, with the master's id.

    That holds also during an election. Otherwise a producer that polls then would fail until its next poll. Brokers find each other in the
    cluster's list, which keeps their own addresses.
    """
    for group in found.broker_datas:
        if group.broker_name in balancers:
            group.broker_addrs = {MASTER_ID: balancers[group.broker_name]}


def keep_zone(found: TopicRouteData, zone: str) -> TopicRouteData:
    """Only the groups of `zone` (any case) and those without a master, and their queues.

    Source: `ZoneRouteRPCHook`: a group that lost its master stays visible everywhere, so that it can be drained.
    """
    wanted = zone.lower()
    kept = [g for g in found.broker_datas if MASTER_ID not in g.broker_addrs or (g.zone_name or "").lower() == wanted]
    gone = {group.broker_name for group in found.broker_datas} - {group.broker_name for group in kept}
    queues = [queue for queue in found.queue_datas if queue.broker_name not in gone]
    return msgspec.structs.replace(found, broker_datas=kept, queue_datas=queues)
