"""Apache RocketMQ at the other end of the replication: as the slave of a trmq master and as the master of a trmq slave."""

from __future__ import annotations

from pathlib import Path

import pytest

from interop.jvm import Driver
from interop.pair import QUEUES, Pair, PairLoad
from interop.stores import Log, offset_of
from process.rig.cluster import Cluster

PATIENCE = 90.0
"""Apache's slave tries every 5 s to connect, says nothing in the first 5 s after, and its JVM takes seconds to start."""
SEGMENT = 1 << 20
SETTINGS = {"mappedFileSizeCommitLog": SEGMENT, "slaveReadEnable": "true", "registerNameServerPeriod": 10_000, "slaveTimeout": 1000}
DIRECTIONS = {"apache slave": ("trmq", "apache"), "apache master": ("apache", "trmq")}


@pytest.mark.parametrize("aged", [False, pytest.param(True, marks=pytest.mark.long)], ids=["from its beginning", "some of it expired"])
@pytest.mark.parametrize("direction", DIRECTIONS)
def test_logs_are_equal_whoever_joins_and_is_killed(
    tmp_path: Path, java_home: Path, direction: str, aged: bool, seed: int, profile: str
) -> None:
    """An empty slave joins an old master and gets its whole log, not the last segment only. Then either is killed under load
    (10 rounds with `--profile long`, else 1), and the acknowledged messages are read from both. Apache waits for its slave only with
    inSyncReplicas=2."""
    print(f"seed {seed}")
    above, below = DIRECTIONS[direction]
    group = Cluster("trmq", tmp_path / "g", groups=0, **SETTINGS)
    master = group.add("master", above, brokerRole="SYNC_MASTER", inSyncReplicas=2)
    slave = group.add("slave", below, brokerRole="SLAVE", brokerId=1)
    group.start(master)
    java = Driver(group.name_server, tmp_path / "driver")
    try:
        java(do="create_topic", topic="t", queues=QUEUES)
        messages = [{"size": 600, "keys": f"old-{i}", "wait": False} for i in range(3_500)]
        answers = java(do="async", topic="t", inflight=8, messages=messages)
        old = [r for r in answers if r["status"] == "SEND_OK"]  # a JVM that has just started may be too busy for a few
        if aged:
            master.kill()
            (master.store / "commitlog" / f"{0:020}").unlink()
            master.start_and_wait()
        kept = Log(master.store)
        assert kept.end > 2 * SEGMENT
        assert kept.min == SEGMENT * aged

        pair = Pair(group, master, slave, java)
        pair.answers += [r | {"began": 0, "ended": 0} for r in old if offset_of(r["offset_id"]) >= kept.min]
        load = PairLoad(pair, seed, seconds=2, patience=PATIENCE, pause_us=5000)
        faults = [("kill", "master"), ("kill", "slave")]
        if profile == "long":
            faults += [("pause", "slave"), ("kill-then-master", "slave"), ("pause-then-master", "slave")]
        rounds = load.play(2 if aged else 10 if profile == "long" else 1, faults)
        pair.check_readable(master, 0)
        pair.check_readable(slave, 1)
        rounds.check()
        low, high = load.compared
        print(f"{above} master, {below} slave: {dict(rounds.played)}; {dict(pair.statuses)}; logs equal in [{low}, {high})")
        assert low == kept.min, "the slave began where its master's log begins"
        assert len(pair.acked) > len(old) / 2 + 50 * rounds.played.total(), "too few: this run tests nothing"
    finally:
        java.close()
        group.stop()
