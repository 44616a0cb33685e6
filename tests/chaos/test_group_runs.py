"""Random runs of a consumer group, and runs that once went wrong or were judged wrongly. `state.teardown()` judges a run by all clauses."""

from __future__ import annotations

import logging

import pytest

from chaos.member_machines import MembersOfAPair, MembersOfMasters, OrderlyMembers
from property.machine import search
from property.parked_run import ParkedRun
from trmq_specs import CLUSTER
from trmq_specs.clause import checks

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def simulation(seed):
    logging.disable(logging.CRITICAL)
    yield
    ParkedRun.close_current()


@checks(*CLUSTER)
@pytest.mark.parametrize("machine", [MembersOfMasters, MembersOfAPair, OrderlyMembers])
def test_whatever_happens_groups_are_given_what_they_should(machine, seed, profile):
    assert search(machine, seed, 500 if profile == "long" else 3, steps=14)


def test_a_master_that_restarts_has_forgotten_a_lock_that_a_member_relies_on():
    state = MembersOfMasters()
    state.start(seed="109", groups={"a": 0}, queues=1, orderly=True, first=(0.4, 2, 1))
    state.send(bodies="x late1")
    state.join(takes_s=0.4, failures=1, workers=1)
    state.delay(link=("a0", "c1"), seconds=6.0)
    state.join(takes_s=0.4, failures=1, workers=3)
    state.restart(node="a0", how="close", seconds=0.1)
    state.send(bodies="x x x x x x x")
    state.let_time_pass(seconds=1.0)
    state.leave(member="c1", how="leave")
    state.let_time_pass(seconds=4.0)
    state.delay(link=("c2", "c2"), seconds=1.5)
    state.let_time_pass(seconds=0.05)
    state.let_time_pass(seconds=0.05)
    state.send(bodies="x bad here x")
    state.teardown()


def test_a_queue_goes_and_comes_back_while_its_message_is_in_hand():
    state = MembersOfMasters()
    state.start(seed="101", groups={"a": 0, "b": 0}, queues=3, orderly=False, first=(0.4, 1, 3))
    state.join(takes_s=0.0, failures=2, workers=3)
    state.delay(link=("c2", "c1"), seconds=6.0)
    state.join(takes_s=0.05, failures=2, workers=3)
    state.leave(member="c2", how="leave")
    state.send(bodies="x bad")
    state.join(takes_s=0.0, failures=1, workers=3)
    state.delay(link=("a0", "c2"), seconds=6.0)
    state.leave(member="c3", how="kill")
    state.join(takes_s=0.05, failures=1, workers=1)
    state.send(bodies="x x x late2 x x")
    state.leave(member="c4", how="leave")
    state.teardown()


def test_a_message_is_tried_again_where_it_lies_in_the_retry_topic():
    state = MembersOfMasters()
    state.start(seed="208", groups={"a": 0}, queues=3, orderly=False, first=(0.4, 2, 3))
    state.send(bodies="x x x x bad")
    state.delay(link=("c1", "c1"), seconds=1.5)
    state.restart(node="a0", how="close", seconds=20.0)
    state.send(bodies="x x x")
    state.send(bodies="x x")
    state.send(bodies="x x x x x")
    state.send(bodies="x bad x")
    state.send(bodies="x late1")
    state.send(bodies="x late2 late2")
    state.restart(node="a0", how="close", seconds=20.0)
    state.let_time_pass(seconds=1.0)
    state.teardown()


def test_a_member_leaves_that_finished_a_message_of_a_queue_which_had_gone():
    state = MembersOfMasters()
    state.start(seed="214", groups={"a": 0}, queues=2, orderly=False, first=(0.4, 2, 1))
    state.send(bodies="late1 x bad x x x")
    state.send(bodies="here x here x x x x")
    state.restart(node="a0", how="kill", seconds=20.0)
    state.send(bodies="x here bad x x here x")
    state.send(bodies="late1 x here x x x bad")
    state.send(bodies="x bad")
    state.join(takes_s=0.4, failures=1, workers=3)
    state.leave(member="c1", how="leave")
    state.join(takes_s=0.4, failures=2, workers=3)
    state.delay(link=("c1", "c1"), seconds=0.2)
    state.teardown()


