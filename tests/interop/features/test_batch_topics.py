"""Batch topics with the official Java client and mqadmin, and in groups and stores that are shared with Apache's broker."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio

from interop.client_helpers import connect, take
from interop.jvm import Driver, DriverError
from interop.mqadmin import Mqadmin
from interop.pair import Pair
from process.rig.cluster import Cluster
from support.waiting import wait_until
from trmq.log.check.check import check_store
from trmq.real_host.disk import RealDisk

QUEUE = {"broker": "broker-a", "queue": 0}
KEYS = ["a0", "a1", "a2", "single", "b0", "b1", "b2", "b3", "p0", "p1"]


def create(group: Any, *topics: str) -> None:
    async def main() -> None:
        async with connect(group) as mq:
            for topic in topics:
                await mq.admin.create_topic(topic, queues=1, attributes={"queue.type": "BatchCQ"})

    trio.run(main)


def batch(java: Driver, topic: str, prefix: str, count: int, size: int = 0) -> dict[str, Any]:
    messages = [{"body": f"{prefix}{n}", "keys": f"{prefix}{n}", "tag": f"t{n % 2}", "size": size} for n in range(count)]
    answer = dict(java(do="batch", topic=topic, messages=messages))
    assert answer["status"] == "SEND_OK"
    return answer


def fill(group: Any, java: Driver, topic: str) -> list[dict[str, Any]]:
    """Two inner batches around a single message, and a batch of trmq's client, which has no id of its own."""

    async def plain() -> None:
        async with connect(group) as mq, mq.producer() as producer:
            await producer.send_batch(topic, [producer.prepare(topic, key, keys=[key]) for key in KEYS[-2:]])

    sent = [batch(java, topic, "a", 3), *java(do="send", topic=topic, messages=[{"body": "single", "keys": "single"}])]
    sent.append(batch(java, topic, "b", 4))
    trio.run(plain)
    return sent


def wait_until_read(java: Driver, topic: str, keys: list[str], broker_id: int = 0) -> None:
    def scan() -> list[tuple[int, str]]:
        return [(m["offset"], m["keys"]) for m in java(do="scan", topic=topic, group="scan", at=broker_id, **QUEUE, **{"from": 0})]

    wait_until(lambda: len(scan()) >= len(keys), f"broker {broker_id} has the messages of {topic}", despite=(OSError, DriverError))
    assert scan() == list(enumerate(keys))


@pytest.fixture(scope="module", params=["trmq", pytest.param("apache", marks=pytest.mark.long)])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param)).start()
    yield running
    running.stop()


@pytest.fixture(scope="module")
def java(cluster: Cluster, java_home: Path) -> Iterator[Driver]:
    with closing(Driver(cluster.name_server, java_home / f"driver-{cluster.port}")) as driver:
        yield driver


@pytest.fixture(scope="module")
def sent(cluster: Cluster, java: Driver) -> list[dict[str, Any]]:
    create(cluster, "B")
    answers = fill(cluster, java, "B")
    wait_until_read(java, "B", KEYS)
    return answers


def test_java_gets_one_id_for_a_batch_and_an_offset_for_each_message(java: Driver, sent: list[dict[str, Any]]) -> None:
    assert [(answer["offset"], "," in answer["id"] + answer["offset_id"]) for answer in sent] == [(0, False), (3, False), (4, False)]
    assert java(do="offsets", topic="B", **QUEUE)["max"] == len(KEYS)
    pulled = java(do="pull", topic="B", group="p", offset=4, max=1, **QUEUE)
    assert ([m["body"] for m in pulled["messages"]], pulled["next"]) == (KEYS[4:8], 8)
    found = java(do="view", topic="B", id=sent[2]["offset_id"])
    assert [found["properties"][name] for name in ("UNIQ_KEY", "INNER_NUM", "INNER_BASE")] == [sent[2]["id"], "4", "4"]


@pytest.mark.usefixtures("sent")
def test_only_trmq_filters_and_seeks_inside_a_batch(cluster: Cluster, java: Driver) -> None:
    def pulled(**options: Any) -> list[str]:
        return [m["body"] for m in java(do="pull", topic="B", group="p", **QUEUE, **options)["messages"]]

    apache = cluster.kind == "apache"
    assert pulled(offset=6) == KEYS[4 if apache else 6 :]
    assert pulled(offset=0, tags="t1") == ([] if apache else ["a1", "b1", "b3"])


@pytest.mark.usefixtures("sent")
def test_java_retries_one_message_of_a_batch(java: Driver) -> None:
    java(do="create_topic", topic="%RETRY%failing", queues=1)  # else the consumer finds it only after half a minute
    java(do="subscribe", topic="B", group="failing", member="m", failing=["b1"], retry_level=1)
    received = java(do="received", member="m", count=len(KEYS) + 1, seconds=60)
    java(do="stop", member="m")
    assert sorted(m["body"] for m in received if not m["reconsume"]) == sorted(KEYS)
    assert {m["body"] for m in received if m["reconsume"]} == {"b1"}


