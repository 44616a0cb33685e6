"""Failovers of one group behind `trmq proxy`, as applications with default settings see them. Prints a table.

    PYTHONPATH=tests python -m interop.unnoticed [--rounds 50] [--modes vote,controller] [--faults kill,cut] [--clients go] [--secure]

kill, pause, stop   SIGKILL, SIGSTOP and SIGTERM
transfer            `trmq ha transfer`
cut                 the master loses everybody

Each client sends and consumes in every way that it has. For SQL92 the brokers get enablePropertyFilter=true.

The run fails if a send fails, if a message is stored twice, missed (P-APP-1) or out of order (P-APP-4), or if deliveries do not go on
within 3 s of the new master's first ack. It still plays all rounds, and then keeps its stores and logs.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle, islice
from pathlib import Path

import trmq.sync
from process.rig.cluster import Cluster, port_of
from process.rig.ports import LOOPBACK, free_port
from process.rig.probes import call
from process.rig.processes import START_S, ServerProcess
from process.rig.rounds import Rounds
from process.rig.stage import Stage
from support.waiting import wait_until

from . import jvm, network
from .applications import CLIENTS, EveryWay, program
from .unnoticed_judge import Unnoticed
from .unnoticed_secure import PROXY_HOST, USER, Security

FAULTS = ("kill", "stop", "transfer", "pause", "cut")
STOP_S = 5
"""A master that has handed over may serve on as a slave for 35 s, if a producer has connected to it. It is then killed."""
SQL92 = {"enablePropertyFilter": "true"}
PAUSE_MS = 200
PROXY_PORTS = 48
"""Enough for two groups."""


@contextmanager
def proxy_of(
    group: Cluster, *options: str, name: str = "proxy", before_start: Callable[[ServerProcess], None] = lambda _: None
) -> Iterator[tuple[ServerProcess, str]]:
    """Run `trmq proxy` in front of a running group. Yields the process and its name server address."""
    port, home = free_port(above=PROXY_PORTS), group.folder / name
    command = [sys.executable, "-m", "trmq", "proxy", "--namesrv", group.name_server, "--remoting-port", str(port), *options]
    server = ServerProcess(command, home, {"HOME": str(home)})
    before_start(server)
    server.start()
    try:
        server.wait_until(lambda: call(port, 106)[0] == 0, "the proxy")
        yield server, f"{LOOPBACK}:{port}"
    finally:
        server.stop()
    assert "Traceback" not in server.output()


def prepare(group: Cluster, clients: Sequence[str], security: Security | None) -> None:
    """The ordered topics are only in the broker group that is struck."""
    masters = {name: group.wait_for_master(name) for name in {broker.setting("brokerName") for broker in group.brokers}}
    with trmq.sync.connect(group.name_server) as mq:
        for client in clients:
            mq.admin.create_topic(f"{client}-ordered", queues=1, broker=masters["broker-a"].address)
            mq.admin.create_topic(f"{client}-requests", queues=1)
            mq.admin.create_topic(f"{client}-plain", queues=2)
        mq.admin.create_group("grpc-orderly", consumeMessageOrderly=True)
        if security:
            security.admit(mq)


def play(
    group: Cluster,
    faults: Sequence[str],
    clients: Sequence[str],
    net: network.Network | None = None,
    security: Security | None = None,
    pause_ms: int = PAUSE_MS,
) -> Unnoticed:
    """Start the group, its proxy and the applications, play the faults, and stop everything. The caller must look at the findings."""
    with ExitStack() as stack:
        stack.callback(group.kill_all)
        group.start()
        prepare(group, clients, security)
        grpc_port = str(free_port())
        options = ["--grpc-port", grpc_port] if "grpc" in clients else []
        _, address = stack.enter_context(proxy_of(group, *options, *(security.proxy_options if security else ())))
        applications = []
        for client in clients:
            host = PROXY_HOST if security and client != "go" else LOOPBACK  # Go refuses a host name for its name server
            port = grpc_port if client == "grpc" else port_of(address)
            secured = (USER, security.java_options) if security else ()
            one = stack.enter_context(closing(EveryWay(client, f"{host}:{port}", group.folder / client, pause_ms, *secured)))
            wait_until(lambda one=one: one.read().sends, f"{client} has started", START_S)  # together they would time out
            applications.append(one)
        judge = Unnoticed(group, applications)
        rounds = Rounds(Stage(group, net, stop_s=STOP_S), judge)
        judge.begin()
        try:
            rounds.play((fault, rounds.stage.master()) for fault in faults)
            rounds.check()
        finally:
            print(judge.table(), flush=True)
    return judge


def passes(mode: str, faults: Sequence[str], clients: Sequence[str], options: argparse.Namespace) -> bool:
    folder = Path(tempfile.mkdtemp(prefix=f"unnoticed-{mode}-"))
    print(f"{mode}: stores and logs are in {folder}", flush=True)
    group = Cluster("trmq", folder, mode, groups=2 if options.secure else 1, **SQL92)
    with ExitStack() as stack:
        net = stack.enter_context(closing(network.Network(group.brokers)))
        security = stack.enter_context(closing(Security(group))) if options.secure else None
        try:
            if play(group, faults, clients, net, security, options.pause_ms).findings:
                return False
        except AssertionError:
            traceback.print_exc()
            return False
    shutil.rmtree(folder)
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=50, help="in each mode")
    parser.add_argument("--modes", default="vote,controller")
    parser.add_argument("--faults", default=",".join(FAULTS), help="they are played in turn")
    parser.add_argument("--clients", default=",".join(CLIENTS))
    parser.add_argument("--pause-ms", type=int, default=PAUSE_MS, help="between two sends of one way, on average")
    parser.add_argument("--secure", action="store_true", help="with users, TLS that ends at the proxy, two broker groups and host names")
    options = parser.parse_args()
    faults, clients = options.faults.split(","), options.clients.split(",")
    for option, given, known in (("--faults", faults, FAULTS), ("--clients", clients, CLIENTS)):
        if unknown := set(given) - set(known):
            parser.error(f"{option} has {', '.join(unknown)}: choose from {', '.join(known)}")
    if clients == ["grpc"]:
        parser.error("the acks of gRPC do not show a new master: add another client to --clients")
    if not jvm.available() or not network.available():
        parser.error(network.MISSING if jvm.available() else jvm.MISSING)
    for client in clients:
        program(client)
    network.enter("--mount")
    plan = list(islice(cycle(faults), options.rounds))
    if failed := [mode for mode in options.modes.split(",") if not passes(mode, plan, clients, options)]:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
