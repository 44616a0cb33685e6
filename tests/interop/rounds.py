"""Rounds of faults on three real brokers in each mode, with cuts of the network. Prints the times without a master as a table.

    PYTHONPATH=tests python -m interop.rounds [--rounds 100] [--modes vote,controller] [--faults kill,cut] [--no-window] [--poll 1000]

kill, pause, stop   SIGKILL, SIGSTOP and SIGTERM
cut                 the master loses everybody
cut-servers         it loses its slaves, the controller and the name server; clients still reach it
cut-peers           it loses its slaves and the controller; clients and the name server still reach it

Both clients send a message again if its answer is lost. With --no-window the brokers do not recognise that, and each duplicate is printed
and judged by the specification. A failed run keeps its stores and logs.
"""

from __future__ import annotations

import argparse
import logging
import shutil
import tempfile
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path

from process.rig.cluster import Cluster

from . import jvm, network
from .elections import POLL_MS, WINDOW, Senders, play, table

FAULTS = ("kill", "pause", "cut", "kill", "cut-peers", "stop", "kill", "cut-servers")


def run(mode: str, faults: list[str], *, window: bool, poll_ms: int) -> Senders:
    folder = Path(tempfile.mkdtemp(prefix=f"rounds-{mode}-"))
    print(f"{mode}: stores and logs are in {folder}", flush=True)
    group = Cluster("trmq", folder, mode, **(WINDOW if window else {}))
    with closing(network.Network(group.brokers)) as net:
        rounds = play(group, faults, net, poll_ms)
    shutil.rmtree(folder)
    return rounds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100, help="in each mode")
    parser.add_argument("--modes", default="vote,controller")
    parser.add_argument("--faults", default=",".join(FAULTS), help="they are played in turn")
    parser.add_argument("--no-window", action="store_true", help="leave duplicateWindowKeys at 0")
    parser.add_argument("--poll", type=int, default=POLL_MS, help="ms between the Java client's requests for its route")
    options = parser.parse_args()
    faults = options.faults.split(",")
    if unknown := set(faults) - set(FAULTS):
        parser.error(f"--faults has {', '.join(unknown)}: choose from {', '.join(dict.fromkeys(FAULTS))}")
    if not jvm.available() or not network.available():
        parser.error(network.MISSING if jvm.available() else jvm.MISSING)
    jvm.classes()  # Maven needs the machine's network
    network.enter()
    logging.getLogger("trmq").setLevel(logging.ERROR)  # the client warns of each lost broker
    faults = list(islice(cycle(faults), options.rounds))
    print(table({mode: run(mode, faults, window=not options.no_window, poll_ms=options.poll) for mode in options.modes.split(",")}))


if __name__ == "__main__":
    main()
