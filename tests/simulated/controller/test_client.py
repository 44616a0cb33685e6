"""How a broker finds the controller's leader, and when it resets a connection."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from simulated.controller.rig import PORT, controllers, start_controller
from trmq.errors import ConnectionLost, TrmqError
from trmq.route.controller_client import ControllerClient
from trmq.wire.codes import RequestCode
from trmq.wire.headers.controller import GetNextBrokerId


async def ask(client: ControllerClient) -> None:
    await client.ask(RequestCode.CONTROLLER_GET_NEXT_BROKER_ID, GetNextBrokerId("c", "g"))


async def test_only_a_long_silence_resets_a_connection(autojump_clock):
    """A controller takes a closed connection for a dead broker. The search for the leader cancels its questions to slower nodes."""
    async with controllers(1) as rig:
        client = ControllerClient(rig.world.host("broker"), rig.nursery, [f"n0:{PORT}"], lambda: None)
        await ask(client)
        conn = await client._client.connection(f"n0:{PORT}")
        rig.world.host("n0").pause()
        with trio.move_on_after(0.1):
            await ask(client)
        await trio.sleep(60)
        closed = []
        for _ in range(6):
            with suppress(TrmqError):
                await ask(client)
            closed.append(conn.closed)
        rig.world.host("n0").resume()
        assert (closed[:3], closed[-1]) == ([False] * 3, True)


async def test_another_controller_at_the_address_of_a_former_node_is_not_asked(autojump_clock):
    """It may have a broker group of the same name, whose master this broker would follow."""
    async with controllers(1, 3) as rig:
        leader = await rig.leader()
        listed, reused = (name for name in rig.names if name != leader)
        await trio.sleep(1)
        client = ControllerClient(rig.world.host("broker"), rig.nursery, [f"{listed}:{PORT}"], lambda: None)
        await ask(client)
        for name in (leader, reused):
            rig.crash(name)
        rig.world.host(reused).disk.remove(f"controller-{reused}.log")
        await start_controller(rig.world, rig.nursery, reused, controller_group="other")
        for _ in range(3):
            with pytest.raises(ConnectionLost):
                await ask(client)


async def test_the_timeouts_of_an_earlier_outage_do_not_count(autojump_clock):
    async with controllers(1, 3) as rig:
        leader, net = await rig.leader(), rig.world.net
        slow = next(name for name in rig.names if name != leader)
        client = ControllerClient(rig.world.host("broker"), rig.nursery, [f"{name}:{PORT}" for name in (leader, slow)], lambda: None)
        conn = await client._client.connection(f"{slow}:{PORT}")
        await ask(client)
        net.cut("broker", slow)
        for _ in range(2):
            net.cut("broker", leader)
            for _ in range(3):
                with pytest.raises(TrmqError):
                    await ask(client)
            net.heal("broker", leader)
            await ask(client)
        assert not conn.closed
