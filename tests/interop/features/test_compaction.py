"""Compaction topics with Apache's client and with trmq's, against both kinds of broker."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest

import trmq.sync
from interop import jvm
from process.rig.cluster import Cluster

EXPIRING: dict[str, Any] = {
    "mappedFileSizeCommitLog": 1 << 20,
    "maxMessageSize": 600_000,
    "fileReservedTime": 0,
    "deleteWhen": ";".join(f"{hour:02}" for hour in range(24)),
    "cleanResourceInterval": 200,
}


@pytest.mark.parametrize("kind", ["trmq", pytest.param("apache", marks=pytest.mark.long)])
def test_both_clients_read_the_newest_value_of_each_key(tmp_path: Path, java_home: Path, kind: str) -> None:
    """trmq's log file has expired by then. Apache's broker would compact only after 100 MiB."""
    cluster = Cluster(kind, tmp_path, **(EXPIRING if kind == "trmq" else {})).start()
    try:
        with trmq.sync.connect(cluster.name_server) as mq:
            mq.admin.create_topic("State", queues=1, attributes={"cleanup.policy": "COMPACTION"})
            mq.admin.create_topic("Other", queues=1)
            with pytest.raises(trmq.TrmqError, match="unchangeable attribute"):
                mq.admin.create_topic("State", attributes={"cleanup.policy": "DELETE"})
            program = jvm.driver("Compaction", tmp_path)
            command = [*program, cluster.name_server, "expired" if kind == "trmq" else "now"]
            done = subprocess.run(command, capture_output=True, text=True, timeout=180)
            assert [line for line in done.stdout.splitlines() if "=" in line] == [
                "no key=13 Required message key is missing",
                "pull=[2:a2, 4:b2, 3:c1] from 0 to 5",
                "lite pull=[2:a2, 4:b2, 3:c1]",
                "push=[2:a2, 4:b2, 3:c1]",
            ], done.stderr
            with mq.reader("State") as reader:
                assert {one.keys[0]: one.body for one in reader.getmany(timeout=30)} == {"a": b"a2", "b": b"b2", "c": b"c1"}
    finally:
        cluster.stop()
