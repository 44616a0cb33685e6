"""A cluster in a simulated `World`. Inside its block, `trmq.connect` uses the simulated host "client"."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import trio
from trio.testing import MockClock

from trmq.config.shape import ClusterShape
from trmq.entry import DEFAULT_HOST
from trmq.errors import ConfigError
from trmq.host import Address
from trmq.sim.clock import JumpClock
from trmq.sim.determinism import seed_scheduling
from trmq.sim.world import SimHost, World

from .nodes import Cluster, Topics, open_cluster

FIRST_PORT = 10911
PORT_STEP = 10


class Simulation:
    """A `World` as the `Network` of a cluster."""

    def __init__(self, seed: int) -> None:
        self.world = World(seed)
        self._ports = count(FIRST_PORT, PORT_STEP)

    def host(self, name: str) -> SimHost:
        """The host of this name. A new one gets a loopback address, so that a real client that dials it stays on this machine."""
        return self.world.host(name, f"127.0.1.{len(self.world.hosts) + 1}")

    def address(self, name: str, *, also_below: int = 0) -> Address:
        return self.host(name).ip, next(self._ports)


@asynccontextmanager
async def in_simulation(shape: ClusterShape, topics: Topics, seed: int) -> AsyncIterator[Cluster]:
    """Run a cluster in a new `World` with this seed. Raises `ConfigError` unless Trio's clock is a simulated one."""
    if not isinstance(trio.lowlevel.current_clock(), MockClock | JumpClock):
        raise ConfigError(
            "a seed needs simulated time: take pytest-trio's fixture `autojump_clock`, "
            "or give trio.run `clock=trio.testing.MockClock(autojump_threshold=0)`"
        )
    seed_scheduling(seed)
    network = Simulation(seed)
    token = DEFAULT_HOST.set(network.host("client"))
    try:
        async with open_cluster(shape, network, topics) as cluster:
            cluster.world = network.world
            yield cluster
    finally:
        DEFAULT_HOST.reset(token)
