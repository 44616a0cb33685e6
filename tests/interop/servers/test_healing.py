"""`interop.healing`: its histories, and a few of its rounds."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from interop import network
from interop.healing_history import Recorder
from trmq_specs.clause import Verdict

SHARED = "began ordered-0 orderly one 0", "began ordered-0 orderly two 0"


def recorded(*lines: str) -> Recorder:
    recorder = Recorder()
    for line in lines:
        recorder.note(0, *line.split(maxsplit=2))
    return recorder


def broken(recorder: Recorder) -> list[str]:
    verdict = Verdict()
    for history, clauses in recorder.histories(0):
        verdict.judge(history, clauses)
    return verdict.broken()


def test_each_group_owes_an_acknowledged_message_until_it_has_handled_it() -> None:
    recorder = recorded(
        "handled plain-0 push", "tried plain-0 go", "sent plain-0 SEND_OK", "sent transaction-0 SEND_OK", "failed plain-1 timeout"
    )
    assert recorder.missing(0) == [("go", "plain-0"), ("pop", "plain-0")]
    assert len(recorded("committed transaction-1 -", "sent ordered-0 SEND_OK").missing(0)) == 4


@pytest.mark.parametrize(
    ("clause", "lines"),
    [
        ("P-APP-1", ("handled plain-0 push", "handled plain-0 pop", "tried plain-0 go", "handled async-0 go", "sent plain-0 SEND_OK")),
        ("P-APP-1", ("sent transaction-0 SEND_OK", "committed transaction-0 -")),
        ("P-APP-1", ("sent ordered-0 SEND_OK", SHARED[0], "handled ordered-0 orderly one", "sent ordered-1 FLUSH_SLAVE_TIMEOUT")),
        ("P-APP-3", ("placed ordered-0 0", "placed ordered-8 1")),
        ("P-APP-4", ("placed ordered-0 0", "began ordered-8 orderly one 0")),
        ("P-APP-5", (SHARED[0], "handled ordered-0 orderly one", *SHARED)),
        ("P-TXN-1", ("rolled_back transaction-0 -", "handled transaction-0 pop")),
        ("P-TMR-1", ("due timer-0 1001", "handled timer-0 push")),
        ("P-TMR-1", ("due timer-0 1001", "tried timer-0 go")),
    ],
)
def test_the_last_line_breaks_its_clause(clause: str, lines: tuple[str, ...]) -> None:
    assert broken(recorded(*lines[:-1])) == []
    assert broken(recorded(*lines)) == [clause]


@pytest.mark.parametrize(("began_ms", "clauses"), [(28_000, []), (28_001, ["P-APP-5"])])
def test_a_manual_masters_death_excuses_a_shared_queue_for_one_lease(began_ms: int, clauses: list[str]) -> None:
    recorder = Recorder()
    recorder.locks_lost(0)
    recorder.note(began_ms, *SHARED[0].split(maxsplit=2))
    recorder.note(began_ms + 2000, *SHARED[1].split(maxsplit=2))
    assert broken(recorder) == clauses


@pytest.mark.parametrize(("status", "clauses"), [("SLAVE_NOT_AVAILABLE", []), ("SEND_OK", ["P-APP-1", "P-APP-4"])])
def test_a_replaced_master_may_drop_only_what_got_no_send_ok(status: str, clauses: list[str]) -> None:
    recorder = recorded("sent ordered-8 SEND_OK")
    recorder.has_two_masters = True
    for line in f"sent ordered-0 {status}", "placed ordered-0 0", "began ordered-8 orderly one 0", "handled ordered-8 orderly one":
        recorder.note(0, *line.split(maxsplit=2))
    assert broken(recorder) == clauses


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
@pytest.mark.parametrize(("mode", "groups"), [("vote", "1"), ("controller", "1"), ("manual", "2")])
def test_the_consumers_miss_nothing_under_each_fault(mode: str, groups: str, seed: int, tmp_path: Path, java_home: Path) -> None:
    play(tmp_path, "--rounds", "11", "--modes", mode, "--groups", groups, "--seed", str(seed))
