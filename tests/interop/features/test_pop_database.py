"""Apache's broker keeps its popped messages in RocksDB, and trmq takes over."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

import trmq.sync
from interop.client_helpers import PATIENCE
from interop.mqadmin import Mqadmin
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS
from process.rig.probes import slaves_at
from support.waiting import wait_until

pytestmark = pytest.mark.long
DATABASE = {"popConsumerKVServiceInit": "true", "popConsumerKVServiceEnable": "true", "flushConsumerOffsetInterval": 200}


def test_a_takeover_of_the_store_repeats_the_messages_from_the_first_without_an_ack(tmp_path: Path, java_home: Path) -> None:
    """The restart moves the first pops from the database's log into a table."""
    group = Cluster("trmq", tmp_path, groups=0)
    apache = group.add("apache", "apache", **DATABASE, **WITH_TIMERS["apache"])
    heir = group.add("heir", "trmq", apache.store)
    with group:
        group.start(apache)
        with trmq.sync.connect(group.name_server) as mq, mq.producer() as producer:
            mq.admin.create_topic("T", queues=1)
            producer.send_batch("T", [str(number) for number in range(1000)])
            with mq.simple_consumer("T", group="g", invisible=600, from_where="first") as consumer:
                popped: list[trmq.Delivery] = []
                while len(popped) < 1000:
                    popped += consumer.receive(32, timeout=PATIENCE)
                consumer.ack(*popped[:100])
                offsets = apache.store / "config/consumerOffset.json"
                wait_until(lambda: re.search(r'"T@g":\{\s*"?0"?:(99\d|1000)', offsets.read_text()), "the offset has passed message 970")
                apache.kill()
                apache.start_and_wait()
                consumer.ack(*popped[100:970], *popped[971:])
        apache.kill()
        assert list((apache.store / "kvStore").glob("*.sst"))
        heir.start_and_wait()
        with trmq.sync.connect(group.name_server) as mq, mq.simple_consumer("T", group="g") as consumer:
            assert [int(message.body) for message in consumer.receive(32, timeout=PATIENCE)] == list(range(970, 1000))


def test_a_slave_warns_and_its_remedy_brings_the_popped_messages_into_the_log(tmp_path: Path, java_home: Path) -> None:
    group = Cluster("trmq", tmp_path, groups=0)
    apache = group.add("apache", "apache", **DATABASE, **WITH_TIMERS["apache"])
    slave = group.add("slave", "trmq", brokerRole="SLAVE", brokerId=1)
    with group:
        group.start()
        with trmq.sync.connect(group.name_server) as mq, closing(Mqadmin(group, tmp_path / "mqadmin")) as mqadmin:
            mq.admin.create_topic("T", queues=1)
            with mq.producer() as producer, mq.simple_consumer("T", group="g", invisible=40, from_where="first") as consumer:
                producer.send("T", "open")
                assert consumer.receive(timeout=PATIENCE)
            address = f"127.0.0.1:{slave.port}"
            wait_until(lambda: "popConsumerKVServiceEnable" in slave.output(), "the slave warns")
            wait_until(lambda: slaves_at(apache.port, 0), "the slave follows nevertheless")
            mqadmin("updateBrokerConfig", "-b", f"127.0.0.1:{apache.port}", "-k", "popConsumerKVServiceEnable", "-v", "false")
            mqadmin("exportPopRecord", "-b", f"127.0.0.1:{apache.port}")
            wait_until(lambda: slaves_at(apache.port, 0), "the slave has the log")
            wait_until(lambda: '"T@g"' in (slave.store / "config/consumerOffset.json").read_text(), "the slave has the offset")
            apache.kill()
            mq.admin.change_role(address, "ASYNC_MASTER")
        with trmq.sync.connect(group.name_server) as mq, mq.simple_consumer("T", group="g") as consumer:
            assert [message.body for message in consumer.receive(timeout=90)] == [b"open"]
