"""The plans and the command with which `StoryCampaign` tells the story of a day without a fault."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from trmq_lab.campaign import Tally, command, parser_of
from trmq_lab.features.play import Feature
from trmq_lab.features.search import StoryCampaign
from trmq_lab.healthy_day.story import DAY
from trmq_lab.testbed.plan import MODES, Plan, plan_of


class HealthyDay(StoryCampaign):
    """Ten seeds in a row cover each mode, with and without the proxy."""

    level = "healthy-day"

    def draw(self, seed: int) -> Plan:
        rng = Random(f"healthy day/{seed}")
        delays = {"network_s": rng.choice((0.0002, 0.002, 0.02)), "disk_s": rng.choice((0.0005, 0.005, 0.04))}
        return plan_of(MODES[seed % len(MODES)], seed, proxy=seed % 2 == 1, sync_flush=rng.random() < 0.3, **delays)

    def feature(self) -> Feature:
        return DAY

    def missed_goals(self, tally: Tally) -> list[str]:
        return [id for id in DAY.clauses if not tally.witnesses[id]]


def main(arguments: Sequence[str] | None = None) -> int:
    return command(HealthyDay(), parser_of("healthy_day", "Play days without a fault.", 200).parse_args(arguments))
