"""The kernel's crate, for the tests that build or check it."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

CRATE = Path(__file__).parents[2] / "kernel"


def need_cargo(*subcommand: str) -> None:
    if not shutil.which("cargo") or subprocess.run(["cargo", *subcommand, "--version"], capture_output=True).returncode:
        pytest.skip(f"`{' '.join(('cargo', *subcommand))}` is needed to build and check the kernel: install Rust with rustup")
