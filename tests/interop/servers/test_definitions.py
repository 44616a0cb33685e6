"""A file of definitions at Apache's broker, and its export at trmq's."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

import trmq
from interop.mqadmin import Mqadmin
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS
from process.rig.ports import LOOPBACK
from process.server import trmq as run

TOPICS = {
    "orders": {"queues": 2, "read_queues": 3, "perm": 4, "order": True, "attributes": {"message.type": "FIFO", "trmq.send.rate": "5"}},
    "states": {"queues": 1, "attributes": {"cleanup.policy": "COMPACTION"}},
}
GROUPS = {"billing": {"retries": 5, "retry_delays": [1, 0.5], "orderly": True, "broadcast": False, "timeout_minutes": 3}, "plain": {}}

IN_RELEASE_4 = {
    "topics": {"orders": {"queues": 2, "read_queues": 3, "perm": 4}, "states": {"queues": 1}},
    "groups": {"billing": {"retries": 5, "broadcast": False}, "plain": {}},
}


@pytest.mark.parametrize("kind", ["apache", "apache4"])
def test_definitions_converge_at_apache_and_move_to_trmq(tmp_path: Path, kind: str) -> None:
    apache = Cluster(kind, tmp_path, **WITH_TIMERS["apache"]).start()
    try:
        at, wanted = ("-n", apache.name_server), json.dumps({"topics": TOPICS, "groups": GROUPS})
        former = wanted.replace('"queues": 1', '"queues": 4').replace("plain", "old").replace('"states"', '"gone": {}, "states"')
        first = run("cluster", "apply", "-", *at, stdin=former.encode())
        assert (first.code, "trmq.send.rate" in first.err) == (0, True), first.err
        second = run("cluster", "apply", "-", "--delete", *at, stdin=wanted.encode())
        assert second.out.endswith("4 changes made\n"), second
        assert run("cluster", "diff", "-", "--delete", *at, stdin=wanted.encode()).out == "0 changes would be made\n"
        text = run("cluster", "export", *at).out
    finally:
        apache.stop()
    assert json.loads(text) == (IN_RELEASE_4 if kind == "apache4" else json.loads(wanted.replace(', "trmq.send.rate": "5"', "")))
    with trmq.testing.broker() as broker:
        assert run("cluster", "apply", "-", "-n", broker.namesrv, stdin=text.encode()).code == 0
        assert run("cluster", "export", "-n", broker.namesrv).out == text


@pytest.mark.parametrize("kind", ["trmq", pytest.param("apache", marks=pytest.mark.long)])
def test_the_files_of_mqadmin_rebuild_two_broker_groups(tmp_path: Path, kind: str, java_home: Path) -> None:
    with Cluster(kind, tmp_path, groups=2, **WITH_TIMERS[kind]) as source, closing(Mqadmin(source.start(), tmp_path / "tool")) as mqadmin:
        at, wanted = ("-n", source.name_server), json.dumps({"topics": TOPICS, "groups": GROUPS})
        assert run("cluster", "apply", "-", *at, stdin=wanted.encode()).code == 0
        text, one_broker = run("cluster", "export", *at).out, f"{LOOPBACK}:{source.brokers[0].port}"
        for options in ("-c", "DefaultCluster"), ("-b", one_broker, "-t", "-s"), ("-b", one_broker, "-g"):
            mqadmin("exportMetadata", *options, "-f", str(tmp_path))
    with trmq.testing.cluster(groups=2, slaves=0, role="async_master") as target:
        applied = run("cluster", "apply", tmp_path / "metadata.json", "-n", target.namesrv)
        assert applied.code == 0, applied.err
        assert run("cluster", "export", "-n", target.namesrv).out == text
        for name in "metadata.json", "topic.json", "subscriptionGroup.json":
            assert run("cluster", "diff", tmp_path / name, "--delete", "-n", target.namesrv).out == "0 changes would be made\n", name
