"""`trmq dev --mode`, and `trmq ha status|transfer|elect|epochs` on the group that it runs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from process.cli.dev import Dev
from process.rig.nodes import SYNC_STATE_DATA
from process.rig.probes import call
from process.rig.processes import has_ended
from process.server import Finished
from support.waiting import wait_until
from trmq import cli

pytestmark = pytest.mark.slow


@pytest.fixture(params=["raft", "controller"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Dev]:
    """The smallest group of each mode."""
    one = Dev(tmp_path, "--mode", request.param, "--slaves", 2 if request.param == "raft" else 1, nodes=4)
    monkeypatch.setenv("NAMESRV_ADDR", f"127.0.0.1:{one.base}")
    try:
        one.line("stop ")
        yield one
    finally:
        ended = one.end()
    assert ended == 0
    assert one.errors() == ""
    assert all(map(has_ended, one.all_pids))


def test_an_operator_moves_the_master_and_sees_the_epochs(cluster: Dev, capsys: pytest.CaptureFixture[str]) -> None:
    """The commands run in this process, which saves their starts."""
    controlled = "controller" in cluster.pids

    def ha(*words: str) -> Finished:
        return Finished(cli.run(["ha", *words]), *capsys.readouterr())

    def set_size() -> int:
        return len(json.loads(call(cluster.base + 2, SYNC_STATE_DATA, body=b'["a"]')[2])["replicasInfoTable"]["a"]["inSyncReplicas"])

    def whole(but: str = "") -> list[dict[str, Any]]:
        """Wait for a master that all others follow. Returns the members, the master first."""
        members: list[dict[str, Any]] = []

        def found() -> bool:
            done = ha("status", "--check", "-o", "json")
            members[:] = [] if done.code else json.loads(done.out)[0]["members"]
            return len(members) == 3 - controlled and members[0]["address"] != but and (not controlled or set_size() == 2)

        wait_until(found, "the group is whole")
        return members

    first, slave, *_ = whole()
    assert (first["id"], first["role"], slave["role"], slave["epoch"]) == (0, "SYNC_MASTER", "SLAVE", first["epoch"])
    assert "is the master of its group already" in ha("transfer", first["address"]).sentence
    assert ha("transfer", slave["address"]) == (0, f"the broker at {slave['address']} is the master of a\n", "")
    second = whole(but=first["address"])[0]
    assert (second["address"], second["epoch"] > first["epoch"]) == (slave["address"], True)
    assert [row["epoch"] for row in json.loads(ha("epochs", "a", "-o", "json").out) if row["id"] == 0][-1] == second["epoch"]
    elected = ha("elect", first["address"])
    if controlled:
        assert elected.code == 0, elected.err
        assert whole(but=second["address"])[0]["address"] == first["address"]
    else:
        assert "has no controller" in elected.sentence
