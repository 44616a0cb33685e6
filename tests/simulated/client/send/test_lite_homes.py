"""A lite topic stays at its broker group during an outage (P-LITE-2), and leaves a group that no longer has the parent topic."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress

import pytest
import trio

import trmq
from simulated.client.lab import running
from trmq.client.core.routes import GONE_FOR_GOOD

LITE = {"message.type": "LITE"}
NAMES = "stuvwx"


async def homes(producer) -> dict[str, str]:
    """The broker group of each lite topic that takes a message now."""
    found = {}
    for name in NAMES:
        with suppress(trmq.SendFailed):
            found[name] = (await producer.send("T", "m", lite_topic=name)).queue.broker_name
    return found


@asynccontextmanager
async def two_groups():
    """Also yields the lite topics of group a."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1, attributes=LITE)
        await trio.sleep(1)
        before = await homes(producer)
        assert set(before.values()) == {"a", "b"}
        yield lab, producer, {name: home for name, home in before.items() if home == "a"}


@pytest.mark.parametrize("down_s", [5, pytest.param(GONE_FOR_GOOD + 60, marks=pytest.mark.slow)])
async def test_no_lite_topic_moves_while_a_group_is_down(autojump_clock, down_s):
    async with two_groups() as (lab, producer, at_a):
        lab.crash("b")
        await trio.sleep(down_s)
        assert await homes(producer) == at_a


async def test_a_producer_that_starts_during_the_outage_moves_none(autojump_clock):
    async with two_groups() as (lab, _, at_a):
        lab.crash("b")
        await trio.sleep(5)
        async with lab.connect("later") as mq, mq.producer() as producer:
            assert await homes(producer) == at_a


async def test_a_retired_group_keeps_no_lite_topic(autojump_clock):
    async with two_groups() as (lab, producer, _), lab.connect("operator") as operator:
        lab.crash("b")
        await trio.sleep(5)
        await homes(producer)
        name_servers = operator.admin._instance.name_servers
        await name_servers.forget((await name_servers.roster()).groups["b"])
        await trio.sleep(15)
        assert await homes(producer) == dict.fromkeys(NAMES, "a")


async def test_a_group_without_the_parent_topic_keeps_no_lite_topic(autojump_clock):
    async with two_groups() as (lab, producer, _), lab.connect("operator") as operator:
        await operator.admin.delete_topic("T")
        await operator.admin.create_topic("T", queues=1, attributes=LITE, broker=lab.address("a"))
        await trio.sleep(40)
        assert await homes(producer) == dict.fromkeys(NAMES, "a")


async def test_a_send_waits_for_the_return_of_its_group(autojump_clock):
    async with two_groups() as (lab, producer, at_a):
        lab.crash("a")
        await trio.sleep(5)
        lab.nursery.start_soon(lab.start_broker, "a")
        sent = await producer.send("T", "m", lite_topic=min(at_a), timeout=10)
        assert sent.queue.broker_name == "a"
