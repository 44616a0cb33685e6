"""One of three machines is killed and returns, under applications in Java and Go with default settings. Prints a line for each step.

    PYTHONPATH=tests python -m interop.machine_drill [--mode controller] [--kills 3] [--host-names] [--open-files 1024] [--untimed]

No send may fail, and no message may be missed, stored twice or out of order. The masters of the four broker groups must be spread 2/1/1
within 60 s of the start of the returning machine's commands. After a finding the run keeps its stores and logs.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import traceback
from collections.abc import Sequence
from contextlib import ExitStack, closing
from itertools import cycle, islice
from pathlib import Path

import trmq.sync
from process.rig.ports import LOOPBACK
from process.rig.processes import START_S
from support.waiting import now_ms, wait_until

from . import jvm, network
from .applications import EveryWay, program
from .machines import GROUPS, PROXY_PORT, SPREAD, Machines, shares
from .unnoticed_judge import POLL_S, ROUND_PATIENCE_S, Finding, Unnoticed

CLIENTS = ("java-5", "go")
PAUSE_MS = 400
SPREAD_S = 60


class Drill(Unnoticed):
    """A kill and a return are two rounds. Only the kill has an outage, so a slow election excuses no send that fails in a hand-over."""

    def __init__(self, machines: Machines, applications: Sequence[EveryWay]) -> None:
        super().__init__(machines, applications)
        self.machines = machines

    def kill(self, victim: str) -> None:
        def are_replaced() -> bool:
            return sum(master.machine != victim for master in self.machines.masters()) == len(GROUPS)

        self._round += 1
        before, began = self.machines.wait_until_spread(SPREAD_S), now_ms()
        self.machines.kill(victim)
        wait_until(are_replaced, "the other machines have all masters", pause=POLL_S)
        self.outages[self._round] = outage_ms = now_ms() - began
        self._end_round(began, f"{victim} is killed with the masters at {shares(before)}: new ones after {outage_ms / 1000:.1f} s")

    def bring_back(self, victim: str) -> None:
        self._round += 1
        began = now_ms()
        self.machines.bring_back(victim)
        placed = self.machines.wait_until_spread(SPREAD_S)
        self._end_round(began, f"{victim} returns: the masters are spread {shares(placed)} after {(now_ms() - began) / 1000:.1f} s")

    def _end_round(self, began: int, result: str) -> None:
        settled = now_ms()
        print(f"{self._round}. {result}", flush=True)
        for one in self.applications:  # a client's retries at other groups would hide a group that it cannot reach
            self._wait(lambda one=one: _groups_reached(one, settled) == len(GROUPS), f"{one.name} gets an ack from each group")
        self._wait_for_acks(now_ms())
        self._wait_for_deliveries(settled, now_ms(), ROUND_PATIENCE_S)
        self._find_copies()
        for one in self.applications:
            self._judge(one, self._warm_ms)
            times = [send.ended - send.began for way in one.ways if way != "request" for send in one.acked(way, began)]
            print(f"{self._round}. {one.name}: {len(times)} sends acknowledged, the slowest after {max(times, default=0)} ms", flush=True)

    def check(self) -> None:
        super().check()
        self._report("violated", "the clauses", list(map(str, self.verdict().violations)))
        self.machines.wait_until_spread(SPREAD_S)
        for server in self.machines.servers:
            lines = server.errors().splitlines()
            self._report("crashed", server.name, [line for line in lines if "Traceback" in line or "is being restarted" in line])


def _groups_reached(one: EveryWay, since: int) -> int:
    """A group has the same port on each machine."""
    return len({send.port for way in ("sync", "async") for send in one.read().acked(way, since) if send.port})


def prepare(machines: Machines) -> None:
    """An ordered topic is only in one group of the first victim, so its sends cannot avoid the failover."""
    with trmq.sync.connect(machines.name_server) as mq:
        for client, group in zip(CLIENTS, SPREAD["n0"], strict=True):
            mq.admin.create_topic(f"{client}-ordered", queues=1, broker=machines.wait_for_master(group).address)
            mq.admin.create_topic(f"{client}-requests", queues=1)
            mq.admin.create_topic(f"{client}-plain", queues=1)


def play(machines: Machines, folder: Path, options: argparse.Namespace) -> list[Finding]:
    began = now_ms()
    machines.start()
    print(f"the machines serve after {(now_ms() - began) / 1000:.1f} s", flush=True)
    prepare(machines)
    with ExitStack() as stack:
        applications = []
        for client in CLIENTS:
            one = stack.enter_context(closing(EveryWay(client, f"{LOOPBACK}:{PROXY_PORT}", folder / client, PAUSE_MS)))
            wait_until(lambda one=one: one.read().sends, f"{client} has started", START_S)  # together they would time out
            applications.append(one)
        drill = Drill(machines, applications)
        drill.begin()
        for victim in islice(cycle(SPREAD), options.kills):
            drill.kill(victim)
            drill.bring_back(victim)
        drill.check()
    return [finding for finding in drill.findings if not (options.untimed and drill.depends_on_speed(finding))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", choices=("vote", "controller"), default="vote")
    parser.add_argument("--kills", type=int, default=3, help="of each machine in turn; the first has two masters")
    parser.add_argument("--host-names", action="store_true", help="for the name servers, the voters and the brokers")
    parser.add_argument("--open-files", type=int, help="the limit of each server process")
    parser.add_argument("--untimed", action="store_true", help="only print the findings that a slow election can cause")
    options = parser.parse_args()
    if not jvm.available() or not network.available():
        parser.error(network.MISSING if jvm.available() else jvm.MISSING)
    for client in CLIENTS:
        program(client)
    network.enter(*(["--mount"] if options.host_names else []))
    folder = Path(tempfile.mkdtemp(prefix="machines-"))
    print(f"stores and logs are in {folder}", flush=True)
    with (
        closing(network.Network([])) as net,
        closing(Machines(folder, net, options.mode, host_names=options.host_names, open_files=options.open_files)) as machines,
    ):
        try:
            failure = "\n".join(map(str, play(machines, folder, options)))
        except Exception:
            failure = traceback.format_exc()
        if failure:
            print(machines.describe(), flush=True)
            sys.exit(f"FAILED, see {folder}:\n{failure}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
