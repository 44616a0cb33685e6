"""Records that the consumers' tests store, whole or damaged."""

from __future__ import annotations

import struct
from collections.abc import Callable

import pytest

from trmq.broker.service import Broker
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.client.values.messages import Received
from trmq.log.commitlog.checked import CheckedLog
from trmq.message import MessageQueue, encode_host

SENT, DAMAGED = 7, 2
"""The number of messages, and the index of the damaged one."""


def head(at: int, code: str, value: int) -> Callable[[bytes], bytes]:
    """The record with one header field changed."""

    def change(record: bytes) -> bytes:
        found = bytearray(record)
        struct.pack_into(f">{code}", found, at, value)
        return bytes(found)

    return change


DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "a size of nothing": head(0, "i", 0),
    "a size that reaches into the next": head(0, "i", 250),
    "a size beyond all": head(0, "i", 1 << 30),
    "another magic": head(4, "I", 0x12345678),
    "an offset before": head(20, "q", 0),
    "an offset behind": head(20, "q", 1 << 40),
    "the offset of its successor": head(20, "q", DAMAGED + 1),
    "a body of another length": head(84, "i", 3),
    "another body": lambda record: record.replace(b"body", b"Body"),
    "all of it": lambda record: b"\x78" * len(record),
    "nothing of it": lambda record: bytes(len(record)),
}


def store(broker: Broker, body: bytes, properties: dict[str, str], sys_flag: int = 0) -> None:
    """Store a message as another client, or Apache's broker, would."""
    broker.opened.appender.put(
        PutRequest("T", 0, body, properties, flag=0, sys_flag=sys_flag, born_ms=1, born_host=encode_host(("10.0.0.9", 1)), again=True)
    )


QUEUE = MessageQueue("T", "b", 0)


def message(offset: int, size: int = 100) -> Received:
    return Received(QUEUE, offset, 0, b"x", b"", 0, 0, 0, b"\0" * 8, 0, b"\0" * 8, 0, size)


def serve_unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the brokers serve damaged records, as Apache's and those of earlier releases do."""
    monkeypatch.setattr(CheckedLog, "are_sound", lambda self, data, starts, sizes: True)
    monkeypatch.setattr(CheckedLog, "sound_end", lambda self, data, phy, strictly=False: phy + len(data))
