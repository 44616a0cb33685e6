"""Machines of `trmq cluster init` are lost and return, under each client and each way to connect. It prints the table of
docs/tasks/lost-machine.md, which has the method.

    PYTHONPATH=tests python -m interop.lost_machine
    PYTHONPATH=tests python -m interop.lost_machine --no-tls --clients go

A round takes about two minutes. After a miss, the run keeps its stores and logs.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import cycle, product
from pathlib import Path

import trmq.sync
from support.waiting import NotInTime, now_ms, wait_until
from trmq.config.client_file import load_client
from trmq.credentials import Credentials

from . import jvm, network
from .applications import Application, program
from .floating_address import FLOATING, FloatingAddress
from .lost_machine_judge import CONSUMER_OF, Round, misses, seen_by, table, timed_misses
from .whole_machines import Machine, WholeMachines

CLIENTS, WAYS, FAULTS = ("java", "go", "grpc", "python"), ("beside", "floating", "list", "names"), ("kill", "power-off", "reboot")
SPREAD = {"a": "mq1", "a-g2": "mq2"}
QUEUES, PAUSE_MS = 2, 500
ROUTE_POLL_S, PATIENCE_S, LOOK_S = 30, 150, 0.5


class Shop(Application):
    """One client that connects in one way. `prefix` are words before its command, and `label` ends the names of its topics."""

    def __init__(
        self, cluster: WholeMachines, client: str, way: str, *, has_tls: bool, prefix: Sequence[str] = (), label: str = ""
    ) -> None:
        self.client, self.way, self.subject = client, way, "Steady" if client == "java" else "EveryWay"
        machines = [one.ip if client in ("go", "grpc") else one.name for one in cluster]  # these two take no list of host names
        port = 8081 if client == "grpc" else 9876 if way == "names" else 9900
        address = ";".join(f"{host}:{port}" for host in {"beside": ["127.0.0.1"], "floating": [FLOATING]}.get(way, machines))
        file, ca_file = load_client(cluster.applications_file, {}).config, cluster.folder / "applications/ca.pem"
        ways = ("sync", "selector") if client == "java" else ("sync",)
        user = file.client_user or Credentials("anybody", "unchecked")  # the programs need one, and a cluster without users ignores it
        arguments = [str(PAUSE_MS), ",".join(ways), user.access_key, user.secret_key]
        if has_tls and way != "beside":
            keys = "enable=true", "test.mode.enable=false", "client.authServer=true", f"client.trustCertPath={ca_file}"
            prefix = [*prefix, "env", f"JAVA_TOOL_OPTIONS={' '.join(f'-Dtls.{key}' for key in keys)}"]
            arguments.append(str(ca_file))
        name = f"{client}-{way}{label}"
        super().__init__(client, name, address, cluster.home / name, *arguments, prefix=prefix)
        self.ways = ways

    def works(self, since: int) -> bool:
        """Whether a message for each queue in a row was acknowledged and delivered."""
        for way in self.read().ways:
            delivered = self.deliveries[CONSUMER_OF[way]]
            outcomes = [send.ok and send.key in delivered for send in self.sends[way] if send.began >= since]
            if bytes([True] * QUEUES * len(SPREAD)) not in bytes(outcomes):
                return False
        return True

    def gets_routes_from(self, machine: Machine) -> bool:
        ports = "( dport 8081 or dport 9876 or dport 9900 )"
        connections = subprocess.check_output(["ss", "-tnp", "state", "established", f"dst {machine.ip} and {ports}"], text=True)
        return f"pid={self._process.pid}," in connections


class Drill:
    """An untimed drill waits for no poll of the routes that its clients do not need."""

    def __init__(self, cluster: WholeMachines, floating: FloatingAddress, shops: Sequence[Shop], *, is_timed: bool) -> None:
        self.cluster, self.floating, self.shops, self.is_timed = cluster, floating, shops, is_timed
        self.wait_until_all_work()
        self._counted_until = now_ms()

    def play(self, fault: str, victim: Machine, phase: float) -> Round:
        """`phase` is the share of the time between two of Java's polls after which the fault strikes."""
        if victim.name not in SPREAD.values():
            self.cluster.type(f"trmq ha transfer {victim.name}:10911 -c {self.cluster.operator_file}")
            self.cluster.wait_until_healthy()
            self.let_clients_poll()
        if self.is_timed:
            time.sleep((phase * ROUTE_POLL_S - time.time()) % ROUTE_POLL_S)
        before = len(elections(self.cluster))
        groups = [group for group, name in masters(self.cluster).items() if name == victim.name]
        assert groups, f"{victim.name} has no master"
        users = [one.name for one in self.shops if one.gets_routes_from(victim)] + ["the floating address"] * self.floating.is_at(victim)
        print(f"{time.strftime('%T')} {fault} of {victim.name}, with {', '.join(groups + users)}", flush=True)
        self.strike(fault, victim)
        self.let_clients_poll()
        victim.start()
        self.floating.start(victim)
        victim.wait_until_started()
        wait_until_spread(self.cluster)
        self.let_clients_poll()
        return self.count(fault, dict(Counter(group for _, group, _ in elections(self.cluster)[before:])))

    def strike(self, fault: str, victim: Machine) -> None:
        if fault == "kill":  # keepalived lives on, so only its check can move the address
            victim.kill()
            return
        if fault == "reboot":
            self.floating.stop(victim)
            victim.stop()
        victim.power_off()
        self.floating.stop(victim)

    def let_clients_poll(self) -> None:
        if self.is_timed:
            time.sleep(ROUTE_POLL_S)
        self.wait_until_all_work()

    def wait_until_all_work(self) -> None:
        since = now_ms()
        for one in self.shops:
            wait_until(lambda one=one: one.works(since), f"{one.name} sends and consumes", PATIENCE_S, LOOK_S)

    def count(self, fault: str, moves: dict[str, int]) -> Round:
        """All since the last count, so no send is left out."""
        since, until = self._counted_until, now_ms()
        self._counted_until = until
        senders = {(one.way, one.client + " ordered" * (way == "selector")): (one, way) for one in self.shops for way in one.ways}

        def so_far() -> Round:
            return Round(fault, moves, {who: seen_by(one.read(), way, since, until) for who, (one, way) in senders.items()})

        with suppress(NotInTime):  # they then count as lost
            wait_until(lambda: not any(misses([so_far()])), "all messages arrive", PATIENCE_S, LOOK_S)
        print(f"{table([so_far()])} The masters moved {moves}. The load is {os.getloadavg()[0]:.1f}.", flush=True)
        return so_far()


