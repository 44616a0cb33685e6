"""Random runs of consumer groups: members join, leave, die and fail, brokers stop, and messages of every kind flow."""

from __future__ import annotations

import random
from collections.abc import Callable

import trio

from trmq.client.consume.queue_locks import RENEWAL
from trmq.client.values.delivery import Delivery
from trmq.message import MessageQueue
from trmq.sim.determinism import run_seeded
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster, running
from trmq_lab.members import GroupMember, end, join, make_topic
from trmq_specs.history import FaultBegan, FaultsHealed, History, QueuesLocked

SETTINGS: tuple[dict[str, int], ...] = ({"a": 0}, {"a": 0, "b": 0}, {"a": 1})
STEPS = 14


class ConsumerGroupRun:
    """The actions of a run. Each action is allowed in any state."""

    def __init__(self, lab: Cluster, rng: random.Random, *, orderly: bool) -> None:
        self.lab = lab
        self.rng = rng
        self.orderly = orderly
        self.members: list[GroupMember] = []
        self.count = 0

    def good(self) -> Callable[[Delivery], bool]:
        until = self.rng.randrange(1, 3)
        return lambda message: not message.body.startswith(b"bad") or message.reconsume_times >= until

    async def join(self) -> None:
        if len(self.members) < 3:
            self.count += 1
            takes = self.rng.choice((0.0, 0.05, 0.4))
            with trio.move_on_after(40):
                self.members.append(
                    await join(
                        self.lab, f"c{self.count}", good=self.good(), takes_s=takes, workers=self.rng.choice((1, 3)), orderly=self.orderly
                    )
                )

    async def leave(self) -> None:
        if len(self.members) > 1:
            await self.members.pop(self.rng.randrange(len(self.members))).leave()

    async def die(self) -> None:
        if len(self.members) > 1:
            member = self.members.pop(self.rng.randrange(len(self.members)))
            self.rng.choice((member.kill, member.kill, member.power))()

    async def send(self) -> None:
        for _ in range(self.rng.randrange(1, 8)):
            kind = self.rng.randrange(8)
            if kind == 0:
                await self.lab.send("late", delay_level=self.rng.choice((1, 2)), timeout=4)
            elif kind == 1:
                await self.lab.send("bad", timeout=4)
            elif kind == 2:
                await self.lab.send("here", queue=MessageQueue(TOPIC, "a", 0), timeout=4)
            else:
                await self.lab.send(timeout=4)

    async def wait(self) -> None:
        await trio.sleep(self.rng.choice((0.05, 1.0, 4.0, 12.0, 25.0)))

    async def broker(self) -> None:
        node = self.rng.choice([f"{group}0" for group in self.lab.groups])
        if node not in self.lab.down:
            how = self.rng.choice(("close", "kill", "kill"))
            if how == "close":
                await self.lab.close(node)
            else:
                self.lab.kill(node)
            await trio.sleep(self.rng.choice((0.1, 3.0, 20.0)))
            await self.lab.start_broker(node)
            await trio.sleep(1)

    async def slow(self) -> None:
        pair = (self.rng.choice(["a0", "c1", "c2"]), self.rng.choice(["c1", "c2", "a0"]))
        self.lab.slow[pair] = self.rng.choice((0.2, 1.5, 6.0))
        await trio.sleep(3)
        self.lab.slow.clear()


class OrderlyGroupRun(ConsumerGroupRun):
    """Members that consume in order. Some messages take long, and brokers fall silent for a while: all but one, or the only one.
    One member may have all queues."""

    def __init__(self, lab: Cluster, rng: random.Random) -> None:
        super().__init__(lab, rng, orderly=True)
        self.most = rng.choice((1, 3))

    async def join(self) -> None:
        if len(self.members) < self.most:
            await super().join()

    async def send(self) -> None:
        for _ in range(self.rng.randrange(4, 12)):
            await self.lab.send("slow" if self.rng.random() < (0.1 if self.most == 1 else 0.25) else "x", timeout=4)
        if self.most > 1:  # a queue changes its owner while its message is in a handler
            await self.rng.choice((self.join, self.leave))()

    async def hush(self) -> None:
        """Silence brokers, half of the time just before locks are renewed. Meanwhile one queue of the remaining broker gets messages."""
        groups = list(self.lab.groups)
        busy = self.rng.choice((self.rng.choice(groups), groups[-1]))  # the broker that is asked last has the longest delay
        if self.rng.random() < 0.5:
            renewed = next((event.at for event in reversed(self.lab.events) if isinstance(event, QueuesLocked)), 0.0)
            await trio.sleep(max(0.0, renewed + RENEWAL - 1 - trio.current_time()))
        for group in [one for one in groups if one != busy] or groups:
            self.lab.world.net.clog(f"{group}0")
            self.lab.note(FaultBegan(f"{group}0", "clog", trio.current_time()))
        over = trio.current_time() + self.rng.choice((3.0, 6.0, 20.0))
        while trio.current_time() < over:
            await self.lab.send(queue=MessageQueue(TOPIC, busy, 0), timeout=1)
            await trio.sleep(0.3)
        self.lab.heal()
        self.lab.note(FaultsHealed(trio.current_time()))


VERBS = ("join", "join", "leave", "die", "send", "send", "send", "send", "wait", "wait", "broker", "slow")
ORDER_VERBS = ("join", "join", "leave", "send", "send", "wait", "hush")


def group_run(seed: str) -> History:
    """Fourteen steps, then enough idle time to detect a silent machine and to deliver the latest retry."""
    rng = random.Random(seed)
    groups, orderly = rng.choice(SETTINGS), rng.random() < 0.3
    made: list[Cluster] = []

    async def main() -> None:
        async with running(seed, groups, sync="a" in groups and groups["a"] == 1) as lab:
            made.append(lab)
            await make_topic(lab, rng.choice((1, 2, 3)))
            run = ConsumerGroupRun(lab, rng, orderly=orderly)
            await run.join()
            for _ in range(STEPS):
                await getattr(run, rng.choice(VERBS))()
            await trio.sleep(330)
            await end(lab)

    run_seeded(main, seed)
    return made[0].history(f"group_run({seed!r}) {groups} orderly={orderly}")


def orderly_run(seed: str) -> History:
    """Fourteen steps, on one to five masters."""
    rng = random.Random(f"order/{seed}")
    groups = dict.fromkeys("abcde"[: rng.choice((1, 1, 2, 5))], 0)
    made: list[Cluster] = []

    async def main() -> None:
        async with running(seed, groups) as lab:
            made.append(lab)
            await make_topic(lab, rng.choice((1, 2)))
            run = OrderlyGroupRun(lab, rng)
            await run.join()
            for _ in range(STEPS):
                await getattr(run, rng.choice(ORDER_VERBS))()
            await trio.sleep(600)
            await end(lab)

    run_seeded(main, seed)
    return made[0].history(f"orderly_run({seed!r}) {groups}")
