"""Requests that show the state of a server, of trmq or of Apache RocketMQ."""

from __future__ import annotations

import json
import re
import socket
import struct
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from process.rig.ports import LOOPBACK
from support.waiting import wait_until

RUNTIME_INFO, CLUSTER_INFO = 28, 106
IN_FLIGHT = 60
"""Below a broker's requestsInFlightMax."""


def call(
    port: int, code: int, fields: dict[str, str] | None = None, body: bytes = b"", ip: str = LOOPBACK
) -> tuple[int, dict[str, Any], bytes]:
    """One request over a fresh connection, encoded by hand so that nothing of trmq is needed to see whether a server answers."""
    with socket.create_connection((ip, port), timeout=5) as s:
        s.sendall(request(code, fields, body))
        return read_answer(s)


def request(code: int, fields: dict[str, str] | None = None, body: bytes = b"") -> bytes:
    header = json.dumps(
        {
            "code": code,
            "language": "JAVA",
            "version": 493,
            "opaque": 1,
            "flag": 0,
            "extFields": fields or {},
            "serializeTypeCurrentRPC": "JSON",
        }
    ).encode()
    return struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body


def read_answer(s: socket.socket) -> tuple[int, dict[str, Any], bytes]:
    """Code, fields and body. Only one request may be open."""
    data = b""
    while len(data) < 4 or len(data) < 4 + int.from_bytes(data[:4], "big"):
        chunk = s.recv(65536)
        if not chunk:
            raise ConnectionError("closed without an answer")
        data += chunk
    head_size = int.from_bytes(data[5:8], "big")
    head = json.loads(data[8 : 8 + head_size])
    return head["code"], head.get("extFields") or {}, data[8 + head_size :]


def answer_codes(port: int, requests: Iterable[bytes], ip: str = LOOPBACK) -> Iterator[int]:
    """Many requests over one connection, `IN_FLIGHT` at a time. They share one opaque, so they are not for the proxy."""
    unsent = iter(requests)
    with socket.create_connection((ip, port), timeout=120) as s, s.makefile("rb") as answers:
        s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while window := list(islice(unsent, IN_FLIGHT)):
            s.sendall(b"".join(window))
            for _ in window:
                frame = answers.read(int.from_bytes(answers.read(4), "big"))
                if (code := re.search(rb'"code":(\d+)', frame)) is None:
                    raise ConnectionError("closed without an answer")
                yield int(code[1])


def runtime_info(port: int, ip: str = LOOPBACK) -> dict[str, str]:
    """Empty if the broker refuses, as it does while it changes its role."""
    code, _, body = call(port, RUNTIME_INFO, ip=ip)
    return {} if code else dict(json.loads(body)["table"])


def commit_log_end(port: int, ip: str = LOOPBACK) -> int:
    """commitLogMaxOffset as the broker reports it."""
    _, _, body = call(port, RUNTIME_INFO, ip=ip)
    found = re.search(rb'"commitLogMaxOffset":"(\d+)"', body)
    assert found is not None
    return int(found[1])


def puts(port: int) -> tuple[int, int]:
    """The messages that a trmq broker has stored with the kernel, and with Python."""
    table = json.loads(call(port, RUNTIME_INFO)[2])["table"]
    return int(table["trmqKernelPuts"]), int(table["trmqPythonPuts"])


def ha_status(port: int) -> dict[str, Any]:
    """GET_BROKER_HA_STATUS: `master`, and the slaves in `haConnectionInfo` or the link in `haClientRuntimeInfo`."""
    code, _, body = call(port, 907)
    assert code == 0, code
    return dict(json.loads(body))


def slaves_at(port: int, lag: int | None = None) -> int:
    """Slaves that are connected to a master and not far behind, or at most `lag` bytes behind what it had when it answered."""
    status = ha_status(port)
    if lag is None:
        return int(status["inSyncSlaveNums"])
    return sum(status["masterCommitLogMaxOffset"] - slave["slaveAckOffset"] <= lag for slave in status["haConnectionInfo"])


def log_ends(port: int, ip: str = LOOPBACK) -> tuple[int, int]:
    """It waits, because a broker refuses while it changes its role."""
    table = wait_until(lambda: runtime_info(port, ip), f"the broker at {ip}:{port} answers")
    return int(table["commitLogMinOffset"]), int(table["commitLogMaxOffset"])
