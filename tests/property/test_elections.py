"""Hypothesis searches groups that elect their master."""

from __future__ import annotations

from property.electing_group import ElectingGroup
from trmq_specs import ELECTIONS
from trmq_specs.clause import checks


@checks(*ELECTIONS, "P-ONCE-1", "P-HEAL-1", "P-HEAL-2", "P-DMG-1", "P-DMG-3")
def test_a_group_with_elections_keeps_its_promises(check_machine):
    check_machine(ElectingGroup)
