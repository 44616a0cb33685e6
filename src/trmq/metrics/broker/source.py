"""`BrokerSource`: gives the collector all metrics of one broker. The other modules of this package have one subject each."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

from trmq.broker.service import Broker
from trmq.broker.serving.reports.capacity import usages
from trmq.broker.serving.reports.group_state import StateReader
from trmq.broker.state.mending import damage_state
from trmq.broker.state.round import Round
from trmq.errors import DiskFailed
from trmq.metrics.family import Points
from trmq.metrics.process import request_points
from trmq.remoting.meter import RequestMeter

from .clients import client_points
from .damage import damage_points
from .lag import Lag
from .limits import limit_points, usage_points
from .replication import problem_of, replication_points, why_not_master
from .sites import site_points
from .storage import DiskForecast, backup_points, storage_points
from .traffic import feature_points, table_points, traffic_points


def lag_of(round_: Round) -> Lag:
    broker = round_.broker
    return Lag(broker.clients, broker.groups, broker.offsets, broker.topics, partial(StateReader, round_))


class BrokerSource:
    """Implements `Source` and `Member` for a broker. Make it before the broker runs, because it installs the request meter."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        config = broker.config
        self._meter = broker.stats.requests = RequestMeter(trio.lowlevel.current_clock().current_time)
        self._forecast = DiskForecast()
        self._lag: Lag | None = None
        self._round = 0
        """The number of the round to which `_lag` belongs."""
        self.labels = {
            "cluster": config.broker_cluster_name,
            "node_type": "broker",
            "node_id": config.broker_name,
            "otel_scope_name": "broker-meter",
        }

    def problem(self) -> str:
        return problem_of(self._broker)

    def why_not_master(self) -> str:
        return why_not_master(self._broker)

    def points(self) -> Points:
        """Yield the broker's counters and, only while it serves in one role, the metrics of its store, clients and replicas."""
        broker = self._broker
        yield from request_points(self._meter)
        yield from table_points(broker.config, broker.groups, broker.topics, self._meter)
        yield from traffic_points(broker.topics, broker.stats)
        yield from damage_points(damage_state(broker.damage, broker.mender))
        if broker.config.is_machine:
            yield from backup_points(broker.host.disk)
        if not (serving := broker.rounds.serving):
            return
        if self._lag is None or serving != self._round:  # the log may have been truncated
            self._lag = lag_of(broker.round)
            self._round = serving
        with suppress(DiskFailed):  # the broker stops, and says why
            for item in self._of_the_round(broker.round, self._lag):
                yield item
                # The round may have ended during the `yield`. The remaining points would then read the state of that round.
                if broker.rounds.serving != serving:
                    return

    def _of_the_round(self, round_: Round, lag: Lag) -> Points:
        broker = round_.broker
        opened = round_.opened
        yield from replication_points(broker.config, opened.failover, opened.fitness, round_.replication, opened.store_service)
        yield from site_points(opened.store, opened.failover, broker.forced_tails)
        yield from storage_points(opened.store, round_.replication, opened.owed, self._forecast)
        yield from client_points(broker.clients)
        yield from usage_points(usages(round_))
        yield from limit_points(broker.send_limits, broker.throttles, broker.topics, broker.users)
        if not broker.is_slave:  # else a sum over the broker group would count timers, transactions and lag once for each replica
            yield from feature_points(round_.acks, opened.batcher, opened.timers, opened.transactions)
            yield from lag.points()
