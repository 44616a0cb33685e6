"""Apache's proxy in cluster mode, between the official Java client and trmq's name server and broker.

The stories mostly wait, so they run side by side, and each test waits for its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

import trmq.sync
from interop import jvm
from interop.jvm import DriverError
from process.rig.cluster import Cluster
from support.waiting import wait_until

from .drivers import Driver, program
from .servers import apache_proxy
from .stories import STORIES, Stage, Story, asynchronous_sends_reach_a_waiting_push_consumer

SETTINGS = {"enablePropertyFilter": "true", "transactionTimeOut": 4000, "transactionCheckInterval": 1000, "transactionCheckMax": 100}
SHARED = [story for story in STORIES if story is not asynchronous_sends_reach_a_waiting_push_consumer]
"""On a busy machine, a burst of sends outlasts the timeouts of a cold proxy, and the client then sends some twice."""
SIDE_BY_SIDE = 6
Played = dict[Story, Future[None]]


def a_topic_without_a_type_takes_only_normal_messages(stage: Stage) -> None:
    """At trmq's own port, it takes all kinds."""
    stage.mq.admin.create_topic(stage.name, queues=1)
    producer = stage.open("producer")
    with pytest.raises(jvm.DriverError, match=r"FIFO"):
        producer.send("refused", order="a")
    sent = producer.send("normal")
    assert [m["id"] for m in stage.open("simple").take(1)] == [sent["id"]]


@pytest.fixture(scope="module")
def played(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Played]:
    """Starts the stories that were selected."""
    program("java")
    selected = [item.callspec.params["story"] for item in request.session.items if item.path == request.path]
    cluster = Cluster("trmq", tmp_path_factory.mktemp("apache-proxy"), **SETTINGS)
    with ExitStack() as stack:
        stack.callback(cluster.start().stop)
        mq = stack.enter_context(trmq.sync.connect(cluster.name_server))
        mq.admin.create_topic("warm", queues=1, attributes={"message.type": "NORMAL"})
        _, endpoint = stack.enter_context(apache_proxy(cluster))
        driver = stack.enter_context(closing(Driver("java", cluster.folder / "java")))
        wait_until(
            lambda: driver.open("producer", endpoint, "warm").send("first"),
            "the cold proxy and client carry a message",
            despite=(OSError, DriverError),
        )
        threads = stack.enter_context(ThreadPoolExecutor(SIDE_BY_SIDE))
        yield {story: threads.submit(Stage(driver, endpoint, mq, story.__name__[:40], apache=True).play, story) for story in selected}


@pytest.mark.parametrize("story", [*SHARED, a_topic_without_a_type_takes_only_normal_messages])
def test_story(played: Played, story: Story) -> None:
    played[story].result()
