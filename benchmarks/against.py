"""This checkout against another one: has a line of the benchmark dropped?

    git worktree add ../before COMMIT
    python benchmarks/against.py ../before [--only sync1,batch,...] [--pairs 20] [--millis 700]

This is `compare.py --kinds trmq,../before` with more and shorter turns, and with the latencies. Each ratio is this checkout to the other.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from shared.single_loads import add_only, run
from shared.turns import add_options


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, help="the folder of another checkout")
    parser.add_argument("--millis", type=int, help="length of a turn, instead of --secs")
    add_only(parser, "single,replication")
    add_options(parser, kinds=None)
    parser.set_defaults(pairs=20, secs=0.7, latency=True)
    options = parser.parse_args()
    options.kinds = f"trmq,{options.other.resolve()}"
    if options.millis is not None:
        options.secs = options.millis / 1000
    run(parser, options)


if __name__ == "__main__":
    main()
