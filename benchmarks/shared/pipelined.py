"""A raw sender that keeps many requests in flight on one connection. It needs no Java."""

from __future__ import annotations

import json
import socket
import struct
from collections.abc import Sequence

from shared.ordinary import ORDINARY, Shape
from shared.pairs import SEND, send_fields

from process.rig.probes import call

IN_FLIGHT = 256
BUILT_AT_ONCE = 40_000
"""The most requests that `Pipe.send` has in memory."""


def request(code: int, fields: dict[str, str], opaque: int, body: bytes = b"") -> bytes:
    head = {"code": code, "language": "JAVA", "version": 493, "opaque": opaque, "flag": 0, "extFields": fields}
    header = json.dumps(head, separators=(",", ":"), ensure_ascii=False).encode("utf-8", "backslashreplace")
    return struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body


def send_request(topic: str, queue: int, opaque: int, shape: Shape = ORDINARY) -> bytes:
    return request(SEND, send_fields(topic, queue, shape.encoded()), opaque, (b"%d" % opaque).ljust(shape.body, b"x"))


class Pipe:
    """One connection with many requests in flight; counts answers by their frames."""

    def __init__(self, port: int, shape: Shape = ORDINARY) -> None:
        self.shape = shape
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = b""
        self.opaque = 0

    def answers(self) -> int:
        """Block until at least one answer is complete. Returns the number of complete answers."""
        count = 0
        while count == 0:
            chunk = self.socket.recv(1 << 18)
            if not chunk:
                raise ConnectionError("the broker closed the connection")
            self.buffer += chunk
            at = 0
            while len(self.buffer) - at >= 4:
                size = int.from_bytes(self.buffer[at : at + 4], "big")
                if len(self.buffer) - at < 4 + size:
                    break
                at += 4 + size
                count += 1
            self.buffer = self.buffer[at:]
        return count

    def build(self, count: int, queues: Sequence[tuple[str, int]]) -> list[bytes]:
        """Requests for the queues in turn."""
        self.opaque += count
        return [send_request(*queues[opaque % len(queues)], opaque, self.shape) for opaque in range(self.opaque - count, self.opaque)]

    def pump(self, frames: list[bytes]) -> None:
        sent = done = 0
        while done < len(frames):
            if more := frames[sent : done + IN_FLIGHT]:
                self.socket.sendall(b"".join(more))
                sent += len(more)
            done += self.answers()

    def send(self, count: int, topic: str, queues: int) -> None:
        for first in range(0, count, BUILT_AT_ONCE):
            self.pump(self.build(min(BUILT_AT_ONCE, count - first), [(topic, queue) for queue in range(queues)]))


def create(port: int, topic: str, queues: int) -> None:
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
    code, _, _ = call(port, 17, fields)
    assert code == 0, code
