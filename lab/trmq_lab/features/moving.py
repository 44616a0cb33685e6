"""A broker group is added, and one is drained and switched off. The commands are interrupted, and some drains are undone.

The drain takes the first group, or the new one if another story needs the first.
"""

from __future__ import annotations

from functools import partial
from math import inf

import trio

from trmq.cluster_ops.moving import DrainOptions, Ordered, add_group, drain_groups, undo_drain
from trmq.cluster_ops.moving.session import ROUTES_S
from trmq_lab.features.moving_shop import HOLDOUTS, Shop
from trmq_lab.features.play import Feature, Run
from trmq_lab.features.stage import STUCK_S
from trmq_lab.testbed.nodes import until
from trmq_specs.features import moving

NEW = "z"
SHORT_ROUTES_S = 10.0
"""Each wait of a command is a multiple of the time for which clients keep a route. So this time decides the cost of a run."""


async def move(run: Run, shop: Shop) -> None:
    def interrupt() -> float:
        return run.rng.choice((run.rng.uniform(0, 0.3), run.rng.uniform(0, 2 * shop.routes_s), inf))

    drained = run.servers.name if all(other.movable for other in run.others) else NEW
    drain = partial(drain_groups, drained=[drained], options=DrainOptions(Ordered.pause, move_timers_after_s=shop.routes_s))
    await shop.repeat(partial(add_group, name=NEW, ordered=run.rng.choice((Ordered.pause, Ordered.later))), interrupt)
    await shop.repeat(partial(shop.note_added, NEW), lambda: inf)
    if run.rng.random() < 0.3:
        with trio.move_on_after(run.rng.uniform(0, 3 * shop.routes_s)):
            await shop.repeat(drain, interrupt)
        await shop.repeat(partial(undo_drain, names=[drained], ordered=Ordered.pause), interrupt)
        run.sometimes["a drain was undone"] += 1
    run.nursery.start_soon(shop.hold_up, HOLDOUTS[run.plan.seed % len(HOLDOUTS)])
    await shop.repeat(drain, interrupt)
    run.bed.remove_group(drained)
    await shop.repeat(partial(shop.retire, drained), lambda: inf)
    run.stage.disturbing.remove(run.name)
    run.stage.idle.add(run.name)


async def story(run: Run) -> None:
    has_default_times = any(other.keeps_routes for other in run.others) or (run.plan.mode == "single" and run.rng.random() < 0.3)
    shop = Shop(run, await run.connect(), await run.connect_operator(), ROUTES_S if has_default_times else SHORT_ROUTES_S)
    await shop.open()
    await until(lambda: run.stage.preparing == {run.name}, STUCK_S)  # only `add` may give the new group their topics
    assert await run.bed.add_group(NEW).whole(run.plan.patience_s), "the new group did not start"
    run.stage.disturbing.add(run.name)
    run.nursery.start_soon(move, run, shop)
    await trio.sleep(run.rng.uniform(0, 7 * shop.routes_s))
    await run.strike()
    await shop.settle()


FEATURE = Feature(story, page=moving, config={"transaction_check_max": 1000}, unused=("P-MOV-5",))
