"""Transactions, pop, timers, SQL92 filters and orderly consumption: trmq and Apache RocketMQ in turn, as a table of ratios.

    python benchmarks/features.py [--only pop,timers] [--pairs 20] [--scale 1] [--markdown FILE] [--json FILE]

Each broker has its own official Java client, and the two sides take turns of one round. The other side is stopped meanwhile, so both meet
the same machine, and work that a broker puts off falls into its own turns. A round handles a fixed count of messages with 1 KiB bodies, and
fails unless it finds that count. `Features.java` says where each round begins and ends. Needs a JDK and Maven.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import geometric_mean
from typing import Any, Protocol

from compare import generator, mean_ratio, number, running

from interop import jvm

LOADS = {
    "sql": ("SQL92 filter that selects half of a backlog", 200_000),
    "orderly": ("orderly consumption of a backlog", 200_000),
    "timers": ("timers of 2 s, sent and delivered", 40_000),
    "transactions": ("transactions, 32 threads", 16_000),
    "pop": ("pop 32 and ack each, 8 workers", 32_000),
}
"""Name -> text, and the messages of a round. Pop is last, because Apache's broker works on its acks long after them."""
Round = dict[str, Any]
Pairs = list[tuple[Round, Round]]
"""trmq's round comes first in each."""


class Side(Protocol):
    def __call__(self, load: str, count: int) -> Round: ...


@contextmanager
def side(kind: str) -> Iterator[Side]:
    """A broker and its client. They run only during a call, which is one round."""
    with running(kind, {"enablePropertyFilter": "true"}) as cluster:
        command = generator(cluster, "features", "--timeout", "60000")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:

            def one_round(load: str, count: int) -> Round:
                assert client.stdout is not None
                cluster.broker.resume()
                client.send_signal(signal.SIGCONT)
                print(load, count, file=client.stdin, flush=True)
                if (line := next((line for line in client.stdout if line.startswith("{")), None)) is None:
                    raise SystemExit(f"the load {load} has failed against {kind}")
                client.send_signal(signal.SIGSTOP)
                cluster.broker.pause()
                return dict(json.loads(line))

            try:
                yield one_round
            finally:
                client.kill()


def measure(ours: Side, theirs: Side, load: str, options: argparse.Namespace) -> Pairs:
    count = max(16, round(LOADS[load][1] * options.scale))
    warm = {ours: 0.0, theirs: 0.0}
    while warm[colder := min(warm, key=warm.__getitem__)] < options.warm:
        began = time.monotonic()
        colder(load, count)
        warm[colder] += time.monotonic() - began
    pairs = []
    for _ in range(options.pairs):
        pairs.append((ours(load, count), theirs(load, count)))
        print(f"{load:12}", *(f"{one['rate']:9,.0f}/s {one['cpu_us_per_msg_broker']:6.1f} µs" for one in pairs[-1]), flush=True)
    return pairs


def table(results: dict[str, Pairs]) -> Iterator[str]:
    """A ratio is the geometric mean over the pairs, with twice its standard error. It is "level" if 1 lies within that."""
    yield f"| scenario | figure | trmq | Apache {jvm.VERSION} | ratio | asked | |\n| --- | --- | ---: | ---: | ---: | ---: | --- |"
    for load, pairs in results.items():
        for figure, unit in ("rate", "msg/s"), ("cpu_us_per_msg_broker", "broker CPU µs/msg"):
            if not all(one[figure] for pair in pairs for one in pair):
                continue  # the rounds were shorter than a tick of the CPU clock
            ratio, error = mean_ratio([ours[figure] / theirs[figure] for ours, theirs in pairs])
            means = [number(geometric_mean(one[figure] for one in rounds)) for rounds in zip(*pairs, strict=True)]
            verdict = "level" if abs(ratio - 1) <= ratio * error else "met" if ratio > 1 else "**missed**"
            asked = ["≥ 1×", verdict] if figure == "rate" else ["", ""]
            yield "| " + " | ".join([LOADS[load][0], unit, *means, f"{ratio:.2f}× ± {ratio * error:.2f}", *asked]) + " |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(LOADS), help="default: %(default)s")
    parser.add_argument("--scale", type=float, default=1, help="factor for the messages of a round")
    parser.add_argument("--warm", type=int, default=45, help="seconds that each side runs a load first, for the client's JVM too")
    parser.add_argument("--pairs", type=int, default=20, help="measured rounds of each side and load")
    parser.add_argument("--markdown", type=Path)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if unknown := set(wanted := options.only.split(",")) - set(LOADS):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; the loads are {', '.join(LOADS)}")
    if options.pairs < 2:
        parser.error("--pairs must be at least 2")
    with side("trmq") as ours, side("apache") as theirs:
        results = {load: measure(ours, theirs, load, options) for load in LOADS if load in wanted}
    machine = f"{os.cpu_count()} cores, {platform.system()} {platform.machine()}, Python {sys.version}"
    if options.json:
        options.json.write_text(json.dumps({"machine": machine, "results": results}, indent=1))
    print(text := "\n".join([f"Machine: {machine}.", "", *table(results)]))
    if options.markdown:
        options.markdown.write_text(text + "\n")


if __name__ == "__main__":
    main()
