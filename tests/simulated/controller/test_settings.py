"""Reading and changing the configuration of a running controller."""

from __future__ import annotations

import trio
import trio.testing

from trmq.wire.bodies.controller import SyncStateSet
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.controller import AlterSyncStateSet

from .rig import PORT, controllers


async def test_an_operator_allows_an_unclean_election_without_a_restart(seed: int, autojump_clock: trio.testing.MockClock) -> None:
    async with controllers(seed) as rig:
        await rig.group(2)
        assert (await rig.ask(RequestCode.CONTROLLER_ALTER_SYNC_STATE_SET, AlterSyncStateSet("g", 1, 1), SyncStateSet([1], 2))).code == 0
        rig.world.host("b1").crash("kill")
        address, unclean = f"{await rig.leader()}:{PORT}", b"enableElectUncleanMaster=true\n"
        for refused in (unclean + b"controllerDLegerGroup=other", b"enableElectUncleanMaster=perhaps"):
            answer = await rig.client.request(address, RequestCode.UPDATE_CONTROLLER_CONFIG, None, refused)
            assert answer.code == ResponseCode.NO_PERMISSION
        await trio.sleep(30)
        assert (await rig.info())[0] is None
        assert (await rig.client.request(address, RequestCode.UPDATE_CONTROLLER_CONFIG, None, unclean)).code == 0
        await trio.sleep(0.1)
        assert (await rig.info())[0] == 2
        assert unclean in (await rig.ask(RequestCode.GET_CONTROLLER_CONFIG)).body


async def test_a_change_outlasts_restarts_until_the_file_is_edited(seed: int, autojump_clock: trio.testing.MockClock) -> None:
    async with controllers(seed) as rig:
        name, unclean = await rig.leader(), b"enableElectUncleanMaster=true\n"
        assert (await rig.client.request(f"{name}:{PORT}", RequestCode.UPDATE_CONTROLLER_CONFIG, None, unclean)).code == 0
        for in_file, in_effect in (False, True), (True, True), (False, False):
            rig.crash(name, "power")
            rig.settings["enable_elect_unclean_master"] = in_file
            await rig.start(name)
            assert rig.controllers[name].config.enable_elect_unclean_master == in_effect
