"""Requests about elections: the controller's notice (1008), the list of epochs (1007), the transfer of the master's role, the voters.

Source: ref:ha#5.1; `AdminBrokerProcessor#getBrokerEpochCache`, `#notifyBrokerRoleChanged`.
"""

from __future__ import annotations

from trmq.broker.serving.handlers.cold import waits_for_the_disk
from trmq.broker.serving.switching import hand_over
from trmq.broker.serving.switching.standby import with_log_state
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import ConfigError, RemoteProtocolError, TrmqError
from trmq.raft.peers import LIST_MAX
from trmq.remoting import Answer, Connection, Job
from trmq.replica.standing.assignment import Failover, Sites, no_voters
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.controller import EpochEntry, EpochEntryCache
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.replica import ChangeVoters, SwitchVoters, TransferMaster


def _failover(opened: OpenStore) -> Failover:
    """The broker's `Failover`. Raises `RemoteProtocolError` if its group has no elections."""
    if opened.failover is None:
        remark = (
            f"no election chooses the master of {opened.broker.config.broker_name}, so this request is refused: it needs "
            "enableControllerMode or enableDLegerCommitLog"
        )
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
    return opened.failover


def role_changed(round_: Round, conn: Connection, command: Command) -> Answer:
    """Handle the controller's notice of a new role.

    Any peer can send this notice. So the broker ignores its content, and asks the controller.
    """
    _failover(round_.opened).wake.set()
    return None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)


def epochs(round_: Round, conn: Connection, command: Command) -> Answer:
    """List the epochs of this broker's log, each with its range of log offsets."""
    opened = round_.opened
    config = round_.broker.config
    entries = _failover(opened).epochs.entries
    listed = [EpochEntry(*epoch) for epoch in entries]
    for entry, following in zip(listed, entries[1:], strict=False):
        entry.end_offset = following.start
    body = EpochEntryCache(config.broker_cluster_name, config.broker_name, config.broker_id, listed, opened.store.max_phy)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))


def transfer(round_: Round, conn: Connection, command: Command) -> Answer:
    """Hand the master's role over to the broker that the request names.

    Answers when the transfer begins, because a transfer that succeeds may close this connection.
    """
    broker_id = command.header(TransferMaster).broker_id
    failover = _failover(round_.opened)
    # The operator has chosen this broker itself. Note that, so that the spread does not move the role away in this epoch.
    if broker_id == failover.own_id and round_.broker.config.master_spread_number > 0:
        failover.chosen_epoch = failover.serving.epoch
        return encode_response(command, ResponseCode.SUCCESS)

    async def begin() -> bytes:
        try:
            await hand_over.transfer(round_, broker_id)
        except TrmqError as error:
            raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(begin)


def change_voters(round_: Round, conn: Connection, command: Command) -> Answer:
    """Change the voters of a group in Raft mode to the request's `peers`."""
    opened = round_.opened
    peers = command.header(ChangeVoters).peers

    async def work() -> bytes:
        try:
            if opened.failover is None:
                raise no_voters(round_.broker.config.broker_name)
            await opened.failover.elector.change_voters(peers)
        except ConfigError as error:
            raise RemoteProtocolError(str(error), ResponseCode.INVALID_PARAMETER) from None
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(work)


def _sites(opened: OpenStore) -> Sites:
    if opened.failover is None or opened.failover.sites is None:
        raise RemoteProtocolError(str(no_voters(opened.broker.config.broker_name)), ResponseCode.INVALID_PARAMETER)
    return opened.failover.sites


@waits_for_the_disk
def site_state(round_: Round, conn: Connection, command: Command) -> Answer:
    """Report this broker's `SiteState`, with the facts about its log and its standbys."""
    state = _sites(round_.opened).state()
    return encode_response(
        command,
        ResponseCode.SUCCESS,
        body=encode_body(with_log_state(round_.opened.store, round_.broker.forced_tails, _failover(round_.opened), state)),
    )


def switch_voters(round_: Round, conn: Connection, command: Command) -> Answer:
    """Begin a switch to other voters. TRMQ_FORCE_VOTERS makes it a forced switch."""
    header = command.header(SwitchVoters)
    sites = _sites(round_.opened)
    if len(header.voters) > LIST_MAX:
        raise RemoteProtocolError(
            f"the list of voters has more than {LIST_MAX} characters: give only the voters' ids, such as n0,n1,n2",
            ResponseCode.INVALID_PARAMETER,
        )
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
