"""What `serve` and `namesrv` share: running until a signal, and the lines they print."""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import signal
import sys
from collections.abc import Mapping
from typing import Any

import trio

from trmq.errors import ConfigError
from trmq.log_output import LogOptions, background_log
from trmq.real_host import SteadyClock

from . import EXIT_INTERRUPTED

logger = logging.getLogger("trmq.cli")

GARBAGE = gc.get_threshold()
GARBAGE_AT_START = 100_000
"""So many more objects than before make the collector look while everything is being loaded."""
YOUNG_MAX, YOUNG_EVERY_S = 10_000, 0.1
"""Objects that the collector has not looked at yet, and how often they are counted."""
ORPHAN_GRACE_S = 10.0
"""What a clean end may take once the program that started this one is gone and can no longer end it."""


def run_until_signal(main: Any, *arguments: Any, end_with: str | None = None, log: LogOptions | None = None) -> int:
    """Run `main(stop, ...)`; the first SIGINT or SIGTERM sets `stop` for a clean end, a second SIGINT ends at once.

    `end_with="stdin"`: the end of standard input counts as SIGTERM, and after some seconds as the second signal too.
    """
    received: list[int] = []

    async def watch(stop: trio.Event, scope: trio.CancelScope) -> None:
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async for number in signals:
                received.append(number)
                logger.info("%s: %s", signal.Signals(number).name, "ending at once" if stop.is_set() else "stopping")
                if stop.is_set():
                    scope.cancel()
                stop.set()

    async def watch_input(stop: trio.Event, scope: trio.CancelScope) -> None:
        await end_of_input()
        logger.info("standard input was closed: stopping")
        stop.set()
        await trio.sleep(ORPHAN_GRACE_S)
        scope.cancel()

    async def run() -> None:
        stop = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, stop, nursery.cancel_scope)
            nursery.start_soon(collect_young)
            if end_with == "stdin":
                nursery.start_soon(watch_input, stop, nursery.cancel_scope)
            await main(stop, *arguments)
            nursery.cancel_scope.cancel()

    with background_log(**(log or {})):
        trio.run(run, clock=SteadyClock())
        logger.info("stopped")
    return EXIT_INTERRUPTED if received[:1] == [signal.SIGINT] else 0


async def end_of_input() -> None:
    """Return when standard input, a pipe or a socket, has been closed by the other side. What comes before is thrown away."""
    while True:
        try:
            await trio.lowlevel.wait_readable(0)
            if not os.read(0, 4096):
                return
        except OSError as error:
            raise ConfigError(f"--end-with stdin: standard input is no pipe ({error.strerror}): leave --end-with out") from None


def expect_objects() -> None:
    """Called before anything is loaded: a start makes millions of objects and hardly any garbage, so the collector looks seldom."""
    gc.set_threshold(GARBAGE_AT_START, 10, 10)


def settle_memory() -> None:
    """Called once everything is up: what the imports made lives for ever, so the collector need not walk it again at each round, and what
    they needed meanwhile goes back to the system (1 MB).

    From then on the collector looks at each object in one full round only. With 6,000 clients a round over all that lives stopped everybody
    for 180 ms, and tables with many topics or queues cost as much. So whatever survives a full round is taken to stay. It is freed all the
    same when nobody uses it any more, unless it is part of a circle: `tests/broker/test_no_circles.py` sees to it that there is none."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GARBAGE[:2], 2)  # full rounds are small from now on: the more there are, the shorter is each
    if keep_survivors not in gc.callbacks:
        gc.callbacks.append(keep_survivors)
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except (AttributeError, OSError, TypeError):
        pass  # another C library than glibc


def keep_survivors(phase: str, info: Mapping[str, int]) -> None:
    """Called by the collector before and after each round."""
    if phase == "stop" and info["generation"] == 2:
        gc.freeze()


async def collect_young() -> None:
    """Python starts the collector when there are *more* objects than before. Heartbeats replace old objects by new ones, so it does not
    start, and its next round is long: 70 ms with 10,000 clients. No event tells of that, so the new objects are counted now and then."""
    while True:
        await trio.sleep(YOUNG_EVERY_S)
        if keep_survivors in gc.callbacks and len(gc.get_objects()) > YOUNG_MAX:
            gc.collect()


def say_namesrv(address: tuple[str, int]) -> None:
    print(f"The Name Server boot success. serializeType=JSON, address {address_text(*address)}", flush=True)


def address_text(ip: str, port: int) -> str:
    """An address as clients take it: an IPv6 one has brackets."""
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


def list_unneeded(keys: tuple[str, ...]) -> None:
    if keys:
        print(f"trmq: these keys are known but not needed and have no effect: {', '.join(keys)}", file=sys.stderr, flush=True)
