"""Too much work for a process, and too little time for it."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import cycle, takewhile

from process.rig.nodes import Broker
from process.rig.probes import answer_codes, request
from process.rig.processes import ServerProcess

SEND = 310
CONNECTIONS, QUEUES = 32, 8
SPIN = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"
"""Keeps a core busy for as long as its parent lives."""


@contextmanager
def in_threads(*jobs: Callable[[threading.Event], None]) -> Iterator[None]:
    """Each job runs until its event is set, at the end of the block. A job's error is raised there."""
    ended = threading.Event()
    with ThreadPoolExecutor(len(jobs)) as pool:
        try:
            running = [pool.submit(job, ended) for job in jobs]
            yield
        finally:
            ended.set()
    for job in running:
        job.result()


def throttled(processes: Sequence[ServerProcess], *, stopped_s: float, running_s: float) -> AbstractContextManager[None]:
    """They are stopped and run in turn, as under a CPU quota."""

    def throttle(ended: threading.Event) -> None:
        while not ended.wait(running_s):
            for process in processes:
                process.send_signal(signal.SIGSTOP)
            ended.wait(stopped_s)
            for process in processes:
                process.resume()

    return in_threads(throttle)


@contextmanager
def overloaded(master: Broker) -> Iterator[None]:
    """Producers send as fast as it answers, and other programs want all cores. Its retention must keep up, or the disk fills."""
    fields = {"a": "flood", "b": "flood", "c": "TBW102", "d": str(QUEUES), "f": "0", "g": "0", "h": "0", "i": "WAIT\x01true\x02", "j": "0"}
    sends = [request(SEND, fields | {"e": str(queue)}, bytes(1024)) for queue in range(QUEUES)]
    was_served = False

    def flood(ended: threading.Event) -> None:
        nonlocal was_served
        while not ended.wait(0.1):
            with suppress(OSError):
                for code in answer_codes(master.port, takewhile(lambda _: not ended.is_set(), cycle(sends)), master.ip):
                    if code == 0:
                        was_served = True

    with ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            stack.enter_context(ServerProcess([sys.executable, "-c", SPIN, os.getpid()], master.folder / "neighbour").start())
        stack.enter_context(in_threads(*[flood] * CONNECTIONS))
        yield
    assert was_served, f"{master.name} has acknowledged no send of the overload"
