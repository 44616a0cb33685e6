"""The protections of `trmq cluster init`, in network namespaces. `interop/protected_machines.py` has the stories."""

from __future__ import annotations

import pytest

from interop.each_request import SERVED, rows
from interop.whole_machines import play_in_a_process
from trmq.wire.codes import RequestCode

MODULE = "interop.protected_machines"


def test_each_request_code_has_a_row():
    """Decide who may send the new request, and add it to `interop/each_request.txt`."""
    assert rows().keys() == {code.name for code in RequestCode}
    assert {who for row in rows().values() for who in row} == SERVED.keys()


def test_each_port_serves_each_request_only_to_those_in_its_row(tmp_path):
    play_in_a_process(MODULE, "each_request", tmp_path)


@pytest.mark.usefixtures("java_home")
@pytest.mark.parametrize("story", ["upgrade", "upgrade_without_users", pytest.param("upgrade_from_0_4", marks=pytest.mark.long)])
def test_one_roll_upgrades_a_cluster_without_a_failed_send_or_an_unannounced_stop_of_its_scrapes(story, tmp_path):
    play_in_a_process(MODULE, story, tmp_path)


@pytest.mark.long
@pytest.mark.usefixtures("java_home")
def test_a_new_cluster_loses_nothing_in_twenty_faults_while_a_stranger_attacks_it(tmp_path):
    play_in_a_process(MODULE, "faults", tmp_path)
