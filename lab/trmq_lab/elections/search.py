"""The plans and the command with which `StoryCampaign` tells the story of a group that elects its master."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from trmq_lab.campaign import command, parser_of
from trmq_lab.coverage_goals import ENOUGH
from trmq_lab.elections.plan import draw, draw_with_proxy
from trmq_lab.elections.story import election
from trmq_lab.features.plan import with_kind
from trmq_lab.features.play import Feature
from trmq_lab.features.search import StoryCampaign
from trmq_lab.testbed.plan import DAMAGE, Plan


class Elections(StoryCampaign):
    level = "elected-shell"

    def draw(self, seed: int) -> Plan:
        return draw(seed)

    def feature(self) -> Feature:
        return election()


class ElectionsWithProxy(Elections):
    def draw(self, seed: int) -> Plan:
        return draw_with_proxy(seed)


class ElectionsWithDamage(Elections):
    """Half of the faults damage a file."""

    def draw(self, seed: int) -> Plan:
        return with_kind(attrs.evolve(draw(seed), reckless=False), DAMAGE)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("elections", "Strike a group that elects its master at random.", ENOUGH[Elections.level])
    variants = parser.add_mutually_exclusive_group()
    variants.add_argument("--proxy", action="store_true", help="the applications reach the group through the proxy")
    variants.add_argument("--damage", action="store_true", help="half of the faults damage a file")
    options = parser.parse_args(arguments)
    return command(ElectionsWithProxy() if options.proxy else ElectionsWithDamage() if options.damage else Elections(), options)
