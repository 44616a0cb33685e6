"""`trmq verify` on real groups that elect their master."""

from __future__ import annotations

from pathlib import Path

import pytest

from process.verify.lab import ProcessRig, verify

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.parametrize("mode", ["vote", "controller"])
def test_a_failover_is_no_violation(mode: str, tmp_path: Path) -> None:
    """The first master is killed, and returns as a slave. Then the two others are paused."""
    lab = ProcessRig(tmp_path / "lab", mode=mode, groups=1)
    try:
        lab.start()
        lab.note_pids()
        master = lab.wait_for_master()
        stop, resume = ("; ".join(lab.signal(one, name) for one in lab.brokers if one is not master) for name in ("STOP", "CONT"))
        faults = ("--kill", lab.kill(master), "--restart", lab.restart(master), "--pause", stop, "--resume", resume)
        found = verify(lab.name_server, tmp_path, "--duration", "30", "--period", "14", "--rate", "50", *faults, seconds=180)
    finally:
        lab.end()
    print(found.out, found.err)
    assert found.code == 0
    assert found.states["P-LOSS-1"] == "held"
    assert found.report["promises"][0]["copies"] == 2
    assert list(found.report["faults"][0]["struck"]) == [f"127.0.0.1:{master.port}"]
