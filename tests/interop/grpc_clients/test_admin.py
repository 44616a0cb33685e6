"""The official gRPC clients as an operator sees them: users and policies apply to them, and the tools show them."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import trmq.sync
from interop.access import ROOT, SETTINGS
from interop.jvm import DriverError
from interop.mqadmin import Mqadmin
from process.rig.cluster import Cluster
from support.waiting import wait_until

from .drivers import LANGUAGES, Driver
from .servers import serving
from .stories import bodies

SHOP = {"user": "shop", "password": "shop-secret"}
REFUSED = r"(?i)40100|40300|unauthorized|forbidden|failed to fetch topic"
"""The clients for Python and Node do not say why they got no route."""


@pytest.fixture(scope="module", params=["broker", "proxy"])
def guarded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The endpoint of a cluster whose user `shop` may use only the topics and groups `shop-*`."""
    cluster = Cluster("trmq", tmp_path_factory.mktemp("guarded"), **SETTINGS)
    with serving(cluster, proxy=request.param == "proxy") as endpoint, trmq.sync.connect(cluster.name_server, credentials=ROOT) as mq:
        mq.admin.access.create_user(*SHOP.values())
        for resource in ("Topic:shop-*", "Group:shop-*"):
            mq.admin.access.allow("shop", resource, "Pub", "Sub")
        for name in ("bank", *(f"shop-{language}" for language in LANGUAGES)):
            mq.admin.create_topic(name, queues=1)
            mq.admin.create_group(name)
        yield endpoint


@pytest.mark.parametrize("language", LANGUAGES)
def test_only_a_user_with_its_password_and_a_policy_is_served(guarded: str, language: str, tmp_path: Path) -> None:
    topic = f"shop-{language}"
    with closing(Driver(language, tmp_path)) as driver:
        driver.warm_up(guarded, topic, **SHOP)
        for name, user in (topic, SHOP | {"password": "wrong"}), (topic, {}), ("bank", SHOP):
            with pytest.raises(DriverError, match=REFUSED):
                driver.open("producer", guarded, name, **user).send("refused")
        with pytest.raises(DriverError, match=REFUSED):
            driver.open("simple", guarded, "bank", group=topic, **SHOP).receive()
        producer = driver.open("producer", guarded, topic, **SHOP)
        producer.send("simple")
        assert bodies(driver.open("simple", guarded, topic, **SHOP).take(1)) == ["simple"]
        producer.send("push", properties={"failures": "1"})
        assert bodies(driver.open("push", guarded, topic, **SHOP).hear(2)) == ["push", "push"]


@pytest.mark.parametrize("door", ["broker", "proxy"])
def test_the_tools_show_a_consumer_until_it_closes(door: str, tmp_path: Path) -> None:
    cluster = Cluster("trmq", tmp_path)
    with (
        serving(cluster, proxy=door == "proxy") as endpoint,
        trmq.sync.connect(cluster.name_server) as mq,
        closing(Driver("java", tmp_path / "java")) as driver,
        closing(Mqadmin(cluster, tmp_path / "mqadmin")) as mqadmin,
    ):
        mq.admin.create_topic("orders", queues=1)
        mq.admin.create_group("billing")
        driver.warm_up(endpoint, "orders")
        driver.open("producer", endpoint, "orders").send("one", tag="paid")
        consumer = driver.open("simple", endpoint, "orders", group="billing", filter="paid")
        consumer.take(1)
        wait_until(lambda: mq.admin.members("billing"), "the group has a member")
        part_of_id = f"@{driver.process.pid}@"
        show = [sys.executable, "-m", "trmq", "group", "show", "billing", "-n", cluster.name_server]
        assert part_of_id in subprocess.run(show, capture_output=True, text=True, check=True).stdout
        shown = mqadmin("consumerConnection", "-g", "billing")
        assert all(word in shown for word in (part_of_id, "JAVA", "orders", "paid")), shown
        consumer("close")
        wait_until(lambda: not mq.admin.members("billing"), "the member is gone")


