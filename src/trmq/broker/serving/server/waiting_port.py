"""The port of a broker that waits at its start, usually for a copy of damaged records or tables.

Other members may wait in the same way, for what is sound here. So it answers TRMQ_GET_TABLE (`waiting_tables`), and TRMQ_READ_LOG if its
log is open. It refuses all other requests. Only the users of the configuration are known, because no table is loaded yet.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from trmq.broker.serving.handlers.admin.log_copy import check_member, copy_of
from trmq.broker.state.process import BrokerProcess
from trmq.errors import ConfigError, DiskFailed
from trmq.log.base.cold_reads import read_nowait
from trmq.log.commitlog.commit_log import CommitLog
from trmq.remoting import Answer, Connection, Limits, Service, serve_remoting, server_budget
from trmq.replica.epochs import EpochList
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.damage import TEXT_MAX, WAITING_ADDRESS, WAITING_GROUP, WAITING_VOTER
from trmq.wire.hand_over import NOT_MASTER
from trmq.wire.headers.replica import ReadLog

from .gate import Gate
from .waiting_tables import table_file

WAITING = (
    "service not available now: this broker waits at its start for a copy of damaged records or metadata files; its log output names them"
)


class WaitingPort(Service):
    """Serves the sound tables of a store that is not recovered yet, and the sound records of its `log`.

    With `cause`, the broker waits for something else than a repair. It then serves nothing, and gives that sentence in each refusal.
    """

    def __init__(
        self, broker: BrokerProcess, log: CommitLog | None, epochs: Callable[[], EpochList], cause: Callable[[], str] | None = None
    ) -> None:
        self._cause = cause
        self._broker = broker
        self._log = log
        self._epochs = epochs

    def handle(self, conn: Connection, command: Command) -> Answer:
        if command.code == RequestCode.TRMQ_GET_TABLE and "brokerName" in command.ext and self._cause is None:
            return table_file(self._broker, command)
        if command.code != RequestCode.TRMQ_READ_LOG or self._log is None:
            return self._refuse(command)
        header = command.header(ReadLog)
        check_member(self._broker.config, header)
        # It answers as no master: its log may go on beyond the durable mark, so no member may truncate because of this answer.
        answer, records = read_nowait(self._log.disk, partial(copy_of, self._log, self._epochs(), header, is_master=False))
        return encode_response(command, ResponseCode.SUCCESS, replace(answer, member=self._broker.public_address), body=records)

    def _refuse(self, command: Command) -> bytes:
        """Refuse a request. An operator's query for the runtime info also learns what the broker waits for."""
        broker = self._broker
        fields = {NOT_MASTER: "true"}
        remark = WAITING if self._cause is None else f"service not available now: {self._cause()}"
        if command.code == RequestCode.GET_BROKER_RUNTIME_INFO:
            fields[WAITING_GROUP] = broker.config.broker_name
            fields[WAITING_ADDRESS] = broker.public_address
            fields[WAITING_VOTER] = broker.config.dleger_self_id if broker.config.enable_dleger_commit_log else ""
            lasting = (finding.text[:TEXT_MAX] for finding in broker.damage.findings.values() if finding.is_lasting)
            remark = next(lasting, remark) if self._cause is None else self._cause()
        return encode_response(command, ResponseCode.SERVICE_NOT_AVAILABLE, fields, remark=remark)

    def opened(self, conn: Connection) -> None:
        return None

    def closed(self, conn: Connection) -> None:
        return None

    def disk_failed(self, error: DiskFailed) -> None:
        self._broker.rounds.stop(error)


async def serve_while_waiting(broker: BrokerProcess, log: CommitLog | None, epochs: Callable[[], EpochList]) -> None:
    """Listen on the broker's main port until cancelled."""
    await _listen(broker, WaitingPort(broker, log, epochs))


async def refuse_while_waiting(broker: BrokerProcess, cause: Callable[[], str]) -> None:
    """Refuse all requests at the broker's main port with the sentence `cause`, until cancelled."""
    await _listen(broker, WaitingPort(broker, None, EpochList, cause))


async def _listen(broker: BrokerProcess, port: WaitingPort) -> None:
    config = broker.config
    service = Gate(broker, port, None, frozenset()) if config.authentication_enabled else port
    budget = broker.budget or server_budget(broker.host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
    with suppress(ConfigError):  # the port is busy, which the start reports after the repair
        await serve_remoting(broker.host, service, (config.bind_address, broker.address[1]), Limits.of(config), budget)
