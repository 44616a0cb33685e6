"""The deployments that play each program, and the drivers of the clients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from interop import jvm
from interop.grpc_clients.drivers import Driver, program
from interop.grpc_clients.servers import SHORT_TIMES, apache_proxy, listens
from interop.unnoticed import proxy_of
from process.rig.cluster import Cluster, port_of
from process.rig.nodes import WITH_TIMERS
from process.rig.ports import LOOPBACK, free_port
from process.rig.probes import CLUSTER_INFO, call
from process.rig.processes import ServerProcess
from support.waiting import wait_until

DEPLOYMENTS = {"apache": ("apache", "single"), "single": ("trmq", "single"), "voters": ("trmq", "vote"), "control": ("apache", "single")}
"""Name -> kind and mode. The clients reach the voters through `trmq proxy`. "control" is a second Apache, to test the comparison."""
TRMQS = "single", "voters"
SETTINGS = {
    "autoCreateTopicEnable": "false",
    "enablePropertyFilter": "true",
    "transactionTimeOut": 3000,
    "transactionCheckInterval": 2000,
    "transactionOpMsgMaxSize": 1,  # until Apache has written an outcome, it checks again and stores a second copy
    "transactionOpBatchInterval": 3_600_000,  # so long after its last outcome, a thread of Apache's begins to spin
    "maxMessageSize": 65536,  # each thread of Apache's that stores a message takes a direct buffer of this size
    "registerNameServerPeriod": 10_000,  # Apache's name server may miss a change of a topic until the next registration
    "enableMixedMessageType": "true",
    "transactionCheckMax": 100,
    "mappedFileSizeConsumeQueue": 6000,
}
JAVA_OPTIONS = "-Xmx1g", "-Dcom.rocketmq.remoting.client.connect.timeout=30000", "-Dcom.rocketmq.remoting.client.worker.size=1"
STOP_S = 120


class Side:
    """One deployment. `name_server` and `endpoint` are the addresses for remoting clients and for gRPC clients."""

    def __init__(self, name: str, folder: Path) -> None:
        kind, mode = DEPLOYMENTS[name]
        self.name, self.cluster = name, Cluster(kind, folder / name, mode, **SETTINGS, **WITH_TIMERS[kind])
        self.name_server = self.endpoint = ""
        self.proxy: ServerProcess | None = None

    def start(self, stack: ExitStack, with_grpc: bool) -> None:
        cluster, grpc_port = self.cluster, free_port()
        self.endpoint = f"{LOOPBACK}:{grpc_port}"
        if self.name == "single":
            cluster.broker.command += ["--grpc-port", str(grpc_port), *SHORT_TIMES]
        self.name_server = stack.enter_context(cluster).start().name_server
        if self.name == "voters":
            cluster.wait_for_master()
            options = "--port", str(grpc_port), "-c", str(cluster.broker.conf), *SHORT_TIMES
            self.proxy, self.name_server = stack.enter_context(proxy_of(cluster, *options))
        elif cluster.kind == "apache" and with_grpc:
            self.proxy, self.endpoint = stack.enter_context(apache_proxy(cluster, transactionHeartbeatPeriodSecond=2))
        self._wait_until_ready()

    def restart(self, what: str) -> None:
        """Cleanly. Of the voters, the master restarts. Without a proxy of trmq's, the broker has the connections, and restarts for it."""
        # Apache's proxy restarts with its broker, as trmq's endpoint does. It would refuse sends to topics that it asked for meanwhile.
        restarts_proxy = self.proxy is not None and (what == "proxy" or self.name != "voters")
        if not (restarts_proxy and self.name == "voters"):
            broker = self.cluster.wait_for_master() if self.cluster.elects else self.cluster.broker
            broker.end(seconds=STOP_S)
            broker.start_and_wait()
        if restarts_proxy:
            self.proxy.end(seconds=STOP_S)
            self.proxy.start()
        self._wait_until_ready()

    def _wait_until_ready(self) -> None:
        if self.cluster.elects:
            self.cluster.wait_for_master()
        wait_until(lambda: b'0:"' in call(port_of(self.name_server), CLUSTER_INFO)[2].replace(b'"0"', b"0"), f"{self.name} has a master")
        if self.proxy or self.name == "single":
            wait_until(lambda: listens(port_of(self.endpoint)), f"{self.name} serves gRPC", 180)


class Stage(NamedTuple):
    """The first side is the oracle. One driver for each client serves all sides, and the driver "admin" has their operators."""

    sides: list[Side]
    drivers: dict[str, Driver]

    def restart(self, what: str) -> None:
        """Apache takes much longer. It goes first, or its time would hide that a consumer of trmq stands still."""
        for kind in "apache", "trmq":
            with ThreadPoolExecutor() as threads:
                list(threads.map(lambda side: side.restart(what), [side for side in self.sides if side.cluster.kind == kind]))


def command(client: str, home: Path) -> list[str]:
    if client == "grpc":
        return program("java")
    return [str(jvm.go_program("calls"))] if client == "go" else jvm.driver("Calls", home, *JAVA_OPTIONS, older=client == "java-4")


@contextmanager
def staged(folder: Path, clients: Sequence[str], deployments: Sequence[str] = TRMQS) -> Iterator[Stage]:
    with ExitStack() as stack:
        sides = [Side(name, folder) for name in ("apache", *deployments)]
        with ThreadPoolExecutor() as threads:
            starts = [threads.submit(side.start, stack.enter_context(ExitStack()), "grpc" in clients) for side in sides]
            drivers = {
                client: stack.enter_context(closing(Driver(client, folder / client, command(client, folder / client))))
                for client in ("admin", *clients)
            }
        for side, start in zip(sides, starts, strict=True):
            start.result()
            wait_until(
                lambda side=side: drivers["admin"].begin("open", side.name, kind="admin", endpoint=side.name_server).result(),
                f"the operator reaches {side.name}",
                despite=(jvm.DriverError,),
            )
        yield Stage(sides, drivers)
