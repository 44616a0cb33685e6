"""All official gRPC clients send and consume FIFO messages while brokers are killed. No client is started again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import product
from pathlib import Path

import trmq.sync
from interop.grpc_clients.repeating import repeating
from process.rig.cluster import Cluster
from support.waiting import wait_until

from .drivers import LANGUAGES, Driver, Message
from .servers import serving
from .stories import stored

FAILOVERS = 30
ORDERS = ("a", "b")
"""The message groups of each language."""
AHEAD = 3
"""A sender is at most so many messages ahead of its consumers. A backlog would make each round longer than the last."""
INVISIBLE_S = 2
STALL_S = 150
"""If a push consumer's answer is lost, its queue may be held for a whole invisible time."""


class Load:
    """One language with a topic of its own. Each message group counts from 0, and sends a number until it is acknowledged.

    A push consumer and a simple consumer read the topic, each in an orderly group.
    """

    def __init__(self, driver: Driver, endpoint: str, mq: trmq.sync.Client) -> None:
        self.topic = topic = driver.language
        mq.admin.create_topic(topic, queues=2, attributes={"message.type": "FIFO"})
        for kind in ("push", "simple"):
            mq.admin.create_group(f"{topic}-{kind}", consumeMessageOrderly=True)
        driver.warm_up(endpoint, topic)
        self.producer = driver.open("producer", endpoint, topic)
        push, self.simple = (driver.open(kind, endpoint, topic, group=f"{topic}-{kind}") for kind in ("push", "simple"))
        self.acknowledged = dict.fromkeys(ORDERS, 0)
        self.seen: dict[str, list[Message]] = {"push": push.heard, "simple": []}

    def send(self, order: str) -> None:
        number = self.acknowledged[order]
        if number < AHEAD or all(self.has(kind, f"{order} {number - AHEAD}") for kind in self.seen):
            self.producer.send(f"{order} {number}", order=order)
            self.acknowledged[order] += 1

    def has(self, kind: str, body: str) -> bool:
        return any(message["body"] == body for message in reversed(self.seen[kind]))

    def receive(self) -> None:
        for message in self.simple.receive(seconds=INVISIBLE_S):
            self.seen["simple"].append(message)
            self.simple("ack", handle=message["handle"])

    def wait_for_bodies(self, wanted: set[str]) -> None:
        for kind, body in product(self.seen, wanted):
            wait_until(partial(self.has, kind, body), f"the {kind} consumer of {self.topic} has {body!r}", STALL_S)

    def check(self, mq: trmq.sync.Client) -> None:
        """Apart from repeats, the store and each consumer have all numbers in order."""
        self.wait_for_bodies({f"{order} {count - 1}" for order, count in self.acknowledged.items()})
        places = {kind: [m["body"] for m in list(seen)] for kind, seen in self.seen.items()}
        places["store"] = [message.body.decode() for message in stored(mq, self.topic)]
        print(self.topic, "acknowledged", sum(self.acknowledged.values()), {place: len(bodies) for place, bodies in places.items()})
        for place, bodies in places.items():
            for order, count in self.acknowledged.items():
                numbers = [int(body.split()[1]) for body in dict.fromkeys(bodies) if body.startswith(order)]
                assert numbers[:count] == list(range(count)), f"{self.topic}, {place}, message group {order}"


def wait_for_progress(loads: list[Load]) -> None:
    """Each consumer gets a message of each group that was first sent after this call."""
    wanted = [{f"{order} {count + 1}" for order, count in load.acknowledged.items()} for load in loads]
    for load, bodies in zip(loads, wanted, strict=True):
        load.wait_for_bodies(bodies)


@contextmanager
def under_load(group: Cluster, *, proxy: bool) -> Iterator[list[Load]]:
    """Judges the loads at the end."""
    with ExitStack() as stack:
        drivers = [stack.enter_context(closing(Driver(language, group.folder / language))) for language in LANGUAGES]
        endpoint = stack.enter_context(serving(group, proxy=proxy))
        if group.mode == "vote":
            group.wait_for_master()
        with trmq.sync.connect(group.name_server) as mq:
            loads = [Load(driver, endpoint, mq) for driver in drivers]
        stack.enter_context(repeating([load.receive for load in loads]))
        with repeating([partial(load.send, order) for load in loads for order in ORDERS]):
            wait_for_progress(loads)
            yield loads
        with trmq.sync.connect(group.name_server) as mq:
            for load in loads:
                load.check(mq)


def test_a_restart_after_kill_9_loses_nothing_and_keeps_the_order(tmp_path: Path) -> None:
    cluster = Cluster("trmq", tmp_path)
    with under_load(cluster, proxy=False) as loads:
        cluster.broker.kill()
        cluster.broker.start_and_wait()
        wait_for_progress(loads)


def test_failovers_behind_the_proxy_lose_nothing_and_keep_the_order(tmp_path: Path) -> None:
    group = Cluster("trmq", tmp_path, "vote")
    with under_load(group, proxy=True) as loads:
        failovers, master = 0, group.wait_for_master()
        while failovers < FAILOVERS:
            master.kill()
            master.start()
            wait_for_progress(loads)
            master.wait_until(master.answers, "the former master", pause=0.1)
            former, master = master, group.wait_for_master()
            failovers += master is not former
