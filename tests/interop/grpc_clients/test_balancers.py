"""The official clients work through nginx and HAProxy, which spread their calls over two endpoints. These are restarted in turn.

All six pairs of a balancer and a language run side by side, because a long job takes 70 s.
"""

from __future__ import annotations

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import count, cycle, product
from pathlib import Path

import trmq.sync
from interop.grpc_clients.repeating import repeating
from process.rig.cluster import Cluster
from process.rig.ports import free_ports
from process.rig.processes import ServerProcess
from support.waiting import wait_until

from .balancers import BALANCERS, WITH_TLS, balancing
from .drivers import Driver
from .servers import listens
from .stories import stored

LANGUAGES = ("java", "go", "python")
PAIRS = list(product(BALANCERS, LANGUAGES))
SLOW_TO_LISTEN = ("go", "python")
"""After a restart, these clients take minutes to open their stream for checks again. So they answer only the first check of their topic,
and a Java producer answers the others."""
LONG_JOB_S = 70
JOBS_A_RESTART = 4
AHEAD = 3
"""Jobs of 1 s that are sent and have not begun."""
PATIENCE_S = 150


class Line:
    """One topic with a producer, and a push consumer whose group allows no second attempt."""

    def __init__(self, driver: Driver, endpoint: str, mq: trmq.sync.Client, topic: str, *, orderly: bool = False) -> None:
        mq.admin.create_topic(topic, queues=2)
        mq.admin.create_group(topic, retryMaxTimes=0, consumeMessageOrderly=orderly)
        driver.warm_up(endpoint, topic)
        self.producer, self.consumer = (driver.open(kind, endpoint, topic) for kind in ("producer", "push"))
        self.topic, self.acknowledged, self._numbers = topic, list[str](), count()

    @property
    def jobs(self) -> list[str]:
        return [message["body"] for message in list(self.consumer.heard)]

    def send(self, seconds: int, **fields: object) -> None:
        body = f"{fields.get('order', 'job')} {next(self._numbers)}"
        self.producer.send(body, properties={"seconds": str(seconds), "check": "commit"}, **fields)
        self.acknowledged.append(body)

    def feed(self, **fields: object) -> None:
        if len(self.acknowledged) < len(self.consumer.heard) + AHEAD:
            self.send(1, **fields)

    def lag(self, mq: trmq.sync.Client) -> int:
        return sum(queue.lag for queue in mq.admin.progress(self.topic))

    def check(self, mq: trmq.sync.Client) -> None:
        wait_until(lambda: set(self.jobs) >= set(self.acknowledged) and not self.lag(mq), f"all of {self.topic} is finished")
        print(self.topic, len(self.acknowledged), "sends,", next(self._numbers) - len(self.acknowledged), "failed")
        assert mq.admin.dead_letters(self.topic) == 0, self.topic
        assert set(Counter(self.jobs).values()) == {1}, self.topic
        assert sorted(message.body.decode() for message in stored(mq, self.topic)) == sorted(self.jobs), self.topic


class Load:
    def __init__(self, driver: Driver, endpoint: str, mq: trmq.sync.Client, name: str) -> None:
        self.plain = Line(driver, endpoint, mq, f"{name}-plain")
        self.fifo = Line(driver, endpoint, mq, f"{name}-fifo", orderly=True)
        self.open = Line(driver, endpoint, mq, f"{name}-open")
        self.lines = self.plain, self.fifo, self.open

    def begin(self) -> None:
        """The message groups "a" and "d" have different queues. The second job of "a" waits behind the long one."""
        self.plain.send(LONG_JOB_S)
        self.fifo.send(LONG_JOB_S, order="a")
        self.fifo.send(1, order="a")
        self.open.send(1, transaction="open")
        for line in self.lines:
            line.consumer.hear(1)

    def check(self, mq: trmq.sync.Client) -> None:
        for line in self.lines:
            line.check(mq)
        for order in "ad":
            numbers = [int(job.split()[1]) for job in self.fifo.jobs if job.startswith(order)]
            assert numbers == sorted(numbers), self.fifo.topic


def endpoint(name_server: str, port: int, home: Path) -> ServerProcess:
    return ServerProcess([sys.executable, "-m", "trmq", "proxy", "--namesrv", name_server, "--port", str(port)], home, {"HOME": str(home)})


def restart_in_turn(endpoints: dict[int, ServerProcess], loads: list[Load]) -> int:
    """Until the long jobs have ended. Each client finishes some jobs between two restarts. Returns their number."""
    for restarts, (port, server) in enumerate(cycle(endpoints.items())):
        for load, before in [(load, len(load.plain.jobs)) for load in loads]:
            wait_until(lambda: len(load.plain.jobs) >= before + JOBS_A_RESTART, f"{load.plain.topic} goes on", PATIENCE_S)  # noqa: B023
        if all(sum(job.startswith("a") for job in load.fifo.jobs) > 1 for load in loads):
            return restarts
        assert server.stop() == 0, server.output()
        server.start()
        server.wait_until(partial(listens, port), "the endpoint")
    raise AssertionError


def test_no_dead_letter_no_job_twice_and_no_send_twice(tmp_path: Path) -> None:
    folder, ports = tmp_path, free_ports(2)
    cluster = Cluster("trmq", folder, transactionTimeOut=2000, transactionCheckInterval=2000)
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        endpoints = {port: endpoint(cluster.name_server, port, folder / f"endpoint{port}") for port in ports}
        for port, server in endpoints.items():
            stack.callback(server.kill)
            server.start()
            server.wait_until(partial(listens, port), "the endpoint")
        fronts = {name: stack.enter_context(balancing(name, folder / name, ports)) for name in BALANCERS}
        drivers = {language: stack.enter_context(closing(Driver(language, folder / language))) for language in LANGUAGES}
        mq = stack.enter_context(trmq.sync.connect(cluster.name_server))
        loads = {(name, one): Load(drivers[one], fronts[name][one in WITH_TLS], mq, f"{name}-{one}") for name, one in PAIRS}
        with ThreadPoolExecutor(len(loads)) as threads:
            list(threads.map(Load.begin, loads.values()))
        for name, language in product(BALANCERS, SLOW_TO_LISTEN):
            drivers["java"].open("producer", fronts[name][True], loads[name, language].open.topic)
        feeds = [feed for load in loads.values() for feed in (load.plain.feed, partial(load.fifo.feed, order="d"))]
        with repeating(feeds + [partial(load.open.feed, transaction="open") for load in loads.values()]):
            restarts = restart_in_turn(endpoints, list(loads.values()))
        print("restarts:", restarts)
        assert restarts >= 2
        for load in loads.values():
            load.check(mq)