def elections(cluster: WholeMachines) -> list[tuple[str, str, str]]:
    """The time, group and machine of each new master. Polls could miss one that does not last."""
    line = r"(?m)^(\S+ \S+) .* elected as the master of (\S+)"
    return sorted((at, group, machine.name) for machine in cluster for at, group in re.findall(line, machine.server.errors()))


def masters(cluster: WholeMachines) -> dict[str, str]:
    return {group: machine for _, group, machine in elections(cluster)}


def wait_until_spread(cluster: WholeMachines) -> None:
    wait_until(lambda: masters(cluster) == SPREAD, "the masters are spread", PATIENCE_S, LOOK_S)
    cluster.wait_until_healthy()


def possible_shops(options: argparse.Namespace) -> Iterator[tuple[str, str]]:
    for way, client in product(options.ways, options.clients):
        lacks_tls = client == "go" and way != "beside" and not options.no_tls
        if not lacks_tls and (client, way) != ("grpc", "names"):
            yield client, way


def play(cluster: WholeMachines, stack: ExitStack, options: argparse.Namespace) -> list[Round]:
    cluster.set_up(f"--groups={len(SPREAD)}", "--no-tls" if options.no_tls else f"--extra-name={FLOATING}")
    victims = list(cluster)[::-1]
    floating = stack.enter_context(closing(FloatingAddress(victims if "floating" in options.ways else [])))
    floating.start_all()
    cluster.start_proxy()
    wait_until_spread(cluster)
    shops = []
    with trmq.sync.connect(config=cluster.operator_file) as mq:
        for client, way in possible_shops(options):
            for kind in "plain", "ordered":
                mq.admin.create_topic(f"{client}-{way}-{kind}", queues=QUEUES)
            shops.append(shop := stack.enter_context(closing(Shop(cluster, client, way, has_tls=not options.no_tls))))
            if client != "java":  # together they would time out; Java waits for its moment
                wait_until(lambda shop=shop: shop.read().sends, f"{shop.name} has started", PATIENCE_S)
    drill = Drill(cluster, floating, shops, is_timed=not options.untimed)
    plan = zip(product(options.faults, range(options.times)), cycle(victims))
    return [drill.play(fault, victim, (turn + 0.45) / options.times) for (fault, turn), victim in plan]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, choices in ("clients", CLIENTS), ("ways", WAYS), ("faults", FAULTS):
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--times", type=int, default=5, help="for each fault")
    parser.add_argument("--no-tls", action="store_true", help="with TLS, Go can use only the proxy beside it")
    parser.add_argument("--untimed", action="store_true", help="demand only that all clients recover, and that no message is lost")
    parser.add_argument("--keep", action="store_true", help="keep the stores and logs in any case")
    options = parser.parse_args()
    if not jvm.available() or not network.available():
        parser.error(network.MISSING if jvm.available() else jvm.MISSING)
    if lacking := lacking_programs():
        parser.error(f"run .ci/programs {lacking}")
    if "floating" in options.ways and not network.is_root():
        parser.error("keepalived needs root: leave it out with --ways beside list names")
    for client in options.clients:
        program(client)
    network.enter("--mount", as_root="floating" in options.ways)
    home = Path(tempfile.mkdtemp(prefix="lost-machine-"))
    print(f"stores and logs are in {home}", flush=True)
    with WholeMachines(home) as cluster, ExitStack() as stack:
        rounds = play(cluster, stack, options)
    print(f"All rounds:\n{table(rounds)}", flush=True)
    if missed := [*misses(rounds), *([] if options.untimed else timed_misses(rounds))]:
        sys.exit("\n".join(["MISSED:", *missed]))
    if not options.keep:
        shutil.rmtree(home, ignore_errors=True)  # the file of hosts is mounted


def lacking_programs() -> str:
    return " ".join(name for name in ("go", "keepalived", "curl") if not shutil.which(name, path=network.ENV["PATH"]))


if __name__ == "__main__":
    main()
