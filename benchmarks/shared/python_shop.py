"""The load of `Shop.java` through trmq's own client, with ordinary messages only. It is a program for `Side.window`.

    python -m shared.python_shop CLIENT_FILE TOPICS GROUP,GROUP PID+PID

Each line of the standard input asks for a window of that many ms, and gets one line of JSON. The pids are those of the servers.
"""

from __future__ import annotations

import json
import os
import random
import sys
from typing import Any

import trio
from shared.ordinary import ORDINARY
from shared.process_usage import cpu_of

import trmq

SENDERS = 32
RAMP_S = 0.5
"""Before a window, the senders run for this long without being measured."""


class Shop:
    def __init__(self, producer: trmq.Producer, topics: list[str], group_count: int, server_pids: list[int]) -> None:
        self._producer = producer
        self._topics = topics
        self._group_count = group_count
        self._server_pids = server_pids
        self._acknowledged = 0
        self._delivered = 0
        self._has_caught_up = trio.Event()
        self._sends = False

    async def handle(self, _message: trmq.Received) -> None:
        self._delivered += 1
        if self._backlog <= 0:
            self._has_caught_up.set()

    @property
    def _backlog(self) -> int:
        """The acknowledged messages that the groups have not received yet."""
        return self._acknowledged - self._delivered // self._group_count

    async def _keep_sending(self) -> None:
        while self._sends:
            topic = self._topics[int(len(self._topics) * random.random() ** 2)]
            await self._producer.send(topic, random.randbytes(ORDINARY.body), **ORDINARY.options())
            self._acknowledged += 1

    def _totals(self) -> dict[str, float]:
        return {
            "secs": trio.current_time(),
            "msgs": self._delivered // self._group_count,
            "backlog_growth": self._backlog,
            "cpu_s_broker": sum(map(cpu_of, self._server_pids)),
            "cpu_s_client": cpu_of(os.getpid()),
        }

    async def window(self, seconds: float) -> dict[str, Any]:
        """Send for this long, and wait until the groups have all messages. A failed send ends the program."""
        self._sends = True
        async with trio.open_nursery() as nursery:
            for _ in range(SENDERS):
                nursery.start_soon(self._keep_sending)
            await trio.sleep(RAMP_S)
            before = self._totals()
            await trio.sleep(seconds)
            window = {name: total - before[name] for name, total in self._totals().items()}
            self._sends = False
        while self._backlog > 0:
            self._has_caught_up = trio.Event()
            await self._has_caught_up.wait()
        costs = {f"cpu_us_per_msg_{part}": window[f"cpu_s_{part}"] * 1e6 / max(1, window["msgs"]) for part in ("broker", "client")}
        return window | costs | {"per_s": window["msgs"] / window["secs"], "err": 0, "notok": 0}


async def main(client_file: str, topic_count: str, groups: str, pids: str) -> None:
    topics = [f"shop-{number}" for number in range(int(topic_count))]
    async with trmq.connect(config=client_file) as mq, mq.producer() as producer, trio.open_nursery() as nursery:
        shop = Shop(producer, topics, len(groups.split(",")), [int(pid) for pid in pids.split("+")])

        async def consume(group: str) -> None:
            await mq.serve(topics, shop.handle, group=group, from_where="first")

        for group in groups.split(","):
            nursery.start_soon(consume, group)
        while request := await trio.to_thread.run_sync(sys.stdin.readline):
            print(json.dumps(await shop.window(int(request) / 1000)), flush=True)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
