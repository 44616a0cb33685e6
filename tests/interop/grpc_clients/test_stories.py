"""Each story with each official gRPC client: at the broker, through `trmq proxy`, and with Java through it to Apache's broker.

The stories mostly wait, so those of one endpoint and language run side by side, and each test waits for its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

import trmq.sync
from process.rig.cluster import Cluster

from .drivers import LANGUAGES, Driver, program
from .servers import serving
from .stories import STORIES, Stage, Story

SETTINGS = {"enablePropertyFilter": "true", "transactionTimeOut": 4000, "transactionCheckInterval": 1000, "transactionCheckMax": 100}
APACHE = dict.fromkeys(("timerWheelEnable", "recallMessageEnable", "enableLmq", "enableMultiDispatch"), "true")
PLACES = [*((door, language) for door in ("broker", "proxy") for language in LANGUAGES), ("apache", "java")]
SIDE_BY_SIDE = 8
Played = dict[Story, Future[None]]


@pytest.fixture(scope="module", params=PLACES, ids="-".join)
def played(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Played]:
    """Starts the stories that were selected for this endpoint and language."""
    door, language = request.param
    program(language)
    selected = [item.callspec.params for item in request.session.items if item.path == request.path]
    stories = [case["story"] for case in selected if case["played"] == request.param]
    folder = tmp_path_factory.mktemp(f"{door}-{language}")
    cluster = Cluster("apache", folder, **SETTINGS, **APACHE) if door == "apache" else Cluster("trmq", folder, **SETTINGS)
    with ExitStack() as stack:
        endpoint = stack.enter_context(serving(cluster, proxy=door != "broker"))
        mq = stack.enter_context(trmq.sync.connect(cluster.name_server))
        driver = stack.enter_context(closing(Driver(language, folder / language)))
        mq.admin.create_topic("warm", queues=1)
        driver.warm_up(endpoint, "warm")
        threads = stack.enter_context(ThreadPoolExecutor(SIDE_BY_SIDE))
        stages = {story: Stage(driver, endpoint, mq, story.__name__[:40], apache_broker=door == "apache") for story in stories}
        yield {story: threads.submit(stage.play, story) for story, stage in stages.items()}


@pytest.mark.parametrize("story", STORIES)
def test_story(played: Played, story: Story) -> None:
    played[story].result()
