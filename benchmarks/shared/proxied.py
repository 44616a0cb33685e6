"""A group behind `trmq proxy`, and a producer without retries: what `grey_faults.py` and `heavy_group.py` share."""

from __future__ import annotations

import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager

from shared.pairs import OK, Connection, send

from interop.unnoticed import proxy_of
from process.rig.cluster import Cluster, port_of
from support.waiting import wait_until

ROUTE = 105
TOPIC = "probe"
TIMEOUT_S = 3
"""That of the official clients."""


class Sender:
    """Sends to queue 0 of `TOPIC`. It keeps its route for ever, and its connection until that fails."""

    def __init__(self, proxy_port: int) -> None:
        self._proxy_port = proxy_port
        self._master_port = 0
        self._connection: Connection | None = None

    def send(self) -> bool:
        """Whether the answer is SEND_OK."""
        try:
            self._master_port = self._master_port or self._find_master()
            self._connection = self._connection or Connection(self._master_port, TIMEOUT_S)
            return send(self._connection, TOPIC) == OK
        except OSError:
            self.close()
            return False

    def _find_master(self) -> int:
        with Connection(self._proxy_port, TIMEOUT_S) as names:
            route = names.call(ROUTE, {"topic": "TBW102"})[2]
        if (master := re.search(rb'[{,]"?0"?:"[\w.-]+:(\d+)"', route)) is None:
            raise ConnectionError("the route has no master")
        return int(master[1])

    def close(self) -> None:
        if self._connection is not None:
            self._connection.socket.close()
            self._connection = None


def send_as_new_client(proxy_port: int) -> bool:
    with closing(Sender(proxy_port)) as sender:
        return sender.send()


@contextmanager
def behind_proxy(group: Cluster) -> Iterator[int]:
    """Starts the group and its proxy, and yields the proxy's port. At the end the stores are deleted, and the logs stay."""
    try:
        group.start().wait_for_master()
        with proxy_of(group) as (_, address):
            wait_until(lambda: send_as_new_client(port_of(address)), "a send passes the proxy")
            yield port_of(address)
    finally:
        group.kill_all()
        for broker in group.brokers:
            shutil.rmtree(broker.store, ignore_errors=True)


def exit_at_sigterm() -> None:
    """Otherwise `timeout` would leave the servers running."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
