"""An Apache slave is promoted before it has copied the topics. It copies them for the first time a minute after its start."""

from __future__ import annotations

from pathlib import Path

import pytest

import trmq.sync
from interop.pair import ALL_TOPICS
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS
from process.rig.probes import call, slaves_at
from support.waiting import wait_until

DELETE_TOPIC = 215


@pytest.mark.long
def test_the_former_master_shows_the_hidden_topic_again_but_not_a_deleted_one(tmp_path: Path, java_home: Path) -> None:
    group = Cluster("trmq", tmp_path, groups=0)
    own = group.add("own", "trmq", brokerRole="SYNC_MASTER")
    apache = group.add("apache", "apache", brokerRole="SLAVE", brokerId=1, **WITH_TIMERS["apache"])
    with group:
        group.start()
        wait_until(lambda: slaves_at(own.port), "the slave follows")
        with trmq.sync.connect(group.name_server) as mq, mq.producer() as producer:
            for topic in "Hidden", "Deleted":
                mq.admin.create_topic(topic, queues=2)
                assert producer.send(topic, "x").status is trmq.SendStatus.SEND_OK
            apache.kill()
            mq.admin.change_role(address := f"127.0.0.1:{own.port}", "SLAVE", 1)
            apache.settings |= {"brokerRole": "ASYNC_MASTER", "brokerId": 0}
            apache.start_and_wait()
            assert b'"Hidden"' not in call(apache.port, ALL_TOPICS)[2]
            wait_until(lambda: "of topic Deleted" in own.output() and "of topic Hidden" in own.output(), "the log names the topics")
            assert call(apache.port, DELETE_TOPIC, {"topic": "Deleted"})[0] == 0
            wait_until(lambda: b'"Deleted"' not in call(own.port, ALL_TOPICS)[2], "the slave has seen the deletion")
            apache.kill()
            mq.admin.change_role(address, "ASYNC_MASTER")
        assert b'"Deleted"' not in call(own.port, ALL_TOPICS)[2]
        with trmq.sync.connect(group.name_server) as mq, mq.consumer("Hidden", group="g", from_where="first") as consumer:
            assert next(consumer).body == b"x"
