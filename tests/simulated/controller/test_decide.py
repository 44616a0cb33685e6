"""The controller's rules, without Raft and without a network."""

from __future__ import annotations

import pytest

from simulated.controller.desk import Desk
from trmq.controller import decide
from trmq.controller.decide import Decision
from trmq.controller.state import Event
from trmq.wire.codes import ResponseCode as Code
from trmq.wire.headers import controller as headers


def test_an_id_belongs_to_its_check_code_and_is_not_offered_again_after_its_removal():
    desk = Desk()
    assert desk.apply_id(3, "b3:1;0") == 0
    assert desk.apply_id(3, "b3:1;1") == desk.apply_id(0, "x:1;0") == desk.apply_id(2, "x:1;0", "new") == Code.CONTROLLER_BROKER_ID_INVALID
    assert desk.clean("3", living=True) == 0
    assert desk.rules.next_id(headers.GetNextBrokerId("c", "g"), 0).header.next_broker_id == 4
    assert desk.register(3, "b3:1") == desk.elect(3) == Code.CONTROLLER_BROKER_NEED_TO_BE_REGISTERED


def test_the_state_has_limits_and_a_name_belongs_to_one_cluster(monkeypatch):
    desk = Desk()
    assert desk.apply_id(4, "x" * 256) == desk.apply_id(4, "b4:1;0", cluster="other") == Code.CONTROLLER_INVALID_REQUEST
    monkeypatch.setattr(decide, "MEMBERS_MAX", 3)
    monkeypatch.setattr(decide, "BROKERS_MAX", 4)
    assert desk.apply_id(4, "b4:1;0") == Code.CONTROLLER_INVALID_REQUEST
    assert [desk.apply_id(1, "x:1;0", name) for name in "hi"] == [0, Code.CONTROLLER_INVALID_REQUEST]


def test_the_id_of_a_wiped_broker_stays_valid_until_its_place_is_needed(monkeypatch):
    desk = Desk()
    monkeypatch.setattr(decide, "MEMBERS_MAX", 5)
    desk.kill(2, 3)
    assert desk.apply_id(4, "b2:1;1") == desk.apply_id(5, "b3:1;1") == desk.register(3, "b3:1") == 0
    assert desk.apply_id(6, "b3:1;2") == 0
    assert (2 in desk.group.members, 3 in desk.group.members) == (True, False), "2 is in the set"


def test_a_copy_is_refused_while_the_original_lives_and_its_heartbeats_do_not_count():
    desk = Desk()
    assert desk.register(2, "copy:1") == Code.CONTROLLER_BROKER_ID_INVALID
    desk.kill(1, 2)
    desk.beat(2, address="copy:1")
    assert desk.repair() is None
    assert desk.register(2, "moved:1") == 0
    desk.beat(2, address="moved:1")
    assert (desk.repair(), desk.group.master_address) == (2, "moved:1")


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ({"ids": [2], "master": 2}, Code.CONTROLLER_INVALID_MASTER),
        ({"ids": [1], "epoch": 0}, Code.CONTROLLER_FENCED_MASTER_EPOCH),
        ({"ids": [1], "epoch": 2}, Code.CONTROLLER_FENCED_MASTER_EPOCH),
        ({"ids": [1], "set_epoch": 1}, Code.CONTROLLER_FENCED_SYNC_STATE_SET_EPOCH),
        ({"ids": [1, 2]}, Code.CONTROLLER_ALTER_SYNC_STATE_SET_FAILED),
        ({"ids": [2]}, Code.CONTROLLER_ALTER_SYNC_STATE_SET_FAILED),
        ({"ids": [1, 9]}, Code.CONTROLLER_INVALID_REPLICAS),
        ({"ids": [1, 2, 3]}, Code.CONTROLLER_BROKER_NOT_ALIVE),
    ],
)
def test_a_bad_change_of_the_set_is_refused(request_, code):
    desk = Desk()
    desk.kill(3)
    assert (desk.alter(**request_), desk.group.in_sync, desk.group.set_epoch) == (code, (1, 2), 2)


@pytest.mark.parametrize(
    ("second", "third"), [((1, 900), (2, 100)), ((1, 0), (1, 1 << 31)), ((1, 5, 9), (1, 5, 1)), ((1, 5), (1, 5, 1)), ((1, 4, 1), (1, 5, 9))]
)
def test_the_newest_epoch_wins_then_the_longest_log_then_the_lowest_priority(second, third):
    desk = Desk()
    desk.alter([1, 2, 3])
    desk.beat(2, 2, 1 << 50)  # before a truncation
    desk.beat(2, *second)
    desk.beat(3, *third)
    desk.kill(1)
    assert (desk.repair(), desk.group.in_sync, desk.group.set_epoch) == (3, (3,), 4)


