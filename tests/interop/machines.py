"""Three machines that each run `trmq serve --groups 4` and a name server, in network namespaces.

The proxy runs beside the applications. So does the controller: after the loss of its leader, an election can take longer than a send may.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from process.rig.ports import LOOPBACK
from process.rig.probes import CLUSTER_INFO, call, runtime_info
from process.rig.processes import START_S, has_ended
from process.server import CLEAN_ENV, SMALL_STORE_ENV
from support.waiting import NotInTime, wait_until
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import ClusterInfo

from .network import Network, cover_hosts
from .sites import NAMES_PORT, Server
from .unnoticed import SQL92

GROUPS = ("a", "a-g2", "a-g3", "a-g4")
IPS = {"n0": "127.0.0.11", "n1": "127.0.0.12", "n2": "127.0.0.13"}
SPREAD = {"n0": ["a", "a-g4"], "n1": ["a-g2"], "n2": ["a-g3"]}
"""Where the masters come to rest. Elections may give another 2/1/1 by chance, and hand-overs would follow it."""
BROKER_PORT, VOTE_PORT, PROXY_PORT, PORT_STEP = 10911, 40911, 9900, 10
CONTROLLER = f"{LOOPBACK}:9878"


class Member(NamedTuple):
    """A broker, as far as the judge needs one."""

    machine: str
    group: str
    host: str
    port: int
    store: Path

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def setting(self, key: str) -> str:
        return {"brokerName": self.group}[key]


class Machines:
    """`on` has the servers of each machine. `network.enter` must have returned, for host names with "--mount"."""

    def __init__(self, home: Path, net: Network, mode: str, *, host_names: bool, open_files: int | None) -> None:
        hosts = {id: f"{id}.trmq.test" for id in IPS} if host_names else IPS
        if host_names:
            cover_hosts(home / "hosts", {hosts[id]: ip for id, ip in IPS.items()})
        self.name_server = ";".join(f"{host}:{NAMES_PORT}" for host in hosts.values())
        voters = ";".join(f"{id}-{host}:{VOTE_PORT}" for id, host in hosts.items())
        self.on: dict[str, list[Server]] = {}
        self.brokers: list[Member] = []
        for id, ip in IPS.items():
            names = ["namesrv", "--bind", ip, "--store", f"names-{id}"]
            serve = ["serve", "--groups", str(len(GROUPS)), "--broker-name", GROUPS[0], "--bind", ip, "--store", id, "-n", self.name_server]
            serve += ["--voter", id, "--voters", voters] if mode == "vote" else ["--controller", CONTROLLER]
            keys = SQL92 | ({"brokerIP1": hosts[id]} if host_names else {})
            serve += [f"--set={key}={value}" for key, value in keys.items()]
            self.on[id] = [Server(home, f"names-{id}", names, CLEAN_ENV), Server(home, id, serve, SMALL_STORE_ENV)]
            there = net.add_host([ip], f"to-{id}")
            for server in self.on[id]:
                server.command[:0] = there
            for at, group in enumerate(GROUPS):
                store = home / id / "groups" / str(at + 1) if at else home / id
                self.brokers.append(Member(id, group, hosts[id], BROKER_PORT + PORT_STEP * at, store))
        proxy = ["proxy", "--workers", "2", "--remoting-port", str(PROXY_PORT), "-n", self.name_server]
        self.proxy = Server(home, "proxy", proxy, CLEAN_ENV)
        self.servers = [*(server for servers in self.on.values() for server in servers), self.proxy]
        if mode == "controller":
            self.servers.insert(0, Server(home, "controller", ["controller", "--peers", f"n0-{CONTROLLER}"], CLEAN_ENV))
        if open_files:
            for server in self.servers:
                server.command[:0] = ["prlimit", f"--nofile={open_files}"]  # also the hard limit, or trmq would raise the soft one
        self._dead: set[Server] = set()

    def start(self) -> None:
        for server in self.servers:
            server.launch()
        self.wait_until_spread(START_S)
        self.proxy.line("boot success")

    def kill(self, machine: str) -> None:
        self._dead = set(self.on[machine])
        kill_with_children(self.on[machine])

    def bring_back(self, machine: str) -> None:
        for server in self.on[machine]:
            server.launch()
        self._dead.clear()

    def close(self) -> None:
        kill_with_children(self.servers)

    # --- what the servers say

    def masters(self) -> list[Member]:
        """Those on which all running name servers agree."""
        ended = [server.name for server in self.servers if not server.running and server not in self._dead]
        assert not ended, f"{ended} have ended"
        routed = set.intersection(*(_routed_masters(ip) for id, ip in IPS.items() if self._dead.isdisjoint(self.on[id])))
        return [broker for broker in self.brokers if broker.address in routed]

    def masters_by_machine(self) -> dict[str, list[Member]]:
        masters = self.masters()
        return {id: [master for master in masters if master.machine == id] for id in IPS}

    def wait_for_master(self, group: str) -> Member:
        return wait_until(lambda: next((one for one in self.masters() if one.group == group), None), f"{group} has a master")

    def wait_until_spread(self, seconds: float) -> dict[str, list[Member]]:
        """Each master must also have both slaves in sync, so that any machine may die next."""

        def spread() -> dict[str, list[Member]]:
            placed = self.masters_by_machine()
            if (groups := {id: [one.group for one in masters] for id, masters in placed.items()}) != SPREAD:
                raise NotInTime(f"the masters are {groups}")
            for id, masters in placed.items():
                if lacking := [one.group for one in masters if runtime_info(one.port, IPS[id]).get("haInSync") != str(len(IPS))]:
                    raise NotInTime(f"{lacking} lack a slave")
            return placed

        return wait_until(spread, "the masters are spread", seconds, 0.3, despite=(OSError, NotInTime))

    def describe(self) -> str:
        """For a failure: each server's last lines."""
        lines = []
        for server in self.servers:
            lines.append(f"--- {server.name} {'runs' if server.running else 'does not run'}")
            if server.process is not None:
                lines += [line[:300] for line in server.errors().splitlines()[-30:]]
        return "\n".join(lines)


def shares(placed: dict[str, list[Member]]) -> str:
    return "/".join(str(len(masters)) for masters in placed.values())


def _routed_masters(ip: str) -> set[str]:
    code, _, body = call(NAMES_PORT, CLUSTER_INFO, ip=ip)
    if code:
        raise ConnectionError(f"the name server at {ip} answers with code {code}")
    return {group.broker_addrs[0] for group in decode_body(body, ClusterInfo).broker_addr_table.values() if 0 in group.broker_addrs}


def kill_with_children(servers: list[Server]) -> None:
    """A child that outlived its parent would hand over by plan. And a parent that was not paused would notice the deaths.

    Returns when the children have ended too: until then, they hold their ports."""
    running = [server for server in servers if server.running]
    for server in running:
        server.pause()
    children = list(children_of({server.pid for server in running}))
    for pid in children:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for server in servers:
        server.kill()
    wait_until(lambda: all(map(has_ended, children)), "the killed children have ended")


def children_of(parents: set[int]) -> Iterator[int]:
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # it has ended meanwhile
            _state, parent, *_ = Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()
            if int(parent) in parents:
                yield int(pid)
