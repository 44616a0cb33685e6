"""Plays many seeds of one feature and prints the result."""

from __future__ import annotations

import gc
import logging
import pkgutil
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib import import_module
from pathlib import Path

from trmq_lab.cluster import root
from trmq_lab.elections.plan import UNREADABLE
from trmq_lab.elections.play import Played
from trmq_lab.elections.search import ElectionTally, judge, show
from trmq_lab.features.plan import draw, with_kind
from trmq_lab.features.play import Feature, play
from trmq_lab.search import VIOLATED, say, seeds_parser


def features() -> dict[str, Feature]:
    """The `FEATURE` of each module of this package that has one."""
    names = [module.name for module in pkgutil.iter_modules([str(Path(__file__).parent)]) if module.name != "__main__"]
    modules = {name: import_module(f"{__package__}.{name}") for name in names}
    return {name: module.FEATURE for name, module in modules.items() if hasattr(module, "FEATURE")}


def play_seed(name: str, seed: int, fault: str | None = None) -> Played:
    feature = features()[name]
    plan = draw(seed, feature.without)
    return play(feature, plan if fault is None else with_kind(plan, fault))


def search(name: str, seed: int, fault: str | None = None) -> ElectionTally:
    """Play and judge one seed."""
    try:
        return judge(play_seed(name, seed, fault), features()[name].clauses)
    except Exception as error:
        return ElectionTally(1, violations=[{"clause": "the run", "witness": repr(root(error))[:500], "plan": f"seed {seed}"}])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = seeds_parser("features", "Tell a feature's story under random faults.", 150)
    parser.add_argument("name", choices=sorted(features()))
    parser.add_argument("--show", action="store_true", help="print the events of the first seed, and the log of its servers")
    parser.add_argument("--fault", choices=[UNREADABLE], help="every run gets this kind of fault")
    given = parser.parse_args(arguments)
    if given.show:
        show(partial(play_seed, given.name, given.first, given.fault))
    logging.disable(logging.CRITICAL)
    gc.freeze()  # the modules are most of the objects
    tally, clauses = ElectionTally(), features()[given.name].clauses
    with ProcessPoolExecutor(given.jobs, initializer=logging.disable, initargs=(logging.CRITICAL,)) as pool:
        seeds = range(given.first, given.first + given.seeds)
        for found in (map if given.jobs == 1 else pool.map)(partial(search, given.name, fault=given.fault), seeds):
            tally.add(found)
            for one in found.violations:
                say(f"{one['plan']}: {one['clause']} broken by {one['witness']}")
    say(f"{tally.runs} runs, {len(tally.violations)} violations")
    for name, count in [*sorted(tally.sometimes.items()), *((id, tally.witnesses[id]) for id in clauses)]:
        say(f"  {count:7} {name}")
    return VIOLATED if tally.violations or not all(tally.witnesses[id] for id in clauses) else 0
