"""Transactions, pop, timers, SQL92 filters and orderly consumption: trmq and Apache RocketMQ in turn, as a table of ratios.

    python benchmarks/features.py [--only pop,timers] [--kinds trmq,apache] [--scale 1] [--markdown FILE] [--json FILE]

One broker and one official Java client run all loads, with 1 KiB bodies. A round handles a fixed count of messages, and fails unless
it finds that count. Each load repeats its round as a warm-up; the table has the medians of the next rounds. `Features.java` says where
each round begins and ends. Needs a JDK and Maven.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

from compare import bench, row, running

from interop import jvm

LOADS = {
    "sql": ("SQL92 filter that selects half of a backlog", 200_000),
    "orderly": ("orderly consumption of a backlog", 200_000),
    "timers": ("timers of 2 s, sent and delivered", 40_000),
    "transactions": ("transactions, 32 threads", 16_000),
    "pop": ("pop 32 and ack each, 8 workers", 32_000),
}
"""Name -> text, and the messages of a round. Pop is last, because Apache's broker works on its acks long after them."""
KINDS = ("trmq", "apache")
Results = dict[str, list[dict[str, Any]]]


def measure(kind: str, loads: list[str], options: argparse.Namespace) -> list[dict[str, Any]]:
    counts = ",".join(f"{name}:{max(16, round(LOADS[name][1] * options.scale))}" for name in loads)
    with running(kind, {"enablePropertyFilter": "true"}) as cluster:
        repeats = "--warm", str(options.warm), "--runs", str(options.runs)
        rounds = bench(cluster, "features", "--loads", counts, *repeats, "--timeout", "60000")
    for one in rounds:
        shown = {name: one[name] for name in ("msgs", "secs", "rate", "cpu_us_per_msg_broker", "cpu_s_client", "cpu_s_other")}
        print(f"{one['scenario']:12} {kind:6} {shown}", flush=True)
    return rounds


def table(loads: list[str], results: Results) -> Iterator[str]:
    yield f"| scenario | figure | trmq | Apache {jvm.VERSION} | ratio | asked | |\n| --- | --- | ---: | ---: | ---: | ---: | --- |"
    for load in loads:
        for figure, unit, asked in (("rate", "msg/s", (">=", 1.0)), ("cpu_us_per_msg_broker", "broker CPU µs/msg", None)):
            ours, theirs = (median(one[figure] for one in results[kind] if one["scenario"] == load) for kind in KINDS)
            yield row(LOADS[load][0], unit, ours, theirs, asked)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(LOADS), help="default: %(default)s")
    parser.add_argument("--kinds", default=",".join(KINDS))
    parser.add_argument("--scale", type=float, default=1, help="factor for the messages of a round")
    parser.add_argument("--warm", type=int, default=35, help="seconds before the measured rounds, for the client's JVM too")
    parser.add_argument("--runs", type=int, default=7, help="measured rounds of each load")
    parser.add_argument("--markdown", type=Path)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    wanted, kinds = options.only.split(","), options.kinds.split(",")
    if unknown := (set(wanted) - set(LOADS)) | (set(kinds) - set(KINDS)):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; the loads are {', '.join(LOADS)}, and the kinds {', '.join(KINDS)}")
    loads = [name for name in LOADS if name in wanted]
    results = {kind: measure(kind, loads, options) for kind in kinds}
    machine = f"{os.cpu_count()} cores, {platform.system()} {platform.machine()}, Python {platform.python_version()}"
    if options.json:
        options.json.write_text(json.dumps({"machine": machine, "results": results}, indent=1))
    if len(results) == 2:
        print(text := "\n".join([f"Machine: {machine}.", "", *table(loads, results)]))
        if options.markdown:
            options.markdown.write_text(text + "\n")


if __name__ == "__main__":
    main()
