"""Hypothesis searches the brokers' decisions about consumers' offsets."""

from __future__ import annotations

from property.decisions.offset_copies import OffsetCopies
from property.decisions.offset_fits import OffsetFits
from property.decisions.offset_situations import OffsetSituations
from property.decisions.offsets import Offsets
from trmq_specs.clause import checks


@checks("P-ALO-1", "P-DAY-1", "P-DAY-3", "P-HEAL-3")
def test_a_consumer_is_moved_back_after_a_loss_and_only_then(check_machine, profile):
    check_machine(Offsets, examples=3000 if profile == "long" else 50, steps=10)


@checks("P-OFF-7")
def test_each_kind_of_evidence_moves_a_consumer_as_far_as_needed(check_machine, profile):
    check_machine(OffsetSituations, examples=3000 if profile == "long" else 50, steps=4)


@checks("P-OFF-8")
def test_a_slave_merges_its_commits_with_the_masters_offsets(check_machine, profile):
    check_machine(OffsetCopies, examples=5000 if profile == "long" else 50, steps=4)


@checks("P-OFF-5")
def test_offsets_are_lowered_to_the_ends_of_their_queues(check_machine, profile):
    check_machine(OffsetFits, examples=2000 if profile == "long" else 20, steps=3)
