"""A real `trmq serve` process, and a peer that speaks to it over a bare socket: any bytes, no client in between."""

from __future__ import annotations

import json
import os
import re
import socket
import struct
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

from process.rig.processes import TRMQ, ServerProcess
from trmq.common.record import decode_records

SEND, PULL, BROKER_RUNTIME = 310, 11, 28
CLEAN_ENV = {name: value for name, value in os.environ.items() if not re.match("TRMQ_(?!PURE_PYTHON$)|NAMESRV_ADDR", name)}
"""The environment without the variables that configure trmq. A process under test runs on the same path as the tests, kernel or Python."""
SMALL_STORE = {"mappedFileSizeCommitLog": 16 << 20, "mappedFileSizeConsumeQueue": 120_000, "maxHashSlotNum": 50_000, "maxIndexNum": 200_000}
"""Small files, because a broker preallocates 1 GiB each by default, and the machine may lack the space."""
ANY_DISK = {"diskSpaceWarningLevelRatio": 100, "diskMaxUsedSpaceRatio": 100, "cleanFileForciblyEnable": "false"}
"""Sends are taken, and files are kept, however full the machine's disk is."""
ANY_DISK_ENV = {f"TRMQ_{key}": str(value) for key, value in ANY_DISK.items()}
SMALL_STORE_ENV = CLEAN_ENV | ANY_DISK_ENV | {f"TRMQ_{key}": str(value) for key, value in SMALL_STORE.items()}
"""The environment for brokers under test whose subject is neither the size of files nor the disk. Command lines and admin commands
override it; the conf file does not."""


class Answer(NamedTuple):
    code: int
    remark: str
    ext: dict[str, str]
    body: bytes


class Finished(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def sentence(self) -> str:
        """The only line of standard error. A traceback or a second line fails the test."""
        assert "Traceback" not in self.err, self.err
        lines = [line for line in self.err.splitlines() if line]
        assert len(lines) == 1, self.err
        assert lines[0].startswith("trmq: ")
        return lines[0]


def trmq(*arguments: object, stdin: bytes = b"", seconds: float = 60, env: Mapping[str, str] | None = None) -> Finished:
    """Run a command to its end."""
    command = [*TRMQ, *map(str, arguments)]
    done = subprocess.run(
        command, input=stdin, capture_output=True, timeout=seconds, start_new_session=True, env=CLEAN_ENV | dict(env or {})
    )
    return Finished(done.returncode, done.stdout.decode(), done.stderr.decode())


def frame(header: bytes, body: bytes = b"", serialize: int = 0) -> bytes:
    return struct.pack(">II", 4 + len(header) + len(body), serialize << 24 | len(header)) + header + body


def request(code: int, fields: Mapping[str, object] | None = None, body: bytes = b"", *, opaque: int = 1) -> bytes:
    ext = {name: str(value) for name, value in (fields or {}).items()}
    header = {
        "code": code,
        "language": "JAVA",
        "version": 493,
        "opaque": opaque,
        "flag": 0,
        "extFields": ext,
        "serializeTypeCurrentRPC": "JSON",
    }
    return frame(json.dumps(header).encode(), body)


def send_fields(topic: str, queue_id: int = 0, properties: str = "", **changes: object) -> dict[str, object]:
    return {
        "a": "p",
        "b": topic,
        "c": "TBW102",
        "d": 4,
        "e": queue_id,
        "f": 0,
        "g": int(time.time() * 1000),
        "h": 0,
        "i": properties,
        "j": 0,
        "k": "false",
        "l": 0,
        "m": "false",
    } | changes


def pull_fields(topic: str, queue_id: int, offset: int, **changes: object) -> dict[str, object]:
    """A pull that does not wait."""
    return {
        "consumerGroup": "g",
        "topic": topic,
        "queueId": queue_id,
        "queueOffset": offset,
        "maxMsgNums": 32,
        "sysFlag": 4,
        "commitOffset": 0,
        "suspendTimeoutMillis": 0,
        "subVersion": 0,
        "subscription": "*",
        "expressionType": "TAG",
    } | changes


class Peer:
    """One connection. `send` and `read` move bytes, `ask` is a request and its answer."""

    def __init__(self, port: int, timeout: float = 20) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=timeout)
        self.opaque = 0

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self) -> Answer | None:
        """The next frame; None when the other side has closed."""
        head = self._exactly(8)
        if head is None:
            return None
        length, header_size = int.from_bytes(head[:4], "big"), int.from_bytes(head[5:8], "big")
        rest = self._exactly(length - 4)
        if rest is None:
            return None
        header = json.loads(rest[:header_size])
        return Answer(header["code"], header.get("remark") or "", header.get("extFields") or {}, rest[header_size:])

    def ask(self, code: int, fields: Mapping[str, object] | None = None, body: bytes = b"") -> Answer:
        self.opaque += 1
        self.send(request(code, fields, body, opaque=self.opaque))
        answer = self.read()
        assert answer is not None, f"the connection was closed instead of an answer to request {code}"
        return answer

    def closed_by_the_other_side(self) -> bool:
        """Waits for the end of the stream; an answer before it counts as False."""
        try:
            return self.socket.recv(1) == b""
        except ConnectionResetError:
            return True

    def _exactly(self, size: int) -> bytes | None:
        data = bytearray()
        while len(data) < size:
            try:
                chunk = self.socket.recv(min(size - len(data), 1 << 20))
            except ConnectionResetError:
                return None
            if not chunk:
                return None
            data += chunk
        return bytes(data)


