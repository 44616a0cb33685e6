"""Failover on real processes: the master is killed, paused and cut off under load. `-rP` prints the times without a master."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from interop import network
from interop.elections import WINDOW, play, table
from process.rig.cluster import Cluster

MODES = pytest.mark.parametrize("mode", ["vote", "controller"])


@MODES
def test_no_acknowledged_message_is_lost_and_none_is_stored_twice(mode: str, tmp_path: Path, java_home: Path) -> None:
    print(table({mode: play(Cluster("trmq", tmp_path, mode, **WINDOW), ["kill", "pause"])}))


@pytest.mark.long
@MODES
@pytest.mark.parametrize("window", ["window", "no-window"])
def test_every_fault_with_cuts_of_the_network(mode: str, window: str, tmp_path: Path, java_home: Path) -> None:
    """The rounds run in a process of their own, because they need a network namespace."""
    if not network.available():
        pytest.skip(network.MISSING)
    command = [sys.executable, "-m", "interop.rounds", "--rounds", "12", "--modes", mode, *["--no-window"] * (window == "no-window")]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(tmp_path)}, check=True)


@pytest.mark.long
@pytest.mark.parametrize(
    "names", ["apache:trmq,trmq", "apache:apache,trmq", "jraft:trmq,trmq", "jraft:apache,trmq", "trmq:trmq,apache", "trmq:apache,apache"]
)
def test_apaches_controller_and_brokers_take_part(names: str, tmp_path: Path, java_home: Path) -> None:
    """`names` has the kinds of the controller and of the brokers. Two kills move the master there and back."""
    controller, _, kinds = names.partition(":")
    group = Cluster("trmq", tmp_path, "controller", groups=0, controller=controller)
    for number, kind in enumerate(kinds.split(",")):
        group.add(f"broker{number}", kind)
    print(table({names: play(group, ["kill", "kill"])}))
