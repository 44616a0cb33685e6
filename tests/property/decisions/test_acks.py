"""A master's answers, and replication in a pair, without Trio."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from property.decisions.answers import Answers
from property.decisions.pair import Pair
from property.decisions.peer_drills import PeerDrills
from property.decisions.tail_drills import TruncationDrills
from support.patching import nothing
from trmq.broker.base.commit import pending_acks
from trmq.replica import divergence
from trmq_lab.judging import CORES
from trmq_specs.clause import checks


@checks("P-ACK-1", "P-ACK-3", "P-ACK-4", "P-ACK-6", "P-ACK-7", "P-ACK-8", "P-ACK-9", "P-ACK-10")
@checks("P-ACK-13", "P-ACK-14", "P-ACK-15", "P-ACK-16")
def test_a_master_answers_what_its_copies_justify(check_machine, profile):
    with mock.patch.object(pending_acks, "ANSWERED_AT_ONCE", 2):  # a few answers make a backlog
        check_machine(Answers, examples=50_000 if profile == "long" else 1000, steps=15)


@checks("P-ACK-1")
def test_slaves_behind_one_ip_count_once(check_machine, profile):
    check_machine(PeerDrills, examples=5000 if profile == "long" else 60, steps=1)


@checks(*CORES, "P-HA-11")
def test_a_pair_keeps_its_promises_between_any_two_events(check_machine, profile):
    without_trio = SimpleNamespace(lowlevel=SimpleNamespace(checkpoint=nothing))
    with mock.patch.multiple(divergence, STEP=2, trio=without_trio):  # a short log needs both levels of the search
        check_machine(Pair, examples=20_000 if profile == "long" else 400, steps=10)


@checks("P-EL-19", "P-EL-20", "P-EL-21", "P-HA-12", "P-HA-13")
def test_a_slave_truncates_only_what_has_diverged(check_machine, profile):
    check_machine(TruncationDrills, examples=10_000 if profile == "long" else 150, steps=1)


def test_the_operator_promotes_a_former_master_that_is_ahead_again():
    state = Pair()
    state.start(seed=1_000_406_140, flush="async", mode="sync-pair")
    state.drop_what_is_on_its_way()
    state.send_and_wait(count=3)
    state.send(count=4, events=1)
    state.send(count=4, events=8)
    state.send_and_wait(count=2)
    state.fail_over(events=1, how="kill", newer=5, own=3, shared=2)
    state.send_and_wait(count=3)
    state.send_and_wait(count=10)
    state.stop_during_a_send(events=1, how="power", node="a1", restarts=True)
    state.teardown()
    assert state.group.master.name == "a0"
