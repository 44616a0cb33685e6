"""A planned hand-over of an elected master's role. It fails no send.

1. The master pauses its log, and answers the sends that it has stored. New sends wait (`forwarding`).
2. The elector moves the role. The former master becomes a slave, and keeps the connections of its producers (`ports`).
3. It stays in the routes as the master until its successor has registered. Java fails each send while a route has no master.
4. A broker that is to stop serves on until the producers have had the time to poll their routes.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from math import inf

import trio

from trmq.broker.base.latest import Latest
from trmq.broker.base.transitions import Transitions
from trmq.broker.services.changes.base import SLAVES_S
from trmq.broker.services.cluster.cluster_lookup import is_master, registered_master
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, NotNow, TrmqError
from trmq.remoting import Connection, RemotingClient
from trmq.replica.commit import CommitRule
from trmq.wire.hand_over import OWN_LANGUAGE

from .forwarding import AGAIN_S, WAIT_S

logger = logging.getLogger("trmq.replica")

COPY_S = 0.5
"""How long the log pauses for a slow slave."""
ELECTION_S = 1.0
"""How long the log pauses for the election. Together with `COPY_S`, this is less than the time for which a send waits."""

OWN_CLIENTS_S = 1.0
"""trmq's clients have the new route after this time."""
LOOK_S = 0.25


async def transfer(round_: Round, broker_id: int, *, is_urgent: bool = False, needs_whole_log: bool = False) -> None:
    """Hand the master's role over to the slave `broker_id`. Returns when the elector has begun to move the role.

    It must run within the master's round. Raises `TrmqError`.

    An urgent transfer hardly waits for this broker's disk. So sends may fail, and consumers may repeat the last second, as after a crash.
    With `needs_whole_log`, it fails unless the slave copies the rest of the log in time.
    """
    opened = round_.opened
    assert opened.failover is not None
    failover = opened.failover
    rule = opened.failover.serving.rule
    master = round_.replication.master
    assert rule is not None
    assert master is not None
    if not is_urgent:
        await round_.changes.write()
        await round_.changes.progress_at_slaves(SLAVES_S)
    if rule.draining:
        raise NotNow("this master is handing over already (a leadership transfer is in progress): try again later")
    rule.set_draining(True)
    try:
        with trio.move_on_after(COPY_S):
            await opened.batcher.settle()
            await master.log_copied()
        with trio.move_on_after(COPY_S if is_urgent else inf):
            await round_.acks.answered(opened.store.log.next_phy)
        # Without allAckInSyncStateSet, a controller would elect a member that lacks committed records.
        if needs_whole_log and rule.replicas.identified.get(broker_id, -1) < opened.store.max_phy:
            with trio.move_on_after(WAIT_S - 2 * COPY_S):
                await master.log_copied_by(broker_id)
            if rule.replicas.identified.get(broker_id, -1) < opened.store.max_phy:
                raise ConfigError(
                    "the slave has not copied the whole log yet, so leadership is not transferred: try again when the slave has caught up"
                )
        with trio.move_on_after(WAIT_S, shield=True) as asking:  # its success may end the round before the controller's answer is read
            await failover.elector.transfer(broker_id)
    except BaseException:
        rule.set_draining(rule.over)
        raise
    failover.wake.set()
    replaced = round_.broker.config.enable_controller_mode and not asking.cancelled_caught
    if not rule.over and not replaced:
        round_.nursery.start_soon(_resume, rule, broker_id)


async def _resume(rule: CommitRule, broker_id: int) -> None:
    """End the pause of the log if the slave has not taken over in time. After a successful transfer, the round ends first."""
    await trio.sleep(ELECTION_S)
    if not rule.over:
        logger.warning(
            "slave %d has not taken over within %g s, so this broker remains the master: see the slave's log output", broker_id, ELECTION_S
        )
    rule.set_draining(rule.over)


