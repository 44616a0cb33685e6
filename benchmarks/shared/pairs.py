"""A name server, a master and its slave, of trmq or of Apache RocketMQ, as processes with one interface; and raw requests to them.

The replication benchmarks share this module. Settings are the defaults of either system except for ports, addresses, file sizes,
`inSyncReplicas=2` (under which Apache's SYNC_MASTER waits for its slave, as trmq's does by default) and the caller's settings.
"""

from __future__ import annotations

import json
import re
import shutil
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from shared.ordinary import ORDINARY

ROOT = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / name) for name in ("tests", "src", "specs", "lab")]

from process.rig.cluster import Cluster  # noqa: E402
from support.waiting import wait_until  # noqa: E402

JVM_APACHE = {
    "namesrv": ["-Xms256m", "-Xmx256m", "-XX:+UseG1GC"],
    "broker": ["-Xms512m", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxDirectMemorySize=1g"],
}
SETTINGS: dict[str, Any] = {
    "mappedFileSizeCommitLog": 256 << 20,
    "messageDelayLevel": "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h",
}
SEND, BATCH, PULL, CREATE_TOPIC, RUNTIME_INFO, MAX_OFFSET, CLUSTER_INFO, HA_STATUS = 310, 320, 11, 17, 28, 30, 106, 907
FOUND = OK = 0


class Pair(Cluster):
    """Start the parts one by one or all with `start`; all files are in `folder`. `profile` names a file for the profile of one role."""

    def __init__(
        self,
        kind: str,
        folder: Path,
        *,
        master: dict[str, Any] | None = None,
        slave: dict[str, Any] | None = None,
        profile: tuple[str, Path] | None = None,
        **both: Any,
    ) -> None:
        super().__init__(kind, folder, "pair", jvm_options=JVM_APACHE, **(SETTINGS | both))
        self.master, self.slave = self.brokers
        self.master.settings |= {"inSyncReplicas": 2} | (master or {})
        self.slave.settings |= slave or {}
        self.choose_ports()
        for node in self.nodes:
            if profile is not None and profile[0] == node.name:
                node.command[1:1] = "-m", "cProfile", "-o", str(profile[1])

    def start(self) -> Pair:
        """Start the three processes in turn; returns when a send was acknowledged by both brokers."""
        self.start_master()
        self.slave.start()
        self.wait_for_ack()
        return self

    def start_master(self) -> None:
        self.start_name_servers()
        self.master.start()
        self.master.wait_until(self.registered, f"{self.kind} master")

    def registered(self) -> bool:
        """The name server has a route to the master."""
        with Connection(self.ns_port) as connection:
            return f":{self.port}".encode() in connection.call(CLUSTER_INFO)[2]

    def wait_for_ack(self, seconds: float = 90) -> None:
        """Wait until the master answers a send with SEND_OK, which it does only when a slave has it."""
        what = f"{self.kind}: a send is acknowledged with a slave"

        def acknowledged() -> bool:
            with Connection(self.port) as connection:
                return wait_until(lambda: all_run() and send(connection, "probe") == OK, what, seconds, 0.005, despite=())

        def all_run() -> bool:
            for node in self.nodes:
                if node.process is not None and not node.running:
                    raise RuntimeError(f"{node.name} of {self.kind} ended at start: {node.output()[-2000:]}")
            return True

        self.master.wait_until(acknowledged, what, seconds, 0.002)

    def wait_for_copy(self, seconds: float = 60) -> None:
        """Wait until the slave's log ends where the master's does."""
        with Connection(self.port) as master, Connection(self.slave.port) as slave:
            wait_until(lambda: log_end(slave) == log_end(master), f"{self.kind}: the slave holds what the master holds", seconds, 0.01)

    def empty_slave(self) -> None:
        """Kill the slave and delete its store."""
        self.slave.kill()
        shutil.rmtree(self.slave.store, ignore_errors=True)


@contextmanager
def pair(kind: str, **settings: Any) -> Iterator[Pair]:
    """A pair in a folder of its own, not yet started; killed and deleted at the end."""
    with TemporaryDirectory(prefix="bench-") as folder:
        made = Pair(kind, Path(folder), **settings)
        try:
            yield made
        finally:
            made.kill_all()


class Connection:
    """Requests one at a time over one connection."""

    def __init__(self, port: int, timeout: float = 30) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.opaque = 0

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def call(self, code: int, fields: dict[str, str] | None = None, body: bytes = b"") -> tuple[int, dict[str, Any], bytes]:
        """The answer's code, its fields with the remark among them, its body."""
        self.opaque += 1
        header = json.dumps(
            {
                "code": code,
                "language": "JAVA",
                "version": 493,
                "opaque": self.opaque,
                "flag": 0,
                "extFields": fields or {},
                "serializeTypeCurrentRPC": "JSON",
            }
        ).encode()
        self.socket.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
        while True:
            frame = self._read(int.from_bytes(self._read(4), "big"))
            head_end = 4 + int.from_bytes(frame[1:4], "big")
            head = json.loads(frame[4:head_end])
            if head["opaque"] == self.opaque and head["flag"] & 1:
                return head["code"], (head.get("extFields") or {}) | {"remark": head.get("remark")}, frame[head_end:]

    def _read(self, size: int) -> bytes:
        pieces: list[bytes] = []
        while size:
            pieces.append(self.socket.recv(size))
            if not pieces[-1]:
                raise ConnectionError("closed without an answer")
            size -= len(pieces[-1])
        return b"".join(pieces)


def listens(port: int) -> bool:
    """Check by connecting, because a trial bind could take the port from a starting server."""
    with socket.socket() as s:
        return s.connect_ex(("127.0.0.1", port)) == 0


def send_fields(topic: str, queue: int, properties: str, batch: bool = False) -> dict[str, str]:
    return {
        "a": "bench",
        "b": topic,
        "c": "TBW102",
        "d": "4",
        "e": str(queue),
        "f": "0",
        "g": str(int(time.time() * 1000)),
        "h": "0",
        "i": properties,
        "j": "0",
        "k": "false",
        "m": str(batch).lower(),
    }


def send(connection: Connection, topic: str, queue: int = 0, body: bytes = b"x" * 128) -> int:
    return connection.call(SEND, send_fields(topic, queue, ORDINARY.encoded()), body)[0]


def create_topic(connection: Connection, topic: str, queues: int = 4, **more: str) -> None:
    fields = {
        "topic": topic,
        "defaultTopic": "TBW102",
        "readQueueNums": str(queues),
        "writeQueueNums": str(queues),
        "perm": "6",
        "topicFilterType": "SINGLE_TAG",
        "topicSysFlag": "0",
        "order": "false",
    }
    code, fields, _ = connection.call(CREATE_TOPIC, fields | more)
    if code != OK:
        raise RuntimeError(f"topic {topic} was not created: {code} {fields['remark']}")


def pull_fields(topic: str, queue: int, offset: int) -> dict[str, str]:
    """For a pull of one message that does not wait."""
    return {
        "consumerGroup": "bench",
        "topic": topic,
        "queueId": str(queue),
        "queueOffset": str(offset),
        "maxMsgNums": "1",
        "sysFlag": "4",
        "commitOffset": "0",
        "suspendTimeoutMillis": "0",
        "subscription": "*",
        "subVersion": "0",
        "expressionType": "TAG",
    }


def pull(connection: Connection, topic: str, queue: int = 0) -> tuple[int, str | None]:
    """Code and remark of a pull at offset 0 that does not wait."""
    code, answer, _ = connection.call(PULL, pull_fields(topic, queue, 0))
    return code, answer["remark"]


def log_end(connection: Connection) -> int:
    """commitLogMaxOffset as the broker reports it."""
    _, _, body = connection.call(RUNTIME_INFO)
    found = re.search(rb'"commitLogMaxOffset":"(\d+)"', body)
    assert found is not None, body
    return int(found[1])


def messages_in(connection: Connection, topic: str, queues: int = 4) -> int:
    """Messages of the topic that a consumer could read, by the ends of its queues."""
    return sum(int(connection.call(MAX_OFFSET, {"topic": topic, "queueId": str(queue)})[1].get("offset") or 0) for queue in range(queues))


def reported(connection: Connection) -> int | None:
    """The furthest offset that a connected slave reported to this master; None without a slave."""
    code, fields, body = connection.call(HA_STATUS)
    if code != OK:
        raise RuntimeError(f"no HA status: {code} {fields['remark']}")
    slaves = json.loads(body).get("haConnectionInfo") or []
    return max((int(slave["slaveAckOffset"]) for slave in slaves), default=None)


def fill(port: int, topic: str, until: Callable[[int, int], bool], per_batch: int = 1000, body: bytes = b"x" * 1024) -> int:
    """Send batches over one connection, without waiting for a slave, until `until(messages sent, log end)`. Returns the count."""
    sent = 0
    with Connection(port) as connection:
        while not until(sent, log_end(connection)):
            parts = [part(ORDINARY.encoded(wait=False).encode(), body) for _ in range(per_batch)]
            fields = send_fields(topic, sent // per_batch % 4, "WAIT\x01false\x02", batch=True)
            code, answer, _ = connection.call(BATCH, fields, b"".join(parts))
            if code == OK:
                sent += per_batch
            elif code == 2:  # busy: Apache's flow control
                time.sleep(0.1)
            else:
                raise RuntimeError(f"a batch was refused: {code} {answer['remark']}")
    return sent


def part(properties: bytes, body: bytes) -> bytes:
    """One message of a batch's body."""
    size = 22 + len(body) + len(properties)
    return b"".join((struct.pack(">iiiii", size, 0, 0, 0, len(body)), body, struct.pack(">h", len(properties)), properties))
