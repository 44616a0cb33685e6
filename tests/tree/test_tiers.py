"""Each test is in exactly one tier, and what the command line names runs whatever its tier."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from support import tiers, workers
from support.source_tree import ROOT

SOME = ("tests/simulated/client/test_simulated.py", "tests/simulated/client/consume/test_consumer_runs.py", "tests/tree/test_static.py")
"""They have quick, slow and long tests, repeats through the faces, and a part of `FIRST`."""


def collected(*words: str) -> list[str]:
    """Each call has another hash seed."""
    command = [sys.executable, "-m", "pytest", "-n0", "--collect-only", *words]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "random"}, capture_output=True, text=True, check=True)
    return sorted(line for line in done.stdout.splitlines() if "::" in line)


@pytest.mark.slow
def test_the_tiers_partition_the_tests() -> None:
    unnamed = ("-o", f"testpaths={' '.join(SOME)}")
    first, heavy, every = collected(*unnamed), collected(*unnamed, "--tier", "heavy"), collected(*unnamed, "--tier", "all")
    assert sorted(first + heavy) == every == collected(*SOME)
    assert "tests/tree/test_static.py::test_clean[ruff]" in first
    assert "tests/tree/test_static.py::test_the_examples_pass_pyright" in heavy
    assert 0 < sum("[aio" in name for name in first) < sum("[aio" in name for name in heavy)


def test_the_tables_name_only_what_exists() -> None:
    for name in (*tiers.FIRST, *workers.WAITING, *workers.LONG):
        path, _, test = name.partition("::")
        assert (ROOT / "tests" / path).exists(), name
        assert not test or f"def {test}(" in (ROOT / "tests" / path).read_text(), name


@pytest.mark.parametrize(
    ("name", "left_out"),
    [
        ("interop/servers/test_kill9.py", True),
        ("chaos/features/test_clauses.py", True),
        ("property/test_two_properties.py", False),
        ("tree/test_static.py", False),
        ("tree/test_tiers.py", False),
    ],
)
def test_the_first_tier_leaves_out_only_files_in_which_it_has_no_test(name: str, left_out: bool) -> None:
    assert tiers.has_only_heavy_tests(ROOT / "tests" / name, ROOT) == left_out
