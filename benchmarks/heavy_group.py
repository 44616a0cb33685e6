"""Does an old group fail over like a new one, and does its cost follow its activity?

    python benchmarks/heavy_group.py [--sizes empty,tenth,heavy] [--keep FOLDER] [--checkout FOLDER] [--json FILE] [--against FILE]

Three voters start on copies of one store (`shared/heavy_store.py`), behind the proxy. The parts come in this order:

elections   All voters are killed and started. The result is the rise of the epoch.
failover    The master is killed, and a connected producer sends until it gets an ack. Then that broker starts again. Its CPU time is read
            when it is in sync, and again after `--rest`, so that work in the background shows too. The results are medians.
idle        After `--settle`, the CPU time without clients, and then the bytes written with one commit a second: those of all write calls,
            also to sockets, and those of the pages that the disk must write. Each result is that of the busiest broker.

To compare with another checkout, run that first with `--checkout` and `--json`, and then this one with `--against`. The exit code is 1 if
a goal is missed. It needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from statistics import median

from shared.heavy_store import SIZES, STORE_SETTINGS, Size, filled_store
from shared.proxied import TOPIC, Sender, behind_proxy, exit_at_sigterm
from shared.sides import Kind

import trmq.sync
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import runtime_info
from process.rig.processes import START_S
from process.rig.rounds import Load, Rounds, Strike
from process.rig.stage import Stage
from support.waiting import wait_until

PARTS = ("elections", "failover", "idle")
ELECTIONS, OUTAGE = "elections after a kill of all voters", "from that kill to a whole group, s"
GAP, RESTART, RESTED = "from a kill to the next ack, s", "a restart until it is in sync, CPU s", "a restart with its rest, CPU s"
IDLE, WRITTEN, DIRTIED = "idle, % of a core", "one commit a second, kB/s in write calls", "one commit a second, kB/s of pages"
Figures = dict[str, float]


def usage(broker: Broker) -> Figures:
    """Since its start: `cpu_s` of all threads, and the counters of /proc/PID/io."""
    process = Path(f"/proc/{broker.pid}")
    user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    counters = (line.split(":") for line in (process / "io").read_text().splitlines())
    return {"cpu_s": (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")} | {name: int(value) for name, value in counters}


class Kills(Load):
    def __init__(self, stage: Stage, sender: Sender, rest_s: float) -> None:
        self.stage, self.sender, self.rest_s = stage, sender, rest_s
        self.figures: dict[str, list[float]] = {GAP: [], RESTART: [], RESTED: []}
        self.killed_at = 0.0

    def before(self, strike: Strike) -> None:
        wait_until(self.sender.send, "the master acknowledges")
        self.killed_at = time.monotonic()

    def during(self, strike: Strike, state: str) -> None:
        wait_until(self.sender.send, "the next master acknowledges", START_S, 0.005)
        self.figures[GAP].append(time.monotonic() - self.killed_at)

    def after(self, strike: Strike) -> None:
        self.stage.master()
        self.figures[RESTART].append(usage(strike.victim)["cpu_s"])
        time.sleep(self.rest_s)
        self.figures[RESTED].append(usage(strike.victim)["cpu_s"])
        print(f"  kill {strike.number}:", text_of({line: values[-1] for line, values in self.figures.items()}), flush=True)


class Run:
    """A running group. It has one method for each of `PARTS`."""

    def __init__(self, group: Cluster, sender: Sender, options: argparse.Namespace) -> None:
        self.group, self.stage, self.sender, self.options = group, Stage(group), sender, options

    def of_master(self, key: str) -> int:
        return int(wait_until(lambda: runtime_info(self.stage.master().port), "the master answers")[key])

    def wait_until_loaded(self, size: Size) -> None:
        """This also shows that the store is as heavy as it should be."""
        wait_until(lambda: self.of_master("timerCongestNum") >= size.timers, "the master has all timers", START_S, 1)
        wait_until(lambda: self.of_master("transactionsOpen") >= size.transactions, "the master has all transactions", START_S, 1)

    def elections(self) -> Figures:
        epoch, killed_at = self.of_master("haEpoch"), time.monotonic()
        Rounds(self.stage).play([("kill-group", self.group.broker)])
        wait_until(self.sender.send, "the next master acknowledges", START_S)
        self.stage.master()
        outage_s = time.monotonic() - killed_at
        time.sleep(self.options.rest)  # a busy winner may still be deposed
        return {ELECTIONS: self.of_master("haEpoch") - epoch, OUTAGE: outage_s}

    def failover(self) -> Figures:
        kills = Kills(self.stage, self.sender, self.options.rest)
        Rounds(self.stage, kills).play(("kill", self.stage.master()) for _ in range(self.options.kills))
        return {line: median(values) for line, values in kills.figures.items()}

    def idle(self) -> Figures:
        for _ in range(self.options.seconds):  # so that each commit moves the offset
            wait_until(self.sender.send, "the master acknowledges")
        with trmq.sync.connect(self.group.name_server) as mq:
            mq.admin.create_group(TOPIC)
        time.sleep(self.options.settle)
        idle = self.highest_rates(lambda _: None)
        with trmq.sync.connect(self.group.name_server) as mq, mq.reader(TOPIC, group=TOPIC) as reader:
            queue = min(reader.queues())
            committing = self.highest_rates(lambda second: reader.commit({queue: second}))
        return {IDLE: 100 * idle["cpu_s"], WRITTEN: committing["wchar"] / 1000, DIRTIED: committing["write_bytes"] / 1000}

    def highest_rates(self, each_second: Callable[[int], None]) -> Figures:
        began, before = time.monotonic(), {broker: usage(broker) for broker in self.group.brokers}
        for second in range(1, self.options.seconds + 1):
            each_second(second)
            time.sleep(max(0, began + second - time.monotonic()))
        seconds, after = time.monotonic() - began, {broker: usage(broker) for broker in self.group.brokers}
        return {key: max(after[broker][key] - before[broker][key] for broker in after) / seconds for key in after[self.group.broker]}


def measure(folder: Path, name: str, options: argparse.Namespace) -> Iterator[Figures]:
    kind = Kind(options.checkout)
    group = Cluster("trmq", folder / name, "vote", duplicateWindowKeys=options.window, **STORE_SETTINGS)
    kind.apply(*group.nodes)
    if name != "empty":
        store = filled_store((options.keep or folder).resolve(), name, kind)
        for broker in group.brokers:
            subprocess.run(["cp", "-a", store, broker.store], check=True)  # unlike shutil, it keeps files sparse
        subprocess.run(["sync", "--file-system", folder], check=True)  # or the brokers' first flushes would write the copies
    with behind_proxy(group) as port, closing(Sender(port)) as sender:
        run = Run(group, sender, options)
        run.wait_until_loaded(SIZES[name])
        time.sleep(options.rest)
        for part in PARTS:
            if part in options.only.split(","):
                yield getattr(run, part)()
                run.wait_until_loaded(SIZES[name])
    for broker in group.brokers:
        assert "Traceback" not in broker.output(), f"the log in {broker.folder} has a traceback"


def limits(name: str, results: dict[str, Figures], former: dict[str, Figures]) -> Figures:
    """The goals for one size, as far as there is something to compare with."""
    found: Figures = {ELECTIONS: 1, IDLE: 3, WRITTEN: 100, DIRTIED: 100}
    if name != "empty" and GAP in results.get("empty", {}):
        found[GAP] = 2 * results["empty"][GAP]
    if name == "heavy" and RESTART in former.get(name, {}):
        found |= {line: former[name][line] / 3 for line in (RESTART, RESTED)}
    return {line: limit for line, limit in found.items() if line in results[name]}


def text_of(figures: Figures) -> str:
    return "; ".join(f"{line}: {value:.4g}" for line, value in figures.items())


def report(results: dict[str, Figures], former: dict[str, Figures]) -> bool:
    """Prints the table and the verdicts. Returns whether all goals are met."""
    print(f"\n| | {' | '.join(results)} |\n| --- |{' ---: |' * len(results)}")
    for line in next(iter(results.values())):
        print(f"| {line} |", *(f"{round(figures[line], 2):g} |" for figures in results.values()))
    goals = [(name, line, results[name][line], limit) for name in results for line, limit in limits(name, results, former).items()]
    for name, line, value, limit in goals:
        print(f"{'ok' if value <= limit else 'MISSED':6} {name}: {line}: {value:.4g}, at most {limit:.4g}")
    return all(value <= limit for _, _, value, limit in goals)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="empty,tenth,heavy", help=f"of {','.join(SIZES)}")
    parser.add_argument("--only", default=",".join(PARTS), help="default: %(default)s")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the filled stores there, and use them again for a day")
    parser.add_argument("--checkout", default="trmq", metavar="FOLDER", help="run the servers of another checkout behind this proxy")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures there, after each part")
    parser.add_argument("--against", type=Path, metavar="FILE", help="such a file: the heavy restart may take a third of its CPU time")
    parser.add_argument("--window", type=int, default=0, help="duplicateWindowKeys")
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--rest", type=float, default=15, help="seconds after each start")
    parser.add_argument("--settle", type=float, default=60, help="seconds before the idle group is measured")
    parser.add_argument("--seconds", type=int, default=60, help="without clients, and again with commits")
    options = parser.parse_args()
    for option, given, known in (("--sizes", options.sizes, SIZES), ("--only", options.only, PARTS)):
        if unknown := set(given.split(",")) - set(known):
            parser.error(f"{option} has {', '.join(unknown)}: choose from {', '.join(known)}")
    if not (Kind(options.checkout).tree / "src" / "trmq").is_dir():
        parser.error(f"{options.checkout} has no src/trmq: give the root of a checkout")
    former = json.loads(options.against.read_text()) if options.against else {}
    exit_at_sigterm()
    folder = Path(tempfile.mkdtemp(prefix="heavy-"))
    print(f"the logs are in {folder}, and stay there unless all goals are met", flush=True)
    results: dict[str, Figures] = {name: {} for name in options.sizes.split(",")}
    for name in results:
        for figures in measure(folder, name, options):
            results[name] |= figures
            print(f"{name}: {text_of(figures)}", flush=True)
            if options.json:
                options.json.write_text(json.dumps(results, indent=1) + "\n")
    if not report(results, former):
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
