"""trmq's client in its three forms, and the official Python clients, in turn against one Apache broker.

    python benchmarks/clients.py [--rounds 3] [--only trio,aio] [--loads start,one,many,serve,consume] [--broker trmq]

The broker runs in one process with Apache's proxy, which the gRPC client needs. Each load is a new process (`shared/client_loads.py`) with
bodies of 1 KiB. One round is not counted: it warms up the broker. The table shows medians. Needs Linux, a JDK and Maven, and installs
the official clients into `.cache/`.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parent.parent
sys.path[:0] = [str(ROOT / "benchmarks"), str(ROOT / "tests"), str(ROOT / "src")]

import trio  # noqa: E402
from shared import client_loads  # noqa: E402
from shared.ordinary import ORDINARY  # noqa: E402
from shared.pairs import JVM_APACHE, SETTINGS, listens  # noqa: E402

import trmq  # noqa: E402
from interop import jvm  # noqa: E402
from process.rig.cluster import Cluster  # noqa: E402
from process.rig.ports import free_ports  # noqa: E402

TITLES = {"trio": "trmq", "aio": "trmq.aio", "sync": "trmq.sync", "grpc": "gRPC client", "cpp": "C++ binding"}
PACKAGES = {"grpc": "rocketmq-python-client==5.1.2", "cpp": "rocketmq==0.4.4"}
"""rocketmq-client-python 2.0.0 comes without its C++ library. `rocketmq` is its predecessor, and brings that library along."""
COUNTS = {"start": 1, "one": 2_000, "many": 8_000, "serve": 20_000, "consume": 20_000}
ROWS = [
    ("start", "start_ms", "process start to the first acknowledgement, ms"),
    ("start", "memory_mb", "memory after that, MB"),
    ("one", "p50_us", "one send at a time: p50, µs"),
    ("one", "p99_us", "one send at a time: p99, µs"),
    ("one", "cpu_us", "one send at a time: CPU, µs/msg"),
    ("many", "per_s", "64 sends in flight: msg/s"),
    ("many", "cpu_us", "64 sends in flight: CPU, µs/msg"),
    ("many", "memory_mb", "64 sends in flight: memory, MB"),
    ("serve", "per_s", "backlog, by a handler: msg/s"),
    ("serve", "cpu_us", "backlog, by a handler: CPU, µs/msg"),
    ("serve", "memory_mb", "backlog, by a handler: memory, MB"),
    ("consume", "per_s", "backlog, in a loop: msg/s"),
    ("consume", "cpu_us", "backlog, in a loop: CPU, µs/msg"),
]


def library_of(client: str) -> Path:
    """The folder to import the client from. An official client is installed at its first use."""
    if client not in PACKAGES:
        return ROOT / "src"
    folder = ROOT / ".cache" / "clients" / PACKAGES[client].replace("==", "-")
    if not folder.exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", str(folder), PACKAGES[client]], check=True)
    return folder


def start_with_proxy(cluster: Cluster) -> str:
    """Start the cluster with the proxy's main class in place of the broker's. Returns the gRPC address."""
    grpc, remoting = free_ports(2)
    path, broker = cluster.folder / "proxy.json", cluster.broker
    settings = {"rocketMQClusterName": "DefaultCluster", "grpcServerPort": grpc, "remotingListenPort": remoting}
    path.write_text(json.dumps(settings | {"enableTopicMessageTypeCheck": False}))
    cluster.choose_ports()
    cluster.start_name_servers()
    broker.env["RMQ_PROXY_HOME"] = str(broker.folder)
    java = broker.command[: broker.command.index("-cp") + 1]
    main = [f"{jvm.jars(proxy=True)}/*", "org.apache.rocketmq.proxy.ProxyStartup"]
    broker.command = [*java, *main, "-pm", "local", "-pc", str(path), "-bc", str(broker.conf), "-n", cluster.name_server]
    broker.start_and_wait()
    broker.wait_until(lambda: listens(grpc), "proxy")
    return f"127.0.0.1:{grpc}"


async def fill(name_server: str) -> None:
    async with trmq.connect(name_server) as mq, mq.producer(timeout=30) as producer:
        for topic in ("sent", "backlog"):
            await mq.admin.create_topic(topic, queues=4)
        for _ in range((COUNTS["serve"] + client_loads.WARM) // 100 + 20):
            await producer.send_batch("backlog", [producer.prepare("backlog", client_loads.BODY, **ORDINARY.options()) for _ in range(100)])


async def create_group(name_server: str, group: str) -> None:
    """The gRPC client cannot ask to begin at the first message, so the group gets its offsets here."""
    async with trmq.connect(name_server) as mq:
        await mq.admin.create_group(group)
        async with mq.reader("backlog", group=group) as reader:
            await reader.commit()


def measure(client: str, load: str, address: str, group: str, home: Path) -> dict[str, float]:
    topic = "backlog" if load in ("serve", "consume") else "sent"
    command = [sys.executable, "-P", "-m", client_loads.__name__, client, load, address, topic, str(COUNTS[load])]
    paths = os.pathsep.join([str(ROOT / "benchmarks"), str(library_of(client))])
    environment = dict(os.environ, PYTHONPATH=paths, HOME=str(home), BENCH_GROUP=group)
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    began = time.time()
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90)
    if done.returncode:
        raise RuntimeError(f"{TITLES[client]}, {load}: exit code {done.returncode}\n{done.stderr[-2000:]}")
    figures: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return figures | {"start_ms": (figures.pop("ended") - began) * 1000}


def table(found: dict[tuple[str, str], list[dict[str, float]]], clients: list[str]) -> str:
    lines = ["| | " + " | ".join(TITLES[client] for client in clients) + " |", "| --- |" + " ---: |" * len(clients)]
    for load, figure, title in ROWS:
        runs = [found[load, client] for client in clients]
        if any(runs):
            cells = [f"{statistics.median(run[figure] for run in each):,.0f}" if each else "" for each in runs]
            lines.append(f"| {title} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default=",".join(TITLES))
    parser.add_argument("--loads", default=",".join(COUNTS))
    parser.add_argument("--broker", choices=["apache", "trmq"], default="apache", help="trmq has no proxy, so no gRPC client runs")
    options = parser.parse_args()
    clients = [client for client in options.only.split(",") if client != "grpc" or options.broker == "apache"]
    pairs = [(load, client) for load in options.loads.split(",") for client in clients if load != "consume" or client not in PACKAGES]
    found: dict[tuple[str, str], list[dict[str, float]]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        cluster = Cluster(options.broker, Path(folder), jvm_options=JVM_APACHE, **SETTINGS)
        try:
            proxy = start_with_proxy(cluster) if "grpc" in clients else cluster.start().name_server
            trio.run(fill, cluster.name_server)
            for number in range(options.rounds + 1):
                for load, client in pairs:
                    trio.run(create_group, cluster.name_server, group := f"{client}-{load}-{number}")
                    figures = measure(client, load, proxy if client == "grpc" else cluster.name_server, group, Path(folder))
                    print(f"round {number}, {load}, {client}:", {name: round(value) for name, value in figures.items()}, flush=True)
                    if number:
                        found[load, client].append(figures)
        finally:
            cluster.stop()
    print(table(found, clients))


if __name__ == "__main__":
    main()
