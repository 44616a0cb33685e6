"""Hypothesis searches groups with a standby site."""

from __future__ import annotations

import pytest

from property.standby_site import StandbySite
from trmq_specs import SITES
from trmq_specs.clause import checks


@pytest.fixture
def examples(profile):
    """An example has twice the brokers of other machines, and longer steps."""
    return 600 if profile == "long" else 8


@checks(*SITES)
def test_a_group_with_two_sites_keeps_its_promises(check_machine):
    check_machine(StandbySite)
