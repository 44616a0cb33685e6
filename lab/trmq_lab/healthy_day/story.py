"""The story of a day without a fault: a producer, some consumers, and one step after the other."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

import trmq
from trmq_lab.features.play import Feature, Run
from trmq_lab.healthy_day.consumers import KINDS, TOPIC, Application
from trmq_lab.healthy_day.tap import ConsumerTap
from trmq_lab.testbed.nodes import until
from trmq_specs import healthy_day as page
from trmq_specs.elections import HEALS_S

CONSUMERS = 6
STEPS = 10
FIRST_MESSAGES = 12
PAUSES_S = (0.0, 0.3, 1.5, 1.5, 6.0, 12.0)
DOWN_S = (0.1, 1.0, 4.0)
Step = Callable[[], Awaitable[None]]


class Day:
    def __init__(self, run: Run, mq: trmq.Client) -> None:
        self._run = run
        self._mq = mq
        self._rng = run.rng
        self._bed = run.bed
        self._servers = run.servers
        self._end = 0
        """Of the queue, as far as the producer knows it."""
        self._applications = [KINDS[name](run, name) for name in run.rng.sample(list(KINDS), CONSUMERS)]

    async def play(self) -> None:
        run = self._run
        rng = self._rng
        self._bed.world.net.tap = ConsumerTap(KINDS, TOPIC, run.note, self._is_slave)
        async with self._mq.producer() as producer, trio.open_nursery() as sending:
            for _ in range(FIRST_MESSAGES):
                await self._send(producer)
            sending.start_soon(self._keep_sending, producer)
            for one in self._applications:
                await self._mq.admin.create_group(one.name)  # as at Apache's broker, a commit makes no group
                one.chose(rng.randrange(self._end) if one.keeps_its_offsets else 0)
                await one.start()
            for _ in range(STEPS):
                await trio.sleep(rng.choice(PAUSES_S))
                step = rng.choice(self._steps())
                run.sometimes[step.__name__.strip("_").replace("_", " ")] += 1
                await step()
            await trio.sleep(2 * page.PROMPT_S)
            sending.cancel_scope.cancel()
        await until(lambda: all(one.saved >= self._end for one in self._applications), page.FINDS_S + page.PROMPT_S)
        run.note(page.DayEnded(trio.current_time()))
        for one in self._applications:
            await one.stop()

    def _is_slave(self, node: str) -> bool:
        return node in self._bed.serving and self._bed.serving[node].is_slave

    def _steps(self) -> list[Step]:
        plan = self._run.plan
        steps: list[Step] = [self._restart_a_client, self._restart_a_client, self._seek, self._check_point, self._reset]
        steps += [self._restart_a_broker] * 2
        steps += [self._restart_the_proxy] * plan.proxy
        return steps + [self._hand_over] * (0 if plan.mode in ("single", "async-pair") else 2)

    async def _send(self, producer: trmq.Producer) -> None:
        with suppress(trmq.TrmqError):
            offset = (await producer.send(TOPIC, b"x")).offset
            self._end = max(self._end, offset + 1)
            self._run.note(page.OffsetStored(offset, trio.current_time()))

    async def _keep_sending(self, producer: trmq.Producer) -> None:
        while True:
            await trio.sleep(self._rng.choice((0.1, 1.0, 2.0)))
            await self._send(producer)

    def _one(self, can: Callable[[Application], bool]) -> Application | None:
        able = [one for one in self._applications if can(one)]
        return self._rng.choice(able) if able else None

    # --- what applications do

    async def _restart_a_client(self) -> None:
        one = self._rng.choice(self._applications)
        await one.stop()
        await trio.sleep(self._rng.choice(DOWN_S))
        await one.start()

    async def _seek(self) -> None:
        if one := self._one(lambda one: one.can_seek):
            await one.seek(self._rng.randrange(max(0, self._end - 20), self._end))

    async def _check_point(self) -> None:
        if one := self._one(lambda one: one.keeps_its_offsets):
            await one.check_point()

    # --- what an operator does

    async def _reset(self) -> None:
        if one := self._one(lambda one: one.uses_its_groups_offset):
            self._run.note(page.PlaceChosen(one.name, 0, trio.current_time(), by_operator=True))
            await self._run.insist(lambda: self._mq.admin.reset_offset(one.name, TOPIC, to_ms=0))

    async def _change(self, what: str, make: Step) -> None:
        began = trio.current_time()
        bed = self._bed
        servers = self._servers
        await make()
        assert await bed.whole(HEALS_S), f"the group is not whole after {what}"
        assert await until(lambda: [bed.listed_master(servers.name)] == servers.masters(), HEALS_S), f"no master is listed after {what}"
        self._run.note(page.PlannedChange(what, began, trio.current_time()))

    async def _restart_a_broker(self) -> None:
        """As `trmq serve` does at SIGTERM."""

        async def restart() -> None:
            await self._bed.serving[node].drain()
            self._bed.stop(node, self._rng.choice(DOWN_S))

        node = self._rng.choice([*self._servers.masters(), *self._servers.brokers])
        await self._change(f"the restart of {node}", restart)

    async def _restart_the_proxy(self) -> None:
        await self._change("the restart of the proxy", lambda: self._bed.stop_proxy(self._rng.choice(DOWN_S)))

    async def _hand_over(self) -> None:
        async def hand_over() -> None:
            if self._run.plan.manual:
                servers.master = new
                await servers.serving[old].change_role("SLAVE", 2 if servers.serving[new].config.broker_id == 1 else 1)
                await servers.serving[new].change_role("SYNC_MASTER")
            else:
                await self._mq.admin.elections.transfer(servers.serving[old].public_address, servers.serving[new].public_address)

        servers = self._servers
        old = self._servers.masters()[0]
        new = self._rng.choice([node for node in servers.brokers if node != old])
        await self._change(f"the hand-over to {new}", hand_over)


async def story(run: Run) -> None:
    await run.create_topic(TOPIC)
    await Day(run, await run.connect_operator()).play()


DAY = Feature(story, page, directs=True)
