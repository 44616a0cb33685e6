"""A slow consumer of Java and one of trmq, and what each has received."""

from __future__ import annotations

import threading
from collections import Counter
from itertools import pairwise
from typing import Any

import trio

import trmq
from interop.jvm import Driver
from process.stalls import Stalls
from support.waiting import now_ms, wait_until


def running_ms(stalls: Stalls, begin: int, end: int) -> float:
    return (stalls.running(end / 1000) - stalls.running(begin / 1000)) * 1000


class Arrivals:
    """The messages that one consumer received, in order: (key, ms)."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.all: list[tuple[str, int]] = []

    def gap_after(self, moment: int, stalls: Stalls) -> float:
        """The longest time (s) without any message from `moment` (ms) on, without the stalls."""
        times = [moment, *(at for _, at in self.all if at >= moment)]
        return max(running_ms(stalls, a, b) for a, b in pairwise(times)) / 1000


class JavaConsumer(Arrivals):
    """A push consumer with the official defaults, but a small cache and a slow listener so that something is left to read."""

    def __init__(self, java: Driver, **options: Any) -> None:
        super().__init__("the Java consumer")
        self.java = java
        java(do="subscribe", topic="t", group="gj", member="j", keys_only=True, sleep_ms=2, threads=1, cache=32, **options)

    def look(self) -> None:
        self.all += [(key, at) for key, at, *_ in self.java(do="arrivals", member="j", **{"from": len(self.all)})]

    def close(self) -> None:
        self.java(do="stop", member="j")


class OwnConsumer(Arrivals):
    """trmq's consumer with its defaults, in a thread of its own; slow as well."""

    def __init__(self, name_server: str) -> None:
        super().__init__("trmq's consumer")
        self.name_server = name_server
        self.served_by: dict[int, str] = {}
        """queue -> address of the broker that gave its latest message."""
        self.stopping = threading.Event()
        self.error: BaseException | None = None
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        try:
            trio.run(self._consume)
        except BaseException as error:
            self.error = error

    async def _consume(self) -> None:
        async with trmq.connect(self.name_server) as mq, trio.open_nursery() as nursery:
            nursery.start_soon(self._stop, nursery.cancel_scope)
            async with mq.consumer("t", group="gt", from_where=trmq.FromWhere.FIRST, prefetch_messages=32) as consumer:
                async for message in consumer:
                    async with message:
                        self.all.append((message.keys[0], now_ms()))
                        self.served_by[message.queue.queue_id] = message.served_by
                        await trio.sleep(0.002)

    async def _stop(self, scope: trio.CancelScope) -> None:
        while not self.stopping.is_set():
            await trio.sleep(0.05)
        scope.cancel()

    def look(self) -> None:
        if self.error is not None:
            raise self.error

    def close(self) -> None:
        self.stopping.set()
        self.thread.join(20)
        self.look()


Members = list[JavaConsumer | OwnConsumer]


def send(java: Driver, name: str, number: int, first: int = 0) -> Counter[str]:
    """Send messages with the keys name-0, name-1, ... Returns the statuses."""
    messages = [{"size": 100, "keys": f"{name}-{i}"} for i in range(first, first + number)]
    return Counter(r["status"] for r in java(do="async", topic="t", inflight=64, messages=messages))


def wait_all(consumers: Members, name: str, number: int) -> None:
    wanted = {f"{name}-{i}" for i in range(number)}

    def received() -> bool:
        for consumer in consumers:
            consumer.look()
        return all(wanted <= {key for key, _ in consumer.all} for consumer in consumers)

    try:
        wait_until(received, f"all {number} of {name!r}", 90)
    except AssertionError:
        short = {consumer.name: len(wanted - {key for key, _ in consumer.all}) for consumer in consumers}
        raise AssertionError(f"messages of {name!r} never received: {short}") from None
