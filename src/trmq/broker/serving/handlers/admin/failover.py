"""Requests about elections: the controller's notice (1008), the list of epochs (1007), the transfer of the master's role, the voters.

Source: ref:ha#5.1; `AdminBrokerProcessor#getBrokerEpochCache`, `#notifyBrokerRoleChanged`.
"""

from __future__ import annotations

from typing import Protocol

from trmq.broker.serving.handlers.cold import waits_for_the_disk
from trmq.broker.serving.switching import hand_over
from trmq.broker.serving.switching.hand_over import Leader
from trmq.broker.serving.switching.standby import with_log_state
from trmq.broker.tables.forced_tails import ForcedTails
from trmq.errors import ConfigError, RemoteProtocolError, TrmqError
from trmq.raft.peers import LIST_MAX
from trmq.remoting import Answer, Connection, Job
from trmq.replica.standing.assignment import Failover, Sites, no_voters
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.controller import EpochEntry, EpochEntryCache
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.replica import ChangeVoters, SwitchVoters, TransferMaster


class Elected(Leader, Protocol):
    """What the requests about elections use of the broker. `forced_tails` has the tail files that a forced switch has left."""

    forced_tails: ForcedTails


def _failover(broker: Elected) -> Failover:
    """The broker's `Failover`. Raises `RemoteProtocolError` if its group has no elections."""
    if broker.failover is None:
        remark = f"no election chooses the master of {broker.config.broker_name}: it needs enableControllerMode or enableDLegerCommitLog"
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
    return broker.failover


def role_changed(broker: Elected, conn: Connection, command: Command) -> Answer:
    """Handle the controller's notice of a new role.

    Any peer can send this notice. So the broker ignores its content, and asks the controller.
    """
    _failover(broker).wake.set()
    return None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)


def epochs(broker: Elected, conn: Connection, command: Command) -> Answer:
    """List the epochs of this broker's log, each with its range of log offsets."""
    config = broker.config
    entries = _failover(broker).epochs.entries
    listed = [EpochEntry(*epoch) for epoch in entries]
    for entry, following in zip(listed, entries[1:], strict=False):
        entry.end_offset = following.start
    body = EpochEntryCache(config.broker_cluster_name, config.broker_name, config.broker_id, listed, broker.store.max_phy)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))


def transfer(broker: Elected, conn: Connection, command: Command) -> Answer:
    """Hand the master's role over to the broker that the request names.

    Answers when the transfer begins, because a transfer that succeeds may close this connection.
    """
    broker_id = command.header(TransferMaster).broker_id
    failover = _failover(broker)
    # The operator has chosen this broker itself. Note that, so that the spread does not move the role away in this epoch.
    if broker_id == failover.own_id and broker.config.master_spread_number > 0:
        failover.chosen_epoch = failover.serving.epoch
        return encode_response(command, ResponseCode.SUCCESS)

    async def begin() -> bytes:
        try:
            await hand_over.transfer(broker, broker_id)
        except TrmqError as error:
            raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(begin)


def change_voters(broker: Elected, conn: Connection, command: Command) -> Answer:
    """Change the voters of a group in Raft mode to the request's `peers`."""
    peers = command.header(ChangeVoters).peers

    async def work() -> bytes:
        try:
            if broker.failover is None:
                raise no_voters(broker.config.broker_name)
            await broker.failover.elector.change_voters(peers)
        except ConfigError as error:
            raise RemoteProtocolError(str(error), ResponseCode.INVALID_PARAMETER) from None
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(work)


def _sites(broker: Elected) -> Sites:
    if broker.failover is None or broker.failover.sites is None:
        raise RemoteProtocolError(str(no_voters(broker.config.broker_name)), ResponseCode.INVALID_PARAMETER)
    return broker.failover.sites


@waits_for_the_disk
def site_state(broker: Elected, conn: Connection, command: Command) -> Answer:
    """Report this broker's `SiteState`, with the facts about its log and its standbys."""
    state = _sites(broker).state()
    return encode_response(
        command, ResponseCode.SUCCESS, body=encode_body(with_log_state(broker.store, broker.forced_tails, _failover(broker), state))
    )


def switch_voters(broker: Elected, conn: Connection, command: Command) -> Answer:
    """Begin a switch to other voters. TRMQ_FORCE_VOTERS makes it a forced switch."""
    header = command.header(SwitchVoters)
    sites = _sites(broker)
    if len(header.voters) > LIST_MAX:
        raise RemoteProtocolError(f"the list has more than {LIST_MAX} characters: give only the ids", ResponseCode.INVALID_PARAMETER)
    members = tuple(sorted(set(header.voters.split(","))))

    async def work() -> bytes:
        try:
            if command.code == RequestCode.TRMQ_FORCE_VOTERS:
                await sites.force(members, header.generation or 0)
            else:
                await sites.begin(members)
        except ConfigError as error:
            raise RemoteProtocolError(str(error), ResponseCode.INVALID_PARAMETER) from None
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(work)
