"""The cluster of `trmq cluster init` in network namespaces. `interop/machine_pages.py` has the stories."""

from __future__ import annotations

import pytest

from interop.machine_pages import STORIES, java_beside_its_proxy
from interop.whole_machines import play_in_a_process

RUNS = [pytest.param(story.__name__, marks=[pytest.mark.long] if story is java_beside_its_proxy else []) for story in STORIES]


@pytest.mark.usefixtures("java_home")
@pytest.mark.parametrize("story", RUNS)
def test_the_machines_do_what_their_pages_say(story, tmp_path):
    play_in_a_process("interop.machine_pages", story, tmp_path)
