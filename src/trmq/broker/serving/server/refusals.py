"""Refusals of master-only requests by a slave, a replaced master, or a master that is leaving its role. Upholds P-SLV-3."""

from __future__ import annotations

from trmq.broker.serving.handlers.admin import access
from trmq.broker.serving.handlers.produce import sendback
from trmq.broker.serving.switching.stand_in import stands_in
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Handler, Round
from trmq.remoting import Answer, Connection
from trmq.remoting.client import parse_address
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.hand_over import not_master_answer
from trmq.wire.misread import is_blind_send_back

from .requests import Request, in_steps

OF_POPS = frozenset(
    {
        RequestCode.POP_MESSAGE,
        RequestCode.PEEK_MESSAGE,
        RequestCode.NOTIFICATION,
        RequestCode.POLLING_INFO,
        RequestCode.ACK_MESSAGE,
        RequestCode.BATCH_ACK_MESSAGE,
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME,
        RequestCode.TRMQ_KEEP_LEASES,
    }
)
"""A slave serves these while it stands in for its master."""


def as_slave(request: Request) -> Handler:
    """Return the handler that a slave uses for a master-only request.

    Producers and consumers get the response codes that Apache's slaves give them. A change of a user goes on to the master.
    """
    if request.code in OF_POPS:
        return lambda round_, conn, command: (request.handler if stands_in(round_) else _refuse_change)(round_, conn, command)
    if request.code == RequestCode.CONSUMER_SEND_MSG_BACK:
        return _send_back_at_slave
    if request.code == RequestCode.END_TRANSACTION:
        return _refuse_end
    if request.code.name.startswith("AUTH_"):
        # `copies_table` would let other connections run first, as before a handler that copies a large table. This one only forwards.
        return in_steps(access.pass_on, copies_table=False)
    # "Pub" is the action of access control that a producer needs.
    return _refuse_write if request.action == "Pub" else _refuse_change


def as_replaced(request: Request) -> Handler:
    return _refuse_replaced


def while_leaving(request: Request) -> Handler:
    return refuse_leaving


def _refused(broker: BrokerProcess, command: Command, code: ResponseCode, remark: str) -> Answer:
    if code != ResponseCode.NO_PERMISSION:
        broker.stats.put_failed += 1
    return not_master_answer(command, code, remark)


def _refuse_write(round_: Round, conn: Connection, command: Command) -> Answer:
    remark = "service not available now: this broker is a slave, messages are sent to the master of its group"
    return _refused(round_.broker, command, ResponseCode.SERVICE_NOT_AVAILABLE, remark)


def _send_back_at_slave(round_: Round, conn: Connection, command: Command) -> Answer:
    """Refuse a send-back. If its client would take the refusal for a success (`is_blind_send_back`), pass it to the master."""
    broker = round_.broker
    master = round_.replication.followed
    # A slave with only haMasterAddress knows its master by the HA port, which takes no requests.
    if master is not None and is_blind_send_back(command) and parse_address(master.name) != master.ha_address:
        return sendback.pass_on(round_, conn, command, master.name)
    remark = f"no master available along with {broker.config.broker_ip1}"
    return _refused(broker, command, ResponseCode.SYSTEM_ERROR, remark)


def _refuse_end(round_: Round, conn: Connection, command: Command) -> Answer:
    return _refused(round_.broker, command, ResponseCode.SLAVE_NOT_AVAILABLE, "this broker is a slave: end the transaction at its master")


def _refuse_change(round_: Round, conn: Connection, command: Command) -> Answer:
    """A slave's usual refusal: of an admin's change, for example, and of the requests of pops while it does not stand in."""
    remark = f"the broker at {round_.broker.public_address} is a slave: ask the master of {round_.broker.config.broker_name}"
    return _refused(round_.broker, command, ResponseCode.NO_PERMISSION, remark)


def _refuse_replaced(round_: Round, conn: Connection, command: Command) -> Answer:
    """Refuse a request, and name the new master. A send-back whose client ignores refusals is passed to that master."""
    broker = round_.broker
    name = broker.config.broker_name
    there = round_.replication.newer  # the address of the master that has replaced this one
    if is_blind_send_back(command):
        return sendback.pass_on(round_, conn, command, there)
    remark = f"service not available now: this broker was replaced, the master of {name} is at {there}"
    return _refused(broker, command, ResponseCode.SERVICE_NOT_AVAILABLE, remark)


def refuse_leaving(round_: Round, conn: Connection, command: Command) -> Answer:
    return _refused(
        round_.broker,
        command,
        ResponseCode.SERVICE_NOT_AVAILABLE,
        "service not available now: this broker is stopping or changing its role",
    )
