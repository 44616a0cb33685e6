"""trmq and Apache RocketMQ in paired turns on this machine, with the official Java client as the load, as a table of ratios.

    python benchmarks/compare.py [--only async256,batch,...] [--kinds trmq,pure,apache] [--markdown FILE] [--json FILE]
    python benchmarks/compare.py --only sync64 --kinds trmq           one side alone, for tuning

`shared/turns.py` describes the method. Client and brokers share the cores, so throughput is a figure for the whole machine. "Broker CPU" is
the processor time of all brokers of a side, divided by the messages. A figure is the geometric mean over the turns, and a ratio has twice
its standard error. Needs Linux, a JDK and Maven (the jars come from Maven's repository).
"""

from __future__ import annotations

import argparse

from shared.single_loads import add_only, run
from shared.turns import add_options


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_only(parser, "main")
    add_options(parser)
    run(parser, parser.parse_args())


if __name__ == "__main__":
    main()
