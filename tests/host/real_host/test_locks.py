"""A store's lock excludes other threads and other processes."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from trmq.errors import StoreLocked
from trmq.real_host import RealDisk

pytestmark = pytest.mark.slow


def test_the_lock_is_one_threads(tmp_path: Path) -> None:
    """Two members start at once in separate threads. Regression: both got the lock in every tenth round."""
    for number in range(200):
        disks, together, had = [RealDisk(tmp_path / str(number)) for _ in range(2)], threading.Barrier(2), list[RealDisk]()

        def lock(disk: RealDisk, together: threading.Barrier = together, had: list[RealDisk] = had) -> None:
            together.wait()
            with suppress(StoreLocked):
                disk.lock("group/lock")
                had.append(disk)

        threads = [threading.Thread(target=lock, args=(disk,)) for disk in disks]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        (one,) = had
        one.unlock("group/lock")


def test_the_lock_excludes_this_and_other_processes(disk: RealDisk) -> None:
    other = RealDisk(disk.root)
    disk.lock("lock")
    with pytest.raises(StoreLocked, match=r"this process holds the lock of the data directory.*lock"):
        other.lock("lock")
    child = (
        "import sys; from trmq.real_host import RealDisk\n"
        "try: RealDisk(sys.argv[1]).lock('lock')\n"
        "except Exception as e: print(type(e).__name__, e)"
    )
    said = subprocess.run([sys.executable, "-c", child, disk.root], capture_output=True, text=True, check=True).stdout
    assert said.startswith("StoreLocked")
    assert str(os.getpid()) in said or not sys.platform.startswith("linux")
    disk.remove("lock")  # an operator mistook it for a stale lock
    said = subprocess.run([sys.executable, "-c", child, disk.root], capture_output=True, text=True, check=True).stdout
    assert said.startswith("StoreLocked")
    disk.unlock("lock")
    assert subprocess.run([sys.executable, "-c", child, disk.root], capture_output=True, text=True, check=True).stdout == ""
    other.lock("lock")
    other.unlock("lock")
