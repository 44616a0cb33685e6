"""The judge of benchmarks/soak.py notices each kind of violation."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

SOAK = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks" / "shared" / "soak_judge.py"))


def sent(number: int, **facts: object) -> list[tuple[Any, ...]]:
    return [("send", number, {"kind": "k", "group": "g", **facts}), ("ack", number)]


def got(number: int, group: str = "g", done: bool = True) -> tuple[Any, ...]:
    return ("got", number, group, 100.0, done)


UNANSWERED = sent(9, lane="a")[0]
EDGE = SOAK["HISTORY_MESSAGES"]
LONG_LANE = [event for number in range(EDGE + 1) for event in sent(number, lane="a")]


@pytest.mark.parametrize(
    ("rule", "events"),
    [
        (None, [UNANSWERED, *sent(1, lane="a", due=100), *sent(2, lane="a"), *sent(3, banned="recalled"), got(1), got(2), got(1), got(9)]),
        ("lost", sent(1)),
        ("lost", [*sent(1), got(1, done=False)]),
        ("lost", [*sent(1, group="dead"), got(1)]),
        ("rolled back", [*sent(1, banned="rolled back"), got(1)]),
        ("filtered out", [*sent(1, banned="filtered out"), got(1, done=False)]),
        ("recalled", [*sent(1), got(1), ("ban", 1, "recalled")]),
        ("early", [*sent(1, due=100.01), got(1)]),
        ("out of order", [*sent(1, lane="a"), *sent(2, lane="a"), got(2), got(1)]),
        ("out of order", [*LONG_LANE, *map(got, range(EDGE - 1)), got(EDGE), got(EDGE - 1)]),
        ("never sent", [*sent(1), got(1), got(2)]),
        ("wrong reply", [*sent(1), got(1), ("wrong", "wrong reply", "")]),
        ("not working", [UNANSWERED]),
        ("not working", []),
    ],
)
def test_a_journal_is_judged(rule: str | None, events: list[tuple[Any, ...]]) -> None:
    judge = SOAK["Judge"]()
    for event, *values in events:
        getattr(judge, event)(*values)
    assert [found for found, _ in judge.violations(["k"])] == ([rule] if rule else [])


@pytest.mark.parametrize(
    ("rules", "figure", "values"),
    [
        ([], "rss_mb", [109, 109, 109]),
        ([], "tasks", [120, 100, 130]),
        (["memory"], "rss_mb", [100, 111, 100]),
        (["tasks"], "tasks", [100, 101, 101, 101]),
        (["descriptors"], "descriptors", [101, 102, 103]),
        (["files"], "files", [101, 102, 103]),
        (["series"], "series", [101, 102, 103]),
    ],
)
def test_growth_is_judged(rules: list[str], figure: str, values: list[int]) -> None:
    base = {"rss_mb": 100, "tasks": 100, "descriptors": 100, "files": 100, "series": 100}
    later = [{"broker": base | {figure: value}} for value in values]
    assert [rule for rule, _ in SOAK["growth"]([{"broker": base}], later)] == rules
