"""An elected master and its slaves exchange their measures of fitness, so that the master can decide whether to hand over.

The master asks on the connection of the slave's JOIN, so it needs no descriptor and no name server. Apache's slaves have no such
connection, and older trmq slaves do not answer.
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress

import msgspec
import trio

from trmq.broker.services.fitness.check import FitnessCheck
from trmq.broker.services.fitness.rule import Backoff, Measures
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError, TrmqError
from trmq.remoting import Connection
from trmq.replica.standing.replica_state import Condition, Permission
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response

ASK_S = 0.5
INVITED_S = 5.0
"""How long a slave counts as invited after the master has named it as its `successor`."""


class Report(msgspec.Struct, frozen=True):
    """What a broker says of its own fitness. It is the body of both the request and its answer."""

    broker_id: int
    address: str
    measures: Measures
    backoff: Backoff
    has_log: bool
    """Its log allows it to take over."""
    successor: int = 0
    """From a master: the slave to which it hands over now."""
    spread_number: int = 0
    """Its masterSpreadNumber, while it offers to take the role from a sound master."""
    log_start: int = 0


def own_report(opened: OpenStore, successor: int = 0) -> Report:
    """This broker's report. A master passes the id of the slave to which it hands over now."""
    broker = opened.broker
    assert opened.failover is not None
    replica = opened.failover.replica
    check = opened.fitness
    has_log = replica.may(Permission.LEAD) and replica.may(Permission.SERVE_AS_MASTER) and not replica.holds(Condition.STOPPING)
    is_starting = opened.duplicates is not None and opened.duplicates.is_filling
    number = 0 if is_starting or check.invitations.left_s > 0 else broker.config.spread_number
    return Report(
        broker_id=opened.failover.own_id,
        address=broker.public_address,
        measures=check.measure(),
        backoff=check.backoff,
        has_log=has_log,
        successor=successor,
        spread_number=number,
        log_start=opened.store.min_phy,
    )


async def ask_slaves(round_: Round, ids: Container[int], successor: int = 0) -> dict[int, Report]:
    """Send the master's report to the slaves with these ids. Returns the reports of those that answer, by id.

    A slave begins a probe with each answer, so its first answer has no result of a probe.
    """
    opened = round_.opened
    body = msgspec.json.encode(own_report(opened, successor))
    reports = dict[int, Report]()

    async def ask(conn: Connection, broker_id: int) -> None:
        with suppress(TrmqError):
            answer = await conn.request(RequestCode.TRMQ_COMPARE_FITNESS, None, body, timeout=ASK_S)
            reports[broker_id] = _take(opened.fitness, answer)

    async with trio.open_nursery() as nursery:
        for conn, slave in round_.replication.members.items():
            if slave.broker_id in ids:
                nursery.start_soon(ask, conn, slave.broker_id)
    return reports


def answer_master(opened: OpenStore, command: Command) -> tuple[Report, bytes]:
    """Serve the master's request on a slave, and begin a probe.

    Returns the master's report, and the answer's frame. Raises `RemoteProtocolError`.
    """
    theirs = _take(opened.fitness, command)
    mine = own_report(opened)
    if theirs.successor == mine.broker_id:
        opened.fitness.invited_until = trio.current_time() + INVITED_S
        opened.fitness.count_invitation()
    opened.fitness.probe()
    return theirs, encode_response(command, ResponseCode.SUCCESS, body=msgspec.json.encode(mine))


def _take(fitness: FitnessCheck, command: Command) -> Report:
    """Decode the other broker's report, and merge its backoff into this broker's."""
    try:
        report = msgspec.json.decode(command.body, type=Report)
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(
            f"the health report of another broker cannot be read ({error}): run the same version of trmq on all brokers of the group"
        ) from None
    fitness.backoff = fitness.backoff.merged(report.backoff)
    return report
