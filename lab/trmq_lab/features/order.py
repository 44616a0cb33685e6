"""Each kind of client sends a key through a selector. The members of an orderly group join, leave and crash. Some messages fail once, and
some take nearly as long as a lock lasts, so a queue changes its owner while its message is in a handler."""

from __future__ import annotations

from functools import partial

import trio

from trmq_lab.features.applications import CLIENTS, OWN, ConsumerGroup, Producers
from trmq_lab.features.play import Feature, Run
from trmq_lab.testbed.nodes import until
from trmq_specs.features import applications
from trmq_specs.features.applications import FINISH_S, LEASE_S, LocksForgotten, WorkEnded

TOPIC = "Keyed"
SLOW_S = LEASE_S - 2


class MasterWatch:
    """Notes when a group without elections loses its locks."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._masters: dict[str, list[tuple[str, int]]] = {}

    def look(self) -> None:
        run = self._run
        for name, servers in run.bed.groups.items() if run.plan.manual else ():
            masters = [(node, run.bed.world.hosts[node].incarnation) for node in servers.masters()]
            if masters != self._masters.get(name, masters):
                run.note(LocksForgotten(name, trio.current_time()))
            self._masters[name] = masters

    async def keep_looking(self) -> None:
        while self._run.plan.manual:
            self.look()
            await trio.sleep(0.5)


async def work(run: Run, number: int, failures: int) -> bool:
    if not run.striking:
        return True
    await trio.sleep(SLOW_S if run.rng.random() < 0.04 else run.rng.choice((0.0, 0.05, 0.4, 2.0)))
    return failures > 0 or number % 7 > 0


async def story(run: Run) -> None:
    await run.create_topic(TOPIC, 2)
    client = await run.connect("order")
    producers = Producers(run, TOPIC, keyed=True)
    watch = MasterWatch(run)
    group = ConsumerGroup(run, TOPIC, run.rng.choice((OWN, OWN, *CLIENTS)), partial(work, run), orderly=True, before_handler=watch.look)
    group.join()
    run.nursery.start_soon(watch.keep_looking)
    await trio.sleep(1)  # a new group starts at the end of each queue
    run.nursery.start_soon(producers.keep_sending, client)
    run.nursery.start_soon(group.keep_changing, (1.0, 4.0, 12.0))
    await trio.sleep(3)
    await run.strike()
    await until(lambda: producers.ended.is_set() and producers.accepted <= group.handled, FINISH_S)
    run.note(WorkEnded(group.name, 0, frozenset(), trio.current_time()))


FEATURE = Feature(story, applications, unused=("P-APP-2",), movable=True, keeps_routes=True)