@pytest.mark.parametrize(("dead", "in_sync", "alive"), [((1,), (1, 2), {2}), ((1, 2), (3,), {3})])
def test_a_trmq_broker_keeps_the_set_only_if_it_is_a_member(dead, in_sync, alive):
    desk = Desk(unclean=True)
    for id in (1, 2, 3):
        desk.beat(id, trmq=True)
    desk.kill(*dead)
    desk.repair()
    assert (desk.group.in_sync, desk.group.set_epoch) == (in_sync, 3)
    assert desk.rules.replica_info(headers.GetReplicaInfo("g"), 0).header.alive_ids == alive


@pytest.mark.parametrize("unclean", [False, True])
def test_a_broker_outside_the_set_wins_only_an_unclean_election(unclean):
    desk = Desk(unclean=unclean)
    desk.kill(1, 2)
    assert desk.elect(3) == (0 if unclean else Code.CONTROLLER_ELECT_MASTER_FAILED)
    assert desk.repair() == desk.repair() == (3 if unclean else None)
    assert desk.group.master_epoch == 2


def test_a_new_leader_makes_no_unclean_choice_before_it_has_waited_for_the_set():
    desk = Desk(unclean=True)
    desk.now = 100
    desk.rules.liveness.begin(100)
    desk.beat(1)
    desk.beat(3)
    desk.kill(1)
    assert (desk.elect(3), desk.repair()) == (Code.CONTROLLER_ELECT_MASTER_FAILED, 1)
    assert desk.rules.elector(desk.group, 100).next_check() == 102
    desk.beat(2)
    assert desk.repair() == 2


def test_only_a_designated_live_member_of_the_set_replaces_a_live_master():
    desk = Desk()
    assert desk.elect(2) == desk.elect(1, designate=True) == Code.CONTROLLER_MASTER_STILL_EXIST
    assert desk.elect(3, designate=True) == Code.CONTROLLER_ELECT_MASTER_FAILED
    desk.kill(2)
    assert desk.elect(2, designate=True) == Code.CONTROLLER_ELECT_MASTER_FAILED
    desk.beat(2)
    assert (desk.elect(2, designate=True), desk.group.master, desk.group.master_epoch) == (0, 2, 2)
    assert desk.alter([1]) == Code.CONTROLLER_INVALID_MASTER


def test_a_new_epoch_is_above_those_in_the_brokers_logs():
    desk = Desk()
    desk.beat(3, epoch=40)
    desk.kill(1)
    assert (desk.repair(), desk.group.master_epoch) == (2, 41)


def test_after_the_removal_of_the_whole_set_only_the_operator_elects():
    desk = Desk()
    assert desk.clean("1;2") == desk.clean(None) == desk.clean("x", living=True) == Code.CONTROLLER_INVALID_CLEAN_BROKER_METADATA
    desk.kill(1, 2)
    assert desk.clean("1;2") == 0
    assert (desk.repair(), desk.elect(3)) == (None, Code.CONTROLLER_ELECT_MASTER_FAILED)
    assert (desk.elect(3, designate=True), desk.group.master) == (0, 3)
    assert (desk.clean(None, living=True), desk.rules.state.groups) == (0, {})


@pytest.mark.parametrize("returns", [True, False])
def test_a_broker_that_may_have_restarted_waits_for_a_member_whose_connection_was_reset(returns):
    desk = Desk()
    desk.kill(1, 2)
    desk.now = 0.3
    desk.beat(1, epoch=1, offset=100)
    desk.commit(Decision(event=Event("g", desk.rules.elector(desk.group, desk.now).led_by(None))))
    assert (desk.repair(), desk.rules.elector(desk.group, desk.now).next_check()) == (None, 2.0)
    desk.now = 0.5 if returns else 2.0
    if returns:
        desk.beat(2, epoch=1, offset=200)
    assert desk.repair() == (2 if returns else 1)


def test_a_slave_that_was_connected_all_the_time_replaces_a_killed_master_at_once():
    desk = Desk()
    desk.now = 0.3
    desk.beat(2)
    desk.kill(1)
    assert desk.repair() == 2


def test_a_master_that_registers_again_is_not_replaced_while_another_member_is_awaited():
    desk = Desk()
    assert desk.alter([1, 2, 3]) == 0
    desk.kill(1, 2, 3)
    desk.now = 0.3
    desk.beat(2, epoch=1, offset=100)
    assert (desk.register(1, "b1:1"), desk.repair()) == (0, None)
    desk.beat(1, epoch=1, offset=100)
    desk.beat(3, epoch=1, offset=200)
    assert desk.repair() == 3
