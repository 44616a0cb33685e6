"""One run: start the group, tell a story, heal all faults, and read everything."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import attrs
import trio

from trmq.sim.determinism import run_seeded
from trmq_lab.elections.clients import Clients
from trmq_lab.elections.locks import Members
from trmq_lab.elections.official import POLL_S, LoneConsumer, keep_sending
from trmq_lab.elections.tables import Operator
from trmq_lab.testbed import cluster
from trmq_lab.testbed.faults import Faults
from trmq_lab.testbed.plan import Plan
from trmq_lab.testbed.servers import Servers
from trmq_specs.history import History

END_S = 2000.0
DRAIN_PATIENCE = 4
"""Consumers get this many times the patience of the plan. A client may refresh its routes only every 30 s, and rebalance every 20 s."""


@attrs.frozen
class Run:
    servers: Servers
    clients: Clients
    faults: Faults
    consumers: list[LoneConsumer] = attrs.Factory(list)

    def start_consumer(self, *, poll_s: float, handle_s: float) -> str:
        """Returns the name of its host."""
        self.consumers.append(consumer := LoneConsumer(self.servers, f"push{len(self.consumers)}", poll_s=poll_s, handle_s=handle_s))
        consumer.start()
        return consumer.name

    def start_producer(self, *, pause_s: float, poll_s: float = POLL_S) -> None:
        self.servers.nursery.start_soon(keep_sending, self.servers, self.clients, pause_s, poll_s)


@attrs.frozen
class Played:
    """`failures`: the errors with which servers ended."""

    history: History
    failures: list[str]
    sometimes: Counter[str]


Story = Callable[[Run], Awaitable[None]]


async def random_faults(run: Run) -> None:
    nursery = run.servers.nursery
    nursery.start_soon(run.clients.keep_sending)
    nursery.start_soon(Operator(run.servers, run.clients).keep_changing)
    nursery.start_soon(Members(run.servers, run.clients).keep_competing)
    for node in run.servers.brokers:
        nursery.start_soon(run.clients.keep_reading, node)
    rng = run.servers.world.rng("consumers")
    for handle_s in (0.0, 0.5, 1.0, 2.0, 4.0) if run.servers.plan.push_consumers else ():
        run.start_consumer(poll_s=POLL_S if run.servers.plan.proxy else rng.uniform(1.0, 8.0), handle_s=handle_s)
    if run.servers.plan.proxy:
        run.start_producer(pause_s=run.servers.world.rng("producer").choice((0.05, 0.3)))
    await run.faults.run()


@asynccontextmanager
async def running(plan: Plan, **config: Any) -> AsyncIterator[Run]:
    """A group whose servers are starting. They crash at the end. `config` has further keys for the brokers."""
    async with cluster.running(plan, **config) as bed:
        clients = Clients(bed.first)
        yield Run(bed.first, clients, Faults(bed, clients))


def play(plan: Plan, story: Story = random_faults, **config: Any) -> Played:
    """`config` has further keys for the brokers."""

    async def main() -> Played:
        async with running(plan, **config) as run:
            servers = run.servers
            if await servers.whole(plan.patience_s):
                await run.clients.create_topic()
                if plan.applications:
                    await servers.nursery.start(run.clients.run_applications)
                await story(run)
                await finish(run)
            history = servers.history()
        return Played(history, servers.failures, +servers.sometimes)

    return run_seeded(main, plan.seed, END_S)


async def finish(run: Run) -> None:
    """Heal all faults, wait until the group and its consumers have caught up, and read every queue."""
    servers, clients, patience_s = run.servers, run.clients, run.servers.plan.patience_s
    run.faults.heal()
    with trio.move_on_after(patience_s):
        while await servers.whole(patience_s) and not await clients.send(servers.masters()[0]):
            pass
    clients.sending = False
    await _settle(servers)
    if servers.plan.applications:
        await clients.drained(DRAIN_PATIENCE * patience_s)
        await _settle(servers)
    servers.look()
    for node in servers.brokers:
        await clients.list_queue(node)
    deadline = trio.current_time() + DRAIN_PATIENCE * patience_s
    for consumer in run.consumers:
        consumer.handle_s = 0.0
    for consumer in run.consumers:
        await consumer.drained(deadline - trio.current_time())


async def _settle(servers: Servers) -> None:
    """Wait until one master serves, no log grows, and every broker shows its whole log."""

    def ends() -> set[int]:
        stores = [broker.store for broker in servers.serving.values()]
        return {end for store in stores for end in (store.max_phy, store.confirm)}

    with trio.move_on_after(servers.plan.patience_s / 2):
        while True:
            before = ends(), servers.masters()
            await trio.sleep(0.65)
            if before == (ends(), servers.masters()) and len(before[0]) == len(before[1]) == 1:
                return
