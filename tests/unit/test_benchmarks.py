"""The rules by which the benchmarks build their messages, end a warm-up and compute a ratio."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.fixture
def turns(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(BENCHMARKS)
    yield importlib.import_module("shared.turns")
    for name in ("shared", "shared.turns", "shared.sides", "shared.pairs", "shared.ordinary"):
        del sys.modules[name]


def test_only_the_tags_of_messages_repeat(turns: Any) -> None:
    shape = sys.modules["shared.ordinary"].Shape(properties=3)
    messages = [dict(pair.split("\x01") for pair in shape.encoded().split("\x02")[:-1]) for _ in range(400)]
    distinct = {name: len({message[name] for message in messages}) for name in messages[0]}
    assert distinct == {"TAGS": 4, "WAIT": 1} | dict.fromkeys(("KEYS", "UNIQ_KEY", "trace", "field1", "field2"), 400)


def window(rate: int, cpu: int, compiling: float = 0) -> dict[str, float]:
    return {"rate": rate, "msgs": rate, "cpu_s_broker": cpu, "cpu_s_client": 0, "compiling": compiling}


def test_a_warm_up_goes_on_while_the_compilers_work(turns: Any) -> None:
    assert turns.still_rises([window(10, 1, compiling=0.5)] * 4)


@pytest.mark.parametrize(
    ("rates", "cpu", "rises"),
    [
        ([10, 10], [1, 1], True),
        ([10, 20, 20], [1, 1, 1], True),
        ([10, 20, 20, 19], [1, 1, 1, 1], False),
        ([10, 10, 10, 20], [1, 1, 1, 1], True),
        ([10, 10, 10, 10], [4, 3, 2, 1], True),
    ],
)
def test_a_warm_up_ends_after_two_windows_without_a_rise(turns: Any, rates: list[int], cpu: list[int], rises: bool) -> None:
    windows = [window(rate, used) for rate, used in zip(rates, cpu, strict=True)]
    assert turns.still_rises(windows) == rises


def test_a_ratio_pairs_the_turns_and_leaves_out_those_without_a_value(turns: Any) -> None:
    assert turns.cells([[200, 800, 0], [100, 400, 900]]) == ["400", "200", "2.00× ± 0.00"]
    assert turns.cells([[100, 400], [100, 100]]) == ["200", "100", "2.00× ± 2.77"]
    assert turns.cells([[None, None], [1, 1]]) == ["", "", ""]
