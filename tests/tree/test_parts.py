"""Which part has a test. `test_ci.py` checks that the scripts run all parts."""

from __future__ import annotations

import pytest

from support import parts, workers
from support.source_tree import ROOT
from tree.collection import collected

SOME = ("tests/simulated/client/test_simulated.py", "tests/simulated/client/consume/test_consumer_runs.py", "tests/tree/test_static.py")
"""They have quick, slow and long tests, repeats through the faces, and a part of `FIRST`."""


@pytest.mark.slow
def test_pytest_runs_the_first_part_or_all_that_the_command_line_names() -> None:
    unnamed = ("-o", f"testpaths={' '.join(SOME)}")
    first, heavy, every = collected(*unnamed), collected(*unnamed, "--tier", "heavy"), collected(*unnamed, "--part", "all")
    assert sorted(first + heavy) == every == collected(*SOME)
    assert "tests/tree/test_static.py::test_clean[ruff]" in first
    assert "tests/tree/test_static.py::test_the_examples_pass_pyright" in heavy
    assert 0 < sum("[aio" in name for name in first) < sum("[aio" in name for name in heavy)


def test_the_tables_name_only_what_exists() -> None:
    for name in (*parts.FIRST, *parts.PART_AT, *workers.WAITING, *workers.LONG):
        path, _, test = name.partition("::")
        assert (ROOT / "tests" / path).exists(), name
        assert not test or f"def {test}(" in (ROOT / "tests" / path).read_text(), name


def test_no_entry_is_in_two_parts() -> None:
    assert sorted(place for places in parts.SLOW_PARTS.values() for place in places) == sorted(parts.PART_AT)


@pytest.mark.parametrize(
    ("name", "left_out"),
    [
        ("interop/servers/test_kill9.py", True),
        ("chaos/features/test_clauses.py", True),
        ("property/test_two_properties.py", False),
        ("tree/test_static.py", False),
        ("tree/test_parts.py", False),
    ],
)
def test_the_first_part_leaves_out_only_files_in_which_it_has_no_test(name: str, left_out: bool) -> None:
    assert ("first" not in parts.possible_parts(ROOT / "tests" / name, ROOT)) == left_out