@pytest.mark.usefixtures("sent")
async def test_our_client_reads_seeks_and_retries(cluster: Cluster) -> None:
    async with connect(cluster) as mq:
        async with mq.consumer("B", group="ours", from_where="first") as consumer:
            assert [(m.offset, m.keys[0], m.body.decode()) for m in await take(consumer, 5)] == [(n, k, k) for n, k in enumerate(KEYS[:5])]
            message = await anext(aiter(consumer))
            await message.nack(delay_level=1)
            assert [m.body.decode() for m in await take(consumer, 5)] == [*KEYS[6:], "b1"]
        async with mq.reader("B") as reader:
            reader.seek(message.queue, 5)
            assert [m.body for m in await reader.getmany(2)] == [b"b1", b"b2"]
            assert [m.body.decode() for m in await reader.getmany(10)] == KEYS[7:]


@pytest.mark.long
def test_mqadmin_creates_a_batch_topic_and_cannot_change_its_kind(cluster: Cluster, java: Driver, tmp_path: Path) -> None:
    with closing(Mqadmin(cluster, tmp_path)) as mqadmin:
        update = "updateTopic", "-c", "DefaultCluster", "-t", "M", "-r", "1", "-w", "1", "-a"
        assert "success" in mqadmin(*update, "+queue.type=BatchCQ")
        assert "unchangeable attribute. key: queue.type" in mqadmin(*update, "+queue.type=SimpleCQ", fails=True)
        unique = batch(java, "M", "m", 3)["id"]
        wait_until_read(java, "M", ["m0", "m1", "m2"])
        assert mqadmin("topicStatus", "-t", "M").splitlines()[1].split()[2:4] == ["0", "3"]
        assert "INNER_NUM=3" in mqadmin("queryMsgByUniqueKey", "-t", "M", "-i", unique)
        assert mqadmin("printMsg", "-t", "M").count("BODY: m") == 3


@pytest.mark.long
@pytest.mark.parametrize(("above", "below"), [("trmq", "apache"), ("apache", "trmq")])
def test_a_slave_of_the_other_kind_serves_every_message(tmp_path: Path, java_home: Path, above: str, below: str) -> None:
    group = Cluster("trmq", tmp_path / "g", groups=0, slaveReadEnable="true")
    master, slave = group.add("master", above), group.add("slave", below, brokerRole="SLAVE", brokerId=1)
    try:
        group.start(master)
        with closing(Driver(group.name_server, tmp_path / "driver")) as java:
            create(group, "B")
            fill(group, java, "B")
            Pair(group, master, slave, java)
            batch(java, "B", "c", 2)
            wait_until_read(java, "B", [*KEYS, "c0", "c1"], broker_id=1)
    finally:
        group.stop()


@pytest.mark.long
def test_a_store_goes_from_apache_to_trmq_and_back(tmp_path: Path, java_home: Path) -> None:
    store, keys = tmp_path / "store", list(KEYS)
    group = Cluster("trmq", tmp_path / "g", groups=0, mappedFileSizeCommitLog=1 << 20)
    apache, ours = (group.add(kind, kind, store) for kind in ("apache", "trmq"))

    def roll(java: Driver) -> None:
        java(do="send", topic="filler", messages=[{"size": 3000}] * 400)

    try:
        group.start(apache)
        ours.port = apache.port
        with closing(Driver(group.name_server, tmp_path / "driver")) as java:
            create(group, "B", "Expired")
            batch(java, "Expired", "e", 5)
            roll(java)
            fill(group, java, "B")
            roll(java)
            apache.stop(90)
            assert check_store(RealDisk(store)).ok
            (store / "commitlog" / f"{0:020}").unlink()

            ours.start_and_wait()
            assert (batch(java, "B", "c", 2)["offset"], batch(java, "Expired", "e", 1)["offset"]) == (len(keys), 5)
            wait_until_read(java, "B", keys := [*keys, "c0", "c1"])
            roll(java)
            ours.stop()
            assert check_store(RealDisk(store)).ok

            with pytest.raises(RuntimeError, match="ended at start"):
                apache.start_and_wait()
            assert "should be SimpleCQ" in "".join(path.read_text() for path in apache.folder.rglob("*") if path.is_file())
            for folder in ("consumequeue", "batchconsumequeue"):
                shutil.rmtree(store / folder)
            apache.start_and_wait()
            wait_until_read(java, "B", keys)
            assert batch(java, "B", "d", 2)["offset"] == len(keys)
    finally:
        group.stop()
