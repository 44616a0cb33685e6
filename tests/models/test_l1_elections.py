"""L1 for the modes that elect: all states of a small scope hold, the unsafe settings lose a record, and the seeded bugs are found."""

from __future__ import annotations

import gc
import time

import attrs
import pytest

from models import runs
from simulated.failover.window_bugs import STORE_TWICE
from support.seeded import load_bugs
from trmq_lab.small_scope.controller import GAP, ONE_EPOCH, STALE, ControllerModel
from trmq_lab.small_scope.logs import LOST, MISLABELLED, TWO_MASTERS
from trmq_lab.small_scope.retries import TWICE, WRONG_ANSWER, RetryModel
from trmq_lab.small_scope.search import explore
from trmq_lab.small_scope.vote import VoteModel

pytestmark = pytest.mark.slow

SCOPES = {
    "vote": (VoteModel(records=2, epochs=2), VoteModel()),
    "vote-wiped": (VoteModel(records=1, epochs=1, wipes=1), VoteModel(wipes=1)),
    "controller": (ControllerModel(records=1, epochs=2), ControllerModel()),
    "controller-apache": (ControllerModel(records=1, epochs=2, apache=True), ControllerModel(apache=True)),
    "retries": (RetryModel(keys=2, epochs=2), RetryModel()),
}
"""The scope at every commit, and the complete one."""
LOSING = {
    "unclean election": ControllerModel(1, 2, unclean=True),
    "allAckInSyncStateSet=false": ControllerModel(1, 2, all_ack=False),
    "the floor ends before the flush": VoteModel(1, 1, wipes=1, flushes_floor=False),
}
BUGS = {
    "two_votes_in_one_term": (VoteModel(0, 1), TWO_MASTERS),
    "a_vote_is_not_saved": (VoteModel(0, 1), TWO_MASTERS),
    "a_wiped_member_forgets_the_term": (VoteModel(0, 1, wipes=1), TWO_MASTERS),
    "a_vote_for_a_shorter_log": (VoteModel(1, 1), LOST),
    "a_wiped_member_has_no_floor": (VoteModel(1, 1, wipes=1), LOST),
    "a_wiped_member_asks_only_one_other": (VoteModel(0, 1, wipes=1), TWO_MASTERS),
    "an_old_leader_is_followed": (VoteModel(1, 2), LOST),
    "half_is_a_majority": (VoteModel(1, 1), LOST),
    "old_records_are_committed_by_count": (VoteModel(1, 3), LOST),
    "an_equal_start_is_dropped": (VoteModel(1, 2), MISLABELLED),
    "slaves_copy_no_epochs": (VoteModel(1, 1), MISLABELLED),
    "a_diverged_tail_stays": (VoteModel(2, 2), MISLABELLED),
    "an_unanswered_proposal_is_forgotten": (ControllerModel(1, 1), GAP),
    "a_slave_joins_before_it_has_caught_up": (ControllerModel(1, 1), GAP),
    "the_set_shrinks_before_the_controller_agrees": (ControllerModel(1, 1), GAP),
    "one_slave_is_enough": (ControllerModel(1, 1), GAP),
    "a_stale_proposal_is_accepted": (ControllerModel(0, 1), STALE),
    "a_change_keeps_the_epoch_of_the_set": (ControllerModel(0, 1), ONE_EPOCH),
    "any_broker_may_be_elected": (ControllerModel(1, 2), LOST),
    "a_retry_is_answered_at_once": (RetryModel(1, 1), WRONG_ANSWER),
    **dict.fromkeys(STORE_TWICE, (RetryModel(1, 3), TWICE)),
}
STEPS = {
    "vote": {"is elected", "refuses its vote", "truncates", "reports", "loses power"},
    "vote-wiped": {"gets the last answer", "asks again"},
    "controller": {"is elected", "has its proposal accepted", "truncates", "commits", "loses power"},
    "retries": {"recognises a retry of an earlier epoch", "truncates", "reads the keys", "loses power"},
}


@pytest.mark.parametrize("name", SCOPES)
def test_everything_holds_in_every_state(name: str, profile: str) -> None:
    model, began = SCOPES[name][profile == "long"], time.process_time()
    gc.disable()  # the states are millions of tuples without a cycle
    try:
        found = explore(model)
    finally:
        gc.enable()
    spent = round(time.process_time() - began, 1)
    print(f"L1, {model}: {found}, {spent} s")
    assert found.schedule is None, str(found)
    assert set(found.seen) >= STEPS[name.removesuffix("-apache")]
    if profile == "long":
        figures = {"states": found.states, "transitions": found.transitions, "depth": found.depth, "cpu_s": spent, "seen": found.seen}
        runs.write(f"l1-{name}", **figures, **attrs.asdict(model))


@pytest.mark.parametrize("name", LOSING)
def test_an_unsafe_setting_loses_a_committed_record(name: str) -> None:
    found = explore(LOSING[name])
    print(found)
    assert found.broken == LOST


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model, broken = BUGS[name]
    load_bugs()[name].plant(monkeypatch)
    found = explore(model)
    print(found)
    assert found.broken == broken
