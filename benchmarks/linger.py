"""CPU per message with and without batches: `python benchmarks/linger.py`. It starts a broker process, and sends bodies of 100 bytes."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio
from shared.ordinary import ORDINARY
from shared.process_usage import cpu_of

import trmq
import trmq.sync

sys.path.insert(0, str(Path(__file__).parent.parent / "tests"))

from process.rig.processes import ServerProcess

BODY = bytes(100)
SERVER = "import sys, trmq.testing\nwith trmq.testing.broker() as b:\n print(b.namesrv, flush=True); sys.stdin.read()"


async def many_tasks(namesrv: str, linger: float | None, count: int) -> None:
    async def work() -> None:
        for _ in range(count // 250):
            await producer.send("T", BODY, **ORDINARY.options())

    async with trmq.connect(namesrv) as mq, mq.producer(linger=linger) as producer, trio.open_nursery() as nursery:
        for _ in range(250):
            nursery.start_soon(work)


async def one_task(namesrv: str, count: int) -> None:
    async with trmq.connect(namesrv) as mq, mq.producer(linger=0.005) as producer:
        for _ in range(count):
            await producer.enqueue("T", BODY, **ORDINARY.options())


def one_thread(namesrv: str, call: str, linger: float | None, count: int) -> None:
    with trmq.sync.connect(namesrv) as mq, mq.producer(linger=linger) as producer:
        for _ in range(count):
            getattr(producer, call)("T", BODY, **ORDINARY.options())


def main() -> None:
    with TemporaryDirectory() as folder, ServerProcess([sys.executable, "-c", SERVER], Path(folder), errors_apart=True) as broker:
        namesrv = broker.start(stdin=subprocess.PIPE).line()
        one_thread(namesrv, "send", None, 10)
        loads: list[tuple[str, int, Callable[[int], None]]] = [
            ("Trio, 250 tasks, send", 30_000, partial(trio.run, many_tasks, namesrv, None)),
            ("Trio, 250 tasks, send with linger", 30_000, partial(trio.run, many_tasks, namesrv, 0.001)),
            ("Trio, one task, enqueue", 30_000, partial(trio.run, one_task, namesrv)),
            ("trmq.sync, one thread, send", 3000, partial(one_thread, namesrv, "send", None)),
            ("trmq.sync, one thread, enqueue", 10_000, partial(one_thread, namesrv, "enqueue", 0.005)),
        ]
        for name, count, load in loads:
            own, served = time.process_time(), cpu_of(broker.pid)
            load(count)
            own, served = time.process_time() - own, cpu_of(broker.pid) - served
            print(f"{name:35} client {own / count * 1e6:6.1f} µs   broker {served / count * 1e6:6.1f} µs")
        broker.end_input()


if __name__ == "__main__":
    main()
