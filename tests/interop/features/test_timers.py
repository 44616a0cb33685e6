"""Timer messages with Apache's client, in a store that changes hands, and in groups with both kinds of broker."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

import trmq.sync
from interop import jvm
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import call
from support.waiting import wait_until
from trmq.common.record import decode_records

TIMERS: dict[str, Any] = {
    "timerWheelEnable": "true",
    "timerFlushIntervalMs": 1000,
    "recallMessageEnable": "true",
    "mappedFileSizeTimerLog": 4096,
    "slaveReadEnable": "true",
}


@pytest.mark.parametrize("kind", ["trmq", pytest.param("apache", marks=pytest.mark.long)])
def test_the_java_client_sends_and_recalls(tmp_path: Path, java_home: Path, kind: str) -> None:
    with Cluster(kind, tmp_path, **TIMERS).start() as cluster:
        with trmq.sync.connect(cluster.name_server) as mq:
            mq.admin.create_topic("Timers", queues=1)
        program = jvm.driver("Timers", tmp_path)
        done = subprocess.run([*program, cluster.name_server], capture_output=True, text=True, timeout=180)
    assert sorted(line for line in done.stdout.splitlines() if "=" in line) == [
        "at=due tag true",
        "late recall=604",
        "ms=due tag true",
        "past has a handle=false",
        "past=due tag false",
        "recall names it=true",
        "sec=due tag true",
        "too far=13",
    ], done.stderr


def topic_of(broker: Broker) -> list[tuple[str, int]]:
    """The body and the store time of each message."""
    fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "maxMsgNums": "32", "sysFlag": "4", "commitOffset": "0"}
    fields |= {"suspendTimeoutMillis": "0", "subVersion": "0", "subscription": "*", "expressionType": "TAG"}
    found: list[tuple[str, int]] = []
    while (answer := call(broker.port, 11, fields | {"queueOffset": str(len(found))}))[0] == 0:
        found += [(message.body.decode(), message.store_ms) for message in decode_records(answer[2])]
    return found


def wait_for_checkpoint(broker: Broker) -> None:
    """Until Apache's progress in this store has passed the present time."""
    now_ms, check = time.time() * 1000, broker.store / "config" / "timercheck"
    wait_until(
        lambda: check.exists() and int.from_bytes(check.read_bytes()[:8]) > now_ms,
        "the timers' checkpoint has passed this moment",
        90,
        pause=0.1,
    )


class Timers:
    """Sends with trmq's client, and knows what must arrive when."""

    def __init__(self, group: Cluster) -> None:
        self._group = group
        self.due: dict[str, float] = {}

    def send(self, name: str, *delays: float, recalled: float = 0) -> None:
        with trmq.sync.connect(self._group.name_server) as mq, mq.producer(timeout=30) as producer:
            if not self.due:
                mq.admin.create_topic("T", queues=1)
            for number, delay in enumerate(delays):
                self.due[body := f"{name} {number}"] = time.time() + delay
                producer.send("T", body, delay=delay)
            if recalled:
                producer.recall(producer.send("T", "recalled", delay=recalled))

    def wait_for(self, broker: Broker, *bodies: str) -> None:
        wait_until(lambda: set(bodies) <= dict(topic_of(broker)).keys(), "the timers are delivered", 180, pause=0.1)

    def each_came_once(self, broker: Broker) -> None:
        self.wait_for(broker, *self.due)
        found = topic_of(broker)
        assert sorted(body for body, _ in found) == sorted(self.due)
        assert [body for body, store_ms in found if store_ms + 1 < self.due[body] * 1000] == []


@pytest.mark.long
def test_a_store_goes_from_apache_to_trmq_and_back(tmp_path: Path, java_home: Path) -> None:
    """Trap M1. Each broker leaves delivered, pending and recalled timers. trmq's timer log has several files."""
    group, store = Cluster("trmq", tmp_path, groups=0, **TIMERS), tmp_path / "store"
    first, second, third = (group.add(f"{number}", kind, store) for number, kind in enumerate(("apache", "trmq", "apache")))
    timers = Timers(group)
    with group:
        group.start(first)
        timers.send("apache", 40, 1, 100, recalled=90)
        timers.wait_for(first, "apache 1")
        wait_for_checkpoint(first)
        first.kill()

        second.start_and_wait()
        timers.send("trmq", *[80] * 100, recalled=75)
        timers.send("short", 1)
        timers.wait_for(second, "apache 0", "short 0")
        assert second.stop() == 0
        assert len(list((store / "timerlog").iterdir())) == 2

        third.start_and_wait()
        assert sorted(dict(topic_of(third))) == ["apache 0", "apache 1", "short 0"], "the machine is too slow for these delays"
        timers.each_came_once(third)


@pytest.mark.long
@pytest.mark.parametrize(("master_kind", "slave_kind"), [("trmq", "apache"), ("apache", "trmq")])
def test_a_promoted_slave_of_the_other_kind_goes_on(tmp_path: Path, java_home: Path, master_kind: str, slave_kind: str) -> None:
    group = Cluster("trmq", tmp_path, groups=0, **TIMERS)
    master, slave = group.add("master", master_kind), group.add("slave", slave_kind, brokerRole="SLAVE", brokerId=1)
    timers = Timers(group)
    with group:
        group.start()
        timers.send("timer", 100, 1, recalled=95)
        timers.wait_for(master, "timer 1")
        wait_for_checkpoint(slave)
        master.kill()
        slave.kill()
        slave.settings |= {"brokerRole": "ASYNC_MASTER", "brokerId": 0}
        slave.start_and_wait()
        with trmq.sync.connect(group.name_server) as mq:
            mq.admin.create_topic("T", queues=1)  # Apache's slave may not have saved it
        timers.each_came_once(slave)
