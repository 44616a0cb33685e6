"""Which seeded bugs the state machines of tests/property catch without any other test.

    PYTHONPATH=tests python -m chaos.machine_kills                 # all bugs of clusters, elections and pop
    PYTHONPATH=tests python -m chaos.machine_kills NAME ... --examples 300

A bug counts as caught only if a clause is violated. The same seed must pass without the bug, or the command fails.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing

import pytest

from chaos import every
from chaos.features import every as feature_bugs
from property.consumer_groups import POP, ConsumerGroups
from property.electing_group import ElectingGroup
from property.machine import SimulatedMachine, Violation, search
from property.sync_master import SyncMaster
from support.seeded import Bug, load_bugs
from trmq_lab.testbed.nodes import root
from trmq_specs.clause import REGISTRY

SEED, EXAMPLES = 0, 10
EXAMPLE_S_MAX = 6
OF_ELECTIONS = load_bugs("simulated.failover.mutants", "simulated.failover.healing_bugs")
BUGS = every.BUGS | OF_ELECTIONS
BUGS |= {name: bug for name, bug in feature_bugs.BUGS.items() if set(bug.clauses) & set(POP)}
CONSUMERS_PAGES = {"rebalance", "delivery", "arrival", "order", "retry", "delay", "duplicates", "pop"}


def machine_for(bug: Bug) -> type[SimulatedMachine]:
    """The machine about the subject of the bug's first clause."""
    first = REGISTRY[bug.clauses[0]]
    if bug.name in OF_ELECTIONS:
        return ElectingGroup
    return ConsumerGroups if first.page in CONSUMERS_PAGES else SyncMaster


def broken_by(bug: Bug, examples: int = EXAMPLES) -> list[str]:
    """The clauses that the first failing example breaks. An error of a server or a client propagates."""
    with pytest.MonkeyPatch.context() as patch:
        bug.plant(patch)
        try:
            search(machine_for(bug), SEED, examples, shrink=False)
        except Violation as violation:
            return violation.clauses
    return []


def outcome(name: str, examples: int) -> str:
    try:
        clauses = broken_by(BUGS[name], examples)
    except Exception as error:
        return f"no clause, but the run fails with {root(error)!r:.100}"
    return f"caught by {', '.join(clauses)}" if clauses else "MISSED"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", default=list(BUGS))
    parser.add_argument("--examples", type=int, default=EXAMPLES)
    given = parser.parse_args()
    if unknown := [name for name in given.names if name not in BUGS]:
        parser.error(f"no seeded bug is named {unknown[0]}: `trmq spec show` names the bugs of each clause")
    logging.disable(logging.CRITICAL)
    for machine in dict.fromkeys(machine_for(BUGS[name]) for name in given.names):
        search(machine, SEED, given.examples, shrink=False)
    for name in given.names:
        with multiprocessing.get_context("fork").Pool(1) as child:  # a bug can make a server spin for ever
            try:
                said = child.apply_async(outcome, (name, given.examples)).get(EXAMPLE_S_MAX * given.examples)
            except multiprocessing.TimeoutError:
                said = "no clause, but the run does not end"
        print(f"{machine_for(BUGS[name]).__name__} {name}: {said}", flush=True)


if __name__ == "__main__":
    main()
