"""Setting a limit or a pause while a broker group is not there."""

import pytest
import trio

from simulated.grpc_proxy.rig import running
from trmq.errors import ConfigError, ConnectionLost, RequestTimeout
from trmq.wire.limits import CONSUME_RATE, PAUSED_UNTIL, SEND_RATE


def broker(rig, name):
    return rig.cluster._nodes[name].server


@pytest.mark.parametrize("shape", [{}, {"slaves": 1, "role": "sync_master"}], ids=["all-down", "slave-only"])
async def test_a_broker_group_without_a_master_is_named_and_the_others_are_changed(autojump_clock, seed, shape):
    async with running(seed, groups=2, **shape) as rig:
        admin, named = rig.admin, r"is not changed at a \(it is changed only at b\): broker group a has no master now"
        await admin.create_group("g")
        await trio.sleep(15)
        await rig.cluster.kill("a-0")
        await trio.sleep(5)
        for change in lambda: admin.limit_topic("T", 5), lambda: admin.limit_group("g", 7), lambda: admin.pause_group("g"):
            with pytest.raises(ConnectionLost, match=named):
                await change()
        assert broker(rig, "b-0").topics.get("T").attributes == {SEND_RATE: "5"}
        assert set((await admin.group("g"))["attributes"]) == {CONSUME_RATE, PAUSED_UNTIL}
        with pytest.raises(ConnectionLost, match=named):
            await admin.resume_group("g")
        assert (await admin.group("g"))["attributes"] == {CONSUME_RATE: "7"}


async def test_a_hung_master_does_not_delay_the_pause_at_the_others(autojump_clock, seed):
    async def pause():
        with pytest.raises((RequestTimeout, ConnectionLost), match=r"group g is not changed at a \(it is changed only at b\)"):
            await rig.admin.pause_group("g")

    async with running(seed, groups=2) as rig:
        await rig.admin.create_group("g")
        rig.cluster.world.hosts["a-0"].pause()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pause)
            await trio.sleep(1)
            assert broker(rig, "b-0").throttles.get("g") is not None


async def test_a_master_that_lacks_the_group_gets_it_with_the_pause(autojump_clock, seed):
    async with running(seed, groups=2) as rig:
        with pytest.raises(ConfigError, match="group g does not exist"):
            await rig.admin.pause_group("g")
        await rig.mq._instance.ask(rig.cluster.address("a-0"), 200, {}, b'{"groupName": "g", "retryMaxTimes": 3}')
        await rig.admin.pause_group("g")
        copy = await rig.admin.group("g")  # the last broker group's
        assert (copy["retryMaxTimes"], broker(rig, "b-0").throttles.get("g") is not None) == (3, True)