class Command(ServerProcess):
    """`trmq WORDS` with exactly this environment, and with standard error apart."""

    def __init__(self, folder: Path, *words: object, env: Mapping[str, str] = SMALL_STORE_ENV) -> None:
        super().__init__([*TRMQ, *words], folder, inherited=env, errors_apart=True)


class Server(Command):
    """`trmq serve` with a name server of its own on free ports, and with small files. `acked` is every (queue, offset, body) that was
    answered SEND_OK."""

    def __init__(self, folder: Path, *options: str, topic: str = "Acked", **settings: object) -> None:
        super().__init__(folder)
        self.store, self.topic = folder / "store", topic
        self.options = [*options, *(part for name, value in settings.items() for part in ("--set", f"{name}={value}"))]
        self.port = self.ns_port = 0
        self.acked: list[tuple[int, int, bytes]] = []

    @property
    def name_server(self) -> str:
        return f"127.0.0.1:{self.ns_port}"

    def start(self, *, under: Sequence[str] = (), **options: Any) -> Self:
        """Returns when it is ready. `under` runs the command."""
        places = "--store", str(self.store), "--listen-port", "0", "--namesrv-port", "0"
        self.command = [*under, *TRMQ, "serve", *places, "--log-level", "warning", *self.options]
        super().start(**options)
        try:
            self.ns_port = self._port(r"The Name Server boot success\. serializeType=JSON, address 127\.0\.0\.1:(\d+)")
            self.port = self._port(r"The broker\[\S+, 127\.0\.0\.1:(\d+)\] boot success\.")
        except BaseException:
            self.kill()
            raise
        return self

    def _port(self, ready: str) -> int:
        line = self.line()
        found = re.match(ready, line)
        assert found, f"{line!r} where a readiness line was expected; {self.errors()}"
        return int(found[1])

    def peer(self, timeout: float = 20) -> Peer:
        return Peer(self.port, timeout)

    def ask(self, code: int, fields: Mapping[str, object] | None = None, body: bytes = b"") -> Answer:
        """One request over a connection of its own."""
        with self.peer() as peer:
            return peer.ask(code, fields, body)

    def put(self, body: bytes, queue_id: int = 0, properties: str = "", peer: Peer | None = None) -> Answer:
        """Send to `topic`, and remember each acknowledged message for `check`."""
        ask = self.ask if peer is None else peer.ask
        answer = ask(SEND, send_fields(self.topic, queue_id, properties), body)
        if answer.code == 0:
            self.acked.append((int(answer.ext["queueId"]), int(answer.ext["queueOffset"]), body))
        return answer

    def everything(self, peer: Peer) -> set[tuple[int, int, bytes]]:
        """All messages of the queues that `acked` names."""
        found = set()
        for queue_id in {queue_id for queue_id, _, _ in self.acked}:
            offset = 0
            while True:
                answer = peer.ask(PULL, pull_fields(self.topic, queue_id, offset))
                if answer.code == 21 and int(answer.ext["nextBeginOffset"]) > offset:  # earlier messages have expired
                    offset = int(answer.ext["nextBeginOffset"])
                    continue
                if answer.code not in (0, 20):
                    break
                found |= {(queue_id, message.queue_offset, bytes(message.body)) for message in decode_records(answer.body)}
                offset = int(answer.ext["nextBeginOffset"])
        return found

    def check(self) -> None:
        """Check that the server runs, answers, printed no traceback, and has all acknowledged messages."""
        assert self.running, self.errors()[-2000:]
        assert "Traceback" not in self.errors(), self.errors()[-4000:]
        with self.peer() as peer:
            assert peer.ask(BROKER_RUNTIME).code == 0
            assert self.put(b"after all that %d" % len(self.acked), peer=peer).code == 0
            missing = set(self.acked) - self.everything(peer)
        few = [(queue_id, offset, body[:40]) for queue_id, offset, body in sorted(missing)[:3]]
        assert not missing, f"{len(missing)} of {len(self.acked)} acked messages are missing, among them {few}"

    def resident_bytes(self) -> int:
        """Private memory of the process. Mapped files are left out: they are the page cache's."""
        text = Path(f"/proc/{self.pid}/status").read_text()
        found = re.search(r"RssAnon:\s+(\d+) kB", text)
        assert found
        return int(found[1]) * 1024
