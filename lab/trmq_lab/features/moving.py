"""The group under faults is drained into a new one, which has no faults. The commands are interrupted, and some drains are undone."""

from __future__ import annotations

from functools import partial
from math import inf

import attrs
import trio

from trmq.broker.service import Broker
from trmq.config import BrokerConfig
from trmq.moving import DrainOptions, Ordered, add_group, drain_groups, undo_drain
from trmq_lab.cluster import SMALL
from trmq_lab.elections.servers import GROUP
from trmq_lab.features.play import Feature, Run
from trmq_lab.moving_shop import PLAIN, Shop
from trmq_specs.features import moving

NEW, NEW_IP = "z", "10.0.4.1"
SLOW_S = 12.0
"""The orderly consumer needs up to this long for a message, so that it still has a lag when the producers have their new routes."""


async def story(run: Run) -> None:
    host = run.servers.world.host(NEW, NEW_IP)
    new = Broker(host, attrs.evolve(BrokerConfig(**SMALL), broker_name=NEW, auto_create_topic_enable=False))
    old_is_gone = False

    def homes() -> list[str]:
        return [GROUP] * (not old_is_gone) + [NEW] * (PLAIN in new.topics)

    def interrupt() -> float:
        return run.rng.choice((run.rng.uniform(0, 0.3), run.rng.uniform(0, 60), inf))

    async def strike_later() -> None:
        await trio.sleep(run.rng.uniform(0, 150))
        await run.strike()

    async def start_the_late_group() -> None:
        """Until then it holds the drain up."""
        await trio.sleep(run.rng.choice((0, 300)))
        shop.start_late_group()

    shop = Shop(await run.connect(), run.nursery, run.rng, run.note, homes)
    await shop.open((await shop.mq.admin.masters())[0].address)
    shop.keyed_handling_s = run.rng.choice((0.0, SLOW_S, SLOW_S))
    run.nursery.start_soon(host.run, lambda _: new.run())
    await trio.sleep(20)
    drain = partial(drain_groups, drained=[GROUP], options=DrainOptions(Ordered.pause))
    async with trio.open_nursery() as faults:
        faults.start_soon(strike_later)
        await shop.repeat(partial(add_group, name=NEW, ordered=run.rng.choice((Ordered.pause, Ordered.later))), interrupt)
        await shop.note_added(new.public_address)
        if run.rng.random() < 0.3:
            with trio.move_on_after(run.rng.uniform(0, 90)):
                await shop.repeat(drain, interrupt)
            await shop.repeat(partial(undo_drain, names=[GROUP], ordered=Ordered.pause), interrupt)
            run.sometimes["a drain was undone"] += 1
        run.nursery.start_soon(start_the_late_group)
        await shop.repeat(drain, interrupt)
        faults.cancel_scope.cancel()
    run.faults.heal()
    for _ in range(3):  # a broker that a fault has stopped starts again
        for name in run.servers.brokers:
            run.servers.crash(name)
        await trio.sleep(1)
    old_is_gone, shop.keyed_handling_s = True, 0.0
    await shop.settle()


FEATURE = Feature(story, page=moving, without=("jump",))
