"""Sends to three brokers that elect their master.

    python benchmarks/elections.py [--modes vote,controller] [--secs 3]

The load is that of `compare.py`, and the CPU time is that of all three brokers. The time without a master is measured by
`pytest tests/interop/test_elections.py --profile long -n 0 -rP`.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from statistics import median

from compare import bench
from pairs import SETTINGS

from interop.elections import elected_master, three_brokers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modes", default="vote,controller")
    parser.add_argument("--secs", default="3", help="length of each of three windows")
    options = parser.parse_args()
    print("| mode | threads | msg/s | CPU µs/msg | p99 ms | not SEND_OK |\n| --- |" + " ---: |" * 5)
    for mode in options.modes.split(","):
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            group = three_brokers(mode, Path(folder), **SETTINGS)
            try:
                group.start()
                elected_master(group)
                for threads in ("1", "64"):
                    windows = bench(group, "sync", "--threads", threads, "--warm", "6", "--secs", options.secs, "--runs", "3")
                    rate, cpu, p99 = (median(one[name] for one in windows) for name in ("per_s", "cpu_us_per_msg_broker", "p99_us"))
                    failed = sum(one["err"] + one["notok"] for one in windows)
                    print(f"| {mode} | {threads} | {rate:,.0f} | {cpu:.0f} | {p99 / 1000:.1f} | {failed} |", flush=True)
            finally:
                group.stop()


if __name__ == "__main__":
    main()
