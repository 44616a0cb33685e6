"""Broker groups of one mode in one world. They share the name server "names", the controllers "c0", "c1", and perhaps "proxy"."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from string import ascii_lowercase
from typing import Any

import trio

from trmq.config import BrokerConfig, ControllerConfig, NamesrvConfig
from trmq.config.access import OF_NAME_SERVER
from trmq.controller.service import Controller
from trmq.relay import Relay
from trmq.route import NameServer
from trmq.sim.world import SimHost
from trmq_lab.testbed.nodes import LOOK_S, Server
from trmq_lab.testbed.observer import Observer
from trmq_lab.testbed.plan import Plan
from trmq_lab.testbed.servers import Servers
from trmq_lab.testbed.settings import CONTROLLER_PORT, NAMES, PROXY, PROXY_PORT
from trmq_lab.testbed.supervisor import Supervisor
from trmq_specs.history import Event, History, NameServerStarted, NodeStopped
from trmq_specs.proxy import MasterListed


class Testbed(Supervisor):
    """`config` has further keys for all brokers. `events` has the events of all groups."""

    __test__ = False  # pytest would collect this name

    def __init__(self, plan: Plan, nursery: trio.Nursery, **config: Any) -> None:
        super().__init__(plan, nursery)
        self.groups: dict[str, Servers] = {}
        self.retired: dict[str, Servers] = {}
        self._config = config
        self._protection = {key: value for key, value in config.items() if key in OF_NAME_SERVER}
        """The brokers' keys that name servers and controllers have too."""
        self._homes: dict[str, Servers] = {}
        self._names: NameServer | None = None
        self._proxy: Relay | None = None
        if plan.tapped:
            assert plan.manual, "the observer cannot decode the replication of groups that elect"
            self.observer = Observer(self, lambda node: self.group_of(node).name, lambda node: node in self.serving)
        self.first = self.add_group()
        for _ in range(plan.groups - 1):
            self.add_group()
        for number, node in enumerate(self.controllers, 1):
            self.keep(node, f"10.0.2.{number}", self._new_server)
        self.keep("names", NAMES, self._new_server)
        if plan.proxy:
            self.keep("proxy", PROXY, self._new_server)
            nursery.start_soon(self._watch_the_listing)

    # --- groups

    def add_group(self, name: str | None = None, **config: Any) -> Servers:
        """Start a further group, by default with the next letter as its name."""
        count = len(self.groups) + len(self.retired)
        servers = Servers(self, name or ascii_lowercase[count], self._config | config)
        self.groups[servers.name] = servers
        for number, node in enumerate(servers.brokers, 1):
            self._homes[node] = servers
            self.keep(node, f"10.{count}.1.{number}", self._new_server)
        return servers

    def remove_group(self, name: str) -> None:
        """Switch the group off for good."""
        self.retired[name] = self.groups.pop(name)
        for node in self.retired[name].brokers:
            self.retire(node)

    def group_of(self, node: str) -> Servers:
        """A shared node counts as a part of the oldest group."""
        return self._homes.get(node) or next(iter(self.groups.values()), self.first)

    @property
    def brokers(self) -> tuple[str, ...]:
        return tuple(node for servers in self.groups.values() for node in servers.brokers)

    @property
    def nodes(self) -> tuple[str, ...]:
        return (*self.brokers, *self.shared)

    def masters(self) -> list[str]:
        return [node for servers in self.groups.values() for node in servers.masters()]

    async def whole(self, within: float) -> bool:
        """Wait until each group has been whole. The caller has ended all faults."""
        deadline = trio.current_time() + within
        for servers in list(self.groups.values()):
            if not await servers.whole(max(0.0, deadline - trio.current_time())) and servers.name in self.groups:
                return False
        return True

    def switch_off(self) -> None:
        """Crash all hosts but "client", so that their tasks end at once."""
        for host in self.world.hosts.values():
            if host.name != "client":
                host.crash()

    # --- servers

    def _new_server(self, host: SimHost) -> Server:
        node = host.name
        self.group_of(node).process_began(host)
        if node in self._homes:
            return self._homes[node].new_broker(host)
        if node in self.controllers:
            peers = self.peers(self.controllers, CONTROLLER_PORT)
            controller = Controller(host, ControllerConfig(controller_peers=peers, controller_self_id=f"n{node[1:]}", **self._protection))
            vars(controller.state)["apply"] = partial(self._apply, host, controller, controller.state.apply)
            return controller
        if node == "proxy":
            self._proxy = Relay(host, BrokerConfig(bind_address=PROXY, namesrv_addr=f"{NAMES}:9876", remoting_listen_port=PROXY_PORT))
            return self._proxy
        if self.observer:
            self.note(NameServerStarted(node, trio.current_time()))
        self._names = NameServer(host, NamesrvConfig(bind_address=NAMES, **self._protection))
        return self._names

    async def stop_proxy(self, down_s: float) -> None:
        """As `trmq proxy` does at SIGTERM."""
        assert self._proxy is not None
        self.note_at("proxy", NodeStopped("proxy", "close", trio.current_time()))
        self._down_s["proxy"] = down_s
        await self._proxy.drain()
        self.world.hosts["proxy"].crash()  # the end of a process closes its connections
        self._on_exit("proxy")

    # --- observing

    def note_at(self, node: str, event: Event) -> None:
        if node in self._homes:
            self._homes[node].events.append(event)
        else:
            self.note_for_all(event)

    def note_for_all(self, event: Event) -> None:
        """Record something that concerns each group."""
        self.note(event)
        for servers in self.groups.values():
            servers.events.share(event)

    def history(self) -> History:
        return History(tuple(self.events), origin=str(self.plan))

    def _apply(self, host: SimHost, controller: Controller, apply: Callable[[bytes], None], entry: bytes) -> None:
        apply(entry)
        for name, servers in self.groups.items():
            if not host.dead and name in controller.state.groups:
                servers.controller_applied(host.name, controller.state.groups[name])

    def listed_master(self, group: str) -> str:
        """The broker that the name server lists as the master, or ""."""
        address = self._names and self._names.registry.master_address(group)
        return self.node_at(address) if address else ""

    async def _watch_the_listing(self) -> None:
        last: dict[str, str] = {}
        while True:
            await trio.sleep(LOOK_S / 2)
            for name, servers in self.groups.items():
                listed = self.listed_master(name)
                if listed != last.get(name, ""):
                    last[name] = listed
                    servers.events.append(MasterListed(trio.current_time(), listed, name))


@asynccontextmanager
async def running(plan: Plan, **config: Any) -> AsyncIterator[Testbed]:
    """A cluster whose servers are starting. They crash at the end. `config` has further keys for the brokers."""
    async with trio.open_nursery() as nursery:
        bed = Testbed(plan, nursery, **config)
        try:
            yield bed
        finally:
            bed.switch_off()
        nursery.cancel_scope.cancel()
