"""A rolling deployment changes a filter, under Java, Go, Python and gRPC. `interop/rollouts.py` has the story."""

from __future__ import annotations

import pytest

from interop.whole_machines import play_in_a_process
from support.programs import need


@pytest.mark.usefixtures("java_home")
def test_a_rollout_that_changes_a_filter_loses_nothing_and_needs_no_operator(tmp_path):
    need("go")
    play_in_a_process("interop.rollouts", "a_filter_changes", tmp_path)
