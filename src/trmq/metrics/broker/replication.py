"""The metrics and probes of a broker's role in its broker group: its readiness, its epoch, and the lag of its slaves."""

from __future__ import annotations

from functools import partial

from trmq.broker.service import Broker
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.services.fitness.check import FitnessCheck
from trmq.broker.serving.switching import late_log
from trmq.broker.state.round import Round
from trmq.config import BrokerConfig
from trmq.log import StoreService
from trmq.metrics.family import Family, Points
from trmq.replica.commit import DEPOSED, HANDING_OVER
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.replica_state import Condition
from trmq.wire.retention import without_holder

from .storage import age_ms, read_number

MASTER = Family("gauge", "trmq_master", "1 on the master of a group")
EPOCH = Family("gauge", "trmq_epoch", "The newest epoch that the broker knows")
ELECTIONS = Family("counter", "trmq_elections_total", "Elected masters that the broker has known")
UNFIT = Family("gauge", "trmq_unfit", "1 for each reason why the broker is too unhealthy to be a good master", "reason")
CLOCK_SKEW = Family("gauge", "trmq_clock_skew_seconds", "How far the wall clock is ahead of the group's clock")
IN_SYNC = Family(
    "gauge", "trmq_replicas_in_sync", "The number of replicas in sync: the master, and its connected slaves within haMaxGapNotInSync"
)
EXPECTED = Family(
    "gauge",
    "trmq_replicas_expected",
    "The expected number of replicas: the voters; without voters, the registered brokers, or those that a send needs",
)
LAG_BYTES = Family("gauge", "trmq_replication_lag_bytes", "The part of the log that a connected slave has not confirmed", "slave")
LAG_SECONDS = Family(
    "gauge", "trmq_replication_lag_seconds", "The age of the oldest record that a connected slave has not confirmed", "slave"
)


def problem_of(broker: Broker) -> str:
    """Return why the broker is not ready, or "" if it is. The probe `/readyz` shows this.

    A SYNC_MASTER without a slave is ready, if it stores sends. Otherwise a slave that starts only after the master is ready could wait for
    ever.
    """
    if broker.rounds.stopping.is_set() or (broker.failover is not None and broker.failover.replica.holds(Condition.STOPPING)):
        return "the broker is stopping"
    if not broker.rounds.serving:
        return "the broker is changing its role, or repairing its data directory"
    if problem := _of_slave(broker.round) if broker.is_slave else _of_master(broker.round):
        return problem
    if broker.failover is not None and (problem := late_log.problem(broker.config, broker.opened.group_file)):
        return problem
    if (links := broker.registration.links) and not any(link.registered for link in links):
        return "the broker is registered at no name server, so clients cannot find it"
    return ""


def why_not_master(broker: Broker) -> str:
    """Return why a load balancer must not lead the group's clients here, or "". The probe `/master` shows this.

    A master that refuses sends, as with a full disk, passes: it still serves its consumers, and no other broker could.
    """
    if broker.rounds.stopping.is_set():
        return "the broker is stopping"
    if not broker.rounds.serving:
        return "the broker is changing its role, or repairing its data directory"
    if broker.is_slave:
        return "the broker is a slave"
    if broker.round.replication.newer:
        return f"the master at {broker.round.replication.newer} has replaced this one"
    if broker.failover is not None:
        rule = broker.failover.serving.rule
        if rule is None or rule.over:
            return DEPOSED
        if rule.transferring:
            return HANDING_OVER
    return ""


def _of_master(round_: Round) -> str:
    """Return why a master is not ready, or "" if it is."""
    opened = round_.opened
    if round_.replication.newer:
        return f"the master at {round_.replication.newer} has replaced this one"
    if (blocked_s := opened.batcher.blocked_s) > round_.broker.config.sync_flush_timeout / 1000:
        return f"the disk has blocked a write for {blocked_s:.0f} s"
    if refusal := opened.store.refuse_writes or round_.replication.policy.refusal():
        return f"the master refuses sends: {without_holder(refusal)}"  # everybody may read a probe
    return "the master does not know yet whether its newest messages are committed" if opened.unsure() else ""


def _of_slave(round_: Round) -> str:
    """Return why a slave is not ready, or "" if it has caught up.

    The slave must have the log that its master had when they connected. With automatic failover, it must also be within haMaxGapNotInSync
    of the committed offset that it has heard since.
    """
    opened = round_.opened
    slave = round_.replication.slave
    if slave is None or slave.master is None:
        return f"the slave follows no master: {(slave and slave.problem) or 'not connected'}"
    heard = 0 if opened.failover is None else opened.replica.committed - round_.broker.config.ha_max_gap_not_in_sync
    behind = max(slave.master.end, heard) - opened.store.max_phy
    return f"the slave is copying the log, and lacks at least {behind} bytes" if behind > 0 else ""


def replication_points(
    config: BrokerConfig, failover: Failover | None, fitness: FitnessCheck, replication: Replication, store_service: StoreService
) -> Points:
    """Yield the broker's role, epoch and ailments. A master adds the number of its replicas and the lag of each slave."""
    store = store_service.store
    yield MASTER, (), int(is_master := not config.is_slave and not replication.newer)
    yield CLOCK_SKEW, (), store_service.clock.skew_ms() / 1000
    for ailment in fitness.reasons():
        yield UNFIT, (ailment.value,), 1
    if failover is not None:
        yield EPOCH, (), failover.assignment.epoch
        yield ELECTIONS, (), failover.elections
    if not is_master:
        return
    sites = None if failover is None or failover.sites is None else failover.sites.state()
    policy = replication.policy
    # Both sites vote during a switch, and the alert would expect that number for a day. So only the voters of the goal count.
    voters = [] if sites is None else sites.goal or sites.voters
    yield IN_SYNC, (), policy.in_sync()
    yield EXPECTED, (), len(voters) or max(policy.size(), config.holders_needed * policy.sync, 1 + len(policy.registered))
    slaves = sorted(replication.slaves(), key=lambda slave: -slave.acked)  # of Apache's slaves at one address, the slowest counts
    acked = {slave.address.rpartition(":")[0] if slave.broker_id is None else str(slave.broker_id): slave.acked for slave in slaves}
    for name, end in acked.items():
        end = max(end, store.min_phy)
        yield LAG_BYTES, (name,), (lag := max(0, store.max_phy - end))
        stored_ms = (yield from read_number(store, partial(store.stored_from_ms, end))) if lag else None
        yield LAG_SECONDS, (name,), age_ms(store, stored_ms) / 1000
