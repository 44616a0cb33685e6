"""`trmq demo`: shows a failover or a switch of sites with real processes, and counts the messages at the end."""

from __future__ import annotations

import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import trio
from cyclopts import Parameter

from trmq.cli.base.exit_codes import EXIT_INTERRUPTED, EXIT_VIOLATED
from trmq.cli.base.session import stop_signals
from trmq.cluster_ops.processes.nodes import plan
from trmq.cluster_ops.processes.supervisor import Supervisor, choose_ports
from trmq.config.shape import ClusterShape, Mode
from trmq.errors import ConfigError

from .demo_elections import WINDOW_KEYS, ElectionDemo, free_proxy_port
from .demo_run import FailoverDemo
from .demo_sites import SitesDemo

SETTINGS = {"mappedFileSizeCommitLog": str(16 << 20), "maxHashSlotNum": "50000", "maxIndexNum": "200000"}
ELECTION_SETTINGS = SETTINGS | {"duplicateWindowKeys": str(WINDOW_KEYS)}


def failover_demo(
    *,
    mode: Mode = "manual",
    rate: float = 400.0,
    keep: bool = False,
    as_json: Annotated[bool, Parameter(name="--json", negative="")] = False,
) -> int:
    """Kill a master while messages flow. The consumer continues from the slave, and the producer with the other group.

    Takes about 20 seconds. Exit code 0 if no acknowledged message was lost, 6 otherwise.

    Parameters
    ----------
    mode
        manual: two groups of a master and a slave. controller, raft: three brokers that elect a new master, five times.
        These modes also count the failed sends of an application with Java's defaults, with and without `trmq proxy`.
    rate
        Messages per second.
    keep
        Keep the data directories and logs.
    as_json
        Print the result as one JSON object. Progress goes to standard error.
    """
    if mode == "manual":
        return run_demo(ClusterShape(groups=2, settings=SETTINGS), FailoverDemo, rate, keep=keep, as_json=as_json)
    shape = ClusterShape(slaves=2, settings=ELECTION_SETTINGS, mode=mode)
    return run_demo(shape, partial(ElectionDemo, mode=mode), rate, keep=keep, as_json=as_json)


def sites_demo(*, rate: float = 100.0, keep: bool = False, as_json: Annotated[bool, Parameter(name="--json", negative="")] = False) -> int:
    """Run two sites of three brokers. Switch to the standby site, lose it, force the switch back, and resend the lost messages.

    Exit code 0 if each acknowledged message has arrived in the end, 6 otherwise.

    Parameters
    ----------
    rate
        Messages per second.
    keep
        Keep the data directories and logs.
    as_json
        Print the result as one JSON object. Progress goes to standard error.
    """
    shape = ClusterShape(slaves=2, settings=ELECTION_SETTINGS, mode="raft", standbys=3)
    return run_demo(shape, SitesDemo, rate, keep=keep, as_json=as_json)


def run_demo(shape: ClusterShape, story: Callable[[Path, float, Any], FailoverDemo], rate: float, *, keep: bool, as_json: bool) -> int:
    """Run a demonstration on a new cluster in a temporary folder, and return the exit code.

    `story` makes the demonstration from the folder, the rate and the stream for its progress. The folder stays with `keep`, or if a message
    was lost.
    """
    if not 1 <= rate <= 5000:
        raise ConfigError(f"--rate {rate:g}: give 1 to 5000 messages per second")
    folder = Path(tempfile.mkdtemp(prefix="trmq-demo-"))
    show: dict[str, Any] = {}

    async def main() -> list[int]:
        demo = story(folder, rate, sys.stderr if as_json else sys.stdout)
        proxy_port = await free_proxy_port() if isinstance(demo, ElectionDemo) else None
        nodes = plan(shape, folder, await choose_ports(shape, None), remoting_port=proxy_port)
        demo.supervisor = Supervisor(nodes, folder, False, lambda member: None)
        scope = trio.CancelScope()
        async with stop_signals(lambda _: scope.cancel()) as signals:
            with scope:
                show.update(await demo.run())
        return signals

    try:
        received = trio.run(main)
    finally:
        if not keep and not show.get("lost"):
            shutil.rmtree(folder, ignore_errors=True)
        else:
            print(f"data directories and logs are in {folder}", file=sys.stderr)
    if received:
        return EXIT_INTERRUPTED if received[0] == signal.SIGINT else 0
    if as_json:
        print(json.dumps(show))
    elif shape.mode == "manual":
        print("\n`trmq demo failover --mode raft` shows elections that an application behind `trmq proxy` does not notice.")
    return EXIT_VIOLATED if show["lost"] else 0
