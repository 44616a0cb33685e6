"""Draws a random sample of mutants, and reports which of them tests/property catches. Needs Linux, and `pip install --group mutation`.

A mutant is caught by a clause if a failure names one. Any other failure is a crash, after which up to four more tests may fail.
A survivor may change nothing that is promised, so read each one.
"""

from __future__ import annotations

import argparse
import os
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from mutation.sample import SUBJECTS, draw
from mutation.trial import CAUGHT, baseline, trial


def main() -> None:
    parser = argparse.ArgumentParser("python -m mutation", description=__doc__)
    parser.add_argument("--count", type=int, default=60, help="mutants (default: 60)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="draws the same mutants from the same modules")
    parser.add_argument("--subjects", nargs="+", choices=list(SUBJECTS), default=list(SUBJECTS))
    parser.add_argument("--only", nargs="+", type=int, metavar="NUMBER", help="of the sample, try only these")
    parser.add_argument("--tests", nargs="+", default=["tests/property"], metavar="PATH")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--list", action="store_true", help="print the sample, and run nothing")
    given = parser.parse_args()
    if given.count < 1 or given.jobs < 1:
        parser.error("--count and --jobs must be at least 1")
    drawn = dict(enumerate(draw(given.seed, given.count, given.subjects), 1))
    if unknown := set(given.only or ()) - set(drawn):
        parser.error(f"the sample has no mutant {min(unknown)}: choose numbers from 1 to {len(drawn)}")
    sample = {number: drawn[number] for number in given.only or drawn}
    print(f"{len(sample)} mutants of seed {given.seed}", flush=True)
    if given.list:
        print("\n".join(f"{number:3} {mutant}" for number, mutant in sample.items()))
        return
    without, kinds = baseline(list(sample.values()), given.tests, given.jobs), Counter[str]()
    with ThreadPoolExecutor(given.jobs) as threads:
        for (number, mutant), outcome in zip(sample.items(), threads.map(partial(trial, without=without), sample.values()), strict=True):
            kinds[outcome.kind] += 1
            print(f"{number:3} {mutant}\n    {outcome.kind}{outcome.detail and ': '}{outcome.detail}", flush=True)
    counts = ", ".join(f"{count} {kind.lower()}" for kind, count in kinds.most_common())
    print(f"{sum(kinds[kind] for kind in CAUGHT)} of {len(sample)} caught: {counts}")


if __name__ == "__main__":
    main()
