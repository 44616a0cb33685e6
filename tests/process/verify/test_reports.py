"""`compare.py` imports helpers of these tests, and runs too long to be a test itself."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from process.verify import compare


def test_the_table_has_a_row_and_a_witness_for_a_report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clause = {"clause": "P-LOSS-1", "says": "Kept.", "state": "violated", "violations": 1, "witnesses": 2, "examples": [{"witness": "m"}]}
    messages = {"sent": 3, "outcomes": {"SEND_OK": 2}, "longest_time_without_an_answer_s": 4.0}
    report = {"verdict": "violated", "messages": messages, "clauses": [clause], "faults": [{"struck": True}]}
    (tmp_path / "apache-disk.json").write_text(json.dumps(report))
    monkeypatch.setattr(compare, "OUT", tmp_path)
    assert "| violated | 3, 2 | 1 | 4.0 s | P-LOSS-1: 1 of 2 |" in compare.table()
    assert "**P-LOSS-1**: Kept. Witness: m." in compare.table()
