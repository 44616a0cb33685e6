"""SYNC_MASTER and its slave under load while either is killed, stopped or paused: a SEND_OK is on both, always."""

from __future__ import annotations

from pathlib import Path

import pytest

from interop.jvm import Driver
from interop.pair import Pair, PairLoad
from process.rig.cluster import Cluster


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
def test_no_acknowledged_message_is_on_one_copy_only(tmp_path: Path, java_home: Path, flush: str, seed: int, profile: str) -> None:
    """30 rounds with `--profile long`, half of them in each flush mode; `seed` draws the faults and the pauses."""
    print(f"seed {seed}")
    group = Cluster("trmq", tmp_path / "g", groups=0, flushDiskType=flush, mappedFileSizeCommitLog=1 << 20, slaveTimeout=1000)
    master = group.add("master", brokerRole="SYNC_MASTER")
    slave = group.add("slave", brokerRole="SLAVE", brokerId=1)
    group.start(master)
    java = Driver(group.name_server, tmp_path / "driver")
    try:
        pair = Pair(group, master, slave, java)
        load = PairLoad(pair, seed)
        rounds = load.play(15 if profile == "long" else 2)
        rounds.check()
        low, high = load.compared
        print(f"{flush}: {dict(rounds.played)}; {dict(pair.statuses)}; logs equal in [{low}, {high})")
        assert len(pair.acked) > 100 * rounds.played.total(), "too few: this run tests nothing"
    finally:
        java.close()
        group.stop()
