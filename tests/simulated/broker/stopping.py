"""Test rig: brokers that are expected to stop by themselves."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from simulated.broker.harness import BrokerRig, running
from trmq.broker.service import Broker
from trmq.errors import LogError
from trmq.runtime.nursery import first_cause
from trmq.sim.world import World


@asynccontextmanager
async def stops(world: World, saying: str, **config: Any) -> AsyncIterator[BrokerRig]:
    """Like `running`, but the broker must stop with this sentence, within a minute after the block. Its disk is then readable again."""
    try:
        async with running(world, **config) as lab:
            yield lab
            await trio.sleep(60)
    except BaseExceptionGroup as group:
        _ended(world, group, saying)
    else:
        pytest.fail("the broker went on")


async def does_not_serve(world: World, saying: str, **config: Any) -> None:
    """Like `stops`, for a broker that may not even start."""
    try:
        async with running(world, **config):
            await trio.sleep(60)
    except BaseExceptionGroup as group:
        _ended(world, group, saying)
    else:
        pytest.fail("the broker went on")


def _ended(world: World, group: BaseExceptionGroup[BaseException], saying: str) -> None:
    with pytest.raises(LogError, match=saying):
        raise first_cause(group.split(LogError)[0] or group)
    world.host("broker").crash("kill")
    world.host("broker").disk.heal()


def last_words(patch: pytest.MonkeyPatch, kind: type[Exception] = LogError) -> dict[str, str]:
    """For groups: host name -> the error of the store with which its broker has stopped. Such an error no longer fails the test."""
    said, run = dict[str, str](), Broker.run

    async def noting(broker: Broker, **options: Any) -> None:
        try:
            await run(broker, **options)
        except kind as error:
            said[broker.host.name] = str(error)

    patch.setattr(Broker, "run", noting)
    return said
