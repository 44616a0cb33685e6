"""PYTHONPATH=tests python -m process.rounds [--rounds N] [--first SEED] [--jobs N] [--out FILE]: rounds of L4, reported as JSON."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from process.rounds.run import report, run, sentences
from trmq_lab.campaign import write_figures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m real", description=__doc__)
    parser.add_argument("--rounds", type=int, default=200, help="how many; rounded up to whole runs")
    parser.add_argument("--first", type=int, default=0, help="seed of the first run")
    parser.add_argument("--jobs", type=int, default=1, help="runs at the same time")
    parser.add_argument("--out", type=Path, help="where the report goes")
    given = parser.parse_args()
    runs, seconds = run(given.rounds, given.first, given.jobs, lambda line: print(line, flush=True))
    found = report(runs, seconds, given.first)
    if given.out:
        write_figures(given.out, found)
    print(sentences(found))
    return 6 if found["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
