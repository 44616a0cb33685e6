"""Real servers with a gRPC endpoint."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from process.rig.cluster import Cluster
from process.rig.ports import LOOPBACK, free_port
from process.rig.processes import ServerProcess

SHORT_TIMES = "--set", "minInvisibleTimeMillsForRecv=1000"


def listens(port: int) -> bool:
    with socket.create_connection((LOOPBACK, port), timeout=5):
        return True


@contextmanager
def serving(group: Cluster, *, proxy: bool) -> Iterator[str]:
    """Run the group. Yields the gRPC address of `trmq proxy` in front of it, or else of its first broker."""
    with ExitStack() as stack:
        stack.callback(group.stop)
        if proxy:
            group.start()
            port = free_port()
            options = "--namesrv", group.name_server, "--port", str(port), "-c", str(group.brokers[0].conf), *SHORT_TIMES
            home = group.folder / "proxy"
            server = ServerProcess([sys.executable, "-m", "trmq", "proxy", *options], home, {"HOME": str(home)})
            server.start()
            stack.callback(server.stop)
        else:
            port, server = free_port(), group.brokers[0]
            server.command += ["--grpc-port", str(port), *SHORT_TIMES]
            group.start()
        server.wait_until(lambda: listens(port), "the gRPC service")
        yield f"{LOOPBACK}:{port}"
