"""The cluster of processes that a test judges."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from process.verify.lab import ProcessRig


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[ProcessRig]:
    made = ProcessRig(tmp_path / "lab")
    yield made
    made.end()
