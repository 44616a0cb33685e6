"""Helpers for the tests of trmq's client against real processes."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path

import trio

import trmq
from process.rig.cluster import Cluster
from support.waiting import wait_until_async

PATIENCE = 60.0
"""The timeout of a scenario in seconds. A healthy run is much faster."""


def connect(cluster: Cluster, folder: Path | None = None) -> AbstractAsyncContextManager[trmq.Client]:
    return trmq.connect(cluster.name_server, offsets_folder=str(folder) if folder else None)


async def take(consumer: trmq.Consumer, count: int) -> list[trmq.Delivery]:
    """Ack and return the next `count` messages."""
    found: list[trmq.Delivery] = []
    with trio.fail_after(PATIENCE):
        async for message in consumer:
            async with message:
                found.append(message)
            if len(found) == count:
                break
    return found


async def until_counted(mq: trmq.Client, topic: str, count: int) -> None:
    """Apache counts a message once its own dispatcher has come to it."""

    async def counted() -> bool:
        return sum(s.max_offset - s.min_offset for s in await mq.admin.topic_stats(topic)) == count

    await wait_until_async(counted, f"{topic} has {count} messages")


async def until_route(mq: trmq.Client, topic: str) -> None:
    await wait_until_async(lambda: mq.admin.route(topic), f"{topic} has a route", despite=(trmq.RouteNotFound,))
