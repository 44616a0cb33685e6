"""An idle client costs few requests, and loses nothing by that."""

from collections import Counter

import trio

from grpc_proxy.rig import bodies, running
from trmq.broker.server.ports import MainPort
from trmq.grpc.session import BUSY_S
from trmq.wire.codes import RequestCode


async def held_for(client):
    began = trio.current_time()
    assert await client.receive("T", "g", invisible=None, wait=20) == []
    return round(trio.current_time() - began)


async def test_only_an_idle_push_consumers_receive_is_held_as_long_as_it_allows(autojump_clock, seed):
    async with running(seed) as rig:
        consumer = rig.client()
        assert await held_for(consumer) == 5
        await trio.sleep(BUSY_S)
        assert await held_for(consumer) == 20
        await rig.client("producer").send("T", b"x")
        assert bodies(await consumer.receive("T", "g", invisible=None, wait=20)) == [b"x"]
        assert await held_for(consumer) == 5


async def test_idle_consumers_stay_in_their_group_with_few_requests(autojump_clock, seed, monkeypatch):
    asked, handle = Counter(), MainPort.handle

    async def wait_for_messages(client):
        while True:
            await client.call("QueryAssignment", topic="T", group="g")
            await held_for(client)

    def counted(port, conn, command):
        asked[command.code] += 1
        return handle(port, conn, command)

    async with running(seed) as rig:
        for name in "abcde":
            rig.nursery.start_soon(wait_for_messages, rig.client(name))
        await trio.sleep(2 * BUSY_S)
        monkeypatch.setattr(MainPort, "handle", counted)
        await trio.sleep(300)
        assert 5 * 8 <= asked[RequestCode.HEART_BEAT] <= 5 * 11
        assert asked[RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG] <= 2 * 16
        broker = rig.cluster._nodes[await rig.cluster.master()].server
        assert len(broker.clients.consumers["g"].members) == 5
