"""The cluster that `trmq cluster init` writes, and Apache in controller mode with users, TLS and the same flush, as one table.

    python benchmarks/recommended.py [--rounds 3] [--kinds trmq,apache] [--json FILE]

Each side runs alone. It warms up under the full load of `shop.py`, and takes all cases in each round. The table has the medians of the
rounds. With `--json`, the file keeps the rounds, and a later call adds its own to them. So take a new file after a change of the code.
Needs a JDK, Maven, a C compiler, and root to drop Apache's log from the page cache.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass

from shared.cold_cache import drop_from_cache
from shared.shop_loads import MESSAGES, RECOMMENDED, ShopTurns
from shared.sides import Kind, Side, Window
from shared.turns import CPU, RATE, Line, Result, add_options, kinds_of, machine, notes, number, show

from process.rig.slow_disk import set_delays

SLOW_SYNC_S = 0.002
SETTLE_MS = 2000
"""Before each case, its load runs for this long without being measured. The JVMs compile again when the load changes."""
BACKLOG_SHARE_MIN = 0.8
"""A note tells if the backlog was read in less than this share of the window."""
UNEQUAL = "* Apache's slaves report records before they flush them, and its copy of the log has no TLS."
LATENCIES = {"p50_us": "p50, ms", "p99_us": "p99, ms", "p999_us": "p99.9, ms"}

Rounds = dict[str, list[dict[str, Window]]]
"""The title of a side -> its rounds. A round has the window of each case, by the case's text."""


@dataclass(frozen=True)
class Case:
    text: str
    rate: int = 0
    """The messages a second. 0 is the full load."""
    sync_s: float = 0
    """Each sync of a broker takes so much longer."""
    has_backlog: bool = False
    """A further consumer group reads all stored messages meanwhile, and none of them is in the page cache."""


CASES = [
    Case("full load"),
    Case("500 msg/s", rate=500),
    Case("250 msg/s", rate=250),
    Case("slow disk, full load", sync_s=SLOW_SYNC_S),
    Case("slow disk, 500 msg/s", rate=500, sync_s=SLOW_SYNC_S),
    Case("slow disk, 250 msg/s", rate=250, sync_s=SLOW_SYNC_S),
    Case("500 msg/s beside a cold backlog", rate=500, has_backlog=True),
]
"""The fixed rates are low, because both sides must hold them on two slow cores."""


def measure(side: Side, case: Case, seconds: float, new_group: str) -> Window:
    """Run one case. If it has a backlog, `new_group` reads that."""
    brokers = side.cluster.brokers
    for broker in brokers:
        set_delays(broker, write_s=0, flush_s=case.sync_s)
    settling = side.window(f"{SETTLE_MS} --rate {case.rate}")
    request = f"{seconds * 1000:.0f}"
    if case.has_backlog:
        drop_from_cache(side.cluster.folder, [broker.pid for broker in brokers])
        request += f" --backlog {new_group}"
    window = side.window(request)
    window[RATE] = window["per_s"]
    window["err"] += settling["err"] + settling["notok"]
    show(window, f"{side.kind.title:12} {case.text:32}")
    return window


def rounds_of(kind: Kind, options: argparse.Namespace) -> Iterator[dict[str, Window]]:
    """Yield the rounds of one side. trmq starts anew for each. Apache stays up, because its warm-up takes many minutes."""
    starts = [options.rounds] if kind.system == "apache" else [1] * options.rounds
    for round_count in starts:
        turns = ShopTurns(RECOMMENDED, [kind], options)
        with ExitStack() as stack:
            side = turns.warm_side(stack, kind)
            for round_number in range(round_count):
                windows = {case.text: measure(side, case, options.secs, f"shop_late{round_number}") for case in CASES}
                side.check()
                windows[CASES[0].text]["notes"] = [] if round_number else turns.results[kind.title].notes
                yield windows


def figures_of(case: Case) -> Iterator[tuple[str, str, int]]:
    """Yield the rows of a case: a figure of the windows, its name in the table, and the number by which it is divided there."""
    if case.rate:
        yield from ((figure, name, 1000) for figure, name in LATENCIES.items())
    else:
        yield RATE, "msg/s", 1
    if case.has_backlog:
        yield "backlog_per_s", "msg/s of the backlog", 1
    else:
        yield CPU, "CPU", 1


def table(rounds: Rounds) -> Iterator[str]:
    """Yield the lines of the table, and then all that makes a figure doubtful. A side that stood still has the figure `inf`."""
    *firsts, last = rounds
    head = ["case", "figure", *rounds, *(f"{title} / {last}" for title in firsts)]
    yield f"| {' | '.join(head)} |"
    yield "| --- | --- |" + " ---: |" * (len(head) - 2)
    for case in CASES:
        for figure, name, divisor in figures_of(case):
            medians = {
                title: statistics.median((one[case.text].get(figure) or math.inf) / divisor for one in own) for title, own in rounds.items()
            }
            ratios = [f"{medians[title] / medians[last]:.2f}×" for title in firsts]
            yield f"| {' | '.join([case.text, name, *map(number, medians.values()), *ratios])} |"
    yield ""
    if Kind("apache").title in rounds:
        yield UNEQUAL
    for case in CASES:
        line = Line("", case.text, f"--rate {case.rate}" if case.rate else "")
        for title, own in rounds.items():
            windows = [one[case.text] for one in own]
            yield from notes(line, {title: Result(windows, [note for window in windows for note in window.get("notes", ())])})
            if case.has_backlog and any(one["backlog_s"] < BACKLOG_SHARE_MIN * one["secs"] for one in windows):
                yield f"* {case.text}: {title} had read the backlog well before the end of a window."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_options(parser, shapes=False)
    parser.set_defaults(rounds=3, secs=10, warm=420, warm_trmq=48, warm_more=0)
    options = parser.parse_args()
    kinds = kinds_of(parser, options)
    rounds: Rounds = json.loads(options.json.read_text()) if options.json and options.json.exists() else {}
    for kind in kinds:
        for windows in rounds_of(kind, options):
            rounds.setdefault(kind.title, []).append(windows)
            if options.json:
                options.json.write_text(json.dumps(rounds, indent=1))
    apache_last = dict(sorted(rounds.items(), key=lambda side: side[0] == Kind("apache").title))
    text = "\n".join([f"Machine: {machine(options.python)}. Messages: {MESSAGES}.", "", *table(apache_last)])
    if options.markdown:
        options.markdown.write_text(text)
    print(text)


if __name__ == "__main__":
    main()
