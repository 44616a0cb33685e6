"""What the real host gives the rule of fitness: the probe, the meter and the reserve of descriptors."""

from __future__ import annotations

import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

from trmq.common.disk_meter import Work
from trmq.real_host import RealHost

EXHAUST = """
import contextlib, os, resource
from trmq.real_host.descriptors import RealDescriptors
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
descriptors = RealDescriptors()
descriptors.keep_reserve()
assert not descriptors.are_short()
with contextlib.suppress(OSError):
    while True:
        os.dup(1)
assert descriptors.are_short()
descriptors.lend_reserve()
os.close(os.dup(1))
assert descriptors.are_short(), "a lent reserve is no recovery"
"""


async def test_a_probe_times_each_kind_of_work_and_leaves_no_file(tmp_path: Path) -> None:
    host = RealHost(tmp_path)
    host.disk_meter.clock = count().__next__
    assert await host.probe_disk("commitlog")
    assert host.disk_meter.in_a_row == dict.fromkeys(Work, 1)
    assert host.disk.names("") == []


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="it has no limit of open files")
def test_the_reserve_is_there_when_no_other_descriptor_is_free() -> None:
    subprocess.run([sys.executable, "-c", EXHAUST], check=True)
