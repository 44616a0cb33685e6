"""The list of known defects agrees with the tests that are expected to fail."""

from __future__ import annotations

import re

from support.source_tree import ROOT, read

PAGE = ROOT / "docs" / "known-defects.md"
EXPECTED_FAILURE = re.compile(r"(?ms)^@known_defect\(.*?^(?:async )?def (\w+)")


def test_the_list_names_exactly_the_expected_failures() -> None:
    marked = [f"{source.path}::{name}" for source in read("tests") for name in EXPECTED_FAILURE.findall(source.text)]
    assert sorted(re.findall(r"`(tests/\S+)`", PAGE.read_text(encoding="utf-8"))) == sorted(marked)


def test_each_defect_names_a_test_or_a_benchmark() -> None:
    for row in re.findall(r"(?m)^\| (?!Cause |--- ).*", PAGE.read_text(encoding="utf-8")):
        shown_by = re.search(r"`((?:tests|benchmarks)/[\w/]+\.py)", row)
        assert shown_by is not None, row
        assert (ROOT / shown_by[1]).exists(), row
