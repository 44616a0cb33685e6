"""The type checker, the linter and the formatter are part of the tests, so that one command says whether the tree is clean."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from process.integrations import examples
from support.crate import CRATE, need_cargo
from support.source_tree import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("command", [["ruff", "check", "."], ["ruff", "format", "--check", "."]], ids=["ruff", "format"])
def test_clean(command: list[str]) -> None:
    done = subprocess.run([sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}{done.stderr}"


def test_the_source_passes_mypy() -> None:
    """Without a cache it takes minutes, so it is not in the first part."""
    done = subprocess.run([sys.executable, "-m", "mypy"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("line", ["fmt --check", "clippy --release --locked --all-targets -- -D warnings"], ids=["rustfmt", "clippy"])
def test_the_kernel_is_clean(line: str) -> None:
    """With `--release`, clippy finds the macros that the installation has compiled."""
    need_cargo(line.split()[0])
    done = subprocess.run(["cargo", *line.split()], cwd=CRATE, env=os.environ | {"PYO3_NO_PYTHON": "1"}, capture_output=True, text=True)
    assert done.returncode == 0, f"cargo {line}\n{done.stdout}{done.stderr}"


@pytest.fixture
def example_files(tmp_path: Path) -> list[Path]:
    """The examples as a user would copy them, with the notebook's cell as a file."""
    for name, text in examples.sources().items():
        assert len(text.splitlines()) <= 40, f"the example {name} is too long"
        (tmp_path / name).write_text(text)
    return sorted(tmp_path.iterdir())


def test_the_examples_pass_mypy(example_files: list[Path]) -> None:
    """With the settings of the run above, so that it can use that cache."""
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", *example_files], cwd=ROOT, capture_output=True, text=True)
    assert f"no issues found in {len(example_files)} source files" in done.stdout, done.stdout + done.stderr


@pytest.mark.skipif(not shutil.which("npx"), reason="Node.js is needed to check the examples with pyright")
def test_the_examples_pass_pyright(example_files: list[Path], tmp_path: Path) -> None:
    settings = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT / "src")]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    command = ["npx", "--yes", "pyright@1.1.414", "--warnings", "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["summary"]["filesAnalyzed"] == len(example_files)
