"""This checkout against another one: has a line of the benchmark dropped?

    git worktree add ../before COMMIT
    python benchmarks/against.py ../before [--only sync1,batch,...] [--pairs 20] [--millis 700]

Two runs of `compare.py` differ by tens of percent on a shared machine. Here both brokers run at the same time, and one Java client loads
them in short turns, so both meet the same machine and the same client. Each figure is the change from the other checkout to this one:
the geometric mean over all pairs of turns, and twice its standard error. A broker's CPU time includes its work between its turns.
"""

from __future__ import annotations

import argparse
import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from compare import ROOT, SCENARIOS, Scenario, bench, mean_ratio, pids, running, running_pair

SIDES = ("other", "this")
Window = dict[str, Any]


def turns(scenario: Scenario, other: Path, pairs: int, millis: int) -> list[tuple[Window, Window]]:
    """Pairs of windows, the other checkout's first. A quarter more are run before, to warm up."""
    options = ["--warm", "0", "--millis", str(millis)]
    with ExitStack() as stack:
        clusters = []
        for tree in (other, ROOT):
            os.environ["PYTHONPATH"] = str(tree / "src")  # a server imports only `trmq`
            clusters.append(stack.enter_context((running_pair if scenario.replicated else running)("trmq", dict(scenario.settings))))
        if scenario.name == "consume":  # a turn is a whole backlog
            pairs, options = max(4, pairs // 3), ["--topic", "stored"]
            for cluster in clusters:
                bench(cluster, "fill", *options, "--count", "200000")
        brokers = ["+".join(part.partition("=")[2] for part in pids(cluster).split(",")) for cluster in clusters]
        windows = bench(
            clusters[0],
            *scenario.options,
            *options,
            "--runs",
            str(2 * (pairs + pairs // 4)),
            "--ns",
            ",".join(cluster.name_server for cluster in clusters),
            "--pids",
            f"other={brokers[0]},this={brokers[1]}",
        )
    return list(zip(windows[::2], windows[1::2], strict=True))[-pairs:]


def figures(pair: tuple[Window, Window], side: int) -> list[float]:
    """Messages a second, CPU time a message, p50 and p99 of one side; 0 if not measured."""
    own = pair[side]
    cpu = sum(window[f"cpu_s_{SIDES[side]}"] for window in pair) / max(1, own["msgs"])
    return [own.get("per_s_since_first", own["per_s"]), cpu, own.get("p50_us", 0), own.get("p99_us", 0)]


def change(pairs: list[tuple[Window, Window]], figure: int) -> str:
    values = [(figures(pair, 0)[figure], figures(pair, 1)[figure]) for pair in pairs]
    ratios = [this / other for other, this in values if other > 0 and this > 0]
    if len(ratios) < 2:
        return ""
    ratio, error = mean_ratio(ratios)
    text = f"{100 * (ratio - 1):+.0f} ± {100 * error:.0f}"
    return text if len(ratios) == len(pairs) else f"{text} (without {len(pairs) - len(ratios)} pairs in which one stood still)"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, help="the folder of another checkout")
    parser.add_argument("--only", help="names of scenarios, with commas")
    parser.add_argument("--pairs", type=int, default=20, help="turns of each side that are measured")
    parser.add_argument("--millis", type=int, default=700, help="length of a turn")
    options = parser.parse_args()
    if not (options.other / "src" / "trmq").is_dir():
        parser.error(f"{options.other} is no checkout of trmq: make one with `git worktree add`")
    print("| scenario | msg/s, % | broker CPU per message, % | p50, % | p99, % |\n| --- |" + " ---: |" * 4)
    for scenario in SCENARIOS:
        if not options.only or scenario.name in options.only.split(","):
            pairs = turns(scenario, options.other.resolve(), options.pairs, options.millis)
            print("|", " | ".join([scenario.text, *(change(pairs, figure) for figure in range(4))]), "|", flush=True)


if __name__ == "__main__":
    main()
