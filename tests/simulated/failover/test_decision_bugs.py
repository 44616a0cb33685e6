"""The clauses about elections that only L2 judges catch their seeded bugs. `property/decisions/test_failover_group.py` is the baseline."""

from __future__ import annotations

import pytest

from simulated.failover.decision_stories import BUGS, SCENARIOS
from support.searched_stories import broken_by

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught(name, monkeypatch):
    assert broken_by(BUGS[name], SCENARIOS, monkeypatch) == set(BUGS[name].clauses)
