"""Transactions, pop, timers, SQL92 filters and orderly consumption: trmq and Apache RocketMQ in paired turns, as a table of ratios.

    python benchmarks/features.py [--only pop,timers] [--pairs 20] [--scale 1] [--markdown FILE] [--json FILE]

`shared/turns.py` describes the method. A window handles a fixed count of messages, and fails unless it finds that count.
`shared/Features.java` says where each begins and ends. Needs a JDK and Maven.
"""

from __future__ import annotations

import argparse

from shared.single_loads import SQL
from shared.turns import Line, Turns, add_options, kinds_of, report

LINES = [
    SQL,
    Line("orderly", "orderly consumption of a backlog", "orderly", count=200_000),
    Line("timers", "timers of 2 s, sent and delivered", "timers", count=40_000),
    Line("transactions", "transactions, 32 threads", "transactions", count=16_000),
    Line("pop", "pop 32 and ack each, 8 workers", "pop", count=32_000),
]


def main() -> None:
    names = [line.name for line in LINES]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(names), help="default: %(default)s")
    add_options(parser)
    parser.set_defaults(pairs=20)
    options = parser.parse_args()
    if unknown := set(wanted := options.only.split(",")) - set(names):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; the loads are {', '.join(names)}")
    kinds = kinds_of(parser, options)
    report(((line, Turns(line, kinds, options).measure()) for line in LINES if line.name in wanted), kinds, options)


if __name__ == "__main__":
    main()
