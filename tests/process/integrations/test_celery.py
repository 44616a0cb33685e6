"""Real Celery workers with the prefork pool, on a real broker."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import pytest
from kombu import pools

import trmq.sync
import trmq.testing
from kombu_trmq import topic_of
from support.waiting import wait_until

from . import celery_app
from .programs import PATIENCE, python, readme_code

pytestmark = pytest.mark.slow

TOPIC = topic_of("shop.tasks@eu")


class Shop:
    """The application as its callers see it."""

    def __init__(self, mq: trmq.sync.Client, url: str, folder: Path) -> None:
        self.mq, self.url, self.folder, self.app = mq, url, folder, celery_app.make(url)
        (folder / "log").touch()

    def worker(self, name: str, *options: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
        words = ["-m", "celery", "-A", "process.integrations.celery_app", "worker", "--concurrency=2", f"--hostname={name}@test", *options]
        return python(*words, folder=self.folder, output=self.folder / name, BROKER_URL=self.url)

    def log(self) -> list[str]:
        return (self.folder / "log").read_text().splitlines()

    def wait_for(self, *lines: str) -> None:
        wait_until(lambda: set(lines) <= set(self.log()), f"the tasks write {lines}", PATIENCE)

    def lag(self) -> int:
        return sum(one.lag for one in self.mq.admin.progress(TOPIC, TOPIC))


@contextmanager
def open_shop(folder: Path) -> Iterator[Shop]:
    with trmq.testing.broker() as server, trmq.sync.connect(server.namesrv) as mq:
        try:
            yield Shop(mq, f"trmq://{server.namesrv}", folder)
        finally:
            pools.reset()


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """Its worker starts after the first task was sent. It forks a new child after each third task, while it is connected."""
    with open_shop(tmp_path_factory.mktemp("celery")) as opened:
        opened.app.send_task("note", ["early"])
        with opened.worker("main", "--max-tasks-per-child=3", "--task-events"):
            opened.wait_for("early")
            yield opened


def test_children_of_the_pool_run_tasks_and_send_tasks(shop: Shop) -> None:
    texts = [f"spawned {number}" for number in range(6)]
    for text in texts:
        shop.app.send_task("spawn", [text])
    shop.wait_for(*texts)
    assert sorted(line for line in shop.log() if line.startswith("spawned")) == texts


@pytest.mark.parametrize("how", ["requeue", "crash", "retry"])
def test_a_task_runs_again(shop: Shop, how: str) -> None:
    shop.app.send_task("first_try_fails", [how])
    shop.wait_for(how)


def test_rejected_and_unknown_tasks_are_dead_letters(shop: Shop) -> None:
    shop.app.send_task("first_try_fails", ["reject"])
    shop.app.send_task("unknown")
    wait_until(lambda: shop.mq.admin.dead_letters(TOPIC) == 2, "two dead letters", PATIENCE)


def test_a_countdown_waits_in_the_broker_and_the_result_comes_back(shop: Shop) -> None:
    sent = time.time()
    shop.app.send_task("note", ["far ahead"], countdown=3600)
    try:
        assert shop.app.send_task("clock", countdown=2.8).get(timeout=PATIENCE) >= sent + 2.8
    finally:
        shop.app.backend.result_consumer.stop()
    assert shop.app.control.inspect(["main@test"], timeout=PATIENCE).scheduled() == {"main@test": []}
    assert "far ahead" not in shop.log()


def test_remote_control_reaches_the_worker_and_leaves_no_topics(shop: Shop) -> None:
    assert shop.app.control.ping(["main@test"], timeout=PATIENCE) == [{"main@test": {"ok": "pong"}}]
    assert not [topic for topic in shop.mq.admin.topics() if topic.startswith("kombu-") and "pidbox" in topic]
    shop.app.send_task("note", ["another queue"], queue="另一个")
    assert shop.app.control.add_consumer("另一个", destination=["main@test"], reply=True, timeout=PATIENCE)
    shop.wait_for("another queue")


def test_a_monitor_gets_the_events(shop: Shop) -> None:
    seen = []
    with shop.app.connection() as connection:
        receiver = shop.app.events.Receiver(connection, handlers={"task-succeeded": seen.append})
        with closing(receiver.itercapture(limit=50, timeout=PATIENCE)) as events:
            next(events)  # a heartbeat: the monitor listens now
            task_id = shop.app.send_task("note", ["watched"]).id
            assert any(seen and seen[-1]["uuid"] == task_id for _ in events)


@pytest.mark.parametrize("pool", ["prefork", pytest.param("threads", marks=pytest.mark.long)])
def test_kill_9_loses_no_task_and_a_warm_shutdown_repeats_none(tmp_path: Path, pool: str) -> None:
    with open_shop(tmp_path) as shop:
        for number in range(6):
            shop.app.send_task("gated", [str(number)])
        with shop.worker("killed", f"--pool={pool}") as worker:
            wait_until(lambda: len(shop.log()) == 2, "two running tasks", PATIENCE)
            worker.kill()
            wait_until(lambda: not shop.mq.admin.members(TOPIC), "the broker notices the death", PATIENCE)
        assert shop.lag() == 6
        with shop.worker("stopped", f"--pool={pool}") as worker:
            wait_until(lambda: len(shop.log()) == 4, "two running tasks", PATIENCE)
            worker.terminate()
            wait_until(lambda: "Warm shutdown" in (tmp_path / "stopped").read_text(), "the shutdown begins", PATIENCE)
            (tmp_path / "gate").touch()
            assert worker.wait(PATIENCE) == 0
        assert shop.lag() == 6 - sum(line.startswith("finished") for line in shop.log()) <= 4
        with shop.worker("last", f"--pool={pool}"):
            finished = [f"finished {number}" for number in range(6)]
            shop.wait_for(*finished)
        assert sorted(line for line in shop.log() if line.startswith("finished")) == finished


@pytest.mark.long
def test_the_readme_runs_and_its_sender_exits_by_itself(trmq_broker: trmq.testing.RunningBroker, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(readme_code("kombu-trmq").replace("127.0.0.1:9876", trmq_broker.namesrv))
    output = tmp_path / "output"
    with python("-c", "import shop; shop.bill.delay(17)", folder=tmp_path, output=output) as sender:
        assert (sender.wait(PATIENCE), output.read_text()) == (0, "")
    with python("-m", "celery", "-A", "shop", "worker", "--pool=solo", folder=tmp_path, output=output):
        wait_until(lambda: "billed" in output.read_text(), "the task runs", PATIENCE)
