"""Connections to the nodes of a controller, for a broker or an admin tool. Requests go to their leader, heartbeats to all.

Source: ref:ha#5.1; `BrokerOuterAPI`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from trmq.credentials import Credentials
from trmq.errors import ConnectionLost, RemoteRefused, RequestTimeout, TrmqError
from trmq.host import Host
from trmq.remoting import Answer, Connection, RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers import Header
from trmq.wire.headers.controller import ElectMaster, GetControllerMetadataResponse

ASK_S = 1.0
TIMEOUTS_MAX = 4
"""A connection is reset after this many timeouts in a row.

An earlier reset would do harm: a controller takes a closed connection for a dead broker.
"""
NODES_MAX = 16
"""The most nodes that are taken from a controller's list."""


class ControllerClient:
    """Finds the leader among a controller's nodes, remembers it, and sends requests to it.

    `on_notice` is called when a node sends a request, or closes its connection.
    """

    def __init__(
        self,
        host: Host,
        nursery: trio.Nursery,
        addresses: Sequence[str],
        on_notice: Callable[[], None],
        credentials: Credentials | None = None,
    ) -> None:
        self.addresses = addresses
        self._wall_ms = host.wall_ms
        self._on_notice = on_notice
        self._client = RemotingClient(
            host, nursery, on_request=self._notified, on_closed=lambda _: on_notice(), connect_timeout=ASK_S, credentials=credentials
        )
        self._leader: str | None = None
        self.unlisted: str | None = None
        """The last leader that is not in `addresses`: a node that was added later."""
        self._learned: list[str] = []
        """The nodes that were listed together with such a leader. All nodes in `addresses` may be removed later."""
        self._group: str | None = None
        """The name of the group of the `_learned` nodes. The address of a removed node may belong to another controller by now."""
        self._timeouts: dict[str, int] = {}
        """Address -> the number of its timeouts in a row."""

    def _notified(self, conn: Connection, command: Command) -> Answer:
        self._on_notice()
        return None

    async def ask(
        self, code: int, fields: Header | None, body: bytes = b"", *, also: Sequence[int] = (), timeout: float = ASK_S
    ) -> Command:
        """Send a request to the leader, and return its answer.

        The request is not repeated. If the node does not answer or is not the leader, the next call looks for the leader again.

        Raises `RemoteRefused` for an error code that is not in `also`, `ConnectionLost`, or `RequestTimeout`.
        """
        leader = self._leader or await self._find_leader()
        self._leader = None
        answer = await self._request(leader, code, fields, body, timeout)
        if answer.code != ResponseCode.CONTROLLER_NOT_LEADER:
            self._leader = leader
            self._timeouts.clear()  # the other nodes may not be asked again for days
            self.unlisted = None if leader in self.addresses else leader
        if answer.code != ResponseCode.SUCCESS and answer.code not in also:
            raise RemoteRefused(answer.code, answer.remark or "")
        return answer

    async def designate(self, cluster: str, group: str, broker_id: int) -> None:
        """Ask for the election of this broker. Raises like `ask`."""
        await self.ask(RequestCode.CONTROLLER_ELECT_MASTER, ElectMaster(cluster, group, broker_id, True, self._wall_ms()))

    async def _request(self, address: str, code: int, fields: Header | None = None, body: bytes = b"", timeout: float = ASK_S) -> Command:
        """Send a request to one node. The connection is given up after `TIMEOUTS_MAX` timeouts in a row."""
        try:
            answer = await self._client.request(address, code, fields, body, timeout=timeout)
        except RequestTimeout:
            self._timeouts[address] = self._timeouts.get(address, 0) + 1
            if self._timeouts[address] >= TIMEOUTS_MAX:
                del self._timeouts[address]
                self._client.abandon(address)
            raise
        self._timeouts.pop(address, None)
        return answer

    async def _find_leader(self) -> str:
        """Return the address of the node that says that it leads, or else of a leader that another node names.

        All nodes are asked at once, so that a silent one does not delay the leader's answer. Raises `ConnectionLost` if no leader is named.
        """
        found: list[str] = []

        async def ask(address: str) -> None:
            try:
                answer = await self._request(address, RequestCode.CONTROLLER_GET_METADATA_INFO)
                if answer.code == ResponseCode.NO_PERMISSION:
                    raise RemoteRefused(answer.code, answer.remark or "")
                told = answer.header(GetControllerMetadataResponse)
            except TrmqError as error:
                failed[address] = error
            else:
                # A learned node was removed, and a node of another controller has its address by now.
                if address not in self.addresses and told.group != self._group:
                    return
                self._learn(told)
                if told.is_leader:
                    found.append(address)
                    nursery.cancel_scope.cancel()
                elif told.controller_leader_address:
                    named.append(told.controller_leader_address)

        named: list[str] = []
        failed: dict[str, TrmqError] = {}
        nodes = list(dict.fromkeys((*self.addresses, *self._learned)))
        async with trio.open_nursery() as nursery:
            for address in nodes:
                nursery.start_soon(ask, address)
        if not found and not named:
            what = (
                f"answers: {failed[nodes[0]]}"
                if nodes and len(failed) == len(nodes)
                else ("knows a leader: a majority of the controller nodes must run")
            )
            raise ConnectionLost(f"no node of the controller at {';'.join(self.addresses)} {what}", definite=True)
        return (found or named)[0]

    def _learn(self, told: GetControllerMetadataResponse) -> None:
        """Remember the nodes that an answer lists, if its leader is not among the configured `addresses`.

        A list without the leader's address is ignored. It has other ports: those of Apache's jRaft.
        """
        nodes = [entry.partition(":")[2] for entry in (told.peers or "").split(";", NODES_MAX)[:NODES_MAX] if entry]
        if told.controller_leader_address in nodes and told.controller_leader_address not in self.addresses:
            self._learned = nodes
            self._group = told.group

    async def tell(self, address: str, code: int, fields: Header) -> None:
        """Send a one-way request to one node, if it can be reached."""
        with suppress(TrmqError):
            (await self._client.connection(address, timeout=ASK_S)).oneway(code, fields)

    async def hang_up(self) -> None:
        """Close all connections. The controller takes this for the broker's death."""
        for address in self._client.addresses:
            await self._client.close(address)
