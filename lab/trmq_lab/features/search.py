"""The campaign of one story under random faults."""

from __future__ import annotations

import pkgutil
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from functools import cache
from importlib import import_module
from itertools import count
from pathlib import Path

import attrs

from trmq_lab.campaign import VIOLATED, Campaign, Tally, command, parser_of
from trmq_lab.features.plan import draw, with_kind
from trmq_lab.features.play import Feature, Played, play
from trmq_lab.testbed.plan import UNREADABLE, Plan
from trmq_specs.clause import Verdict


@cache
def features() -> dict[str, Feature]:
    """The `FEATURE` of each module of this package that has one."""
    names = [module.name for module in pkgutil.iter_modules([str(Path(__file__).parent)]) if module.name != "__main__"]
    modules = {name: import_module(f"{__package__}.{name}") for name in names}
    return {name: module.FEATURE for name, module in modules.items() if hasattr(module, "FEATURE")}


def judge(played: Played, clauses: Iterable[str]) -> Tally:
    tally = Tally.of(Verdict().judge(played.history, clauses), events=len(played.history.events), sometimes=played.sometimes)
    tally.simulated_s = max((getattr(event, "at", 0.0) for event in played.history.events), default=0.0)
    for failure in played.failures:
        tally.broke("a server failed", failure)
    return tally


class StoryCampaign(Campaign[Plan, Played]):
    """A subclass names the story and draws its plans."""

    @abstractmethod
    def feature(self) -> Feature: ...

    def play(self, plan: Plan) -> Played:
        return play(self.feature(), plan)

    def judge(self, plan: Plan, run: Played) -> Tally:
        return judge(run, self.feature().clauses)


@attrs.define
class FeatureStory(StoryCampaign):
    """Every run gets the kind of fault `fault`. The goals are the feature's clauses: a search fails unless each has a witness."""

    name: str
    fault: str | None = None
    own_endpoints: bool = False
    level = "features"

    def draw(self, seed: int) -> Plan:
        feature = self.feature()
        plans = (draw(number, feature.without) for number in count(seed))
        plan = next(plan for plan in plans if plan.mode in feature.modes)
        groups = 2 if seed % 16 >= 12 and not feature.judged_by_group else feature.groups_min
        plan = attrs.evolve(plan, seed=seed, groups=groups, proxy=feature.proxy, own_endpoints=self.own_endpoints)
        return plan if self.fault is None else with_kind(plan, self.fault)

    def feature(self) -> Feature:
        return features()[self.name]

    def missed_goals(self, tally: Tally) -> list[str]:
        return [id for id in self.feature().clauses if not tally.witnesses[id]]

    def exit_code(self, tally: Tally) -> int:
        return VIOLATED if super().exit_code(tally) else 0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("features", "Tell a feature's story under random faults.", 150)
    parser.add_argument("name", choices=sorted(features()))
    parser.add_argument("--fault", choices=[UNREADABLE], help="every run gets this kind of fault")
    parser.add_argument("--own-endpoints", action="store_true", help="gRPC clients use an endpoint in the process of a broker")
    given = parser.parse_args(arguments)
    return command(FeatureStory(given.name, given.fault, given.own_endpoints), given)
