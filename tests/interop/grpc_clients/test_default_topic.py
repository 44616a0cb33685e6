"""Older Java clients, the Spring starter and the Rust client on topics without a message type, as a plain `trmq topic create` makes them.

The route of such a topic lists message types that older clients do not know. The newest client must still be told all of them.
"""

from __future__ import annotations

import sys
import tomllib
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import lz4.frame
import pytest

import trmq.sync
from interop import jvm
from process.rig.cluster import Cluster
from process.rig.probes import call
from support.source_tree import ROOT
from support.waiting import now_ms, wait_until

from . import more_drivers, stories
from .drivers import Client
from .servers import serving
from .stories import TEXT, Stage, bodies, in_seconds

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

SETTINGS = {"transactionTimeOut": 4000, "transactionCheckInterval": 1000, "transactionCheckMax": 100}
SEND_MESSAGE = 10
PACKERS = {"lz4": (0x101, lz4.frame.compress), "zstd": (0x201, zstd.compress), "zlib": (0x301, zlib.compress)}
"""The sysFlag that a remoting producer sets for each compression."""
Place = tuple[Cluster, str, trmq.sync.Client]


def bodies_of_each_compression_arrive_unpacked(stage: Stage) -> None:
    stage.producer()
    port = int(stage.mq.admin.cluster()[0].address.rpartition(":")[2])
    fields = {"producerGroup": "p", "topic": stage.name, "defaultTopic": "TBW102", "defaultTopicQueueNums": "1", "queueId": "0"}
    for kind, (flag, pack) in PACKERS.items():
        head = fields | {"sysFlag": str(flag), "bornTimestamp": str(now_ms()), "flag": "0", "properties": f"UNIQ_KEY\1{kind}\2"}
        assert call(port, SEND_MESSAGE, head, pack(f"{kind} {TEXT * 500}".encode()))[0] == 0
    assert bodies(stage.open("simple").take(3)) == [f"{kind} {TEXT * 500}" for kind in PACKERS]


def a_priority_can_be_sent(stage: Stage) -> None:
    sent = stage.producer(queues=8).send("urgent", priority=5)
    assert [(m["id"], m["priority"]) for m in stage.open("simple").take(1)] == [(sent["id"], 5)]


WITHOUT_PUSH = [
    stories.only_a_message_without_an_ack_comes_again,
    stories.an_open_transaction_is_checked,
    stories.only_a_committed_transaction_is_delivered,
    stories.a_delayed_message_does_not_come_early,
    stories.a_message_keeps_its_fields_over_both_protocols,
    stories.a_simple_consumer_gets_the_next_fifo_message_only_after_the_ack,
    bodies_of_each_compression_arrive_unpacked,
]
WITH_PUSH = [
    stories.a_push_consumer_gets_a_failed_message_again_until_it_is_a_dead_letter,
    stories.a_simple_consumer_changes_the_invisible_time,
    *WITHOUT_PUSH,
]
WITH_FIFO_PUSH = [stories.a_fifo_push_consumer_keeps_the_order_through_failures_and_a_dead_letter, *WITH_PUSH]
CLIENTS = {
    "java-5.0.0": WITH_PUSH,  # its FIFO push consumer can wait for the end of a held receive before each message
    "java-5.0.4": WITH_FIFO_PUSH,
    "java-5.1.0": WITH_FIFO_PUSH,
    "java": [a_priority_can_be_sent, bodies_of_each_compression_arrive_unpacked],
    "rust": WITHOUT_PUSH,
}


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    """The topic `orders` is made by the command line itself."""
    cluster = Cluster("trmq", tmp_path_factory.mktemp("default-topic"), **SETTINGS)
    with serving(cluster, proxy=False) as endpoint, trmq.sync.connect(cluster.name_server) as mq:
        jvm.run(sys.executable, "-m", "trmq", "topic", "create", "orders", "-n", cluster.name_server)
        yield cluster, endpoint, mq


@pytest.mark.parametrize("name", CLIENTS)
def test_stories(place: Place, name: str) -> None:
    """They mostly wait, so they run side by side."""
    (cluster, endpoint, mq), prefix = place, name.replace(".", "")
    with closing(more_drivers.start(name, cluster.folder / name)) as driver, ThreadPoolExecutor(len(CLIENTS[name])) as threads:
        driver.warm_up(endpoint, "orders")
        stages = {story: Stage(driver, endpoint, mq, f"{prefix}-{story.__name__[:40]}", typed=False) for story in CLIENTS[name]}
        for played in [threads.submit(stage.play, story) for story, stage in stages.items()]:
            played.result()


def test_a_spring_application_sends_with_its_template_and_consumes_in_both_ways(place: Place) -> None:
    cluster, endpoint, mq = place
    common = {"endpoints": endpoint, "topic": "orders", "request-timeout": 30}
    properties = {f"{part}.{key}": value for part in ("producer", "simple-consumer", "push-consumer") for key, value in common.items()}
    properties |= {"simple-consumer.consumer-group": "template", "simple-consumer.tag": "*", "simple-consumer.await-duration": 1}
    arguments = [f"--rocketmq.{key}={value}" for key, value in properties.items()]
    with closing(more_drivers.start("spring", cluster.folder / "spring", *arguments)) as driver:
        template, listener = Client(driver, "template", "orders"), Client(driver, "listener", "orders")
        assert template.receive() == []
        sent = {
            template.send("normal")["id"]: ("normal", "", False),
            template.send("fifo", order="o-17")["id"]: ("fifo", "o-17", False),
            template.send("delayed", due=in_seconds(4))["id"]: ("delayed", "", True),
        }
        for found in template.take(3, ack=False), listener.hear(3):
            assert {m["id"]: (m["body"], m["order"], m["delayed"]) for m in found} == sent
        groups = "template", "listener"
        wait_until(lambda: sum(queue.consumer_offset for group in groups for queue in mq.admin.progress(group, "orders")) == 6, "all acks")


def test_the_extra_grpc_brings_the_libraries_that_unpack_bodies() -> None:
    """The tests have all extras, so no story would miss them."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    included = {name for each in extras["grpc"] if each.startswith("trmq[") for name in each[5:-1].split(",")}
    assert {"lz4", "zstd"} <= included