def test_a_message_fails_after_its_queue_has_gone_to_another_member():
    state = MembersOfMasters()
    state.start(seed="103", groups={"a": 0}, queues=2, orderly=False, first=(0.05, 1, 1))
    state.send(bodies="x")
    state.join(takes_s=0.4, failures=2, workers=3)
    state.send(bodies="x here x bad")
    state.leave(member="c2", how="leave")
    state.join(takes_s=0.0, failures=2, workers=1)
    state.send(bodies="x bad x")
    state.leave(member="c3", how="leave")
    state.join(takes_s=0.05, failures=1, workers=1)
    state.send(bodies="here bad x late2")
    state.restart(node="a0", how="kill", seconds=20.0)
    state.delay(link=("c2", "c2"), seconds=6.0)
    state.restart(node="a0", how="close", seconds=3.0)
    state.send(bodies="bad")
    state.restart(node="a0", how="kill", seconds=3.0)
    state.teardown()


def test_a_slave_that_was_the_master_grants_a_lock_to_a_member_with_an_old_route():
    state = MembersOfAPair()
    state.start(seed="44", sync=True, flush="SYNC_FLUSH", queues=2, orderly=True, first=(0.4, 1, 1))
    state.let_time_pass(seconds=0.0)
    state.replace_the_master(how="power", after_s=3.0, seconds=3.0, meanwhile="late1 bad")
    state.join(takes_s=0.05, failures=2, workers=1)
    state.cut_from_the_master(peer="c1", how="cut", seconds=0.1, meanwhile="x x x bad x late2")
    state.leave(member="c2", how="leave")
    state.let_time_pass(seconds=8.0)
    state.replace_the_master(how="disk", after_s=40.0, seconds=3.0, meanwhile="")
    state.join(takes_s=0.0, failures=2, workers=1)
    state.send(bodies="x bad here")
    state.send(bodies="x x bad x x x")
    state.leave(member="c3", how="leave")
    state.join(takes_s=0.05, failures=1, workers=3)
    state.send(bodies="here x x x x x")
    state.join(takes_s=0.05, failures=2, workers=1)
    state.send(bodies="x bad x late2 x here")
    state.teardown()


def test_a_member_leaves_just_after_its_master_returned_and_commits_at_the_slave():
    state = MembersOfAPair()
    state.start(seed="19", sync=True, flush="SYNC_FLUSH", queues=3, orderly=False, first=(0.0, 1, 1))
    state.join(takes_s=0.05, failures=1, workers=3)
    state.pause(role="master", seconds=12.0, meanwhile="bad x x")
    state.send(bodies="bad bad x x here")
    state.restart(role="master", how="power", seconds=12.0, meanwhile="")
    state.pause(role="slave", seconds=0.1, meanwhile="")
    state.let_time_pass(seconds=0.05)
    state.join(takes_s=0.0, failures=1, workers=1)
    state.leave(member="c3", how="leave")
    state.send(bodies="here x x x")
    state.send(bodies="x x x x bad")
    state.restart(role="master", how="close", seconds=0.1, meanwhile="")
    state.leave(member="c2", how="leave")
    state.send(bodies="here bad")
    state.join(takes_s=0.4, failures=2, workers=3)
    state.teardown()


def test_a_lease_runs_out_while_four_silent_brokers_are_asked_one_after_the_other():
    state = OrderlyMembers()
    state.start(seed="24", masters=5, queues=2, first=(0.0, 1, 1))
    state.let_time_pass(seconds=1.0)
    state.silence(busy="e", before_a_renewal=True, seconds=20.0)
    state.send(bodies="x x x slow x x")
    state.let_time_pass(seconds=12.0)
    state.teardown()


def test_a_queue_is_taken_again_while_its_message_is_in_hand():
    state = OrderlyMembers()
    state.start(seed="16", masters=1, queues=2, first=(0.0, 2, 3))
    state.send(bodies="x x x x x x")
    state.send(bodies="x x x x x x x")
    state.send(bodies="x x x slow slow x")
    state.send(bodies="x x x x x x")
    state.send(bodies="x x x x x x x x x x")
    state.send(bodies="x x x x x x")
    state.let_time_pass(seconds=1.0)
    state.silence(busy="a", before_a_renewal=True, seconds=6.0)
    state.send(bodies="x x x x x x x x")
    state.teardown()


