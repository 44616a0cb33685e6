"""The official clients Java 4.9 and Go v2, unmodified, against trmq. Each runs the same scenario once, in one process.

They differ from Java 5 on the wire. The Go client parses routes by hand, and sends single messages with the V1 header.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from interop import jvm
from process.rig.cluster import Cluster
from process.rig.probes import call, puts
from simulated.kernel.paths import needs_kernel

Seen = dict[str, list[str]]
"""A push consumer's entry is "body, queue id, retry count, ms from birth to storage"."""

RED = sorted([f"{way}-{i}" for way in ("sync", "async", "batch") for i in range(10)] + ["oneway"])
COUNTS = {"callbacks": 10, "push": 32, "pull": 31, "first": 31, "second": 31, "orderly": 21, "delayed": 1, "checked": 2, "committed": 2}
"""The program ends when it has seen so much."""
TOPICS = ("All", "Ordered", "Delayed", "Transactions", "%RETRY%push")
"""A client looks for its retry topic before its first heartbeat has created it, and again only after 30 s."""


def go_client(home: Path) -> list[str]:
    if shutil.which("go") is None:
        pytest.skip("Go is needed for this test")
    return [str(jvm.go_program())]


def java_client(home: Path) -> list[str]:
    return jvm.driver("OlderClient", home, "-Drocketmq.client.rebalance.waitInterval=1000", older=True)


@pytest.fixture(scope="module", params=[java_client, go_client], ids=["java-4.9", "go"])
def seen(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    home = tmp_path_factory.mktemp("older")
    program = request.param(home)
    cluster = Cluster("trmq", home, transactionTimeOut=500, transactionCheckInterval=1000, transactionCheckMax=100).start()
    try:
        for topic in TOPICS:
            shape = {"readQueueNums": "4", "writeQueueNums": "4", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false"}
            assert call(cluster.port, 17, {"topic": topic, "defaultTopic": "TBW102", **shape})[0] == 0
        arguments = [cluster.name_server, f"127.0.0.1:{cluster.port}", json.dumps(COUNTS)]
        environment = dict(os.environ, HOME=str(home))
        # Linux shares the CPU among sessions. In that of pytest's workers, a starting JVM can miss the timeout of its first request.
        done = subprocess.run([*program, *arguments], capture_output=True, text=True, timeout=150, env=environment, start_new_session=True)
    finally:
        cluster.stop()
    assert done.returncode == 0, done.stderr[-2000:]
    return dict(json.loads(done.stdout.splitlines()[-1]))


def bodies(entries: list[str]) -> list[str]:
    return sorted(entry.split()[0] for entry in entries)


def test_a_client_creates_a_topic(seen: Seen) -> None:
    assert "Made" in seen["topics"]


def test_a_pull_consumer_gets_what_was_sent_in_all_ways_with_its_tag(seen: Seen) -> None:
    assert seen["callbacks"] == ["SEND_OK"] * 10
    assert sorted(seen["pull"]) == RED


def test_a_push_consumer_gets_each_message_once_and_a_failed_one_again(seen: Seen) -> None:
    assert bodies(seen["push"]) == sorted([*RED, "sync-7"])
    assert [(body, times) for body, _, times, _ in map(str.split, seen["push"]) if times != "0"] == [("sync-7", "1")]


def test_each_broadcasting_consumer_gets_all_messages(seen: Seen) -> None:
    assert bodies(seen["first"]) == bodies(seen["second"]) == RED


def test_an_orderly_consumer_gets_each_selected_queue_in_order_also_after_a_failure(seen: Seen) -> None:
    by_queue: Seen = {}
    for body, queue_id, *_ in map(str.split, seen["orderly"]):
        by_queue.setdefault(queue_id, []).append(body)
    assert by_queue == {"0": [f"0-{i}" for i in range(10)], "1": [f"1-{i}" for i in sorted([*range(10), 3])]}


def test_a_delayed_message_waits_for_its_level(seen: Seen) -> None:
    ((body, _, _, waited_ms),) = map(str.split, seen["delayed"])
    assert (body, int(waited_ms) >= 2000) == ("late", True)


def test_only_committed_transactions_are_delivered_and_open_ones_are_checked(seen: Seen) -> None:
    assert set(seen["checked"]) >= {"unknown-commit", "unknown-rollback"}
    assert bodies(seen["committed"]) == ["commit-commit", "unknown-commit"]


@needs_kernel
def test_the_kernel_takes_the_ordinary_messages_of_the_go_client(tmp_path: Path) -> None:
    program, cluster = go_client(tmp_path), Cluster("trmq", tmp_path).start()
    try:
        arguments = [cluster.name_server, f"127.0.0.1:{cluster.port}"]
        subprocess.run([*program, *arguments], check=True, capture_output=True, timeout=150, env=dict(os.environ, HOME=str(tmp_path)))
        on_kernel, in_python = puts(cluster.port)
    finally:
        cluster.stop()
    print(f"{on_kernel} messages on the kernel, {in_python} in Python")
    assert on_kernel + in_python == 4000
    assert in_python < 40, "only the first send to a queue"
