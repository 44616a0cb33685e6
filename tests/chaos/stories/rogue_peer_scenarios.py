"""Scenarios of rogue peers at every port."""

from __future__ import annotations

from collections.abc import Iterator

import trio

from chaos.scenarios import SCENARIOS, cluster, scenario
from trmq_lab.bad_input import BAD_INPUTS, Port
from trmq_lab.cluster import Cluster
from trmq_lab.verbs.rogue_peers import send_garbage
from trmq_specs.history import History

__all__ = ["SCENARIOS"]
VISITED: dict[str, tuple[tuple[str, Port], ...]] = {
    "single": (("a0", "clients"), ("a0", "slaves"), ("names", "names")),
    "pair": (("a0", "clients"), ("a1", "clients"), ("a0", "slaves")),
}


@scenario
def garbage_at_every_port(seed: str, patient: bool) -> Iterator[History]:
    """Every bad input at every port, a few at a time, while messages flow; then wait for the idle timeout."""
    for deployed, groups in (("single", {"a": 0}), ("pair", {"a": 1})):

        async def story(lab: Cluster, deployed: str = deployed) -> None:
            await lab.create_topic()
            await lab.nursery.start(lab.clients.consume, "consumer")
            for node, port in VISITED[deployed]:
                for number, what in enumerate(BAD_INPUTS[port]):
                    await send_garbage(lab, node, port, what)
                    if number % 4 == 0:
                        await lab.send()
                await trio.sleep(2)
            await trio.sleep(150)
            await lab.send_many(2)
            await lab.settle(16)
            await lab.finish()

        yield cluster(groups, story, f"{seed}/{deployed}", patient, sync=deployed == "pair")