def test_a_queue_is_given_to_another_member_with_its_message_in_hand():
    state = OrderlyMembers()
    state.start(seed="6", masters=1, queues=2, first=(0.4, 2, 3))
    state.join(takes_s=0.4, failures=1, workers=3)
    state.leave(member="c2", how="leave")
    state.send(bodies="x x x x x x")
    state.send(bodies="x x x x x slow x x slow x slow")
    state.join(takes_s=0.0, failures=1, workers=3)
    state.join(takes_s=0.4, failures=1, workers=3)
    state.silence(busy="a", before_a_renewal=False, seconds=3.0)
    state.let_time_pass(seconds=0.05)
    state.send(bodies="x x x x slow x x x slow slow x")
    state.send(bodies="slow x slow slow x x")
    state.leave(member="c1", how="leave")
    state.leave(member="c3", how="leave")
    state.send(bodies="x x x x x slow x")
    state.join(takes_s=0.4, failures=2, workers=1)
    state.silence(busy="a", before_a_renewal=True, seconds=6.0)
    state.join(takes_s=0.4, failures=1, workers=1)
    state.teardown()


def test_a_queue_waits_for_its_next_member_while_its_message_is_in_hand():
    state = OrderlyMembers()
    state.start(seed="1070", masters=2, queues=1, first=(0.4, 2, 3))
    state.join(takes_s=0.4, failures=2, workers=3)
    state.send(bodies="x x slow slow slow slow x x x x slow")
    state.join(takes_s=0.0, failures=2, workers=1)
    state.send(bodies="x x x x x")
    state.leave(member="c1", how="leave")
    state.leave(member="c2", how="leave")
    state.send(bodies="slow x x x x x x x")
    state.join(takes_s=0.05, failures=1, workers=3)
    state.leave(member="c3", how="leave")
    state.join(takes_s=0.05, failures=2, workers=1)
    state.send(bodies="x x slow x x x x x x")
    state.leave(member="c5", how="leave")
    state.send(bodies="x x x x slow x slow x x x")
    state.join(takes_s=0.4, failures=2, workers=3)
    state.send(bodies="slow x x slow x x slow x x x slow")
    state.leave(member="c4", how="leave")
    state.send(bodies="x x slow x x x x x x x")
    state.join(takes_s=0.4, failures=1, workers=3)
    state.send(bodies="x x x slow x x x x")
    state.leave(member="c7", how="leave")
    state.teardown()


def test_a_member_leaves_that_finished_a_message_after_its_lock_had_run_out():
    state = OrderlyMembers()
    state.start(seed="1034", masters=5, queues=1, first=(0.05, 1, 1))
    state.silence(busy="e", before_a_renewal=False, seconds=20.0)
    state.send(bodies="slow x x x x x x slow slow x")
    state.join(takes_s=0.05, failures=2, workers=3)
    state.let_time_pass(seconds=12.0)
    state.silence(busy="c", before_a_renewal=False, seconds=20.0)
    state.join(takes_s=0.4, failures=1, workers=1)
    state.leave(member="c1", how="leave")
    state.send(bodies="x x x slow x x x x x x")
    state.leave(member="c2", how="leave")
    state.send(bodies="x x x x x")
    state.silence(busy="e", before_a_renewal=True, seconds=20.0)
    state.send(bodies="x x x x slow x slow x")
    state.join(takes_s=0.05, failures=2, workers=1)
    state.send(bodies="x slow x x x")
    state.leave(member="c3", how="leave")
    state.let_time_pass(seconds=4.0)
    state.join(takes_s=0.05, failures=1, workers=3)
    state.teardown()


