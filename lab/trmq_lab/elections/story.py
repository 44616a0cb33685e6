"""The story of a group that elects its master: a load, its faults, and an end at which everything is read."""

from __future__ import annotations

from typing import Any

import trio

from trmq_lab.features.play import Feature, Run, Story
from trmq_lab.group_clients.locks import Members
from trmq_lab.group_clients.official import POLL_S
from trmq_lab.group_clients.tables import Operator
from trmq_lab.testbed.servers import Servers
from trmq_specs import ELECTIONS

CLAUSES = (*ELECTIONS, "P-ONCE-1", "P-HEAL-1", "P-HEAL-2", "P-HEAL-4", "P-PXY-1", "P-DMG-1", "P-DMG-3")
DRAIN_PATIENCE = 4
"""Consumers get this many times the patience of the plan. A client may refresh its routes only every 30 s, and rebalance every 20 s."""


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


def election(script: Story = random_faults, **config: Any) -> Feature:
    """`script` has the load and the faults. `config` has further keys for the brokers."""

    async def story(run: Run) -> None:
        if run.plan.applications:
            await run.nursery.start(run.clients.run_applications)
        await script(run)
        await finish(run)

    return Feature(story, page=None, config=config, also=CLAUSES, directs=True)


async def finish(run: Run) -> None:
    """Heal all faults, wait until the group and its consumers have caught up, and read every queue."""
    servers = run.servers
    clients = run.clients
    patience_s = run.servers.plan.patience_s
    await run.faults.mend()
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
