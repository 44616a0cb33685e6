"""`trmq controller`, and a controller inside `trmq namesrv`."""

from __future__ import annotations

import pytest

from process.rig.probes import call
from process.server import CLEAN_ENV, trmq

pytestmark = pytest.mark.slow

ID = {"clusterName": "c", "brokerName": "g"}


def port_in(process) -> int:
    line = process.line()
    assert "The Controller Server boot success" in line, process.errors()
    return int(line.rpartition(":")[2])


def test_a_controller_keeps_its_state_when_it_moves_into_a_name_server(run, tmp_path):
    conf = tmp_path / "controller.conf"
    conf.write_text(f"controllerDLegerPeers=n0-127.0.0.1:0\ncontrollerStorePath={tmp_path}\nenableControllerInNamesrv=true\nlistenPort=0\n")
    alone = run("controller", "-c", conf, env=CLEAN_ENV)
    assert call(port_in(alone), 1013, ID | {"appliedBrokerId": "1", "registerCheckCode": "b:1;0"})[0] == 0
    assert "controller-n0.lock" in trmq("controller", "--peers", "n0-127.0.0.1:0", "--store", tmp_path).sentence
    assert alone.end() == 0
    inside = run("namesrv", "-c", conf, "--store", tmp_path / "ns", env=CLEAN_ENV)
    assert call(port_in(inside), 1012, ID)[1]["nextBrokerId"] == "2"
    assert "The Name Server boot success" in inside.line()


def test_an_id_that_is_not_in_the_list_is_one_sentence(tmp_path):
    done = trmq("controller", "--id", "n7", "--store", tmp_path)
    assert done.code == 2
    assert "controllerDLegerSelfId=n7 is not in controllerDLegerPeers" in done.sentence


def test_a_forgotten_id_is_named_when_its_address_is_on_another_machine(tmp_path):
    done = trmq("controller", "--peers", "n0-192.0.2.1:9878", "--no-users", "--store", tmp_path)
    assert done.code == 2
    assert "192.0.2.1 is not an address of this machine: check controllerDLegerSelfId" in done.err
