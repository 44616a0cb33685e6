"""Sends to three brokers that elect their master: trmq and Apache RocketMQ in turn, as a table of ratios.

    python benchmarks/elections.py [--modes vote,controller] [--kinds trmq,apache] [--threads 1,64] [--rounds 2] [--secs 3]
    python benchmarks/elections.py --profile [--lines 30]

Apache's vote is DLedger. Each system has its own controller, with allAckInSyncStateSet=true. The load is that of `compare.py`, and the CPU
time is that of all three brokers. `--profile` prints the functions of trmq's master and of one slave under that load instead. The profiler
about doubles the time of small functions: read shares and calls, not microseconds. `python -m interop.rounds` measures the failover.
"""

from __future__ import annotations

import argparse
import json
import pstats
import signal
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from compare import bench, row
from pairs import JVM_APACHE, SETTINGS

from interop import jvm
from interop.cluster import Broker, Group, call
from interop.elections import RUNTIME_INFO, elected_master, three_brokers
from interop.pair import wait_for

FASTER = {"vote": 3.0, "controller": 2.0}
CPU_SHARE = 0.4
"""The targets, as ratios of trmq to Apache."""
PROFILED = """
import cProfile, os, signal, sys
from trmq.cli import main
path, profile = sys.argv.pop(1), cProfile.Profile()
def end(*_):
    profile.dump_stats(path + ".part")
    os.rename(path + ".part", path)
    profile.clear()
signal.signal(signal.SIGUSR1, lambda *_: profile.enable())
signal.signal(signal.SIGUSR2, end)
main()
"""
"""`trmq` with a profiler that runs between two signals."""
Window = dict[str, Any]


@contextmanager
def running(mode: str, kind: str, *, profiled: bool = False) -> Iterator[Group]:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        controller = {"controller": kind} if mode == "controller" else {}
        group = three_brokers(mode, Path(folder), kind=kind, jvm_options=JVM_APACHE, **controller, **SETTINGS)
        for broker in group.brokers if profiled else ():
            broker.command[1:3] = ["-c", PROFILED, str(broker.folder / "profile")]
        try:
            group.start()
            elected_master(group)
            yield group
        finally:
            group.stop()


def measure(mode: str, kind: str, options: argparse.Namespace) -> Iterator[tuple[str, Window]]:
    """(threads, window). The first load lets Apache's JVMs compile their code."""
    with running(mode, kind) as group:
        bench(group, "async", "--topic", "warm", "--inflight", "256", "--warm", options.warm, "--secs", "1", "--runs", "1")
        for threads in options.threads.split(","):
            for window in bench(group, "sync", "--threads", threads, "--warm", options.warm, "--secs", options.secs, "--runs", "3"):
                shown = {name: window.get(name) for name in ("per_s", "cpu_us_per_msg_broker", "p99_us", "err", "notok", "cpu_s_other")}
                print(f"{mode:10} {kind:6} {threads:>3} threads {shown}", flush=True)
                yield threads, window


def table(results: dict[tuple[str, str], dict[str, list[Window]]]) -> Iterator[str]:
    """The medians of all windows. A kind that was not measured is shown as nan, without a target."""
    yield f"| scenario | figure | trmq | Apache {jvm.VERSION} | ratio | asked | |\n| --- | --- | ---: | ---: | ---: | ---: | --- |"
    for (mode, threads), kinds in results.items():
        text = f"{mode}, {threads} thread{'s' * (threads != '1')}"
        for name, unit, asked in (
            ("per_s", "msg/s", (">=", FASTER[mode])),
            ("cpu_us_per_msg_broker", "three brokers' CPU µs/msg", ("<=", CPU_SHARE)),
            ("p99_us", "p99 µs", None),
        ):
            ours, theirs = (median([one[name] for one in kinds.get(kind, ())] or [float("nan")]) for kind in ("trmq", "apache"))
            yield row(text, unit, ours, theirs, asked if len(kinds) == 2 else None)
        failed = [sum(one["err"] + one["notok"] for one in kinds.get(kind, ())) for kind in ("trmq", "apache")]
        if any(failed):
            yield f"| {text} | not SEND_OK | {failed[0]:,} | {failed[1]:,} | | | |"


def profile(mode: str, options: argparse.Namespace) -> None:
    with running(mode, "trmq", profiled=True) as group:
        for threads in options.threads.split(","):
            master = elected_master(group)
            roles = {"master": master, "slave": next(broker for broker in group.brokers if broker is not master)}
            for broker in roles.values():
                send_signal(broker, signal.SIGUSR1)
            before = stored(master)
            bench(group, "sync", "--threads", threads, "--warm", options.warm, "--secs", options.secs, "--runs", "3")
            messages = stored(master) - before
            profiles = {role: take_profile(broker) for role, broker in roles.items()}
            assert elected_master(group) is master, "the master changed during the load"
            for role, stats in profiles.items():
                calls = stats.total_calls / messages  # type: ignore[attr-defined]  # missing in the stubs
                print(f"=== {mode}, {threads} threads, {role}: {messages:,} messages, {calls:.0f} calls a message")
                stats.strip_dirs().sort_stats("tottime").print_stats(options.lines)


def stored(master: Broker) -> int:
    return int(json.loads(call(master.port, RUNTIME_INFO)[2])["table"]["msgPutTotalTodayNow"])


def send_signal(broker: Broker, number: int) -> None:
    assert broker.process is not None
    broker.process.send_signal(number)


def take_profile(broker: Broker) -> pstats.Stats:
    path = broker.folder / "profile"
    path.unlink(missing_ok=True)
    send_signal(broker, signal.SIGUSR2)
    wait_for(path.exists, "the broker writes its profile")
    return pstats.Stats(str(path))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modes", default="vote,controller")
    parser.add_argument("--kinds", default="trmq,apache")
    parser.add_argument("--threads", default="1,64")
    parser.add_argument("--rounds", type=int, default=1, help="starts of each system")
    parser.add_argument("--warm", default="45", help="seconds of load before the windows; Apache's JVMs need that long")
    parser.add_argument("--secs", default="3", help="length of each of three windows")
    parser.add_argument("--profile", action="store_true")
    parser.add_argument("--lines", type=int, default=30, help="of each profile")
    options = parser.parse_args()
    if options.profile:
        for mode in options.modes.split(","):
            profile(mode, options)
        return
    results: dict[tuple[str, str], dict[str, list[Window]]] = defaultdict(lambda: defaultdict(list))
    for mode in options.modes.split(","):
        for kind in options.kinds.split(",") * options.rounds:
            for threads, window in measure(mode, kind, options):
                results[mode, threads][kind].append(window)
    print(*table(results), sep="\n")


if __name__ == "__main__":
    main()
