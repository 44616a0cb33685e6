"""A master's answers, and replication in a pair, without Trio."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from property.decisions.answers import Answers
from property.decisions.pair import Pair
from support.patching import nothing
from trmq.broker.cluster import divergence
from trmq.broker.write import pending_acks
from trmq_lab.judging import CORES
from trmq_specs.clause import checks


@checks("P-ACK-1", "P-ACK-3", "P-ACK-4", "P-ACK-6", "P-ACK-7", "P-ACK-8", "P-ACK-9", "P-ACK-10", "P-ACK-13", "P-ACK-14", "P-ACK-15")
def test_a_master_answers_what_its_copies_justify(check_machine, profile):
    with mock.patch.object(pending_acks, "ANSWERED_AT_ONCE", 2):  # a few answers make a backlog
        check_machine(Answers, examples=50_000 if profile == "long" else 1000, steps=15)


@checks(*CORES)
def test_a_pair_keeps_its_promises_between_any_two_events(check_machine, profile):
    without_trio = SimpleNamespace(lowlevel=SimpleNamespace(checkpoint=nothing))
    with mock.patch.multiple(divergence, STEP=2, trio=without_trio):  # a short log needs both levels of the search
        check_machine(Pair, examples=20_000 if profile == "long" else 400, steps=10)
