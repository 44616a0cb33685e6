"""By default, a master binds replies to their users only while each master of its cluster can deliver such a reply."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.secured import ROOT, SECURED, signing
from simulated.client.lab import SMALL, ClusterRig
from trmq.broker.membership.naming.reply_marks import LOOK_AGAIN_S
from trmq.broker.service import Broker
from trmq.broker.services.access.reply_address import BEFORE_MARK
from trmq.common.record import decode_records
from trmq.config import BrokerConfig
from trmq.sim.world import World


async def is_marked(lab: ClusterRig, topic: str) -> bool:
    """Send a request to the broker a, and look at what it has stored."""
    client = await signing(lab, ROOT)
    await client.send(topic, b"request", {"REPLY_TO_CLIENT": "client"})
    (request,) = decode_records((await client.pull(topic)).body)
    return BEFORE_MARK in request.properties["REPLY_TO_CLIENT"]


@pytest.mark.parametrize(
    ("other", "origin", "marks"),
    [(SECURED, "default", True), ({}, "default", False), ({"broker_cluster_name": "D"}, "default", True), ({}, "flag", True)],
    ids=["with users", "like Apache's", "of another cluster", "asked for by name"],
)
async def test_a_master_that_gives_no_nonce_switches_the_default_off(autojump_clock, other, origin, marks):
    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        await lab.start_names()
        await lab.start_broker("b", **other)
        config = BrokerConfig(**SMALL, **SECURED, broker_name="a")
        await lab.nodes.serve("broker-a", lambda host: Broker(host, config, {"bindRepliesToUser": origin}))
        await trio.sleep(1)
        assert await is_marked(lab, "T") == marks
        nursery.cancel_scope.cancel()


async def test_the_marks_return_when_that_master_has_left(autojump_clock):
    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        await lab.start_names()
        other = await lab.start_broker("b")
        await lab.start_broker("a", **SECURED)
        assert not await is_marked(lab, "before")
        other.stop()
        await trio.sleep(2 * LOOK_AGAIN_S)
        assert await is_marked(lab, "after")
        nursery.cancel_scope.cancel()
