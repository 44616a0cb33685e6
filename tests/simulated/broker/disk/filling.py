"""Fills a broker's disk."""

from __future__ import annotations

from typing import Any

import trio

from simulated.broker.harness import BrokerRig, Client
from trmq.message import TRACE_TOPIC

SMALL: dict[str, Any] = {"mapped_file_size_commit_log": 1 << 16}


async def add_files(client: Client, count: int, topic: str = TRACE_TOPIC) -> None:
    """Each file gets three messages. Those of the trace topic are owed to nobody."""
    for _ in range(3 * count):
        assert (await client.send(topic, bytes(20_000))).code == 0


async def fill(lab: BrokerRig, share: float) -> None:
    await trio.sleep(6)
    lab.disk.capacity = int(lab.disk.used / share)
