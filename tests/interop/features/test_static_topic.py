"""A static topic that `mqadmin` creates and remaps, with Apache's client and trmq's, on both kinds of broker."""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from itertools import takewhile
from pathlib import Path

import pytest

import trmq.sync
from interop import jvm
from interop.mqadmin import Mqadmin
from process.rig.cluster import Cluster
from process.rig.probes import call, slaves_at
from support.waiting import wait_until

QUEUES = [trmq.MessageQueue("Static", "__syslo__global__", number) for number in range(2)]
MESSAGES = {0: "before", 1: "trmq before", 10_000: "trmq after", 10_001: "after"}


def consumed(mq: trmq.sync.Client, group: str) -> list[tuple[trmq.MessageQueue, int, str]]:
    found = []
    with mq.consumer("Static", group=group, from_where="first") as consumer:
        for message in consumer:
            with message:
                found.append((message.queue, message.offset, message.body.decode()))
            if len(found) == len(QUEUES) * len(MESSAGES):
                break
    return sorted(found)


@pytest.mark.parametrize(
    "kinds", ["trmq trmq", *(pytest.param(kinds, marks=pytest.mark.long) for kinds in ("apache apache", "apache trmq", "trmq apache"))]
)
def test_clients_send_and_consume_across_a_remapping(tmp_path: Path, java_home: Path, kinds: str) -> None:
    """The name server is of the first broker's kind. At the end, a trmq broker takes over the second broker's store."""
    group = Cluster(kinds.split()[0], tmp_path, groups=0)
    first, second = (group.add(name, kind, brokerName=name) for name, kind in zip(("broker-a", "broker-b"), kinds.split(), strict=True))
    heir = group.add("heir", "trmq", second.store, brokerName="broker-b")
    expected = [(queue, offset, body) for queue in QUEUES for offset, body in MESSAGES.items()]
    with group:
        group.start(first, second)
        program = jvm.driver("StaticTopic", tmp_path)
        with closing(Mqadmin(group, tmp_path / "mqadmin")) as mqadmin, trmq.sync.connect(group.name_server) as mq:
            mqadmin("updateStaticTopic", "-b", "broker-a", "-t", "Static", "-qn", "2")
            command = [*program, group.name_server, str(len(expected))]
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as java:
                assert java.stdout is not None
                seen = list(takewhile(lambda line: line != "waits=true", map(str.strip, java.stdout)))
                with mq.producer(timeout=30) as producer:
                    assert [producer.send("Static", "trmq before", queue=queue).offset for queue in QUEUES] == [1, 1]
                    mqadmin("remappingStaticTopic", "-b", "broker-b", "-t", "Static")
                    assert [producer.send("Static", "trmq after", queue=queue).offset for queue in QUEUES] == [10_000, 10_000]
                seen += java.communicate("\n", timeout=180)[0].splitlines()
            assert sorted(line for line in seen if "=" in line and " |-" not in line) == sorted(
                [
                    *(f"got {queue.queue_id}@{offset}={body}" for queue, offset, body in expected),
                    *(f"sent {queue.queue_id}@{offset}={body}" for queue, offset, body in expected if "trmq" not in body),
                    "stale=501",
                    "ends=0 10002",
                ]
            )
            assert consumed(mq, "python") == expected
            assert ["__syslo__global__", "1", "0", "10002"] in [
                line.split()[:4] for line in mqadmin("topicStatus", "-t", "Static").splitlines()
            ]
        second.kill()
        heir.start_and_wait()
        with trmq.sync.connect(group.name_server) as mq:
            assert consumed(mq, "later") == expected


@pytest.mark.long
@pytest.mark.parametrize("kind", ["trmq", "apache"])
def test_a_broker_finishes_a_remapping_and_mqadmin_can_make_the_next(tmp_path: Path, java_home: Path, kind: str) -> None:
    """The new leader is a SYNC_MASTER with a slave. It gets only the first request of a remapping."""
    group = Cluster("trmq", tmp_path, groups=0)
    group.add("former", kind, brokerName="broker-a")
    leader = group.add("leader", "trmq", brokerName="broker-b", brokerRole="SYNC_MASTER")
    group.add("slave", "trmq", brokerName="broker-b", brokerRole="SLAVE", brokerId=1)

    def mapping() -> dict:
        return json.loads(call(leader.port, 351, {"topic": "Static", "lo": "true"})[2])["mappingDetail"]

    with group:
        group.start()
        wait_until(lambda: slaves_at(leader.port), "the slave follows")
        with closing(Mqadmin(group, tmp_path / "mqadmin")) as mqadmin, trmq.sync.connect(group.name_server) as mq:
            mqadmin("updateStaticTopic", "-b", "broker-a", "-t", "Static", "-qn", "1")
            with mq.producer(timeout=30) as producer:
                assert producer.send("Static", "before").offset == 0
                parts = [{"bname": "broker-a"}, {"bname": "broker-b", "gen": 1, "logicOffset": -1}]
                moved = mapping() | {"epoch": mapping()["epoch"] + 1000, "hostedQueues": {"0": parts}}
                shape = {"readQueueNums": "1", "writeQueueNums": "1", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false"}
                assert call(leader.port, 513, {"topic": "Static", "defaultTopic": "TBW102"} | shape, json.dumps(moved).encode())[0] == 0
                wait_until(lambda: mapping()["hostedQueues"]["0"][1]["logicOffset"] == 10_000, "the move is finished", 90)
                assert producer.send("Static", "finished").offset == 10_000
                mqadmin("remappingStaticTopic", "-b", "broker-a", "-t", "Static")
                assert producer.send("Static", "back").offset == 20_000
            with mq.consumer("Static", group="g", from_where="first") as consumer:
                for body in b"before", b"finished", b"back":
                    with next(consumer) as message:
                        assert message.body == body
