"""The stories for the page `healthy_day`."""

from __future__ import annotations

from collections.abc import Iterator

from trmq_lab.healthy_day.search import HealthyDay
from trmq_specs.history import History

SEEDS = (*range(6), 7, 22)
"""Each mode and each kind of step, and half of the runs behind the proxy."""


def days(_seed: object, _patient: bool) -> Iterator[History]:
    campaign = HealthyDay()
    return (campaign.play(campaign.draw(seed)).history for seed in SEEDS)


SCENARIOS = {"days": days}
