"""The kernel's crate, for the tests that build or check it."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import NoReturn

import pytest

CRATE = Path(__file__).parents[2] / "kernel"


def missing(reason: str) -> NoReturn:
    """Skip the test; pytest lists the reason in red. In CI the test fails, because a green run must include the kernel."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def need_cargo(*subcommand: str) -> None:
    if not shutil.which("cargo") or subprocess.run(["cargo", *subcommand, "--version"], capture_output=True).returncode:
        missing(f"`{' '.join(('cargo', *subcommand))}` is needed to build and check the kernel: install Rust with rustup")
