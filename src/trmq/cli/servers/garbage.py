"""Tunes the garbage collector of a server, so that no collection stops the event loop for long."""

from __future__ import annotations

import ctypes
import gc
import os
from collections.abc import Callable, Mapping

import trio

from trmq.runtime.signals import Signal

GARBAGE = 3_000, 1, 2
"""The collector's three thresholds while a server runs.

Python's first threshold, 700, is below the number of objects that the requests in progress hold, so it would examine them in vain. The
other two are low, so that each collection stays short.
"""
GARBAGE_AT_START = 100_000
"""The collector's threshold while the broker loads its store."""

YOUNG_MAX = 10_000
"""`collect_young` runs the collector when more objects than this are not frozen yet."""
YOUNG_EVERY_S = 0.1
"""How often `collect_young` wakes up in a busy server."""

COUNT_AFTER_CPU_S = 0.08
"""Only work makes objects, so a count waits until the server has used this much CPU time since the last."""

IDLE_CPU_S = 0.015
"""A server is idle if it has used less CPU time than this since `collect_young` last woke up."""
IDLE_EVERY_S = 0.5
"""How often `collect_young` wakes up in an idle server."""

OLD_AFTER_S = 2.0
"""A collection of all objects waits this long after a round began, so that it does not delay a failover."""
OLD_REST = 500
"""After a collection of all objects, pause for this many times its duration."""


def expect_objects() -> None:
    """Make the collector run rarely. Call this before loading: a start creates millions of objects and little garbage."""
    gc.set_threshold(GARBAGE_AT_START, 10, 10)


def settle_memory() -> None:
    """Call this after the start: freeze all objects, and return unused memory to the system (1 MB).

    From now on, each object that survives a full collection is frozen too. With 6,000 clients, a collection of all objects took 180 ms.
    A frozen object is still freed when its last reference goes, unless it is part of a cycle. A test checks that clients leave no
    cycles. A broker's past rounds do leave some: see `collect_old`.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GARBAGE)
    if keep_survivors not in gc.callbacks:
        gc.callbacks.append(keep_survivors)
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except (AttributeError, OSError, TypeError):
        pass  # the C library is not glibc


def keep_survivors(phase: str, info: Mapping[str, int]) -> None:
    """Freeze the objects that have survived a full collection. The collector calls this before and after each collection."""
    if phase == "stop" and info["generation"] == 2:
        gc.freeze()


async def collect_young() -> None:
    """Run the collector when many new objects exist.

    Python collects only when the number of objects grows. Heartbeats replace objects, so that number stays the same while new objects
    pile up, and the next collection is long: 70 ms with 10,000 clients. No event reports this, so this task counts at intervals. A count
    takes up to a millisecond, so an idle server leaves it out.
    """
    counted_at = 0.0
    looked_at = 0.0
    is_idle = False
    while True:
        await trio.sleep(IDLE_EVERY_S if is_idle else YOUNG_EVERY_S)
        cpu_s = sum(os.times()[:2])
        is_idle = cpu_s < looked_at + IDLE_CPU_S
        looked_at = cpu_s
        if cpu_s >= counted_at + COUNT_AFTER_CPU_S:
            counted_at = cpu_s
            if keep_survivors in gc.callbacks and len(gc.get_objects()) > YOUNG_MAX:
                gc.collect()


async def collect_old(round_began: Signal, is_slave: Callable[[], bool]) -> None:
    """Free the frozen cycles of past rounds: about 0.1 MB for each role, with the tracebacks of its cancelled tasks.

    This examines all objects. So only a slave does it, because it has few clients. A master that changes its role becomes a slave.
    """
    while True:
        await round_began.wait()
        await trio.sleep(OLD_AFTER_S)
        if is_slave() and not round_began.is_set():
            began = trio.current_time()
            gc.unfreeze()
            settle_memory()
            await trio.sleep((trio.current_time() - began) * OLD_REST)
