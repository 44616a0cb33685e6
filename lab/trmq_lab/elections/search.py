"""The plans and the command with which `StoryCampaign` tells the story of a group that elects its master."""

from __future__ import annotations

from collections.abc import Sequence

from trmq_lab.campaign import command, parser_of
from trmq_lab.coverage_goals import ENOUGH
from trmq_lab.elections.plan import draw, draw_with_proxy
from trmq_lab.elections.story import election
from trmq_lab.features.play import Feature
from trmq_lab.features.search import StoryCampaign
from trmq_lab.testbed.plan import Plan


class Elections(StoryCampaign):
    level = "elected-shell"

    def draw(self, seed: int) -> Plan:
        return draw(seed)

    def feature(self) -> Feature:
        return election()


class ElectionsWithProxy(Elections):
    def draw(self, seed: int) -> Plan:
        return draw_with_proxy(seed)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("elections", "Strike a group that elects its master at random.", ENOUGH[Elections.level])
    parser.add_argument("--proxy", action="store_true", help="the applications reach the group through the proxy")
    options = parser.parse_args(arguments)
    return command(ElectionsWithProxy() if options.proxy else Elections(), options)
