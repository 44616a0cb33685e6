"""`trmq serve --groups 4` in three network namespaces. `interop/machine_drill.py` says what is judged; `-n0 -s` shows the seconds."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from interop import network

pytestmark = pytest.mark.usefixtures("java_home")

RUNS = [
    pytest.param("--kills=1 --untimed", id="one-kill"),
    pytest.param("--kills=3", id="each-machine", marks=pytest.mark.long),
    pytest.param("--kills=3 --mode=controller", id="controller", marks=pytest.mark.long),
    pytest.param("--kills=3 --host-names --open-files=1024", id="host-names-and-1024-files", marks=pytest.mark.long),
]


@pytest.mark.parametrize("options", RUNS)
def test_applications_notice_no_killed_machine_and_the_masters_spread_again(options: str, tmp_path: Path) -> None:
    """The drill runs in a process of its own, because it needs a network namespace."""
    if not shutil.which("go"):
        pytest.skip("the drill needs Go")
    if not network.available():
        pytest.skip(network.MISSING)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(tmp_path)}
    code = subprocess.call([sys.executable, "-m", "interop.machine_drill", *options.split()], env=environment)
    assert code == 0