async def successor_registered(config: BrokerConfig, remoting: RemotingClient, rounds: Transitions, address: str) -> None:
    """Wait until no name server shows this former master, at `address`, as the master."""
    if trio.current_time() > (deadline := rounds.handed_over_at + WAIT_S):
        return
    with trio.move_on_at(deadline):
        for name_server in config.namesrv_addresses:
            while await registered_master(remoting, config, name_server) == address:  # noqa: ASYNC110
                await trio.sleep(AGAIN_S)  # Apache's name server sends no notice


async def drain(latest_store: Latest[OpenStore], latest_round: Latest[Round]) -> None:
    """Before a stop, hand the role over and keep forwarding the sends of producers with an old route.

    Returns when no producer needs this broker any more, or when no other broker can serve them. This may be called at any time, and it
    outlives the round in which it was called.
    """
    opened = latest_store.value
    if opened is None or opened.failover is None:
        return
    broker = opened.broker
    if not (drain_s := _drain_s(broker)):
        return
    opened.replica.stop_began()
    if (rule := opened.failover.serving.rule) is not None and rule.on_change is not None:  # it serves
        round_ = latest_round.require()
        tried = trio.Event()
        round_.nursery.start_soon(_try_each_slave, round_, rule, tried)
        await tried.wait()
        if not rule.over:
            return
    if (left_s := broker.rounds.handed_over_at + drain_s - trio.current_time()) > OWN_CLIENTS_S:
        logger.info(
            "this broker has transferred leadership, but producers may still have the old route to it, so before it stops, it forwards "
            "their sends to the new master for up to %.0f s (handOverDrainMs)",
            left_s,
        )
    async with trio.open_nursery() as nursery:  # a repair of the store would end the broker's own client
        await _linger(latest_store, RemotingClient(broker.host, nursery, credentials=broker.config.inner_credentials), drain_s)
        nursery.cancel_scope.cancel()


async def _linger(latest_store: Latest[OpenStore], client: RemotingClient, drain_s: float) -> None:
    """Wait until `drain_s` after the hand-over, while the broker forwards sends.

    Returns earlier if forwarding has been useless for `WAIT_S`: no producer needs it, or no master answers.
    """
    broker = latest_store.require().broker
    useful_at = trio.current_time()
    # A client that only announces its producer later has a new route: it is a consumer too, and sends its heartbeats to the slaves.
    earlier = broker.clients.producing(())
    while trio.current_time() < min(broker.rounds.handed_over_at + drain_s, useful_at + WAIT_S):
        await trio.sleep(LOOK_S)
        failover = latest_store.require().failover
        assert failover is not None
        master = failover.assignment.master if broker.config.is_slave else ""
        if master and _drain_s(broker, earlier) >= drain_s and await is_master(client, broker.config, master):
            useful_at = trio.current_time()


async def _try_each_slave(round_: Round, rule: CommitRule, tried: trio.Event) -> None:
    """Try a transfer to each slave that counts for the quorum, the one with the longest log first.

    A successful transfer ends the round, which cancels this task. `tried` is set in any case.
    """
    try:
        with trio.move_on_after(2 * WAIT_S):
            for slave in sorted(round_.replication.slaves(), key=lambda slave: -slave.acked):
                if slave.broker_id is not None and slave.broker_id in (rule.quorum.among or ()):
                    with suppress(TrmqError):
                        await transfer(round_, slave.broker_id)
                        await trio.sleep(ELECTION_S + LOOK_S)
            if rule.over or rule.draining:
                await trio.sleep_forever()
    finally:
        tried.set()


def _drain_s(broker: BrokerProcess, among: set[Connection] | None = None) -> float:
    """The time that the connected producers need to find a new master. One that has sent nothing counts only if it is `among` these."""
    announced = broker.clients.producing(())
    languages = {conn.language for conn in (*broker.rounds.senders, *(announced if among is None else announced & among))}
    limit_s = broker.config.hand_over_drain_ms / 1000
    return limit_s if languages - {OWN_LANGUAGE} else min(limit_s, OWN_CLIENTS_S if languages else 0)
