"""Rounds of faults against real processes: nothing acknowledged is lost, nothing hangs, no answer is wrong, the group gets everything.

12 rounds here; 200 by `PYTHONPATH=tests python -m process.rounds --rounds 200 --jobs 2 --out reports/searches/l4.json`.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from pathlib import Path

import pytest
import trio

from process.rig.nodes import Broker
from process.rounds.draw import DEPLOYMENTS, FAULTS, OF_PAIRS, ROUNDS, Plan, draw, may_mount
from process.rounds.load import Ack
from process.rounds.process_run import ProcessRun
from process.rounds.run import line, missing, play, report
from trmq_lab.scenario import PAIRS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="signals, mounts and 127.0.0.2 as Linux has them")


@pytest.mark.parametrize("deployment", [(7, "sync-pair", "sync"), (4, "async-pair", "async"), (3, "masters", "sync")], ids=lambda d: d[1])
def test_a_run(tmp_path: Path, seed: int, deployment: tuple[int, str, str]) -> None:
    """Four rounds each; `seed` chooses them."""
    number, mode, flush = deployment
    plan = draw(number + len(DEPLOYMENTS) * (seed % 1000), mounts=may_mount())
    assert (plan.mode, plan.flush) == (mode, flush)
    result = play(plan, tmp_path / "run")
    print(line(result), result.statuses)
    assert result.wrong == []
    assert result.lost == 0
    assert len(result.rounds) == ROUNDS
    assert result.acks > 20 * ROUNDS, "too few: this run shows nothing"
    assert result.given >= result.acks
    assert result.witnesses["H1"] == result.acks, "the checker was asked for every one of them"


def test_a_seeded_bug_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A master that answers before its slave has the message is caught when the slave is paused."""
    root = Path(__file__).parents[3]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(str(root / folder) for folder in ("src", "specs", "lab", "tests")))
    start = Broker.start

    def with_bug(self: Broker) -> None:
        self.command = [sys.executable, "-m", "process.rounds.mutant", "ack_before_report", *self.command[self.command.index("serve") :]]
        start(self)

    monkeypatch.setattr(Broker, "start", with_bug)
    result = play(Plan(1, "sync-pair", "async", (("pause", "a1"),)), tmp_path / "run")
    assert any("was answered SEND_OK while no slave was alive" in wrong for wrong in result.wrong), result.wrong


def test_what_is_missing_is_found(tmp_path: Path) -> None:
    """The loss check finds an acknowledged message that is missing, and one whose offset holds another message."""
    run = ProcessRun(Plan(2, "single", "async", ()), tmp_path / "run")
    store = tmp_path / "a0" / "store"
    run.nodes["a0"] = Broker("trmq", tmp_path / "a0", {}, store)
    trio.run(run._holds, "a0", [Ack("id", "broker-a", 0, 0, 0, 0.0, 0.0)])
    assert run.result.lost == 1
    assert "is not at its place in the log of a0, there is None" in run.result.wrong[0]


def test_fifty_runs_meet_every_fault_in_every_deployment() -> None:
    plans = [draw(seed) for seed in range(50)]
    drawn = Counter((plan.mode, plan.flush, fault) for plan in plans for fault, _ in plan.faults)
    assert sum(drawn.values()) == 200
    for mode, flush in DEPLOYMENTS:
        for fault in FAULTS:
            assert (drawn[mode, flush, fault] >= 2) == (mode in PAIRS or fault not in OF_PAIRS), (mode, flush, fault)
    assert missing(report([], 0, 0)) != []
    assert draw(17) == draw(17) != draw(25)
    assert all(fault != "disk-full" for seed in range(50) for fault, _ in draw(seed, mounts=False).faults)
