"""What `trmq ha switch` decides from the answers of a group's brokers."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from trmq.cli.tools.ha_switch import describe
from trmq.client.admin.site_plan import Forcing, GroupSurvey, plan_force, plan_switch, voter_ids
from trmq.common.generations import first_term
from trmq.errors import ConfigError
from trmq.wire.bodies.sites import SiteState

EAST, WEST = ["n0", "n1", "n2"], ["n3", "n4", "n5"]


def survey(routed_generation: int = 0, **changes: dict) -> GroupSurvey:
    """West answers, and so does each broker with `changes`. A broker's address is its id."""
    usual = {"voters": EAST, "last_epoch": 2, "log_end": 100, "complete_until_ms": 5000}
    states = {member: SiteState(member=member, **usual | changes.get(member, {})) for member in [*WEST, *changes]}
    return GroupSurvey("a", tuple(states), (), routed_generation, states)


@pytest.mark.parametrize("text", ["n5,n3, n4", "n3;n4;n5;", "n3-west-0.example:40911;n4-[::1]:40911;n5-127.0.0.8:40911"])
def test_the_forms_of_a_list(text):
    assert voter_ids(text) == WEST


@pytest.mark.parametrize("text", ["", ",", "3,4,5", "n3-n5", "n3,n3,n5", "n03"])
def test_a_mistyped_list_is_not_taken_for_a_shorter_one(text):
    with pytest.raises(ConfigError):
        voter_ids(text)


def test_the_best_log_gives_the_moment_and_a_blank_broker_gets_no_request():
    found = survey(n3={"log_end": 900, "complete_until_ms": 9000}, n4={"last_epoch": 3, "blank": True, "complete_until_ms": 7000})
    assert plan_force(found, WEST).forcing == Forcing("n3", "n4", 6999)


def test_the_printed_moment_has_milliseconds_and_a_zone():
    line = describe(plan_force(survey(n3={"complete_until_ms": 1_800_000_000_124}), WEST))[-1]
    assert datetime.fromisoformat(line.split()[3]) == datetime.fromtimestamp(1_800_000_000, UTC).replace(microsecond=123_000)


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"n0": {"master": "n0"}}, "n0 answers"),
        ({"n4": {"master": "n0"}}, "n4 is still in contact with"),
        ({"n1": {"log_end": 101}}, "n1 has a more up-to-date log"),
        ({member: {"blank": True} for member in WEST}, "new data directory"),
    ],
)
def test_force_is_refused(changes, cause):
    with pytest.raises(ConfigError, match=cause):
        plan_force(survey(**changes), WEST)


def test_the_question_names_a_log_that_begins_late_and_lost_revocations():
    plan = plan_force(survey(n4={"log_start": 50, "log_start_ms": 1_800_000_000_000}), WEST)
    text = " ".join(describe(plan))
    assert "the log of n4 begins at 2027-01-1" in text
    assert "if you have revoked any access, revoke it again" in text
    assert plan.forcing.loses_more_than(plan_force(survey(), WEST).forcing)


def test_a_replaced_master_does_not_count_and_its_log_gives_no_moment():
    assert plan_force(survey(3, n0={"master": "n0"}), ["n0"]).forcing == Forcing("n0", "n0", 0)


@pytest.mark.parametrize(("more", "forces"), [({}, False), ({"last_epoch": first_term(3) + 1}, True), ({"empty_majority": WEST[1:]}, True)])
def test_a_forced_list_that_only_elects_gets_no_second_generation(more, forces):
    plan = plan_force(survey(n3={"voters": WEST, "generation": 3} | more), WEST)
    assert (plan.forcing is not None) == forces


def test_a_switch_can_turn_back_while_a_former_voter_is_down():
    assert plan_switch(survey(n0={"master": "n0", "goal": WEST}, n1={}), EAST).asks_master


def test_a_standby_whose_log_begins_later_does_not_become_a_voter():
    with pytest.raises(ConfigError, match="n4 lacks the master's oldest messages"):
        plan_switch(survey(n0={"master": "n0"}, n4={"log_start": 50}), WEST)
