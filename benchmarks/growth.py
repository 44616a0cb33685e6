"""What a delivery costs with many topics and with many groups: trmq under three loads of `shop.py`, in paired turns.

    python benchmarks/growth.py [--markdown FILE] [--json FILE]

The ratios refer to the full load with 20 topics and two groups. Here each delivery counts as a message. Needs a JDK and Maven.
"""

from __future__ import annotations

import argparse
from contextlib import ExitStack
from dataclasses import dataclass

from shared.shop_loads import GROUPS, LINES, MESSAGES, ShopSide, ShopTurns, option_of
from shared.sides import Kind, Side, Window
from shared.turns import CLIENT_CPU, CPU, RATE, Line, add_options, report

GROWTH = Line("growth", "deliveries at full load", LINES["full"].load)
LOADS = "topics600", "groups20", "full"
CATCH_UP_MS = 3000


@dataclass(frozen=True)
class UnderLoad(Kind):
    """trmq under the load of another line."""

    line: Line = GROWTH

    @property
    def title(self) -> str:
        return self.line.name


class DeliveriesSide(ShopSide):
    def prepare(self, load: list[str]) -> None:
        super().prepare(load)
        self._groups = option_of(load, "--groups", GROUPS)

    def resume(self) -> None:
        """During a stop, the held pulls of all queues expire, and the client's periodic work becomes due. With 600 topics that takes
        seconds, so it gets a window that is not measured."""
        super().resume()
        self.window(str(CATCH_UP_MS))

    def window(self, request: str) -> Window:
        window = super().window(request)
        per_delivery = {figure: window[figure] / self._groups for figure in (CPU, CLIENT_CPU) if window[figure] is not None}
        return window | per_delivery | {RATE: window["per_s"] * self._groups}


class GrowthTurns(ShopTurns):
    def new_side(self, stack: ExitStack, kind: Kind) -> Side:
        assert isinstance(kind, UnderLoad)
        return DeliveriesSide(stack, kind, kind.line.layout, {}, kind.line.load.split())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_options(parser, kinds=None, shapes=False)
    parser.set_defaults(pairs=5, secs=5, warm_trmq=24, warm_more=16)
    options = parser.parse_args()
    kinds: list[Kind] = [UnderLoad("trmq", options.python, LINES[name]) for name in LOADS]
    report(iter([(GROWTH, GrowthTurns(GROWTH, kinds, options).measure())]), kinds, options, MESSAGES)


if __name__ == "__main__":
    main()
