"""The state of one run with power cuts: its producer, its consumers and the roles of its brokers."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import trio

from trmq.client.values.delivery import Delivery
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_lab.members import GroupMember, join
from trmq_lab.outages.plan import Plan
from trmq_specs.history import TopicCreated

GROUP = "g"
LEVELS = (1, 2, 3, 4)
"""Delay levels: 1, 5, 10 and 30 s."""
TOO_LONG = "x" * 2001


class OutageRun:
    """`working`: the producer runs. `deleting`: it pauses. `recreated`: the topic is new and has no consumer yet. `found` and `behind`:
    see `OutageResult`."""

    def __init__(self, lab: Cluster, plan: Plan) -> None:
        self.lab, self.plan = lab, plan
        self.rng = random.Random(f"outage/{plan.seed}")
        self.troubles_rng = random.Random(f"trouble/{plan.seed}")
        self.edges_rng, self.readers_rng = random.Random(f"edge/{plan.seed}"), random.Random(f"stray/{plan.seed}")
        self.members: list[GroupMember] = []
        self.joined = 0
        self.working = self.deleting = False
        self.sometimes: Counter[str] = Counter()
        self.recreated = self.found = self.behind = False

    @property
    def master(self) -> str:
        return self.lab.masters["a"]

    @property
    def slave(self) -> str | None:
        return None if self.plan.mode == "single" else "a1" if self.master == "a0" else "a0"

    @property
    def nodes(self) -> list[str]:
        return [node for node in (self.master, self.slave) if node is not None]

    async def produce(self) -> None:
        """Send messages one after the other at a changing pace, while `working` is set."""
        rng = random.Random(f"produce/{self.plan.seed}")
        while self.working:
            await trio.sleep(rng.choice((0.002, 0.02, 0.1, 0.4)))
            kind, options = rng.random(), dict[str, Any]()
            body = "bad" if kind > 0.8 else "good"
            if kind < 0.25:
                options["delay_level"] = rng.choice(LEVELS)
            if self.plan.edges and not self.deleting and self.edges_rng.random() < 0.1:
                await self.lab.send(TOO_LONG, timeout=4)
                self.sometimes["a message was too long"] += 1
                await trio.sleep(self.edges_rng.choice((0.1, 2.0)))
            if not self.deleting:
                await self.lab.send(body, timeout=4, **options)

    def good(self) -> Callable[[Delivery], bool]:
        return lambda message: message.body != b"bad" or message.reconsume_times > 0

    async def join(self) -> None:
        """Add a consumer, if there are fewer than two and a broker answers."""
        if len(self.members) < 2:
            self.joined += 1
            takes = self.rng.choice((0.0, 0.01, 0.05))
            with trio.move_on_after(40):
                self.members.append(await join(self.lab, f"c{self.joined}", GROUP, good=self.good(), takes_s=takes))

    async def stop_consumers(self) -> None:
        while self.members:
            await self.members.pop().leave()

    async def create(self) -> None:
        await self.lab.create_topic(self.plan.queues)
        self.lab.note(TopicCreated(TOPIC, "a", self.plan.queues, trio.current_time()))

    async def promote(self, slave: str) -> None:
        old = self.master
        if slave not in self.lab.down:
            await self.lab.close(slave)
        await self.start(slave, 0)
        self.sometimes["a slave was promoted"] += 1
        await trio.sleep(self.rng.choice((0.0, 2.0)))
        await self.start(old, 1)

    async def start(self, node: str, id: int) -> None:
        if node in self.lab.down:
            await self.lab.start_broker(node, broker_id=id)
        other = self.slave
        if id == 0 and other is not None and other in self.lab.down and self.lab.roles[other]:
            await self.lab.start_broker(other, broker_id=1)
