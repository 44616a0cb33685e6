"""Runs the servers of a deployment file as processes, with their real ports and host names, in a private network.

Each one has its own /var/lib/trmq. One with a host name also has its own address. All end with their namespace of processes.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
import sys
import threading
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from interop import network
from process.rig.processes import ServerProcess
from process.server import CLEAN_ENV, SMALL_STORE_ENV, trmq
from support.programs import need
from support.source_tree import ROOT
from support.waiting import COMMAND_PAUSE_S, wait_until
from trmq.config import BrokerConfig

DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm" / "trmq"
HAPROXY_FILE = DEPLOY / "haproxy" / "haproxy.cfg"
DOCKERFILE = (DEPLOY / "container" / "Dockerfile").read_text().replace("\\\n", "")
IMAGE = dict(re.findall(r"(?m)^([A-Z]+) (.*)", DOCKERFILE))
"""The last instruction of each kind."""
IMAGE_ENV = dict(pair.split("=", 1) for pair in shlex.split(IMAGE["ENV"]) if not pair.startswith("PATH="))
OWN_FOLDER = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /var/lib && exec "$@"']
PATIENCE_S = 180
STOP_S = BrokerConfig().hand_over_drain_ms / 1000 + 15


@dataclass
class Node:
    name: str
    arguments: list[str]
    environment: dict[str, str]
    metrics_port: int
    host: str = ""
    notifies: bool = False
    ip: str = "127.0.0.1"
    command: list[str] = field(default_factory=list)
    program: list[str] = field(default_factory=lambda: [sys.executable, "-m", "trmq"])
    """Another program has no probe: its `metrics_port` is any port that opens when it has started."""


@dataclass
class Visitor:
    """What the clients of `deploy` do beyond sending and consuming."""

    environment: dict[str, str] = field(default_factory=dict)
    """The variables of the commands that check the cluster, send and consume, such as their user."""
    commands: dict[str, tuple[list[str], dict[str, str]]] = field(default_factory=dict)
    """Further commands by a name, each with its own variables. They run once, when the cluster is healthy."""


def output(*command: object) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def haproxy() -> str:
    return need("haproxy", "/usr/sbin/haproxy")


def deploy(nodes: list[Node], namesrv: str, folder: Path, *entrances: str, visitor: Visitor | None = None) -> dict:
    """Start the nodes, send messages, restart the master, and consume them. The clients take each of the `entrances` for their name
    server, or else `namesrv`. In a group of several brokers they also send while the former master is down.

    Returns the brokers' `announced` addresses, the `born_at` ips of the messages, and for each node the `ports` of its network that other
    hosts can reach. `finished` has the exit code and the output of each of the visitor's commands.
    """
    if not network.available():
        pytest.skip(network.MISSING)
    command = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc", sys.executable, "-m", "process.deploy.rig"]
    plan, environment = json.dumps([asdict(node) for node in nodes]), os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    command += [plan, json.dumps(asdict(visitor or Visitor())), namesrv, *(entrances or [namesrv])]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=5 * PATIENCE_S)
    assert done.returncode == 0, done.stderr + "".join(
        f"\n{log.parent.name}:\n{log.read_text()[-2000:]}" for log in folder.glob("logs/*/output")
    )
    return json.loads(done.stdout)


class Running(ServerProcess):
    def __init__(self, node: Node) -> None:
        self.node = node
        Path(node.name, "trmq").mkdir(parents=True)
        self.manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.manager.bind(f"\0{node.name}")
        self.manager.settimeout(PATIENCE_S)
        environment = SMALL_STORE_ENV | node.environment | {"TRMQ_VOTER_ELECTION_TIMEOUT_MS": "3000"}  # for a busy machine
        environment |= {"NOTIFY_SOCKET": f"@{node.name}"} if node.notifies else {}
        command = [*node.command, *OWN_FOLDER, node.name, *node.program, *node.arguments]
        super().__init__(command, Path("logs", node.name), inherited=environment)

    def ready(self) -> bool:
        with suppress(OSError), closing(HTTPConnection(self.node.ip, self.node.metrics_port)) as connection:
            if "trmq" not in self.node.program:
                connection.connect()
                return True
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        return False

    def ports(self) -> list[int]:
        sockets = Path(f"/proc/{self.process.pid}/net/tcp").read_text()
        return [int(port, 16) for port in re.findall(r": 0{8}:(\w{4}) \S+ 0A ", sockets)]


def healthy_brokers(namesrv: str, visitor: Visitor) -> list[dict]:
    done = trmq("ha", "status", "--check", "-n", namesrv, "-o", "json", env=visitor.environment)
    print(done.err, file=sys.stderr, end="")
    return [] if done.code else [member for group in json.loads(done.out) for member in group["members"]]


def settled(servers: list[Running], namesrv: str, visitor: Visitor) -> list[dict]:
    for server in servers:
        server.wait_until(server.ready, f"{server.node.name} is ready", PATIENCE_S)
    return wait_until(lambda: healthy_brokers(namesrv, visitor), "the cluster is healthy", PATIENCE_S, pause=COMMAND_PAUSE_S)


def serve_names(port: socket.socket, ips: dict[str, str]) -> None:
    """A DNS server for HAProxy, which follows a name only there. It knows only IPv4."""
    while True:
        query, peer = port.recvfrom(512)
        end = query.index(0, 12)
        ip = ips.get(re.sub(rb"[\x00-\x1f]", b".", query[13:end]).decode()) if query[end + 1 : end + 3] == b"\0\1" else None
        record = bytes.fromhex("c00c 0001 0001 0000001e 0004") + socket.inet_aton(ip) if ip else b""
        port.sendto(query[:2] + bytes([0x81, 0x80, 0, 1, 0, bool(ip), 0, 0, 0, 0]) + query[12 : end + 5] + record, peer)


def send(entrances: tuple[str, ...], text: str, visitor: Visitor) -> set[str]:
    for entrance in entrances:
        body = f"{text} {entrance}\n".encode()
        produce = partial(trmq, "produce", "orders", "-n", entrance, stdin=body, env=visitor.environment)
        wait_until(lambda produce=produce: produce().code == 0, f"{body} is sent", PATIENCE_S, COMMAND_PAUSE_S)
    return {f"{text} {entrance}" for entrance in entrances}


def run(command: list[str], environment: dict[str, str]) -> tuple[int, str]:
    done = subprocess.run(command, env=CLEAN_ENV | environment, capture_output=True, text=True, timeout=PATIENCE_S)
    return done.returncode, done.stdout + done.stderr


def main(plan: str, visit: str, namesrv: str, *entrances: str) -> None:
    network.enter("--mount")
    visitor = Visitor(**json.loads(visit))
    nodes = [Node(**node) for node in json.loads(plan)]
    hosts = network.Network(node for node in nodes if node.host)
    Path("hosts").write_text("".join(f"{node.ip} {node.host or 'localhost'}\n" for node in nodes))
    output("mount", "--bind", "hosts", "/etc/hosts")
    Path("resolv.conf").write_text("nameserver 127.0.0.1\n")
    output("mount", "--bind", "resolv.conf", "/etc/resolv.conf")
    (dns := socket.socket(socket.AF_INET, socket.SOCK_DGRAM)).bind(("127.0.0.1", 53))
    threading.Thread(target=serve_names, args=(dns, {node.host: node.ip for node in nodes}), daemon=True).start()
    servers = [Running(node).start() for node in nodes]
    brokers = settled(servers, namesrv, visitor)
    for server in servers:
        assert not server.node.notifies or b"READY=1" in server.manager.recv(4096)
    sent = send(entrances, "before", visitor)
    found = {"announced": [broker["address"] for broker in brokers], "ports": {server.node.name: server.ports() for server in servers}}
    found["finished"] = {name: run(*command) for name, command in visitor.commands.items()}

    address = next(broker["address"] for broker in brokers if broker["id"] == 0)
    (master,) = [server for server in servers if f", {address}] boot success" in server.output()]
    assert master.end(seconds=PATIENCE_S) == 0
    assert list(Path(master.node.name, "trmq").glob("**/store/commitlog/*")), "the log is in the volume"
    if len(brokers) > 1:
        sent |= send(entrances, "after", visitor)
    master.start()
    settled(servers, namesrv, visitor)
    for number, entrance in enumerate(entrances):
        options = f"-n {entrance} --group g{number} --from first --count {len(sent)} -o json"
        read = trmq("consume", "orders", *options.split(), seconds=PATIENCE_S, env=visitor.environment)
        messages = [json.loads(line) for line in read.out.splitlines()]
        assert {message["body"] for message in messages} == sent, read
    found["born_at"] = sorted({message["born_host"].rpartition(":")[0] for message in messages})
    hosts.close()
    print(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
