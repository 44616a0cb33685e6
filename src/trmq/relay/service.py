"""`Relay`: the server of the proxy for remoting clients. It builds the parts of this package, connects them, and stops them in order.

`Watch` polls the name servers, and `Directory` keeps what they report. After each poll, `BrokerPorts` opens, redirects and closes the ports
for the brokers. `Links` serves the connections at these ports, and `NamePort` gives clients the routes that name them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Any

import trio

from trmq.client.core.name_servers import NameServers
from trmq.client.core.parallel import ask_each
from trmq.common import client_times
from trmq.config import BrokerConfig
from trmq.config.fields import is_loopback
from trmq.errors import ConfigError
from trmq.host import Address, Host
from trmq.remoting import Budget, Connection, Limits, RemotingClient, parse_address, serve_remoting, server_budget
from trmq.route.views import MASTER_ID
from trmq.runtime.pacing import step_clock
from trmq.runtime.signals import Broadcast
from trmq.tls import server_host, without_tls
from trmq.wire.bodies.route import ProxyEntry
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.signature import ACCEPTS_SENDS

from .advertised import Advertised
from .broker_ports import BrokerPorts
from .destination import Destination, Dialler
from .directory import Directory
from .links import Links, check_tls
from .name_port import NamePort
from .numbering import Numbering
from .own_host import EVERYWHERE, OwnHost
from .peers import Peers, route_addresses
from .routes import Served
from .signed_requests import SignedRequests
from .stand_ins import ASK_S, StandIns
from .watch import Watch

log = logging.getLogger("trmq.relay")

UNUSED_S = 2.0
"""A stopping proxy counts as unused after this long without a link at its own address. A client that has just got a route connects within
this time: its heartbeat follows its poll by a second."""
DRAIN_S = client_times.TIMEOUT_S + 0.5
"""How long a stop waits for the open requests, and for the clients' last reads. A longer send timeout does not hold up a stop."""
NEW_PORTS_S = client_times.TIMEOUT_S - client_times.RETRY_MARGIN_S
"""How long the request for a route waits for the ports of a new group."""


