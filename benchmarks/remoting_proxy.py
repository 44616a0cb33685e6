"""What `trmq proxy --remoting-port` costs, and what it saves in a failover.

    python benchmarks/remoting_proxy.py [--only delay,cpu,idle,memory,failover] [--turns 10] [--kills 5]

delay      one Java thread sends 1 KiB, in turns to the broker and through the proxy
cpu        the CPU time of proxy and broker under `shared/Shop.java`: producers beside two groups of push consumers
idle       the proxy's CPU time with 2,000 connections that are joined and silent
memory     the proxy's largest memory while 1,000 clients send as fast as they can to a group whose only broker is frozen, and then killed
failover   the failed sends of a default Java producer when the master of three voters is killed: trmq and Apache, each also with the proxy
"""

from __future__ import annotations

import argparse
import json
import os
import selectors
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from shared.shop_loads import MIXED, open_shop
from shared.sides import Kind, classes, prepared

import trmq.sync
from interop import jvm
from interop.applications import Application, create_topics
from interop.unnoticed import proxy_of
from interop.unnoticed_judge import Failovers
from process.rig.cluster import Cluster
from process.rig.ports import LOOPBACK
from process.rig.probes import read_answer, request
from process.rig.processes import ServerProcess
from process.rig.rounds import Rounds
from process.rig.stage import Stage
from support.waiting import now_ms, wait_until
from trmq.config import BrokerConfig
from trmq.real_host import raise_file_limit
from trmq.relay.ports import port_step
from trmq.wire.codes import RequestCode
from trmq.wire.command import encode_request

IDLE_CONNECTIONS, IDLE_S = 2000, 20
FLOODERS, FLOOD_S = 1000, 10
POLL_MS = 30_000


@contextmanager
def behind_proxy() -> Iterator[tuple[Cluster, ServerProcess, str]]:
    with prepared(Kind("trmq"), "single", {}) as cluster:
        cluster.start()
        with proxy_of(cluster) as (proxy, address):
            yield cluster, proxy, address


def java(cluster: Cluster, proxy: ServerProcess, *options: str) -> list[dict[str, Any]]:
    """The windows that a load generator has measured."""
    assert cluster.broker.process is not None
    assert proxy.process is not None
    command = [
        "java",
        "-Xms256m",
        "-Xmx1g",
        f"-Duser.home={cluster.folder}",
        "-Drocketmq.log.level=error",
        "-cp",
        f"{classes()}:{jvm.jars()}/*",
    ]
    pids = f"broker={cluster.broker.process.pid},proxy={proxy.process.pid}"
    done = subprocess.run([*command, "Bench", "--pids", pids, *options], stdout=subprocess.PIPE, text=True, check=True)
    return [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]


def delay(options: argparse.Namespace) -> None:
    with behind_proxy() as (cluster, proxy, address):
        turns = "--warm", "5", "--millis", "1000", "--runs", str(options.turns)
        windows = java(cluster, proxy, "--ns", f"{cluster.name_server},{address}", "--scenario", "sync", *turns)
    direct, proxied = ([window["p50_us"] for window in windows[side::2]] for side in (0, 1))
    more = median(later - first for first, later in zip(direct, proxied, strict=True))
    print(f"a send of 1 KiB, p50: {median(direct):.0f} µs directly, {median(proxied):.0f} µs by the proxy; in paired turns {more:+.0f} µs")


def cpu(options: argparse.Namespace) -> None:
    with behind_proxy() as (cluster, proxy, address):
        open_shop(cluster.port, cluster.ns_port, [])
        shop = "--ns", address, "--scenario", *MIXED.split(), "--warm", "20", "--secs", "4"
        phases = {"full load": java(cluster, proxy, *shop), "1000 msg/s": java(cluster, proxy, *shop, "--rate", "1000")}
    for phase, windows in phases.items():
        seconds, messages, at_proxy, at_broker = (
            sum(one[key] for one in windows) for key in ("secs", "msgs", "cpu_s_proxy", "cpu_s_broker")
        )
        costs = f"proxy {at_proxy / messages * 1e6:.1f} µs, broker {at_broker / messages * 1e6:.0f} µs a message"
        print(f"Shop, {phase}: {messages / seconds:,.0f} msg/s; {costs}: {at_proxy / at_broker:.0%}")


