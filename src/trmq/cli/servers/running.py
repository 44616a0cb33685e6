"""Runs a server until a signal arrives. All servers share this."""

from __future__ import annotations

import logging
import os
import signal
import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

import trio

from trmq.cli.base.exit_codes import EXIT_FAILED, EXIT_INTERRUPTED
from trmq.config import Loaded
from trmq.errors import ConfigError
from trmq.host import address_text
from trmq.metrics import exporter_warnings
from trmq.real_host import SteadyClock
from trmq.runtime.log_output import background_log

from .garbage import collect_young
from .pipes import read_input

logger = logging.getLogger("trmq.cli")

ORPHAN_GRACE_S = 30.0
"""The time allowed for an orderly stop after the parent process has gone. It is longer than the broker's own deadlines."""
Input = Callable[[bytes], None] | None


def run_until_signal(main: Callable[[trio.Event], Awaitable[None]], options: Namespace, on_input: Input = None) -> int:
    """Run `main(stop)` and return the exit code. SIGINT, SIGTERM or SIGHUP sets `stop`. A further SIGINT ends the process at once.

    With `--end-with stdin`, `on_input` gets what arrives there, and b"" at its end.
    """
    received: list[int] = []

    async def run() -> None:
        stop = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_watch_signals, stop, received)
            nursery.start_soon(collect_young)
            if options.end_with == "stdin":
                nursery.start_soon(_watch_input, stop, on_input)
            await main(stop)
            nursery.cancel_scope.cancel()

    with background_log(log_level=options.log_level, log_format=options.log_format, log_file=options.log_file):
        trio.run(run, clock=SteadyClock())
        logger.info("stopped")
    return EXIT_INTERRUPTED if received[:1] == [signal.SIGINT] else 0


async def _watch_signals(stop: trio.Event, received: list[int]) -> None:
    """Set `stop` at a signal, and add the signal to `received`. A SIGINT after an earlier signal ends the process at once.

    A repeated SIGTERM changes nothing: tools such as `timeout` send it to the process and to its group. An ignored SIGHUP stays ignored, so
    `nohup` keeps its effect.
    """
    hang_up = [signal.SIGHUP] if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN else []
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, *hang_up) as signals:
        async for number in signals:
            if received and number == signal.SIGINT:
                _exit_now("SIGINT", EXIT_INTERRUPTED)
            received.append(number)
            logger.info("%s: stopping", signal.Signals(number).name)
            stop.set()


async def _watch_input(stop: trio.Event, on_input: Input) -> None:
    """Set `stop` when standard input ends, and end the process at once if it still runs `ORPHAN_GRACE_S` later."""
    await end_of_input(on_input)
    logger.info("standard input was closed: stopping")
    stop.set()
    await trio.sleep(ORPHAN_GRACE_S)
    _exit_now(f"not stopped after {ORPHAN_GRACE_S:g} s", EXIT_FAILED)


def _exit_now(reason: str, code: int) -> NoReturn:
    """End the process as `kill -9` would. Cancelling is not enough: an orderly stop is shielded, and a sync cannot be cancelled."""
    logger.warning("%s: exiting immediately", reason)
    logging.shutdown()
    os._exit(code)


async def end_of_input(on_input: Input = None) -> None:
    """Wait until the other side closes standard input, which must be a pipe or a socket. Without `on_input`, input is discarded."""
    while True:
        try:
            data = await read_input()
        except OSError as error:
            raise ConfigError(f"--end-with stdin: standard input is not a pipe ({error.strerror}): leave --end-with out") from None
        if on_input is not None:
            on_input(data)
        if not data:
            return


def say_namesrv(address: tuple[str, int]) -> None:
    """Print the name server's boot line."""
    print(f"The Name Server boot success. serializeType=JSON, address {address_text(*address)}", flush=True)


def grpc_line(address: tuple[str, int]) -> str:
    """The gRPC proxy's boot line."""
    return f"The gRPC proxy boot success. endpoint {address_text(*address)}"


def report_keys(loaded: Loaded[Any]) -> None:
    """Print the keys that have no effect, and the likely mistakes. Raises `ConfigError` for a missing extra."""
    unneeded = (
        [f"trmq knows these settings but does not need them, so they have no effect: {', '.join(loaded.unneeded)}"]
        if loaded.unneeded
        else []
    )
    for line in (*unneeded, *loaded.warnings, *exporter_warnings(loaded.config)):
        print(f"trmq: {line}", file=sys.stderr, flush=True)
