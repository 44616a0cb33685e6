"""Lite topics with the official Java client and mqadmin. The run against Apache's broker shows that the expectations are Apache's."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from interop import jvm
from interop.client_helpers import PATIENCE, connect
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS
from trmq.message import java_hash
from trmq.wire.lite import lite_shard

pytestmark = pytest.mark.skipif(jvm.VERSION == "5.4.0", reason="lite topics came with 5.5.0")
Seen = dict[str, Any]


@pytest.fixture(scope="module", params=["trmq", pytest.param("apache", marks=pytest.mark.long)])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    async def prepare() -> None:
        async with connect(running) as mq:
            await mq.admin.create_topic("Chat", queues=2, attributes={"message.type": "LITE", "lite.topic.expiration": "60"})
            for group, model in ("agents", "Exclusive"), ("python", "Shared"):
                await mq.admin.create_group(group, attributes={"+lite.bind.topic": "Chat", "+lite.sub.model": model})

    settings = WITH_TIMERS[request.param] | {"enableLmq": "true", "enableMultiDispatch": "true"}
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param), **settings).start()
    try:
        trio.run(prepare)
        yield running
    finally:
        running.stop()


@pytest.fixture(scope="module")
def seen(cluster: Cluster, java_home: Path) -> Seen:
    java = jvm.driver("Lite", java_home)
    env = dict(os.environ, ROCKETMQ_HOME=str(java_home), NAMESRV_ADDR=cluster.name_server)
    done = subprocess.run([*java, cluster.name_server, f"127.0.0.1:{cluster.port}"], capture_output=True, text=True, timeout=240, env=env)
    assert done.returncode == 0, done.stderr[-3000:]
    return dict(json.loads(done.stdout.splitlines()[-1]))


def test_java_pops_its_lite_topics_in_order(seen: Seen) -> None:
    expected = {  # body, queue, offset, retry count
        "first": ["a0 %LMQ%$Chat$a 0 0"],
        "while the first has no ack": [],
        "after the ack": ["a1 %LMQ%$Chat$a 1 0"],
        "after a short invisible time": ["a1 %LMQ%$Chat$a 1 1"],
        "a new lite topic": ["b0 %LMQ%$Chat$b 0 0"],
        "from offset 1": ["a1 %LMQ%$Chat$a 1 0"],
    }
    assert {step: seen[step] for step in expected} == expected
    assert seen["notice"] == {"liteTopic": "a", "consumerGroup": "agents", "clientId": "one"}


def test_a_lite_topic_has_the_queue_that_apache_expects(seen: Seen) -> None:
    assert [lite_shard(java_hash(f"session-{i * 997}"), 24) for i in range(50)] == seen["shards"]


def test_the_admin_requests_describe_the_lite_topics(seen: Seen) -> None:
    topic, client, group = seen["topic"], seen["client"], seen["group"]
    parent = seen["parent"] | {"groups": sorted(seen["parent"]["groups"])}
    assert parent == {"topic": "Chat", "ttl": 60, "groups": ["agents", "python"], "lmqNum": 3, "liteTopicCount": 3}
    assert (topic["topicOffset"]["minOffset"], topic["topicOffset"]["maxOffset"], topic["shardingToBroker"]) == (0, 2, True)
    assert topic["subscriber"] == [{"clientId": "one", "group": "agents"}]
    assert (client["liteTopicCount"], sorted(client["liteTopicSet"])) == (2, ["%LMQ%$Chat$a", "%LMQ%$Chat$b"])
    assert (group["totalLagCount"], group["liteTopicOffsetWrapper"]["brokerOffset"]) == (1, 1)


@pytest.mark.parametrize(
    "command",
    ["getBrokerLiteInfo", "getParentTopicInfo", "getLiteTopicInfo", "getLiteClientInfo", "getLiteGroupInfo", "triggerLiteDispatch"],
)
def test_mqadmin_runs_its_lite_commands(seen: Seen, command: str) -> None:
    printed = "\n".join(line for line in seen[command].splitlines() if " |-" not in line)
    assert "Chat" in printed
    assert not any(word in printed.lower() for word in ("error", "exception", "usage")), printed


async def test_our_client_sends_and_consumes(cluster: Cluster, seen: Seen) -> None:
    with trio.fail_after(PATIENCE):
        async with connect(cluster) as mq, mq.producer() as producer, mq.lite_consumer("Chat", "p", group="python") as consumer:
            for body in "p0", "p1":
                await producer.send("Chat", body, lite_topic="p")
            await (await anext(consumer)).put_back()
            await (await anext(consumer)).nack()
            first = await anext(consumer)
            await consumer.ack(first)
            await consumer.ack(second := await anext(consumer))
            await consumer.subscribe("a", from_where=1)
            found = [(one.lite_topic, one.offset, one.body, one.reconsume_times) for one in (first, second, await anext(consumer))]
    retries = 2 if cluster.kind == "apache" else 1  # Apache counts a first delivery also if it was put back
    assert found == [("p", 0, b"p0", retries), ("p", 1, b"p1", 0), ("a", 1, b"a1", 0)]
