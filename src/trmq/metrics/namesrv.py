"""The metrics of a name server. Apache's has none."""

from __future__ import annotations

import trio

from trmq.remoting.meter import RequestMeter
from trmq.route import NameServer
from trmq.route.capacity import usages

from .family import LIMIT_USED, Family, Points
from .process import request_points

TOPICS = Family("gauge", "trmq_namesrv_topics", "Topics that have a route")
BROKERS = Family("gauge", "trmq_namesrv_brokers", "Registered brokers of a group, also of one that is down", "cluster broker_name role")


class NameServerSource:
    def __init__(self, server: NameServer, host_name: str) -> None:
        self._server = server
        self._meter = server.meter = RequestMeter(trio.lowlevel.current_clock().current_time)
        self.labels = {"node_type": "nameserver", "node_id": host_name}

    def problem(self) -> str:
        return "the name server waits for brokers to register (waitSecondsForService)" if self._server.waits_for_brokers else ""

    def points(self) -> Points:
        registry = self._server.registry
        yield TOPICS, (), len(registry.queues.topics)
        yield from ((LIMIT_USED, (usage.name,), usage.share) for usage in usages(registry))
        for name, group in registry.cluster_info(with_down=True).broker_addr_table.items():
            masters = int(0 in group.broker_addrs)
            yield BROKERS, (group.cluster or "", name, "master"), masters
            yield BROKERS, (group.cluster or "", name, "slave"), len(group.broker_addrs) - masters
        yield from request_points(self._meter)
