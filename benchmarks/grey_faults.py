"""Does a master that serves badly give way, and does it stay when no other broker is better?

    python benchmarks/grey_faults.py [--modes vote,controller] [--faults slow-flush,overload,...] [--seconds 20] [--minutes 20]

Each fault strikes a new group of three brokers with two name servers. Two producers send through the proxy, one message at a time and
without retries. One keeps its connection. The other asks for the route and connects for each send, like a new client.

A fault of the master lasts for `--seconds`. A second is bad if a send that was open in it failed, or if these sends of one producer took on
average more than twice their former time plus 20 ms. The result is the end of the last bad second, and must be at most 10 s. `cut-clients`
is only shown: no broker can measure that fault.

A fault of all lasts for `--minutes`. No role may move and no epoch may begin, also in the 10 s after it. The logs tell the cause of a move.

The exit code is 1 if a line fails. It needs Linux with network namespaces, and a C compiler.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

from shared.proxied import Sender, behind_proxy, exit_at_sigterm, send_as_new_client
from shared.sides import ELECTED, Kind

from interop import network
from process.rig.cluster import Cluster
from process.rig.nodes import EXPIRE_AT_ONCE
from process.rig.overload import in_threads
from process.rig.probes import runtime_info
from process.rig.rounds import Load, Rounds, Strike
from process.rig.slow_disk import own_disk
from process.rig.stage import Stage

OF_THE_MASTER = ("cut-names", "no-descriptors", "slow-flush", "slower-flush", "slow-disk", "hung-disk", "throttle", "cut-clients")
OF_ALL = ("overload", "all-names-slow", "all-disks-slow")
BEFORE_S, AFTER_S, PAUSE_S = 5, 10, 0.05
RECOVERY_S_MAX = 10
SLOWER_MAX, NOISE_S = 2, 0.02


class Send(NamedTuple):
    began: float
    ended: float
    acked: bool

    @property
    def seconds(self) -> float:
        return self.ended - self.began


def bad_seconds(sends: list[Send], struck_at: float, seconds: int) -> set[int]:
    """Of one producer. The first second of the fault is number 1."""
    former_s = median(send.seconds for send in sends if send.acked and send.ended < struck_at)

    def is_good(end: float) -> bool:
        were_open = [send for send in sends if send.began < end and send.ended > end - 1]
        if not were_open or not all(send.acked for send in were_open):
            return False
        return mean(send.seconds for send in were_open) <= SLOWER_MAX * former_s + NOISE_S

    return {second for second in range(1, seconds + 1) if not is_good(struck_at + second)}


def keep_sending(send: Callable[[], bool], sends: list[Send], ended: threading.Event) -> None:
    while not ended.wait(PAUSE_S):
        began = time.monotonic()
        acked = send()
        sends.append(Send(began, time.monotonic(), acked))


class Watch(Load):
    """The sends and the masters of a group during one fault."""

    def __init__(self, group: Cluster, seconds: int) -> None:
        self.group, self.seconds = group, seconds
        self.of_old_client: list[Send] = []
        self.of_new_clients: list[Send] = []
        self.masters: dict[int, str] = {}
        """By their epochs."""
        self.struck_at = 0.0

    def before(self, strike: Strike) -> None:
        time.sleep(BEFORE_S)
        self.note_master()
        assert list(self.masters.values()) == [strike.victim.name], "the role has moved before the fault"
        self.struck_at = time.monotonic()

    def during(self, strike: Strike, state: str) -> None:
        if strike.fault in OF_ALL:
            self.watch_masters(self.seconds)
        else:  # a request to the victim could hang
            time.sleep(self.seconds)

    def after(self, strike: Strike) -> None:
        if strike.fault in OF_ALL:
            self.watch_masters(AFTER_S)
        self.group.wait_for_master()
        self.note_master()

    def watch_masters(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.note_master()
            time.sleep(1)

    def note_master(self) -> None:
        for broker in self.group.brokers:
            with suppress(OSError):
                info = runtime_info(broker.port, broker.ip)
                if info.get("haState") == "master":
                    self.masters[int(info["haEpoch"])] = broker.name

    def result(self, fault: str) -> tuple[str, str]:
        """The verdict, and the figures."""
        moves = sum(self.masters[old] != self.masters[new] for old, new in pairwise(sorted(self.masters)))
        epochs = max(self.masters) - min(self.masters)
        producers = self.of_old_client, self.of_new_clients
        sends = [send for own in producers for send in own if send.ended > self.struck_at and send.began < self.struck_at + self.seconds]
        figures = f"{moves} moved roles, {epochs} new epochs, {sum(not send.acked for send in sends)} of {len(sends)} sends failed"
        if fault in OF_ALL:
            return "FAILED" if epochs else "ok", f"{figures}, median {median(send.seconds for send in sends) * 1000:.0f} ms"
        bad = {second for own in producers for second in bad_seconds(own, self.struck_at, self.seconds)}
        recovery_s = max(bad, default=0)
        recovery = f"as fast as before after {recovery_s} s" if recovery_s < self.seconds else "no recovery"
        timeline = "".join("x" if second in bad else "." for second in range(1, self.seconds + 1))
        verdict = "ok" if recovery_s <= RECOVERY_S_MAX else "FAILED"
        return "shown" if fault == "cut-clients" else verdict, f"{recovery} [{timeline}], {figures}"


def play(folder: Path, mode: str, fault: str, options: argparse.Namespace) -> tuple[str, str]:
    retention = EXPIRE_AT_ONCE if fault == "overload" else {}
    group = Cluster("trmq", folder, mode, name_servers=2, flushDiskType=options.flush, **retention)
    Kind(options.checkout).apply(*group.nodes)
    for broker in group.brokers:
        own_disk(broker)
    watch = Watch(group, max(1, round(60 * options.minutes)) if fault in OF_ALL else options.seconds)
    with closing(network.Network(group.brokers)) as net, behind_proxy(group) as port, closing(Sender(port)) as sender:
        old_client = partial(keep_sending, sender.send, watch.of_old_client)
        new_clients = partial(keep_sending, partial(send_as_new_client, port), watch.of_new_clients)
        rounds = Rounds(Stage(group, net), watch)
        with in_threads(old_client, new_clients):
            rounds.play([(fault, rounds.stage.master())])
    verdict, figures = watch.result(fault)
    if any("Traceback" in node.output() for node in group.nodes):
        return "FAILED", f"{figures}; a log has a traceback"
    return verdict, figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modes", default="vote,controller")
    parser.add_argument("--faults", default=",".join(OF_THE_MASTER), help=f"default: %(default)s; those of all: {','.join(OF_ALL)}")
    parser.add_argument("--seconds", type=int, default=20, help="of each fault of the master")
    parser.add_argument("--minutes", type=float, default=20, help="of each fault of all")
    parser.add_argument("--flush", choices=("SYNC_FLUSH", "ASYNC_FLUSH"), default="SYNC_FLUSH")
    parser.add_argument("--checkout", default="trmq", metavar="FOLDER", help="run the servers of another checkout behind this proxy")
    options = parser.parse_args()
    modes, faults = options.modes.split(","), options.faults.split(",")
    for option, given, known in (("--modes", modes, ELECTED), ("--faults", faults, OF_THE_MASTER + OF_ALL)):
        if unknown := set(given) - set(known):
            parser.error(f"{option} has {', '.join(unknown)}: choose from {', '.join(known)}")
    if options.seconds <= RECOVERY_S_MAX:
        parser.error(f"a recovery may take {RECOVERY_S_MAX} s: give more --seconds")
    if not (Kind(options.checkout).tree / "src" / "trmq").is_dir():
        parser.error(f"{options.checkout} has no src/trmq: give the root of a checkout")
    if not network.available():
        parser.error(network.MISSING)
    network.enter()
    exit_at_sigterm()
    has_failed = False
    for mode, fault in product(modes, faults):
        folder = Path(tempfile.mkdtemp(prefix=f"grey-{mode}-{fault}-"))
        try:
            verdict, figures = play(folder, mode, fault, options)
        except (AssertionError, RuntimeError):
            verdict, figures = "FAILED", traceback.format_exc()
        print(f"{verdict:6} {mode:10} {fault:14} {figures}", flush=True)
        if verdict == "FAILED":
            has_failed = True
            print(f"       the logs are in {folder}", flush=True)
        else:
            shutil.rmtree(folder)
    sys.exit(int(has_failed))


if __name__ == "__main__":
    main()