def idle(options: argparse.Namespace) -> None:
    raise_file_limit()
    with behind_proxy() as (_, proxy, address), ExitStack() as stack:
        assert proxy.process is not None
        with trmq.sync.connect(address) as mq:
            (master,) = mq.admin.masters()
        assert master.address == f"{LOOPBACK}:{int(address.rpartition(':')[2]) + port_step(0, 0)}"
        for _ in range(IDLE_CONNECTIONS):
            connection = stack.enter_context(socket.create_connection((LOOPBACK, int(master.address.rpartition(":")[2])), timeout=30))
            connection.sendall(request(30, {"topic": "TBW102", "queueId": "0"}))
            assert read_answer(connection)[0] == 0
        process = Path(f"/proc/{proxy.process.pid}")
        before = int((process / "schedstat").read_text().split()[0])
        time.sleep(IDLE_S)
        share = (int((process / "schedstat").read_text().split()[0]) - before) / 1e9 / IDLE_S
        megabytes = int((process / "statm").read_text().split()[1]) * 4096 / 1e6
    print(f"{IDLE_CONNECTIONS:,} idle connections: {share:.2%} of a core, {megabytes:.0f} MB")


def memory(options: argparse.Namespace) -> None:
    raise_file_limit()
    for body_bytes in 100, 16 << 10, 4 << 20:
        fields = {"a": "flood", "b": "T", "c": "TBW102", "d": "1", "e": "0", "f": "0", "g": "0", "h": "0"}
        opaques = range((16 << 20) // (body_bytes + 200))
        sends = b"".join(encode_request(RequestCode.SEND_MESSAGE_V2, one, fields, bytes(body_bytes), language="JAVA") for one in opaques)
        with behind_proxy() as (cluster, proxy, address), ExitStack() as stack, selectors.DefaultSelector() as clients:
            assert proxy.process is not None
            assert cluster.broker.process is not None
            before, port = peak_mib(proxy.process.pid), int(address.rpartition(":")[2]) + port_step(0, 0)
            for _ in range(FLOODERS):
                connection = stack.enter_context(socket.create_connection((LOOPBACK, port), timeout=30))
                connection.sendall(encode_request(RequestCode.GET_MAX_OFFSET, -1, {"topic": "TBW102", "queueId": "0"}, language="JAVA"))
                assert read_answer(connection)[0] == 0
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 << 10)
                connection.setblocking(False)
                clients.register(connection, selectors.EVENT_WRITE, memoryview(sends))
            for fault in signal.SIGSTOP, signal.SIGKILL:
                cluster.broker.process.send_signal(fault)
                flood(clients)
            grown, budget = peak_mib(proxy.process.pid) - before, BrokerConfig().buffer_bytes_max >> 20
        print(f"{FLOODERS:,} clients, bodies of {body_bytes:,} bytes: {before} MiB grow by {grown} MiB, with a budget of {budget} MiB")


def flood(clients: selectors.BaseSelector) -> None:
    until = time.monotonic() + FLOOD_S
    while time.monotonic() < until:
        for key, events in clients.select(0.1):
            try:
                clients.modify(key.fileobj, events, key.data[os.write(key.fd, key.data) :])
            except BlockingIOError:
                continue
            except OSError:  # the proxy has given the group up
                clients.unregister(key.fileobj)


def peak_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10


def failover(options: argparse.Namespace) -> None:
    """The kills are spread evenly over the time between two route polls."""
    for system in ("trmq", "apache"):
        with prepared(Kind(system), "vote", {}) as group, ExitStack() as stack:
            group.start()
            master, applications = group.wait_for_master(), []
            for name, address in (("direct", group.name_server), ("proxy", stack.enter_context(proxy_of(group))[1])):
                create_topics(name, master.port, master.ip)
                applications.append(stack.enter_context(closing(Application("java-5", name, address, group.folder / f"java-{name}"))))
            failovers = Failovers(group, applications)
            rounds = Rounds(Stage(group), failovers)
            failovers.begin()
            polled = applications[0].sends["sync"][0].began
            for number in range(options.kills):
                phase = POLL_MS * (number + 0.5) / options.kills
                due = now_ms() + (polled + phase - now_ms()) % POLL_MS
                wait_until(lambda due=due: now_ms() >= due, "the time of the next kill")  # type: ignore[misc]
                rounds.play([("kill", rounds.stage.master())])
            for one in applications:
                place = "kill", one.name, "sync"
                pauses, failed = failovers.pauses[place], failovers.failed[place]
                print(
                    f"{system}, {one.name}: {failed / options.kills:,.1f} failed sends a kill; ms without an ack: {sorted(pauses)}",
                    flush=True,
                )


def main() -> None:
    parts = {part.__name__: part for part in (delay, cpu, idle, memory, failover)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(parts))
    parser.add_argument("--turns", type=int, default=10, help="of each side, for the delay")
    parser.add_argument("--kills", type=int, default=5, help="of each system")
    options = parser.parse_args()
    for name in options.only.split(","):
        if name not in parts:
            parser.error(f"--only has {name}: choose from {', '.join(parts)}")
        parts[name](options)


if __name__ == "__main__":
    main()
