"""The script behind `reports/verify/` imports helpers of these tests, and runs too long to be a test itself."""

from __future__ import annotations

import runpy
import sys

import pytest

from source_tree import ROOT

FOLDER = ROOT / "reports" / "verify"


def test_the_script_loads_and_its_table_is_up_to_date(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))  # the script extends it
    table = runpy.run_path(str(FOLDER / "run.py"))["table"]
    assert (FOLDER / "README.md").read_text() == table(), "run `python reports/verify/run.py table`"
