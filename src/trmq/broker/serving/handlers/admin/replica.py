"""Replication requests: JOIN, a slave's use of a rate, role change, and the HA status (907).

Source: ref:ha#3; `AdminBrokerProcessor#getBrokerHaStatus`.
"""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from trmq.broker.base.transitions import RoleChange
from trmq.broker.base.turns import joined_in_steps
from trmq.broker.services.access import users
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.serving.handlers.cold import waits_for_the_disk
from trmq.broker.serving.positions.divergence import note_lacking_messages, note_whole_former_master, with_divergences
from trmq.broker.serving.switching.role_change import request_change
from trmq.broker.state.round import Round
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.replica.join_protocol import answer_join, identity_of
from trmq.replica.slave import Slave
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.report import HAClientRuntimeInfo, HAConnectionRuntimeInfo, HARuntimeInfo
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.replica import ChangeRole, ChargeRate, ChargeRateResponse, Join


@waits_for_the_disk
def join(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer a slave that asks to follow this master. It gets a token if its log is a prefix of this one, and otherwise the reason."""
    broker = round_.broker
    opened = round_.opened
    header = command.header(Join)
    master = round_.replication.master
    if master is None:
        raise RemoteProtocolError(f"the broker at {broker.public_address} is not a master", ResponseCode.NO_PERMISSION)
    log_id = opened.identity.log_id or opened.identity.store_id
    lacks_from = opened.group_file.lacks_from
    if header.max_offset == header.min_offset and lacks_from is None:
        round_.changes.prepare_for_empty_slave(from_last_file=header.sync_from_last_file)
    answer = answer_join(master.sessions, join=header, ip=conn.peer[0], refused=master.refuse, log_id=log_id, lacks_from=lacks_from)
    if answer.token:
        round_.replication.slave_joined(conn, identity_of(header))
        round_.changes.slave_joined()
        # The slave is the former master, and its log has lost nothing. That may show that the promotion has lost nothing either.
        if header.is_whole:
            note_whole_former_master(broker, header.max_offset)
    # The slave has records that this log lacks, and consumers may have read them.
    elif answer.verdict in ("longer", "diverged"):
        note_lacking_messages(opened, header.max_offset)
        opened.origin.note_slave(header.broker_addr)
    answer = replace(with_divergences(opened, answer), ha_address=broker.registration.ha_address, records_all=lacks_from is None)
    return encode_response(command, ResponseCode.SUCCESS, answer)


def charge_rate(round_: Round, conn: Connection, command: Command) -> Answer:
    """Charge a slave's deliveries to the rate of their consumer group, and tell the slave when its next turn is due."""
    header = command.header(ChargeRate)
    if not _is_of_replicating_slave(round_.replication, conn):
        remark = "this broker accepts a report of delivered messages only from a slave that is replicating its commit log"
        raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
    throttle = round_.broker.throttles.with_rate(header.consumer_group, header.rate)
    wait_s = 0.0 if throttle is None or header.messages <= 0 else throttle.slave_took(header.messages)
    return encode_response(command, ResponseCode.SUCCESS, ChargeRateResponse(wait_ms=round(wait_s * 1000)))


def _is_of_replicating_slave(replication: Replication, conn: Connection) -> bool:
    """Whether a slave has sent its JOIN on this connection, and is connected to the HA port with a token.

    A JOIN alone shows nothing: without authentication, any client may send one. An Apache slave has no store id, and sends no JOIN.
    """
    joined = replication.joined.get(conn)
    if joined is None or not joined.store_id or replication.master is None:
        return False
    connected = replication.master.sessions.connected(joined.broker_id)
    return connected is not None and connected.store_id == joined.store_id


def change_role(round_: Round, conn: Connection, command: Command) -> Answer:
    """Make a broker of a manual group a master or a slave. The remark of a promotion says what the group may lose by it."""
    header = command.header(ChangeRole)

    async def change() -> None:
        try:
            await request_change(round_.broker, lambda: round_, RoleChange(header.broker_role, header.broker_id))
        except ConfigError as error:
            raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
        if not command.is_oneway:
            lost = round_.opened.group_file.lost_by_promotion if round_.broker.is_slave and header.broker_role != "SLAVE" else ""
            conn.post(encode_response(command, ResponseCode.SUCCESS, remark=lost or None), soon=False)
            conn.flush_now()  # before the round ends this connection

    return Job(change)


def reset_flush_offset(round_: Round, conn: Connection, command: Command) -> Answer:
    """Refuse this request at a slave, and ignore it at a master. Apache's slave stores the offset, for acting as the master."""
    if round_.broker.is_slave:
        remark = (
            "a trmq slave keeps no flush offset of its master, because only Apache's enableSlaveActingMaster needs that offset: nothing "
            "is to be reset. If you want to make this slave the master, use `trmq ha promote`"
        )
        raise RemoteProtocolError(remark, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    return encode_response(command, ResponseCode.SUCCESS)


def ha_status(round_: Round, conn: Connection, command: Command) -> Answer:
    """The replication status, in Apache's format."""
    slave = round_.replication.slave
    end = round_.opened.store.max_phy
    body = _master_status(round_.broker.config, round_.replication, end) if slave is None else _slave_status(slave, end)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))


def _slave_status(slave: Slave, end: int) -> HARuntimeInfo:
    state = slave.statistics()
    client = HAClientRuntimeInfo(
        master_addr=state.ha_address,
        transferred_byte_in_second=state.bytes_per_second,
        max_offset=end,
        last_read_timestamp=state.last_read_ms,
        last_write_timestamp=state.last_write_ms,
        master_flush_offset=0,
    )
    return HARuntimeInfo(master=False, master_commit_log_max_offset=0, ha_client_runtime_info=client)


def _master_status(config: BrokerConfig, replication: Replication, end: int) -> HARuntimeInfo:
    gap = config.ha_max_gap_not_in_sync
    slaves = [
        HAConnectionRuntimeInfo(
            addr=slave.address,
            slave_ack_offset=max(0, slave.acked),
            diff=end - max(0, slave.acked),
            in_sync=slave.acked >= 0 and end - slave.acked < gap,
            transferred_byte_in_second=slave.bytes_per_second,
            transfer_from_where=slave.sent,
            trmq_broker_addr=slave.broker_address if config.is_machine else UNSET,
        )
        for slave in replication.slaves()
    ]
    return HARuntimeInfo(
        master=True, master_commit_log_max_offset=end, in_sync_slave_nums=sum(slave.in_sync for slave in slaves), ha_connection_info=slaves
    )


def own_table(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Send a slave the text of a table that Apache lacks. The request for the sealed users needs no `path`."""
    broker = round_.broker
    path = users.PATH if command.code == RequestCode.TRMQ_GET_USERS else command.ext.get("path", "")
    if (table := broker.tables.by_path.get(path)) is None or not table.is_own:
        raise RemoteProtocolError("this broker has no such metadata file", ResponseCode.QUERY_NOT_FOUND)
    fields = {users.COPIED_BELOW: str(0 if broker.is_slave else round_.opened.store.max_phy)}
    text = yield from joined_in_steps(table.encode())
    return encode_response(command, ResponseCode.SUCCESS, fields, body=text)
