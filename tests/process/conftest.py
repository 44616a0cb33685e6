"""A disk that can run full."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from process.small_disk import DISK


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 40 MiB in memory."""
    folder = tmp_path / "disk"
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", str(folder)]
    done = None if os.name == "nt" or os.geteuid() else subprocess.run(command, capture_output=True)
    if done is None or done.returncode:
        pytest.skip("SKIPPED LOUDLY: a full disk needs a file system of its own, and only root may mount one")
    yield folder
    subprocess.run(["umount", "-l", str(folder)], check=True)
