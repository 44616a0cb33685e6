"""Fuzzes each target in a process of its own, guided by coverage. Needs `pip install --group fuzz`, except for --replay.

The exit code is 1 after a finding. The files of a target's last search are in reports/fuzz/TARGET.
With TRMQ_PURE_PYTHON=0, the servers use the kernel and the fast paths around it.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from fuzz.findings import replay
from fuzz.targets import TARGETS
from support.source_tree import ROOT

REPORTS = ROOT / "reports" / "fuzz"
ENVIRONMENT = {"TRMQ_PURE_PYTHON": "1", "PYTHONHASHSEED": "0"}
"""Defaults. The kernel has targets of its own, and a replay needs the same order of sets as its search."""
LOG_LINES = 40


def search(name: str, seconds: int, seed: int) -> bool:
    """Run one target, and print its result. Returns whether it has passed."""
    folder = REPORTS / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    command = [sys.executable, "-m", "fuzz.worker", name, str(folder), str(seconds), str(seed)]
    with (folder / "log").open("wb") as output:
        # libFuzzer ends its process without Python's cleanup, so temporary files go into this folder.
        ended = subprocess.run(command, stdout=output, stderr=output, env=os.environ | {"TMPDIR": str(folder)}, check=False)
    log = (folder / "log").read_text(errors="replace")
    if ended.returncode == 0:
        print(f"{name:18} seed {seed}, {figures(log)}: no finding", flush=True)
        return True
    if not (folder / "round").exists():
        print(f"{name:18} has not started:")
    else:
        kept = (folder / "round").rename(REPORTS / f"{name}-{seed}.finding")
        print(f"{name:18} seed {seed}, {figures(log)}: FINDING")
        print(f"Replay it: PYTHONPATH=tests python -m fuzz {name} --replay {kept}")
    print(f"The end of {folder / 'log'}:", *(line[:200] for line in log.splitlines()[-LOG_LINES:]), sep="\n    ", flush=True)
    return False


def figures(log: str) -> str:
    """The last numbers that libFuzzer has printed."""

    def last(pattern: str) -> int:
        return int(["0", *re.findall(pattern, log)][-1])

    executions = last(r"(?m)^(?:#|stat::number_of_executed_units: )(\d+)")
    edges = last(r" cov: (\d+)")
    memory_mb = last(r"(?: rss:|peak_rss_mb:) +(\d+)")
    return f"{executions:,} executions, {edges:,} branches covered, {memory_mb} MB"


def main() -> int:
    parser = argparse.ArgumentParser("python -m fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"default: all of {', '.join(TARGETS)}")
    parser.add_argument("--minutes", type=float, default=10, help="for each target (default: 10)")
    parser.add_argument("--seed", type=int, default=random.randrange(1, 10**9), help="of the mutations")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="play a finding of one target again, and shorten it")
    given = parser.parse_args()
    if unknown := sorted(set(given.targets) - set(TARGETS)):
        parser.error(f"there is no target {unknown[0]}: choose from {', '.join(TARGETS)}")
    if given.replay is not None:
        if len(given.targets) != 1 or not given.replay.is_file():
            parser.error("--replay needs one target, and the file of its finding")
        return 1 if replay(TARGETS[given.targets[0]], given.replay) else 0
    seconds = round(given.minutes * 60)
    if seconds < 1 or not 0 < given.seed < 1 << 31:
        parser.error("--minutes must be at least one second, and --seed from 1 to 2147483647")
    if find_spec("atheris") is None:
        parser.error("Atheris is missing: run `pip install --group fuzz`")
    passed = [search(name, seconds, given.seed) for name in given.targets or TARGETS]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    if ENVIRONMENT.keys() - os.environ.keys():  # Python reads the seed of its hashes only at its start
        os.execve(sys.executable, sys.orig_argv, ENVIRONMENT | os.environ)
    sys.exit(main())