def test_a_message_fails_in_hand_that_another_member_has_given_back_meanwhile():
    state = MembersOfMasters()
    state.start(seed="20045", groups={"a": 1}, queues=2, orderly=False, first=(0.4, 2, 3))
    state.let_time_pass(seconds=25.0)
    state.send(bodies="bad x x x")
    state.send(bodies="x x x here x x x")
    state.send(bodies="bad x late2 x")
    state.join(takes_s=0.05, failures=1, workers=1)
    state.send(bodies="x x x")
    state.leave(member="c2", how="leave")
    state.let_time_pass(seconds=4.0)
    state.join(takes_s=0.05, failures=2, workers=3)
    state.let_time_pass(seconds=4.0)
    state.join(takes_s=0.4, failures=1, workers=1)
    state.delay(link=("a0", "c2"), seconds=1.5)
    state.send(bodies="x")
    state.teardown()


def test_a_message_was_given_back_twice_before_its_broker_died_and_each_comes_again():
    state = MembersOfMasters()
    state.start(seed="20048", groups={"a": 1}, queues=2, orderly=False, first=(0.4, 2, 3))
    state.let_time_pass(seconds=12.0)
    state.delay(link=("a0", "c2"), seconds=1.5)
    state.send(bodies="here")
    state.send(bodies="here x bad x x x")
    state.restart(node="a0", how="kill", seconds=3.0)
    state.send(bodies="bad here bad")
    state.let_time_pass(seconds=12.0)
    state.let_time_pass(seconds=1.0)
    state.restart(node="a0", how="kill", seconds=0.1)
    state.let_time_pass(seconds=12.0)
    state.send(bodies="x x bad x x late2 x")
    state.teardown()


def test_a_queue_changes_hands_while_its_broker_restarts_and_its_member_leaves():
    state = MembersOfMasters()
    state.start(seed="20066", groups={"a": 0, "b": 0}, queues=1, orderly=False, first=(0.4, 1, 1))
    state.let_time_pass(seconds=1.0)
    state.delay(link=("c2", "c1"), seconds=1.5)
    state.send(bodies="late2 x x here")
    state.join(takes_s=0.4, failures=1, workers=3)
    state.send(bodies="x bad")
    state.join(takes_s=0.4, failures=2, workers=3)
    state.restart(node="b0", how="kill", seconds=0.1)
    state.leave(member="c2", how="leave")
    state.delay(link=("c2", "a0"), seconds=6.0)
    state.send(bodies="x bad bad")
    state.join(takes_s=0.4, failures=1, workers=1)
    state.send(bodies="late1")
    state.delay(link=("a0", "a0"), seconds=1.5)
    state.teardown()


def test_a_lock_is_renewed_and_given_up_while_its_broker_is_silent_which_reads_both_together():
    state = OrderlyMembers()
    state.start(seed="20041", masters=1, queues=2, first=(0.0, 1, 3))
    state.let_time_pass(seconds=12.0)
    state.silence(busy="a", before_a_renewal=False, seconds=3.0)
    state.send(bodies="x slow x slow x x slow x x")
    state.silence(busy="a", before_a_renewal=True, seconds=3.0)
    state.send(bodies="x x x x slow slow x slow x x x")
    state.join(takes_s=0.4, failures=2, workers=1)
    state.silence(busy="a", before_a_renewal=True, seconds=6.0)
    state.join(takes_s=0.05, failures=2, workers=3)
    state.let_time_pass(seconds=1.0)
    state.send(bodies="x x x slow slow")
    state.leave(member="c2", how="leave")
    state.join(takes_s=0.4, failures=2, workers=3)
    state.let_time_pass(seconds=25.0)
    state.teardown()


def test_what_was_given_back_to_a_master_without_a_slave_is_gone_with_its_place():
    state = MembersOfAPair()
    state.start(seed="146", sync=True, flush="ASYNC_FLUSH", queues=3, orderly=False, first=(0.4, 2, 1))
    state.send(bodies="x x x")
    state.restart(role="slave", how="os_crash", seconds=40.0, meanwhile="late2")
    state.join(takes_s=0.0, failures=2, workers=3)
    state.send(bodies="x x x x x here")
    state.leave(member="c2", how="leave")
    state.send(bodies="x bad x")
    state.let_time_pass(seconds=0.05)
    state.restart(role="master", how="power", seconds=3.0, meanwhile="")
    state.cut_from_the_master(peer="slave", how="cut", seconds=12.0, meanwhile="x x x x")
    state.teardown()
