"""The cluster as `trmq cluster init` writes it, on three loopback addresses, with a proxy beside the application."""

from __future__ import annotations

import itertools
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

from shared.sides import Kind, pids_of

import trmq.sync
from interop.machines import children_of
from process.rig.processes import TRMQ, ServerProcess
from process.server import ANY_DISK_ENV, CLEAN_ENV
from process.server import trmq as command
from trmq.config.client_file import load_client

FIRST_ADDRESSES = itertools.cycle(range(10, 250, 10))
"""The last byte of each cluster's first address. So the clusters of two checkouts can run side by side."""
PROXY_PORT = 9900
GRPC_PORT = 8081


class WrittenCluster:
    """Starts the machines and the proxy; `stack` ends them. `options` are those of `trmq cluster init`. No file is changed.

    `before_start` is called with each machine.
    """

    def __init__(self, stack: ExitStack, kind: Kind, options: Sequence[str], before_start: Callable[[ServerProcess], None]) -> None:
        first = next(FIRST_ADDRESSES)
        application, *self._machines = (f"127.0.0.{first + step}" for step in range(4))
        self.name_server = f"{application}:{PROXY_PORT}"
        """Where the application finds the proxy."""
        self.grpc_endpoint = f"{application}:{GRPC_PORT}"
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # or `timeout` would leave the servers running
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        self._files = self.folder / "trmq-cluster"
        self.application_file = self._files / "applications/trmq.conf"
        written = command("cluster", "init", *self._machines, "--folder", self._files, *options)
        if written.code:
            raise SystemExit(written.err)
        self.brokers = [self._server(stack, kind, "serve", name) for name in self._machines]
        for machine in self.brokers:
            before_start(machine)
            machine.start()
        for machine in self.brokers:
            machine.line("The cluster is ready")
        self._proxy = self._server(stack, kind, "proxy", "applications", "--bind", application).start()
        self._proxy.line("remoting proxy boot success")
        self.nodes = [*self.brokers, self._proxy]

    def _server(self, stack: ExitStack, kind: Kind, verb: str, name: str, *options: str) -> ServerProcess:
        words = [*TRMQ, verb, "-c", self._files / name / "trmq.conf", *options]
        server = ServerProcess(words, self.folder / name, inherited=CLEAN_ENV | ANY_DISK_ENV)
        kind.apply(server)
        stack.callback(server.stop)
        return server

    def as_operator(self) -> AbstractContextManager[trmq.sync.Client]:
        return trmq.sync.connect(config=self._files / "operator/trmq.conf")

    def application_user(self) -> str:
        """NAME:PASSWORD, or "" in a cluster without users."""
        config = load_client(self.application_file, {}).config
        return f"{config.access_key}:{config.secret_key}" if config.access_key else ""

    def master(self) -> str:
        """The address of the master."""
        with self.as_operator() as mq:
            return mq.admin.masters()[0].address

    def all_pids(self) -> str:
        """The processes of all servers, joined by "+"."""
        return _with_children(self.nodes)

    def pids(self) -> list[str]:
        """The processes of all servers and of each part, as `Bench.java` takes them. A machine's own proxy counts with its machine."""
        master = self.brokers[self._machines.index(self.master().partition(":")[0])]
        parts = {
            "broker": self.nodes,
            "broker.master": [master],
            "broker.slaves": [one for one in self.brokers if one is not master],
            "broker.proxy": [self._proxy],
        }
        return [f"{name}={_with_children(servers)}" for name, servers in parts.items()]


def _with_children(servers: Sequence[ServerProcess]) -> str:
    return "+".join([pids_of(*servers), *map(str, children_of({server.pid for server in servers}))])
