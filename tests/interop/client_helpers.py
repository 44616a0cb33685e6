"""Helpers for the tests of trmq's client against real processes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import trio

import trmq

from .cluster import Cluster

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


async def until(true: Callable[[], bool]) -> None:
    """Poll with a long timeout, because real processes do not notify the test."""
    with trio.fail_after(PATIENCE):
        while not true():
            await trio.sleep(0.02)


async def until_counted(mq: trmq.Client, topic: str, count: int) -> None:
    """Apache counts a message once its own dispatcher has come to it."""
    with trio.fail_after(PATIENCE):
        while sum(s.max_offset - s.min_offset for s in await mq.admin.topic_stats(topic)) != count:
            await trio.sleep(0.05)


async def until_route(mq: trmq.Client, topic: str) -> None:
    with trio.fail_after(PATIENCE):
        while True:
            try:
                await mq.admin.route(topic)
                return
            except trmq.RouteNotFound:
                await trio.sleep(0.05)
