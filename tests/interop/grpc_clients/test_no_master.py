"""Java's gRPC consumers start while a manual group has no master, get their messages from the slave, and go on at the master."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

import trmq.sync
from process.rig.cluster import Cluster
from process.rig.probes import slaves_at
from support.waiting import wait_until

from .drivers import Driver
from .servers import serving

BEFORE = {str(number) for number in range(40)}


@pytest.mark.long
def test_a_simple_and_a_push_consumer_are_served_by_the_slave(tmp_path: Path) -> None:
    group = Cluster("trmq", tmp_path, groups=0)
    master = group.add("master", brokerRole="SYNC_MASTER")
    group.add("slave", brokerRole="SLAVE", brokerId=1)
    with closing(Driver("java", tmp_path / "java")) as driver, serving(group, proxy=True) as endpoint:
        wait_until(lambda: slaves_at(master.port), "the slave follows")
        with trmq.sync.connect(group.name_server) as mq, mq.producer() as producer:
            mq.admin.create_topic("T", queues=2)
            driver.warm_up(endpoint, "T")
            for body in BEFORE:
                producer.send("T", body)
            master.kill()
            push, simple = (driver.open(kind, endpoint, "T", group=kind) for kind in ("push", "simple"))
            assert {message["body"] for message in simple.take(len(BEFORE))} == BEFORE
            assert {message["body"] for message in push.hear(len(BEFORE))} == BEFORE
            master.start_and_wait()
            wait_until(lambda: slaves_at(master.port), "the slave follows again")
            producer.send("T", "after")
            later: list[str] = []
            wait_until(lambda: later.extend(one["body"] for one in simple.take(1)) or "after" in later, "the simple consumer goes on")
            wait_until(lambda: any(message["body"] == "after" for message in push.heard), "the push consumer goes on")
            print("repeats:", len(later) - 1, "simple,", len(push.heard) - len(BEFORE) - 1, "push")
