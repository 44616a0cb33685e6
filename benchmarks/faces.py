"""The client's CPU time per message through each face: `python benchmarks/faces.py [rounds]`. The broker is another process.

Each figure is the least of several rounds, in microseconds. The faces take turns, so that a busy machine hurts all alike.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import tempfile
import time
from pathlib import Path

import trio
from shared.ordinary import ORDINARY

import trmq
import trmq.aio
import trmq.sync

sys.path.append(str(Path(__file__).parent.parent / "tests"))
from process.server import Server

BODY = bytes(256)
SINGLE, MANY, BACKLOG, IN_FLIGHT = 1000, 6400, 30_000, 64


async def trio_together(functions):
    async with trio.open_nursery() as nursery:
        for function in functions:
            nursery.start_soon(function)


async def asyncio_together(functions):
    await asyncio.gather(*[function() for function in functions])


async def measure(connect, together, namesrv, group):
    costs = {}

    async def send(count):
        for _ in range(count):
            await producer.send("Sent", BODY, **ORDINARY.options())

    async with connect(namesrv) as mq, mq.producer() as producer:
        await send(20)
        began = time.process_time()
        await send(SINGLE)
        costs["send, one at a time"] = (time.process_time() - began) / SINGLE
        began = time.process_time()
        await together([lambda: send(MANY // IN_FLIGHT)] * IN_FLIGHT)
        costs[f"send, {IN_FLIGHT} in flight"] = (time.process_time() - began) / MANY
        async with mq.consumer("Backlog", group=f"{group}-i", from_where="first") as consumer:
            began, count = time.process_time(), 0
            async for message in consumer:
                async with message:
                    count += 1
                if count == BACKLOG:
                    break
            costs["consume, iterator"] = (time.process_time() - began) / BACKLOG
        times = []

        async def handle(message):
            nonlocal count
            count -= 1
            if count in (0, BACKLOG - 1):
                times.append(time.process_time())
            if not count:
                message.owner.stop()

        await mq.serve("Backlog", handle, group=f"{group}-s", from_where="first")
        costs["consume, serve"] = (times[1] - times[0]) / BACKLOG
    return costs


def measure_sync(namesrv, group):
    with trmq.sync.connect(namesrv) as mq, mq.producer() as producer:
        producer.send("Sent", BODY, **ORDINARY.options())
        began = time.process_time()
        for _ in range(SINGLE):
            producer.send("Sent", BODY, **ORDINARY.options())
        costs = {"send, one at a time": (time.process_time() - began) / SINGLE}
        with mq.consumer("Backlog", group=group, from_where="first") as consumer:
            began = time.process_time()
            for _ in range(BACKLOG):
                with next(consumer):
                    pass
            costs["consume, iterator"] = (time.process_time() - began) / BACKLOG
        times, numbers = [], itertools.count(1)

        def handle(message):
            if (number := next(numbers)) in (1, BACKLOG):
                times.append(time.process_time())
            if number == BACKLOG:
                mq.stop()

        mq.serve("Backlog", handle, group=f"{group}-s", from_where="first")
        return costs | {"consume, serve": (times[1] - times[0]) / BACKLOG}


def main(rounds):
    faces = {
        "trio": lambda *args: trio.run(measure, trmq.connect, trio_together, *args),
        "asyncio": lambda *args: asyncio.run(measure(trmq.aio.connect, asyncio_together, *args)),
        "sync": measure_sync,
    }
    try:
        import uvloop

        faces["uvloop"] = lambda *args: uvloop.run(measure(trmq.aio.connect, asyncio_together, *args))
    except ImportError:
        pass
    best = {}
    with tempfile.TemporaryDirectory() as folder:
        server = Server(Path(folder), flushDiskType="ASYNC_FLUSH").start()
        try:
            with trmq.sync.connect(server.name_server) as mq, mq.producer() as producer:
                for _ in range(BACKLOG // 100):
                    producer.send_batch("Backlog", [producer.prepare("Backlog", BODY, **ORDINARY.options()) for _ in range(100)])
            for number in range(rounds):
                for face, run in faces.items():
                    for case, cost in run(server.name_server, f"{face}-{number}").items():
                        row = best.setdefault(case, {})
                        row[face] = min(cost, row.get(face, cost))
        finally:
            server.end()
    for case, row in best.items():
        print(f"{case:22}", *(f"{face} {cost * 1e6:5.1f} ({cost / row['trio']:.2f}x) " for face, cost in row.items()))


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 3)
