"""Fills a broker's disk, and counts what the broker deletes."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from simulated.broker.harness import BrokerRig, Client

SMALL: dict[str, Any] = {"mapped_file_size_commit_log": 1 << 16}


async def add_files(client: Client, count: int, topic: str = "Other") -> None:
    """Each file gets three messages."""
    for _ in range(3 * count):
        assert (await client.send(topic, bytes(20_000))).code == 0


async def fill(lab: BrokerRig, share: float) -> None:
    await trio.sleep(6)
    lab.disk.capacity = int(lab.disk.used / share)


def deletions(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.levelname == "WARNING" and "retention deleted" in record.message]
