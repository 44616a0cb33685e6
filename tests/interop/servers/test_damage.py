"""The short form of `interop/damage_drill.py`. `-n0 -s` shows its rounds."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from interop import network
from process.server import CLEAN_ENV


@pytest.mark.usefixtures("java_home")
def test_a_new_cluster_repairs_damaged_files_and_its_applications_get_each_message_unaltered(tmp_path, seed):
    if not network.available():
        pytest.skip(network.MISSING)
    command = [sys.executable, "-m", "interop.damage_drill", "--rounds=4", f"--seed={seed}"]
    assert subprocess.call(command, env=CLEAN_ENV | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(tmp_path)}) == 0