class Relay:
    """One proxy for remoting clients. To stop it in order, call `drain` and then cancel `run`.

    `host` is the machine without TLS. Other servers of the process may share the `budget`. Raises `ConfigError`.
    """

    def __init__(self, host: Host, config: BrokerConfig, budget: Budget[Any] | None = None) -> None:
        if not config.namesrv_addr:
            raise ConfigError("the remoting port finds the brokers through their name servers: give --namesrv")
        config.check_place(is_on_loopback=is_loopback(config.bind_address))
        self.host = server_host(host, config)
        check_tls(config)
        self._config = config
        self._budget: Budget[Any] = budget or server_budget(host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
        self._own = OwnHost(host, config)
        self._peers = Peers()
        self._told_masters: dict[str, str] = {}
        """With `proxyOnEachMachine`, by broker group: the address of the proxy that the routes name for its master."""
        self._advertised = Advertised.of(config)
        self._directory = Directory(client_times.master_wait_s(config.client_send_timeout_s))
        self._applied = Broadcast()
        """Wakes its waiters after each `_apply`."""
        self._address: Address = ("", 0)
        """The address of the name server port. Its port number is 0 until it is open."""
        self.redirect: Callable[[Address], Address] = lambda address: address
        """Gives the address to dial for a broker's address in the routes. Set it before `run`."""

    async def run(self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. Raises `ConfigError` for a busy port."""
        config = self._config
        host = self.host
        plain_host = without_tls(self.host)
        step_clock.set(host.step_clock)
        budget = self._budget
        await self._own.look_up()
        async with trio.open_nursery() as nursery:
            self._remoting, remoting = self._pools(nursery)
            self._names = names = NameServers(host, remoting, [parse_address(one) for one in config.namesrv_addresses], 0, lambda: False)
            self._watch = Watch(self._remoting, names, self._directory, self._peers, self._apply)
            names.on_generation = self._switched
            self._numbering = Numbering(self._remoting, names, self._directory, self._apply)
            self._to_brokers = RemotingClient(host, nursery)
            stand_ins = StandIns(self._to_brokers)
            signed = SignedRequests(host, nursery, config, remoting, self._watch.nobody_checks_users)
            self._name_port = NamePort(remoting, names, self._served, config, stand_ins, self._is_spread, signed)
            self._address = await nursery.start(self._serve_name_port)
            dialler = Dialler(host, self._dial_failed, self._watch.hurry, self._directory.election_s)
            self.links = links = Links(
                host=host,
                config=config,
                budget=budget,
                port=self._address[1],
                dialler=dialler,
                refused=self._refused,
                check_master=self._check_master,
                stand_ins=stand_ins,
                is_off_route=self._is_off_route,
                redirect=self.redirect,
            )
            self._ports = BrokerPorts(plain_host, (config.bind_address, self._address[1]), links.serve, nursery)
            self._peers.own = self._entry()
            nursery.start_soon(links.run)
            nursery.start_soon(self._own.keep_looking_up)
            nursery.start_soon(self._name_port.notices.run)
            nursery.start_soon(self._watch.run)
            nursery.start_soon(self._numbering.run)
            task_status.started(self._address)

    def _pools(self, nursery: trio.Nursery) -> tuple[RemotingClient, RemotingClient]:
        """Make two pools of connections to the name servers: for the proxy's own requests, and for its clients' lookups.

        The proxy must never sign a client's lookup. If it has no credentials, both are the same pool.
        """
        user = self._config.inner_credentials
        own = RemotingClient(self.host, nursery, on_request=self._notified, on_closed=self._name_server_closed, credentials=user)
        if user is None:
            return own, own
        return own, RemotingClient(self.host, nursery, on_request=self._notified, on_closed=lambda at: self._names.disconnected(at))

    async def _serve_name_port(self, *, task_status: trio.TaskStatus[Address]) -> None:
        address = (self._config.bind_address, self._config.remoting_listen_port)
        limits = Limits.of(self._config)
        await serve_remoting(self.host, self._name_port, address, limits, self._budget, key="remotingListenPort", task_status=task_status)

    def problem(self) -> str:
        """Why a proxy that has started is not ready, or ""."""
        if self._peers.is_leaving:
            return "the proxy is stopping"
        # One busy port does not count. All proxies may have the same problem, and would leave the balancer together.
        if self._ports.are_useless:
            return "the ports for the masters cannot be opened; the log says why"
        return self._watch.problem()

    async def send_clients_away(self, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """The first step of a stop: leave the list of proxies, and serve on until the clients have routes that name other proxies.

        No answer makes a client poll sooner. The wait ends after `handOverDrainMs`, after `UNUSED_S` without a link at this proxy's own
        address, when no other proxy is listed, or when `is_urgent` says so.
        """
        if self._peers.is_leaving or self._peers.own is None:
            return
        self._peers.is_leaving = True
        self._watch.poll_now()
        if not self._peers.others() or is_urgent():
            return
        # Only a client knows which other proxies it can reach. A closed connection makes it ask the next one of its list.
        if not self._config.proxy_on_each_machine:
            self._name_port.disconnect_all()
        limit_s = self._config.hand_over_drain_ms / 1000
        used_at = trio.current_time()
        log.info("clients may have routes that name this proxy, so it serves them for up to %.0f s (handOverDrainMs)", limit_s)
        with trio.move_on_after(limit_s):
            while self._peers.others() and not is_urgent() and trio.current_time() < used_at + UNUSED_S:
                await self._applied.wait()
                if not self._own.ips.isdisjoint(self.links.dialled_ips):
                    used_at = trio.current_time()

    async def drain(self, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """Close the ports for the brokers, and wait up to `DRAIN_S` for the links to end.

        Call this before `run` is cancelled, so that the open requests get their answers. With `proxyOnEachMachine`, `send_clients_away`
        comes first.
        """
        if self._config.proxy_on_each_machine:
            await self.send_clients_away(is_urgent)
        self._peers.is_leaving = True
        if not self._address[1]:  # it has not started
            return
        with trio.move_on_after(DRAIN_S):
            await self._ports.drain(self.links.drain)

    def _notified(self, conn: Connection, command: Command) -> None:
        """Poll at once when a name server sends a request. Its only request is the notice of a new master."""
        self._watch.poll_now()

    def _switched(self, group: str) -> None:
        """Forget the reported brokers of a group, which a forced switch has replaced, and poll for the new ones."""
        self._directory.begin_generation(group, trio.current_time())
        self._watch.poll_now()

    def _name_server_closed(self, address: Address) -> None:
        """Tell the other parts that the connection to a name server has closed.

        That server may restart before the next poll, with an empty table, and without its records of the groups' numbers.
        """
        self._watch.server_lost(address)
        self._names.disconnected(address)
        self._numbering.notice_changes()

    def _dial_failed(self, group: str, address: str) -> None:
        self._directory.unreachable(group, address, trio.current_time())
        self._watch.poll_now()

    def _refused(self, group: str, address: str, successor: str = "") -> None:
        """Note that a broker has said that it is not the master. Poll at once if a name server lists another one."""
        if self._directory.refused(group, address, successor):
            self._watch.poll_now()

    async def _check_master(self, group: str, address: str) -> None:
        """If name servers list several masters, leave the broker at `address` if it accepts no sends and another of them does.

        Without such another broker, a change would only end the connections of consumers, again and again.
        """
        if not (others := self._directory.other_masters(group, address)):
            return
        answers, _ = await ask_each([address], self._accepts_sends, patience=ASK_S)
        if answers.get(address) != "false":
            return
        answers, _ = await ask_each(others, self._accepts_sends, patience=ASK_S)
        if accepting := [other for other in others if answers.get(other) == "true"]:
            self._refused(group, address, successor=accepting[0])

    async def _accepts_sends(self, address: str) -> str | None:
        """Ask a broker for its field `ACCEPTS_SENDS`. Returns None for Apache's broker and earlier releases. Raises `TrmqError`."""
        answer = await self._to_brokers.request(address, RequestCode.TRMQ_NONCE, timeout=ASK_S)
        return answer.ext.get(ACCEPTS_SENDS)

    async def _apply(self) -> None:
        """Bring the ports and this proxy's entry in line with the directory. Runs after each poll, and when the groups' numbers change."""
        await self._ports.follow(self._directory, self._numbering.numbers)
        self._numbering.notice_changes()
        for conn in filter(None, map(self._remoting.connected, self._names.addresses)):
            self._own.note_name_server(conn)
        self._peers.own = self._entry()
        if self._config.proxy_on_each_machine:
            self._tell_moved_masters()
        self._applied.notify_all()

    def _entry(self) -> ProxyEntry | None:
        """What this proxy tells the name servers about itself, for the other proxies. None if it stays out of their list."""
        config = self._config
        if config.remoting_access_addr or config.proxy_beside_application or not self._own.is_unique:
            return None
        if config.proxy_on_each_machine:
            steps = {name: list(self._ports.steps(name).values()) for name in self._directory.groups}
            return ProxyEntry(self._own.name, self._address[1], steps, self._budget.is_crowded)
        # Here the entry serves only `send_clients_away`. A proxy that listens on all addresses may be in a container, which is killed if
        # its stop takes long. At a shared port, closing the connection for routes would also close that for sends.
        may_wait_at_stop = config.bind_address not in EVERYWHERE and not config.shares_remoting_port
        return ProxyEntry(self._own.name, self._address[1]) if may_wait_at_stop else None

    def _is_spread(self, dialled: Address) -> bool:
        """Whether a client that has dialled this address gets routes that name the proxy on each broker's machine."""
        return self._config.proxy_on_each_machine and dialled[0] in self._own.ips

    def _is_off_route(self, dialled: Address, destination: Destination) -> bool:
        """Whether a link leads to a master for which its client's routes now name the proxy of another machine."""
        named = self._told_masters.get(destination.group) if destination.broker_id == MASTER_ID and self._is_spread(dialled) else None
        return named is not None and parse_address(named)[0] != self._own.name

    def _tell_moved_masters(self) -> None:
        """Send trmq's clients a notice for each group whose master has another address in the routes than before.

        Without a proxy, a client would get this notice from a name server. Without the notice, it would wait at a silent machine.
        """
        served = self._served_at((self._own.name, self._address[1]), self._directory.groups, self._peers.candidates())
        before = self._told_masters
        self._told_masters = {name: group.addresses[MASTER_ID] for name, group in served.items()}
        for name, address in self._told_masters.items():
            if address != before.get(name):
                self._name_port.notices.tell(name, address)

    async def _served(self, dialled: Address, names: Collection[str]) -> dict[str, Served]:
        """Describe these groups for a client that has dialled this address. Groups without ports are left out.

        A name server has just named the groups, so a new one gets its ports in a moment. This waits up to `NEW_PORTS_S` for that.
        """
        with trio.move_on_after(NEW_PORTS_S):
            while not all(self._ports.knows(name) for name in names):
                self._watch.poll_now()
                await self._applied.wait()
        if not self._is_spread(dialled):
            return self._served_at(dialled, names, [])
        return self._served_at((self._own.name, dialled[1]), names, self._peers.candidates(), asked=self._own.name)

    def _served_at(self, own: Address, names: Collection[str], proxies: list[ProxyEntry], asked: str = "") -> dict[str, Served]:
        """Describe those of these groups whose master has a port, with the address that routes give for each broker.

        That is the address of the one of `proxies` that `route_addresses` chooses. If it chooses none, it is this proxy's, derived from
        `own`. `asked` is the host that the client has asked.
        """
        now = trio.current_time()
        groups = self._directory.groups
        served = {}
        for name in names:
            if MASTER_ID in (steps := self._ports.steps(name)) and name in groups:
                addresses = {id: self._advertised.address(own, step) for id, step in steps.items()}
                addresses |= route_addresses(proxies, name, groups[name].addresses(now), steps, asked)
                served[name] = Served(addresses, groups[name].takes_sends(now), groups[name].shadows(now), groups[name].stand_in(now))
        return served
