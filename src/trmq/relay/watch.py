"""`Watch`: keeps the directory current. Each name server has a task of its own, so that a silent one delays no news from the others.

trmq's name servers announce a new master. Apache's do not, so the watch also polls: often while a group lacks its master.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable

import attrs
import trio

from trmq.client.core.calls import API_TIMEOUT, call
from trmq.client.core.name_servers import HEAD_START, NameServers
from trmq.common import client_times
from trmq.errors import RemoteRefused, RequestTimeout, TrmqError
from trmq.host import Address
from trmq.message import AUTO_CREATE_TOPIC
from trmq.remoting import RemotingClient
from trmq.runtime.signals import Signal
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.route import WITH_DOWN, WITH_PROXIES, ClusterAndProxies, ProxyPoll
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.route import CHECKS_USERS, TELL_NEW_MASTERS

from .directory import Directory, Report
from .peers import Peers

log = logging.getLogger("trmq.relay")

POLL_S = 0.5
QUICK_POLL_S = 0.02
QUICK_FOR_S = client_times.SEND_TIMEOUT_MAX_S
"""How long after the loss of a master the polls are quick. No send waits longer."""
LIST_AGAIN_S = 5.0


@attrs.define
class Notices:
    """The state of a connection to a name server."""

    asked: bool = False
    """The name server was asked to announce new masters on it."""
    refuses_entry: bool = False
    """The name server does not accept the user with which this proxy enters itself into the list of proxies."""


class Watch:
    """Polls each name server, and passes its reports to the directory and to `peers`.

    `apply` is called after each poll, also a failed one. `run` must be running.
    """

    def __init__(
        self, remoting: RemotingClient, names: NameServers, directory: Directory, peers: Peers, apply: Callable[[], Awaitable[None]]
    ) -> None:
        self._peers = peers
        self._remoting = remoting
        self._names = names
        self._directory = directory
        self._apply = apply
        self._polls: dict[Address, tuple[Signal, trio.CancelScope]] = {}
        """For each name server: the signal that asks its task for a poll, and the scope that ends the task."""
        self._failures: dict[Address, str] = {}
        self._serving_anyone: set[Address] = set()
        """The name servers that have said on their present connection that they check no users."""
        self._answered = False
        self._all_asked = trio.Event()
        self._quick_until = -math.inf

    def problem(self) -> str:
        """Why no name server has answered yet, or "". A later outage is no problem: it would take all proxies out of a balancer at once."""
        return "" if self._answered else next(iter(self._failures.values()), "no name server has answered yet")

    def nobody_checks_users(self) -> bool:
        """Whether every name server has said that it checks no users. False while one has not answered."""
        return bool(self._polls) and self._polls.keys() <= self._serving_anyone

    def poll_now(self) -> None:
        for due, _ in self._polls.values():
            due.set()

    def server_lost(self, server: Address) -> None:
        self._serving_anyone.discard(server)
        self._directory.server_lost(server)
        self._peers.server_lost(server)

    def hurry(self, seconds: float) -> None:
        """Poll quickly for this long."""
        self._quick_until = max(self._quick_until, trio.current_time() + seconds)
        self.poll_now()

    async def run(self) -> None:
        """Follow the name servers behind the given host names, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                servers = await self._names.present()
                for server in [server for server in self._polls if server not in servers]:
                    self._polls.pop(server)[1].cancel()
                    self._failures.pop(server, None)
                    self.server_lost(server)
                for server in [server for server in servers if server not in self._polls]:
                    self._polls[server] = Signal(), trio.CancelScope()
                    nursery.start_soon(self._keep_polling, server, *self._polls[server])
                await trio.sleep(LIST_AGAIN_S)

    async def _keep_polling(self, server: Address, due: Signal, scope: trio.CancelScope) -> None:
        """Poll one name server every `POLL_S`, or when `due` is set. After the loss of a master or a `hurry`, poll every `QUICK_POLL_S`."""
        with scope:
            while True:
                await self._poll(server)
                if not self._all_asked.is_set():
                    await self._wait_for_others()
                await self._apply()
                polled_at = trio.current_time()
                if polled_at > max(self._quick_until, self._directory.last_loss() + QUICK_FOR_S):
                    with trio.move_on_after(POLL_S):
                        await due.wait()
                await trio.sleep_until(polled_at + QUICK_POLL_S)
                due.clear()

    async def _wait_for_others(self) -> None:
        """Before the first report is applied, wait up to `HEAD_START` until each name server has answered or failed.

        After a start, the nearest name server answers first. It may have missed a forced switch.
        """
        if self._polls.keys() - {*self._directory.servers, *self._failures}:
            with trio.move_on_after(HEAD_START):
                await self._all_asked.wait()
        self._all_asked.set()

    async def _poll(self, server: Address) -> None:
        try:
            report = await self._ask(server)
        except TrmqError as error:
            self._failed(server, error)
            return
        self._answered = True
        if self._failures.pop(server, None) is not None:
            log.info("name server %s:%d answers again", *server)
        self._directory.report(server, report, trio.current_time())

    async def _ask(self, server: Address) -> Report:
        """Fetch one name server's broker groups, except those of earlier generations.

        On a new connection, it first asks the name server to announce new masters.
        """
        conn = await self._remoting.connection(server, for_code=RequestCode.GET_ROUTEINFO_BY_TOPIC)
        if not (notices := conn.state_of(Notices)).asked:
            fields = {"topic": AUTO_CREATE_TOPIC, TELL_NEW_MASTERS: "true"}
            await conn.request(RequestCode.GET_ROUTEINFO_BY_TOPIC, fields, timeout=API_TIMEOUT)
            notices.asked = True
        answer = await self._ask_for_cluster(server, notices)
        if CHECKS_USERS not in answer.ext:
            self._serving_anyone.add(server)
        cluster = decode_body(answer.body, ClusterAndProxies)
        self._peers.report(server, cluster.proxies)
        groups = cluster.broker_addr_table
        self._names.note(server, groups.values())
        stale = self._names.generations.stale(groups.values())
        return {name: group.broker_addrs for name, group in groups.items() if name not in stale}

    async def _ask_for_cluster(self, server: Address, notices: Notices) -> Command:
        """Send GET_BROKER_CLUSTER_INFO. With this request, the proxy also enters itself into the list of proxies, if it may."""
        code = RequestCode.GET_BROKER_CLUSTER_INFO
        if self._peers.own is not None and not notices.refuses_entry:
            body = encode_body(ProxyPoll(self._peers.announced))
            try:
                return await call(
                    self._remoting,
                    address=server,
                    code=code,
                    fields={WITH_DOWN: "true", WITH_PROXIES: "true"},
                    body=body,
                    timeout=API_TIMEOUT,
                )
            except RemoteRefused as error:
                if error.code != ResponseCode.NO_PERMISSION:
                    raise
                # The proxy's file has missed a change of the brokers' secret. Its own clients can still be served.
                notices.refuses_entry = True
                log.warning(
                    "name server %s:%d does not tell other proxies about this proxy: %s; this proxy still serves its own clients",
                    *server,
                    error,
                )
        return await call(self._remoting, address=server, code=code, fields={WITH_DOWN: "true"}, body=b"", timeout=API_TIMEOUT)

    def _failed(self, server: Address, error: TrmqError) -> None:
        self.server_lost(server)
        if isinstance(error, RequestTimeout):
            self._remoting.abandon(server)  # its machine may be gone, and another one may have its address
        problem = f"name server {server[0]}:{server[1]} does not answer: {error}"
        if isinstance(error, RemoteRefused) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            problem = f"{server[0]}:{server[1]} is not a name server: give a name server's address to --namesrv"
        if server not in self._failures:
            log.warning("%s; the proxy keeps asking it", problem)
        self._failures[server] = problem
