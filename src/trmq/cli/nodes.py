"""The plan of a local cluster: names, ports, folders and command lines of its nodes.

Groups are named a, b, c ... A node's name is its group and its broker id: `a-0` is the master of group a, `a-1` its first slave.
In a group that elects its master, the number is only a name.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from string import ascii_lowercase
from typing import Literal

import attrs

from trmq.errors import ConfigError

GROUPS_MAX, SLAVES_MAX = len(ascii_lowercase), 9
NAMESRV_PORT, BROKER_PORT, PORT_STEP = 9876, 10911, 10
"""The first ports to try, and the distance between brokers. A broker also uses the next port, for its slaves."""
ELECTION_PORT_STEP = 2
"""The controller's port is this far above the name server's, and a voter's port this far above its broker's."""
Mode = Literal["manual", "controller", "raft"]
SMALL = {"mappedFileSizeCommitLog": "67108864", "maxHashSlotNum": "500000", "maxIndexNum": "2000000"}
"""Small files that suit a laptop."""


@attrs.frozen
class NodePlan:
    """One process of the cluster. `arguments` follow `trmq`. Nodes start in the order of `rank`, and stop in reverse."""

    name: str
    role: str
    port: int
    rank: int
    arguments: tuple[str, ...]
    broker_name: str = ""
    broker_id: int = 0
    elected: bool = False
    """Its role changes with each election."""

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def is_broker(self) -> bool:
        return self.broker_name != ""


@attrs.frozen
class ClusterShape:
    """The size and the settings of a cluster. Raises `ConfigError` that names the wrong option."""

    groups: int = 1
    slaves: int = 1
    role: str = "sync_master"
    flush: str = "async"
    settings: Mapping[str, str] = attrs.field(factory=dict)
    mode: Mode = "manual"

    def __attrs_post_init__(self) -> None:
        if not 1 <= self.groups <= GROUPS_MAX:
            raise ConfigError(f"--groups {self.groups}: give 1 to {GROUPS_MAX}")
        if not 0 <= self.slaves <= SLAVES_MAX:
            raise ConfigError(f"--slaves {self.slaves}: give 0 to {SLAVES_MAX}")
        if self.mode != "manual" and (self.role != "sync_master" or self.slaves < (2 if self.mode == "raft" else 1)):
            raise ConfigError(f"--mode {self.mode}: leave out --role, and give --slaves {2 if self.mode == 'raft' else 1} or more")
        if self.role == "sync_master" and self.slaves == 0:
            raise ConfigError("--slaves 0: a sync_master waits for a slave with every message: add one, or use --role async_master")

    def members(self) -> Iterator[tuple[str, int]]:
        """(broker name, broker id) of every broker, group by group, masters first."""
        for group in ascii_lowercase[: self.groups]:
            for member in range(1 + self.slaves):
                yield group, member


def wanted_ports(shape: ClusterShape, base: int | None) -> list[tuple[str, int, int]]:
    """(node, first port, number of ports) for each node. Without `base`, the search for free ports starts at these."""
    first = NAMESRV_PORT if base is None else base
    brokers = BROKER_PORT if base is None else base + PORT_STEP
    found = [("namesrv", first, 3 if shape.mode == "controller" else 1)]
    count = 3 if shape.mode == "raft" else 2
    found += [(f"{group}-{member}", brokers + PORT_STEP * at, count) for at, (group, member) in enumerate(shape.members())]
    last = found[-1][1] + count - 1
    if first < 1 or last > 65535:
        raise ConfigError(f"--base-port {base}: {len(found)} nodes need ports from there to {last}, and ports end at 65535")
    return found


def plan(shape: ClusterShape, folder: Path, ports: Mapping[str, int]) -> list[NodePlan]:
    """Every node of the cluster, in the order in which they start."""
    end = ("--end-with", "stdin")
    namesrv_port = ports["namesrv"]
    own = ("namesrv", "--listen-port", str(namesrv_port), "--bind", "127.0.0.1", "--store", str(folder / "namesrv" / "store"), *end)
    nodes = [NodePlan("namesrv", "name server", namesrv_port, 0, own)]
    if shape.mode == "controller":
        port = namesrv_port + ELECTION_PORT_STEP
        peers = ("--set", f"controllerDLegerPeers=n0-127.0.0.1:{port}", "--store", str(folder / "controller" / "store"))
        nodes.append(NodePlan("controller", "controller", port, 0, ("controller", *peers, *end)))
    settings = [part for key, value in (SMALL | dict(shape.settings)).items() for part in ("--set", f"{key}={value}")]
    for group, member in shape.members():
        name = f"{group}-{member}"
        role, port = "slave" if member else shape.role, ports[name]
        identity = _election(shape, group, member, ports) or ("--role", role, "--broker-name", group, "--broker-id", str(member))
        network = ("--namesrv", f"127.0.0.1:{namesrv_port}", "--listen-port", str(port), "--bind", "127.0.0.1")
        arguments = ("serve", *identity, *network, "--flush", shape.flush, "--store", str(folder / name / "store"), *end, *settings)
        if shape.mode == "manual":
            nodes.append(NodePlan(name, role.upper(), port, 2 if member else 1, arguments, group, member))
        else:
            nodes.append(NodePlan(name, "broker", port, 1, arguments, group, member, elected=True))
    return sorted(nodes, key=lambda node: node.rank)


def _election(shape: ClusterShape, group: str, member: int, ports: Mapping[str, int]) -> tuple[str, ...]:
    """The options of a broker whose group elects its master, or none."""
    if shape.mode == "controller":
        return "--broker-name", group, "--controller", f"127.0.0.1:{ports['namesrv'] + ELECTION_PORT_STEP}"
    voters = ";".join(f"n{one}-127.0.0.1:{ports[f'{group}-{one}'] + ELECTION_PORT_STEP}" for one in range(1 + shape.slaves))
    return ("--broker-name", group, "--voters", voters, "--voter", f"n{member}") if shape.mode == "raft" else ()
