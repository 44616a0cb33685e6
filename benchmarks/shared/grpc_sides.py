"""One side of a comparison over gRPC: the servers, and the official Java gRPC client that loads them on request."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from shared.pairs import OK, Connection, create_topic, listens
from shared.process_usage import resident
from shared.sides import Kind, Side, classes, prepared

from interop import jvm
from process.rig.ports import free_ports
from process.rig.probes import call
from process.rig.processes import ServerProcess

TOPIC = "bench"
QUEUES = 8
ROUTE, CREATE_GROUP = 105, 200


def class_path() -> str:
    source, target = Path(__file__).with_name("GrpcLoad.java"), jvm.CACHE / "bench-grpc"
    libraries, compiled = f"{jvm.grpc_class_path()}:{classes()}:{jvm.jars()}/*", target / "GrpcLoad.class"
    changed = max(path.stat().st_mtime for path in (source, source.with_name("Bench.java"), source.with_name("Shop.java")))
    with jvm.locked():
        if not compiled.exists() or compiled.stat().st_mtime < changed:
            jvm.run("javac", "-proc:none", "-nowarn", "-cp", libraries, "-d", str(target), str(source))
    return f"{target}:{libraries}"


def start_client(stack: ExitStack, *load: str) -> subprocess.Popen[str]:
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
    java = ["java", "-Xms256m", "-Xmx1g", "-XX:+UseG1GC", "-XX:+ExitOnOutOfMemoryError", f"-Duser.home={home}", "-cp", class_path()]
    command = [*java, "GrpcLoad", "--scenario", *load]
    client = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(client.kill)
    return client


def pid_of(node: ServerProcess) -> int:
    assert node.process is not None
    return node.process.pid


class Servers:
    """trmq is one process. Apache has a name server beside its broker. `stack` ends them."""

    def __init__(self, stack: ExitStack, kind: Kind) -> None:
        cluster = stack.enter_context(prepared(kind, "single", {}))
        cluster.choose_ports()
        self.cluster, broker = cluster, cluster.broker
        self.grpc_port, remoting_port = free_ports(2)
        self.endpoint = f"127.0.0.1:{self.grpc_port}"
        if kind.system == "trmq":
            del broker.settings["namesrvAddr"]
            broker.env["NAMESRV_ADDR"] = ""
            broker.command += ["--namesrv-port", str(cluster.ns_port), "--grpc-port", str(self.grpc_port)]
        else:
            path, ports = cluster.folder / "proxy.json", {"grpcServerPort": self.grpc_port, "remotingListenPort": remoting_port}
            path.write_text(json.dumps({"rocketMQClusterName": "DefaultCluster", "localServeAddr": "127.0.0.1", **ports}))
            java = broker.command[: broker.command.index("-cp")]
            main = ["-cp", f"{jvm.jars(proxy=True)}/*", "org.apache.rocketmq.proxy.ProxyStartup"]
            broker.command = [*java, *main, "-pm", "local", "-pc", str(path), "-bc", str(broker.conf), "-n", cluster.name_server]
            broker.env["RMQ_PROXY_HOME"] = str(broker.folder)

    def start(self) -> None:
        """Returns when the gRPC port listens and the topic has a route."""
        cluster, broker = self.cluster, self.cluster.broker
        if "namesrvAddr" in broker.settings:
            cluster.start_name_servers()
        broker.start()
        broker.wait_until(lambda: listens(self.grpc_port) and listens(cluster.port), "broker", 180, pause=0.005)
        with Connection(cluster.port) as connection:
            create_topic(connection, TOPIC, QUEUES)
        broker.wait_until(lambda: call(cluster.ns_port, ROUTE, {"topic": TOPIC})[0] == OK, "route", pause=0.005)

    def memory(self) -> float:
        return sum(resident(pid_of(node), "VmRSS") for node in self.cluster.nodes if node.process)


class GrpcSide(Side):
    """`load` has the arguments of `GrpcLoad.java`."""

    def __init__(self, stack: ExitStack, kind: Kind, load: list[str]) -> None:
        servers = Servers(stack, kind)
        servers.start()
        self.kind, self.layout, self.cluster, self.port = kind, "single", servers.cluster, servers.cluster.port
        self.prepare(load)
        pid = pid_of(servers.cluster.broker)
        print(f"the broker of {kind.title} has pid {pid}", file=sys.stderr)
        self.client = start_client(stack, *load, "--endpoint", servers.endpoint, "--pid", str(pid))
