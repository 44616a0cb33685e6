"""Sends to three brokers that elect their master: trmq and Apache RocketMQ in paired turns, as a table of ratios.

    python benchmarks/elections.py [--modes vote,controller] [--kinds trmq,apache] [--threads 1,64] [--rounds 2] [--secs 3]
    python benchmarks/elections.py --profile [--lines 30]

Apache's vote is DLedger. Each system has its own controller, with allAckInSyncStateSet=true. The method is that of `shared/turns.py`, and
the CPU time is that of all three brokers. `--profile` prints the functions of trmq's master and of one slave under that load instead. The
profiler about doubles the time of small functions: read shares and calls, not microseconds. `python -m interop.rounds` measures the
failover.
"""

from __future__ import annotations

import argparse
import json
import pstats
import signal
import subprocess

from shared.ordinary import shape_of
from shared.sides import ELECTED, Kind, generator, prepared
from shared.turns import Line, Turns, add_options, kinds_of, report

from process.rig.nodes import Broker
from process.rig.probes import RUNTIME_INFO, call
from support.waiting import wait_until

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


def profile(mode: str, options: argparse.Namespace) -> None:
    with prepared(Kind("trmq", options.python), mode, {}) as group:
        for broker in group.brokers:
            broker.command[1:3] = ["-c", PROFILED, str(broker.folder / "profile")]
        group.start()
        for threads in options.threads.split(","):
            master = group.wait_for_master()
            roles = {"master": master, "slave": next(broker for broker in group.brokers if broker is not master)}
            for broker in roles.values():
                send_signal(broker, signal.SIGUSR1)
            before = stored(master)
            times = ["--warm", f"{min(options.warm, options.warm_trmq):.0f}", "--millis", f"{options.secs * 1000:.0f}"]
            load = generator(group, "sync", "--threads", threads, *times, *shape_of(options).for_java())
            subprocess.run(load, stdout=subprocess.DEVNULL, check=True)
            messages = stored(master) - before
            profiles = {role: take_profile(broker) for role, broker in roles.items()}
            assert group.wait_for_master() is master, "the master changed during the load"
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
    wait_until(path.exists, "the broker writes its profile")
    return pstats.Stats(str(path))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modes", default="vote,controller")
    parser.add_argument("--threads", default="1,64")
    add_options(parser)
    parser.add_argument("--profile", action="store_true")
    parser.add_argument("--lines", type=int, default=30, help="of each profile")
    parser.set_defaults(latency=True)
    options = parser.parse_args()
    if not set(options.modes.split(",")) <= set(ELECTED):
        parser.error(f"the modes are {', '.join(ELECTED)}")
    if options.profile:
        for mode in options.modes.split(","):
            profile(mode, options)
        return
    kinds = kinds_of(parser, options)
    lines = [
        Line(f"{mode}{threads}", f"{mode}, {threads} thread{'s' * (threads != '1')}", f"sync --threads {threads}", mode)
        for mode in options.modes.split(",")
        for threads in options.threads.split(",")
    ]
    report(((line, Turns(line, kinds, options).measure()) for line in lines), kinds, options)


if __name__ == "__main__":
    main()
