"""`TableSource`: a slave's requests for its master's tables and for the state of its disk, and what it knows of that master's log."""

from __future__ import annotations

from contextlib import suppress

import trio

from trmq.broker.membership.joining.apache_master import ends_of
from trmq.broker.membership.joining.joining import Joining
from trmq.broker.services.cluster.cluster_lookup import is_master
from trmq.broker.tables import offsets
from trmq.broker.tables.table import Table
from trmq.config import BrokerConfig
from trmq.errors import ConnectionLost, RemoteProtocolError, TrmqError
from trmq.log import StoreService
from trmq.replica.join_protocol import ASK_S
from trmq.replica.quorum import EVERYTHING
from trmq.replica.slave import Slave
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.retention import SlaveRoom

TABLE_S = 60.0
"""The timeout for one table. A busy master encodes a large table in many short steps."""


class TableSource:
    """Sends a slave's requests to its present master. `link_ended` cancels those that `request` has under way."""

    def __init__(self, config: BrokerConfig, service: StoreService, joining: Joining, slave: Slave) -> None:
        self._config = config
        self._service = service
        self._joining = joining
        self._slave = slave
        self._asking: list[trio.CancelScope] = []
        self._connecting = trio.Lock()
        self.link = 0
        """Counts the links. Within one, the master stays the same process."""
        self.known_end = 0
        """The end of the master's log, as the master has last named it. A table that is requested now has each change below it."""
        self.end_of_last_link = 0
        """The end of the local log when the last link ended."""

    @property
    def master(self) -> str:
        return self._joining.master

    @property
    def end_at_join(self) -> int:
        """Where the master's log ended when this slave joined it."""
        return self._joining.master_end

    @property
    def is_apache(self) -> bool:
        return self._joining.apache

    @property
    def records_all(self) -> bool:
        """Whether the master writes each change into its log, and says so in its notices."""
        return self._joining.told is not None and bool(self._joining.told.records_all)

    def master_found(self) -> None:
        """Take `known_end` from the join. It is 0 if the join has named no real end."""
        self.known_end = 0 if self.end_at_join == EVERYTHING else self.end_at_join

    def link_ended(self) -> None:
        """Give up the requests that are under way."""
        for scope in self._asking:
            scope.cancel()
        self.link += 1
        self.end_of_last_link = self._service.store.max_phy

    async def ask_for(self, table: Table) -> Command | None:
        """The answer with the master's table. None if it lacks this one, because it is Apache's or of an earlier release."""
        assert table.copied_by is not None
        if not table.is_own:
            return await self.ask(table.copied_by)
        if self.is_apache:
            return None
        answer = await self.ask(table.copied_by, {"path": table.path}, tolerated=ResponseCode.QUERY_NOT_FOUND)
        return answer if answer.code == ResponseCode.SUCCESS else None

    async def ask(self, code: int, fields: dict[str, str] | None = None, *, tolerated: int = ResponseCode.SUCCESS) -> Command:
        """Like `request`, with the timeout for a table. Raises `RemoteProtocolError` unless the code is SUCCESS or `tolerated`."""
        answer = await self.request(code, fields, TABLE_S)
        if answer.code not in (ResponseCode.SUCCESS, tolerated):
            raise RemoteProtocolError(f"the master refused request {code}: {answer.remark} (code {answer.code})")
        return answer

    async def request(self, code: int, fields: dict[str, str] | None, timeout_s: float) -> Command:
        """Ask the master that is followed now. Raises `ConnectionLost` if there is none."""
        if self._slave.master is not None:
            self._asking.append(scope := trio.CancelScope())
            try:
                with scope:
                    async with self._connecting:  # a new connection repeats the JOIN
                        conn = await self._joining.connection()
                    return await conn.request(code, fields, timeout=timeout_s)
            finally:
                self._asking.remove(scope)
        raise ConnectionLost("this slave has lost or changed its master meanwhile", definite=True)

    async def log_start(self) -> int | None:
        """Where the group's log begins. None if no master answers."""
        return None if (log := await self.masters_log()) is None else log.start

    async def masters_log(self, free_below: int = 0) -> range | None:
        """The log offsets from the start of the group's log to the end of the master's. None if no master answers.

        With `free_below`, this slave asks the master to delete the finished messages below that log offset.
        """
        table = await self._runtime_info(SlaveRoom(self._config.broker_id, free_below, not self._service.store.writable))
        start = table.get("trmqLacksFrom") or table.get("commitLogMinOffset", "")
        end = table.get("commitLogMaxOffset", "")
        return range(int(start), int(end) if end.isdecimal() else 0) if start.removeprefix("-").isdecimal() else None

    async def master_is_full(self) -> bool:
        """Whether the master refuses sends, or needs this slave to free space."""
        table = await self._runtime_info()
        return bool(table.get("storeProblem") or table.get("trmqRetentionWaits"))

    async def _runtime_info(self, fields: SlaveRoom | None = None) -> dict[str, str]:
        """The master's answer to GET_BROKER_RUNTIME_INFO.

        Empty if no master answers. This needs no HA link and compares no logs: a full slave may first need room to truncate.
        """
        address = self._joining.master
        with suppress(TrmqError):
            if address and await is_master(self._joining.client, self._config, address):
                answer = await self._joining.client.request(address, RequestCode.GET_BROKER_RUNTIME_INFO, fields, timeout=ASK_S)
                return decode_body(answer.body, KVTable).table
        return {}

    async def log_end_of(self, answer: Command) -> int:
        """Where the master's log ended when it gave this table of progress, or later. Raises `TrmqError`."""
        if self.is_apache:  # its answer has no log end
            _, end = ends_of(await self.ask(RequestCode.GET_BROKER_RUNTIME_INFO), self._joining.master)
            return end
        return offset_in(answer, offsets.MAX_PHY, 0)

    async def log_reached(self, end: int) -> None:
        """Wait until the local log is written up to `end`."""
        await self._service.written.reach(end)


def offset_in(answer: Command, field: str, default: int) -> int:
    """The log offset that a field of the master's answer names. Raises `RemoteProtocolError`."""
    try:
        return int(answer.ext.get(field, default))
    except ValueError:
        raise RemoteProtocolError(f"{field} of the master's answer is not a number") from None
