"""A busy cluster on small disks, in network namespaces. `interop/small_disks.py` has the story."""

from __future__ import annotations

import pytest

from interop.whole_machines import play_in_a_process


@pytest.mark.usefixtures("java_home")
def test_ten_fillings_fail_no_send_and_keep_the_old_messages(tmp_path):
    play_in_a_process("interop.small_disks", "busy_day", tmp_path)