@pytest.fixture(scope="module")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, trmq.sync.Client, Mqadmin]]:
    folder = tmp_path_factory.mktemp("tools")
    cluster = Cluster("trmq", folder)
    with (
        serving(cluster, proxy=True) as endpoint,
        trmq.sync.connect(cluster.name_server) as mq,
        closing(Mqadmin(cluster, folder / "mqadmin")) as mqadmin,
    ):
        yield endpoint, mq, mqadmin


def member_of(mq: trmq.sync.Client, group: str) -> str:
    wait_until(lambda: mq.admin.members(group), "the group has a member")
    return mq.admin.members(group)[0]["clientId"]


def test_mqadmin_follows_and_moves_a_group(tools: tuple[str, trmq.sync.Client, Mqadmin], tmp_path: Path) -> None:
    endpoint, mq, mqadmin = tools
    mq.admin.create_topic("jobs", queues=1)
    with closing(Driver("java", tmp_path)) as driver, mq.producer() as producer:
        driver.warm_up(endpoint, "jobs")
        done, held = (producer.send("jobs", body) for body in (b"done", b"held"))
        consumer = driver.open("simple", endpoint, "jobs", group="workers")
        consumer.take(1, batch=1)
        consumer.take(1, ack=False)
        client_id = member_of(mq, "workers")
        for more in (), ("-t", "jobs"), ("-s", "true"):
            shown = mqadmin("consumerProgress", "-g", "workers", *more)
            assert "Diff Total: 1\n" in shown, shown
            assert "Inflight Total: 1" in shown, shown
        assert re.search(r"workers +1 .* CLUSTERING +\d+ +1$", mqadmin("consumerProgress"), re.MULTILINE)
        assert re.search(r"jobs +workers", mqadmin("topicList", "-c"))
        assert re.search(r"jobs +workers +1 ", mqadmin("statsAll", "-t", "jobs"))
        assert "Same subscription" in mqadmin("consumerStatus", "-g", "workers")
        for sent, track in (done, "CONSUMED"), (held, "NOT_CONSUME_YET"):
            assert f"consumerGroup=workers, trackType={track}," in mqadmin("queryMsgById", "-t", "jobs", "-i", sent.offset_message_id)
        assert "not push consumer" in mqadmin("queryMsgById", "-t", "jobs", "-i", done.offset_message_id, "-g", "workers", "-d", client_id)
        mqadmin("resetOffsetByTime", "-g", "workers", "-t", "jobs", "-s", "0")
        assert bodies(consumer.take(2, ack=False)) == ["done", "held"]
        mqadmin("skipAccumulatedMessage", "-g", "workers", "-t", "jobs")
        assert "Diff Total: 0\n" in mqadmin("consumerProgress", "-g", "workers")


@pytest.mark.parametrize(
    ("language", "stack", "results"),
    [
        ("java", "RocketmqClient", ["CR_SUCCESS", "CR_LATER"]),
        ("go", "goroutine", ["accepts no direct delivery"]),
        ("node", "mock stack", ["accepts no direct delivery"]),
        ("python", "has sent no stack", []),
    ],
)
def test_mqadmin_asks_a_push_consumer(
    tools: tuple[str, trmq.sync.Client, Mqadmin], language: str, stack: str, results: list[str], tmp_path: Path
) -> None:
    """The consumer's filter rejects the messages, so only a direct delivery brings them."""
    (endpoint, mq, mqadmin), name = tools, f"asked-{language}"
    mq.admin.create_topic(name, queues=1)
    with closing(Driver(language, tmp_path)) as driver, mq.producer() as producer:
        driver.warm_up(endpoint, name)
        consumer = driver.open("push", endpoint, name, filter="paid")
        client_id = member_of(mq, name)
        assert name in mqadmin("consumerProgress", "-g", name)  # also before the topic's first message
        assert "paid" in mqadmin("consumerStatus", "-g", name, "-i", client_id)
        assert stack in mqadmin.output("consumerStatus", "-g", name, "-i", client_id, "-s")
        for failures, result in enumerate(results):
            sent = producer.send(name, b"direct", properties={"failures": str(failures)})
            assert result in mqadmin.output("queryMsgById", "-t", name, "-i", sent.offset_message_id, "-g", name, "-d", client_id)
        producer.send(name, b"after", tag="paid")
        wait_until(lambda: "after" in bodies(consumer.heard), "the consumer still works")
