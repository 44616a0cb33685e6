"""The official Java client's ways to consume, its filters, requests, namespaces and traces. One JVM runs `Consumption.java` for all."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import trmq.sync
from interop import jvm
from interop.client_helpers import PATIENCE
from process.rig.cluster import Cluster
from trmq import ConfigError, Sql

TOPICS = "sql subscribed assigned suspended counted sized partial start asked ns%asked v2 ns%traced"
TRACED = (
    "Pub:python_sender:true, SubAfter:java_taker:false, SubAfter:java_taker:true, SubAfter:python_taker:true, "
    "SubBefore:java_taker:true, SubBefore:java_taker:true, SubBefore:python_taker:true"
)
EXPECTED = {
    "sql": "[[3, 5, 999], [3, 5, 999]]",
    "badSql": "23",
    "liteSubscribe": "[[0, 1, 2], [3, 4], 3]",
    "liteAssign": "[[0, 1, 2, 3], [2, 3], [], [0, 1, 2, 3], 3, [4], 0]",
    "suspend": "null [0, 1]",
    "byCount": "3 12",
    "bySize": "7 12",
    "partialAck": "[0, 1, 2, 2+, 3, 3+]",
    "startingPoints": "[0, 0, 0]",
    "requests": "[1!, 2!, 3!, 4!, 5!, 6!] timeout",
    "requestInNamespace": "1!",
    "namespaceV2": "[plain]",
    "namespaceAndTrace": f"[[traced], [java, java+, python, python+], [{TRACED}]]",
}


@pytest.fixture(scope="module", params=["trmq", pytest.param("apache", marks=pytest.mark.long)])
def filtering(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param), enablePropertyFilter="true", traceTopicEnable="true").start()
    yield running
    running.stop()


@pytest.fixture(scope="module")
def seen(filtering: Cluster, java_home: Path) -> dict[str, str]:
    """What Java saw in each case."""
    with trmq.sync.connect(filtering.name_server) as mq:
        for topic in TOPICS.split():
            mq.admin.create_topic(topic, queues=1)
    with trmq.sync.connect(filtering.name_server, namespace="ns", message_trace=True) as mq, mq.producer(group="python_sender") as producer:
        producer.send("traced", "python", keys="k-python", timeout=PATIENCE)
        with mq.consumer("traced", group="python_taker", from_where="first") as consumer:
            consumer.receive(PATIENCE).ack()
    program = jvm.driver("Consumption", java_home, "-Drocketmq.client.rebalance.waitInterval=1000")
    command = [*program, filtering.name_server, *EXPECTED]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=600, check=True)
    return dict(line[1:].split(" ", 1) for line in done.stdout.splitlines() if line.startswith("="))


@pytest.mark.parametrize("case", EXPECTED)
def test_java_sees_what_it_sees_at_apaches_broker(seen: dict[str, str], case: str) -> None:
    assert seen[case] == EXPECTED[case]


def test_python_reads_javas_namespace_and_trace(filtering: Cluster, seen: dict[str, str]) -> None:
    with trmq.sync.connect(filtering.name_server, namespace="ns") as mq:
        with mq.consumer("traced", group="python_taker") as consumer, consumer.receive(PATIENCE) as message:
            assert (message.topic, message.body) == ("traced", b"java")
        sent, *taken = mq.admin.message_trace(message.message_id)
    assert (sent.kind, sent.group, sent.details["topic"], sent.details["keys"]) == ("Pub", "java_sender", "traced", "k-java")
    assert [(each.group, each.success) for each in taken if each.kind == "SubAfter"] == [("java_taker", False), ("java_taker", True)]


def test_python_filters_by_sql(filtering: Cluster, seen: dict[str, str]) -> None:
    with trmq.sync.connect(filtering.name_server) as mq:
        with mq.consumer("sql", group="python_sql", filter=Sql("n IN ('7', '998')"), from_where="first") as consumer:
            assert [consumer.receive(PATIENCE).body for _ in range(2)] == [b"7", b"998"]
        with mq.reader("sql", filter=Sql("n > 998")) as reader:
            assert [message.body for message in reader.getmany(timeout=PATIENCE)] == [b"999"]
        if filtering.broker.kind == "apache":  # it cannot read 0.0, and would deliver every message
            with pytest.raises(ConfigError, match="refuses the SQL92 filter"):
                mq.reader("sql", filter=Sql("n < 0.0"))
