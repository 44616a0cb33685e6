"""A real disk in a temporary folder."""

from pathlib import Path

import pytest

from trmq.real_host import RealDisk


@pytest.fixture
def disk(tmp_path: Path) -> RealDisk:
    return RealDisk(tmp_path / "store")
