"""Apache's own client deletes lists of topics and groups, with the same result at both kinds of broker."""

from __future__ import annotations

from pathlib import Path

import pytest

import trmq.sync
from interop import jvm
from process.rig.cluster import Cluster
from process.rig.probes import call

pytestmark = pytest.mark.skipif(jvm.VERSION < "5.5.1", reason="the requests came with 5.5.1")


def test_lists_are_deleted_whole_or_not_at_all(cluster: Cluster, java_home: Path) -> None:
    with trmq.sync.connect(cluster.name_server) as mq:
        for name in "abc":
            mq.admin.create_topic(f"topic_{name}", queues=1)
            mq.admin.create_group(f"group_{name}")
    java = jvm.driver("BatchDeletion", java_home)
    lists = "topics:topic_a,topic_b,topic_a,unknown", "topics:topic_c,TBW102", "groups:group_a,group_b", "groups:group_c, "
    output = jvm.run(*java, cluster.name_server, f"127.0.0.1:{cluster.port}", *lists)
    assert [line for line in output.splitlines() if line.startswith("=")] == ["=0", "=29", "=0", "=29"]
    tables = (call(cluster.port, 21)[2] + call(cluster.port, 201)[2]).decode()
    assert [f"{kind}_{name}" in tables for kind in ("topic", "group") for name in "abc"] == [False, False, True] * 2
