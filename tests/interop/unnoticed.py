"""Failovers of one group behind `trmq proxy`, as applications with default settings see them. Prints a table.

    PYTHONPATH=tests python -m interop.unnoticed [--rounds 100] [--modes vote,controller] [--faults kill,cut] [--clients java-5,go]

kill, pause, stop   SIGKILL, SIGSTOP and SIGTERM
transfer            `trmq ha transfer`
cut                 the master loses everybody

The run fails if an acknowledged message is missed (P-APP-1), out of order (P-APP-4) or stored twice. It then keeps its stores and logs.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import cycle, islice
from pathlib import Path
from statistics import median

from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.ports import LOOPBACK, free_port
from process.rig.probes import call
from process.rig.processes import ServerProcess
from process.rig.rounds import Load, Rounds, Strike
from process.rig.stage import Stage
from support.waiting import NotInTime, now_ms, wait_until
from trmq_specs.history import History

from . import election_log, jvm, network
from .applications import CLIENTS, Application, Send, create_topics, program
from .elections import WINDOW

FAULTS = ("kill", "stop", "transfer", "pause", "cut")
STOP_S = 5
"""A master that has handed over may serve on as a slave for 35 s, if a producer has connected to it. It is then killed."""
PROXY_PORTS = 48
"""Enough for two groups."""


@contextmanager
def proxy_of(group: Cluster, *options: str, name: str = "proxy") -> Iterator[tuple[ServerProcess, str]]:
    """Run `trmq proxy` in front of a running group. Yields the process and its name server address."""
    port, home = free_port(above=PROXY_PORTS), group.folder / name
    command = [sys.executable, "-m", "trmq", "proxy", "--namesrv", group.name_server, "--remoting-port", str(port), *options]
    server = ServerProcess(command, home, {"HOME": str(home)})
    server.start()
    try:
        server.wait_until(lambda: call(port, 106)[0] == 0, "the proxy")
        yield server, f"{LOOPBACK}:{port}"
    finally:
        server.stop()
    assert "Traceback" not in server.output()


class Failovers(Load):
    """`pauses` has the ms without an acknowledgement and `failed` the failed sends, by fault, application and way."""

    def __init__(self, group: Cluster, applications: Sequence[Application]) -> None:
        self.group, self.applications = group, applications
        self.pauses: defaultdict[tuple[str, str, str], list[int]] = defaultdict(list)
        self._acked: defaultdict[tuple[str, str, str], list[list[Send]]] = defaultdict(list)
        self.failed: Counter[tuple[str, str, str]] = Counter()

    def served_by_another(self, old: Broker, since: int) -> None:
        """Wait until each way of sending has an acknowledgement from another broker."""
        for one in self.applications:
            for way in one.ways:
                wait_until(
                    lambda one=one, way=way: any(send.port != old.port for send in one.read().acked(way, since)),
                    f"{one.name} gets an acknowledgement for a {way} send",
                    120,
                )

    def delivered(self) -> None:
        """Wait for Java's consumers. Go's do not notice a closed connection: their pulls take 30 s to time out."""
        until = now_ms()
        for one in (one for one in self.applications if one.name != "go"):
            wait_until(lambda one=one: not one.read().missing(until), f"{one.name} has every acknowledged message", 120)

    def begin(self) -> None:
        for one in self.applications:
            wait_until(lambda one=one: {"sync-0", "async-0"} <= one.read().received.keys(), f"{one.name} consumes", 120)

    def before(self, strike: Strike) -> None:
        self._struck_ms = now_ms()

    def during(self, strike: Strike, state: str) -> None:
        self.served_by_another(strike.victim, self._struck_ms)

    def after(self, strike: Strike) -> None:
        fault, old, began = strike.fault, strike.victim, self._struck_ms
        self.group.wait_for_master()
        self.delivered()
        ended = now_ms()
        self.served_by_another(old, ended)
        words = []
        for one in self.applications:
            for way in one.ways:
                place, failed = (fault, one.name, way), one.failed(way, began)
                self.pauses[place].append(one.longest_pause(way, began, ended))
                self._acked[place].append(one.acked(way, began))
                self.failed[place] += len(failed)
                words += (
                    [f"\n  {len(failed)} {way} sends of {one.name} failed: {failed[0].detail[:250]}"]
                    if failed and way != "selector"
                    else []
                )
        pauses = ", ".join(f"{one.name} {self.pauses[fault, one.name, 'sync'][-1]} ms" for one in self.applications)
        print(f"{fault}: {pauses}{''.join(words)}", flush=True)

    def histories(self) -> Iterator[tuple[History, list[str]]]:
        for one in self.applications:
            for way in one.ways:
                yield one.history(way), ["P-APP-1", "P-APP-4"] if way == "sync" else ["P-APP-1"]

    def check(self) -> None:
        for one in self.applications:
            one.end_sends()
        for one in self.applications:
            with suppress(NotInTime):  # P-APP-1 names the missing messages
                wait_until(lambda one=one: not one.read().missing(), f"{one.name} has every acknowledged message", 120)
        copies = election_log.copies_of(self.group.wait_for_master())
        assert len(copies) >= sum(len(one.acked(way)) for one in self.applications for way in one.ways)
        assert {key: records for key, records in copies.items() if len(records) > 1} == {}, "the window must recognise every retry"

    def delays(self, place: tuple[str, str, str]) -> list[int]:
        """For each round, the longest ms from an acknowledgement to the delivery. Call `check` first."""
        received = next(one.received for one in self.applications if one.name == place[1])
        return [max(received[send.key] - send.ended for send in acked) for acked in self._acked[place]]

    def table(self) -> str:
        def spread(values: list[int]) -> str:
            return f"{median(values):,.0f} / {max(values):,}"

        lines = ["| fault | client | send | rounds | failed sends | ms without an ack: median / max | longest delivery, ms |"]
        lines += ["| --- | --- | --- | ---: | ---: | ---: | ---: |"]
        for place, pauses in self.pauses.items():
            lines += [f"| {' | '.join(place)} | {len(pauses)} | {self.failed[place]} | {spread(pauses)} | {spread(self.delays(place))} |"]
        for one in self.applications:
            acked = sum(len(one.acked(way)) for way in one.ways)
            lines += [f"{one.name}: {acked:,} acknowledged, {one.redelivered:,} delivered again"]
        return "\n".join(lines)


def play(group: Cluster, faults: Sequence[str], clients: Sequence[str], net: network.Network | None = None) -> Failovers:
    """Start the group, its proxy and the applications, play the faults, check them, and stop everything."""
    with ExitStack() as stack:
        stack.callback(group.stop)
        group.start()
        _, address = stack.enter_context(proxy_of(group))
        master = group.wait_for_master()
        for client in clients:
            create_topics(client, master.port, master.ip)
        applications = [stack.enter_context(closing(Application(client, client, address, group.folder / client))) for client in clients]
        failovers = Failovers(group, applications)
        rounds = Rounds(Stage(group, net, stop_s=STOP_S), failovers)
        failovers.begin()
        rounds.play((fault, rounds.stage.master()) for fault in faults)
        rounds.check()
    return failovers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100, help="in each mode")
    parser.add_argument("--modes", default="vote,controller")
    parser.add_argument("--faults", default=",".join(FAULTS), help="they are played in turn")
    parser.add_argument("--clients", default=",".join(CLIENTS))
    options = parser.parse_args()
    faults, clients = options.faults.split(","), options.clients.split(",")
    for option, given, known in (("--faults", faults, FAULTS), ("--clients", clients, CLIENTS)):
        if unknown := set(given) - set(known):
            parser.error(f"{option} has {', '.join(unknown)}: choose from {', '.join(known)}")
    if not jvm.available() or not network.available():
        parser.error(network.MISSING if jvm.available() else jvm.MISSING)
    for client in clients:
        program(client)
    network.enter()
    for mode in options.modes.split(","):
        folder = Path(tempfile.mkdtemp(prefix=f"unnoticed-{mode}-"))
        print(f"{mode}: stores and logs are in {folder}", flush=True)
        group = Cluster("trmq", folder, mode, **WINDOW)
        with closing(network.Network(group.brokers)) as net:
            print(play(group, list(islice(cycle(faults), options.rounds)), clients, net).table(), flush=True)
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
