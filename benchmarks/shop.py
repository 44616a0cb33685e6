"""Producers beside push consumers that keep up: trmq and Apache RocketMQ in paired turns, as a table of ratios.

    python benchmarks/shop.py [--only full,paced,...] [--kinds trmq,apache] [--markdown FILE] [--json FILE]
    python benchmarks/shop.py --only init --kinds trmq,../before      the cluster of `trmq cluster init`, against another checkout
    python benchmarks/shop.py --only full --kinds trmq --secs 20      one side alone; it prints the broker's pid for a profiler

The official Java clients run with their defaults. `shared/Shop.java` describes the load, and `shared/turns.py` the method. The messages are
the deliveries, divided by the groups. Needs a JDK and Maven.
"""

from __future__ import annotations

import argparse

from shared.shop_loads import LINES, MAIN, MESSAGES, WRITTEN, ShopTurns
from shared.turns import add_options, kinds_of, report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(line.name for line in MAIN), help=f"of {', '.join(LINES)} (default: %(default)s)")
    add_options(parser, shapes=False)
    parser.set_defaults(pairs=6, secs=3, warm=180, warm_trmq=36, warm_more=300)
    options = parser.parse_args()
    if unknown := set(wanted := options.only.split(",")) - set(LINES):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; the lines are {', '.join(LINES)}")
    kinds = kinds_of(parser, options)
    if len(kinds) > 1 and any(kind.system == "apache" for kind in kinds) and any(LINES[name] in WRITTEN for name in wanted):
        parser.error("Apache's side of the lines of `cluster init` runs alone: use recommended.py, or give --kinds apache")
    report(((LINES[name], ShopTurns(LINES[name], kinds, options).measure()) for name in wanted), kinds, options, MESSAGES)


if __name__ == "__main__":
    main()
