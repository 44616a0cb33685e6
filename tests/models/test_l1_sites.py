"""L1 for switches of the voters: all states of a small scope hold, and none of the protections can be left out."""

from __future__ import annotations

import pytest

from support.patching import wrap
from support.seeded import load_bugs
from trmq.raft.reconfiguration import Reconfiguration
from trmq_lab.small_scope.logs import LOST, TWO_MASTERS
from trmq_lab.small_scope.search import explore
from trmq_lab.small_scope.sites import NOT_THE_BEST, SiteModel

pytestmark = pytest.mark.slow

PLANNED = {"crashes before its save", "changes the voters", "finishes the switch"}
FORCED = {"compares the logs", "truncates"}
SCOPES = {
    "a switch": (SiteModel(goals=("BC",)), SiteModel(goals=("BC",), elections=2, writes=1), PLANNED),
    "a switch and back": (SiteModel(2, goals=("B", "A")), SiteModel(2, goals=("B", "A"), elections=3, writes=1), PLANNED),
    "a force inside a switch": (
        SiteModel(2, goals=("B",), forces=("B",)),
        SiteModel(2, goals=("B",), forces=("A", "B"), writes=1),
        PLANNED | FORCED,
    ),
    "two operators with separate lists": (
        SiteModel(forces=("A", "BC"), elections=0),
        SiteModel(4, "AB", forces=("AB", "CD"), elections=0),
        FORCED | {"leaves a forced generation"},
    ),
    "two operators with overlapping lists": (
        SiteModel(forces=("AC", "BC"), elections=0),
        SiteModel(forces=("ABC", "BC"), elections=0, writes=1),
        FORCED | {"leaves a forced generation"},
    ),
}
"""The scope at every commit, a larger one, and the steps that must occur."""
BUGS = {
    "generations_have_no_lanes": (SiteModel(2, forces=("A", "B"), elections=0), {TWO_MASTERS, LOST}),
    "a_forced_list_has_no_floor": (SiteModel(forces=("BAC",), elections=0), {NOT_THE_BEST}),
    "a_force_raises_no_term": (SiteModel(2, forces=("B",)), {TWO_MASTERS, LOST}),
    "standbys_count_for_acks": (SiteModel(4, "ABC", elections=0, writes=1), {LOST}),
}


@pytest.mark.parametrize("name", SCOPES)
def test_everything_holds_in_every_state(name: str, profile: str) -> None:
    small, large, steps = SCOPES[name]
    found = explore(large if profile == "long" else small)
    print(f"L1, {name}: {found}")
    assert found.schedule is None, str(found)
    assert set(found.seen) >= steps


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model, broken = BUGS[name]
    load_bugs("simulated.failover.sites.clause_bugs")[name].plant(monkeypatch)
    assert explore(model).broken in broken


def test_a_switch_that_does_not_wait_for_the_copies_loses_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    wrap(monkeypatch, Reconfiguration, "advance", lambda advance, *args, **options: advance(*args, **options | {"holds_committed": True}))
    assert explore(SiteModel(goals=("BC",), elections=0)).broken == LOST
