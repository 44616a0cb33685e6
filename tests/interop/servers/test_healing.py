"""`interop.healing`: its judge, and a few of its rounds."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from interop import network
from interop.healing_judge import LEASE_MS, Judge


def judged(*lines: str) -> Judge:
    judge = Judge()
    for line in lines:
        judge.event(0, *line.split())
    return judge


def test_each_group_owes_an_acknowledged_message_until_it_has_handled_it() -> None:
    judge = judged(
        "handled plain-0 push", "tried plain-0 go", "sent plain-0 SEND_OK", "sent transaction-0 SEND_OK", "failed plain-1 timeout"
    )
    assert judge.missing(0) == [("go", "plain-0"), ("pop", "plain-0")]
    assert len(judged("committed transaction-1 -", "sent ordered-0 SEND_OK").missing(0)) == 4


@pytest.mark.parametrize(
    "lines",
    [
        ("handled ordered-0 orderly", "handled ordered-16 orderly"),
        ("rolled_back transaction-0 -", "handled transaction-0 pop"),
        ("due timer-0 5000", "handled timer-0 push"),
        ("due timer-0 5000", "tried timer-0 go"),
        ("handled ordered-0 orderly", "shared ordered-0 -"),
    ],
)
def test_the_judge_finds_each_kind_of_violation(lines: tuple[str, str]) -> None:
    assert (len(judged(lines[0]).violations), len(judged(*lines).violations)) == (0, 1)


def test_a_manual_masters_death_excuses_a_shared_queue_for_one_lease() -> None:
    judge = Judge()
    judge.locks_lost_ms = 0
    judge.event(LEASE_MS, "shared", "ordered-0", "-")
    assert not judge.violations
    judge.event(LEASE_MS + 1, "shared", "ordered-0", "-")
    assert len(judge.violations) == 1


def play(tmp_path: Path, *options: str) -> None:
    if shutil.which("go") is None:
        pytest.skip("Go is needed for this test")
    if not network.available():
        pytest.skip(network.MISSING)
    command = [sys.executable, "-m", "interop.healing", *options]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(tmp_path)}, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["vote", "manual"])
def test_retries_and_timers_outlast_a_failover_with_a_wrong_clock(mode: str, tmp_path: Path, java_home: Path) -> None:
    play(tmp_path, "--rounds", "1", "--faults", "clock", "--modes", mode, "--seed", "1")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["vote", "controller", "manual"])
def test_the_consumers_miss_nothing_under_each_fault(mode: str, seed: int, tmp_path: Path, java_home: Path) -> None:
    play(tmp_path, "--rounds", "11", "--modes", mode, "--seed", str(seed))
