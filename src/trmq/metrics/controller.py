"""The metrics of a controller. Apache's names for them have no prefix."""

from __future__ import annotations

from collections import Counter

import trio

from trmq.controller.service import Controller
from trmq.remoting.meter import BOUNDS_MS, Histogram, RequestMeter

from .family import Family, Points
from .process import REQUEST_NAMES

ROLE = Family("gauge", "role", "1 without a leader, 2 as a follower, 3 as the leader")
ACTIVE = Family("gauge", "active_broker_num", "Brokers whose heartbeats arrive", "cluster broker_set")
REQUESTS = Family("counter", "request_total", "Requests", "request_type request_handle_status")
LATENCY = Family("histogram", "request_latency_microseconds", "Time to answer", "request_type")
ELECTIONS = Family("counter", "election_total", "Elections that this controller has led", "election_result")
EPOCH = Family("gauge", "trmq_controller_epoch", "The epoch of a group's master", "cluster broker_set")
IN_SYNC = Family("gauge", "trmq_controller_sync_state_set_size", "Brokers that can be elected", "cluster broker_set")
BOUNDS_US = [1000 * bound for bound in BOUNDS_MS]


class ControllerSource:
    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._meter = controller.meter = RequestMeter(trio.lowlevel.current_clock().current_time)

    @property
    def labels(self) -> dict[str, str]:
        group = self._controller.group
        me = self._controller.group.me
        return {"node_type": "controller", "node_id": me, "address": group.address_text(me), "group": group.name, "peer_id": me}

    def problem(self) -> str:
        raft = self._controller.node.raft
        if raft.election.leader is None:
            return "the controllers have no leader: start a majority of them, and at the first start all"
        return "the new leader has not applied its log yet" if raft.leading and not raft.settled else ""

    def points(self) -> Points:
        controller = self._controller
        raft = self._controller.node.raft
        yield ROLE, (), 3 if raft.leading else 1 if raft.election.leader is None else 2
        yield ELECTIONS, ("new_master_elected",), controller.elections[True]
        yield ELECTIONS, ("no_master_elected",), controller.elections[False]
        for group in list(controller.state.groups.values()):
            yield ACTIVE, (group.cluster, group.name), controller.alive(group)
            yield EPOCH, (group.cluster, group.name), group.master_epoch
            yield IN_SYNC, (group.cluster, group.name), len(group.in_sync)
        counts = Counter[tuple[str, str]]()
        latencies = dict[str, Histogram]()
        for (request, response), times in self._meter.items():
            name = REQUEST_NAMES.get(request, "unknown")
            counts[name, "failed" if response > 0 else "success"] += sum(times.counts)
            latencies.setdefault(name, Histogram(BOUNDS_US)).absorb(times, 1000)
        yield from ((REQUESTS, labels, count) for labels, count in counts.items())
        yield from ((LATENCY, (name,), times) for name, times in latencies.items())
