"""Flushes, truncation and recovery of one store."""

from __future__ import annotations

from unittest import mock

from property.decisions.one_store import OneStore
from property.decisions.store_drills import StoreDrills
from trmq.log.durability import marks
from trmq_specs import STORE
from trmq_specs.clause import checks


@checks(*STORE)
def test_a_store_keeps_its_promises_in_any_disk_call(check_machine, profile):
    with mock.patch.object(marks, "REACH_BYTES", 6000):  # a short log reaches its write limit
        check_machine(OneStore, examples=10_000 if profile == "long" else 350, steps=4)


@checks("P-REC-3", "P-REC-7", "P-REC-12", "P-REC-13", "P-REC-14")
def test_a_store_keeps_its_promises_in_rare_cases(check_machine, profile):
    check_machine(StoreDrills, examples=3000 if profile == "long" else 25, steps=1)
