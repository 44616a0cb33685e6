"""The spread moves a master just after a cluster has become healthy, which is when its operator begins to use it."""

import pytest
import trio

from simulated.broker.secured import ROOT, SECURED
from simulated.failover.group import MODES, OK, group
from simulated.failover.machines.layout import machines
from simulated.relay.rig import answers, send
from trmq.broker.serving.switching import hand_over

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", MODES)
async def test_no_change_fails_in_a_hand_over(autojump_clock, seed, mode):
    async def change(name):
        await mq.admin.create_topic(name)
        await mq.admin.create_group(name)
        await mq.admin.access.create_user(name, "secret")
        await mq.admin.delete_topic(name)

    async with group(mode, seed=seed, **SECURED) as made, made.lab.connect(credentials=ROOT) as mq:
        made.lab.nodes.delay_links(lambda rng: rng.uniform(0.001, 0.002))
        for step in range(25):
            await made.settled()
            old = await made.master()
            new = made[made.others(old)[0]]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(change, name := f"x{step}")
                await trio.sleep(step * 0.005)
                made[old].round.nursery.start_soon(hand_over.transfer, made[old].round, new.failover.own_id)
            await made.master(but=old)
            assert (name in new.topics, new.groups.get(name) is not None, name in new.users.table) == (False, True, True)


async def test_sends_are_forwarded_to_a_machine_that_was_replaced_since_the_last_hand_over(autojump_clock, seed):
    async def move(to):
        master = made.brokers[made.masters()["a"]]["a"]
        if master is not made.brokers[to]["a"]:
            master.round.nursery.start_soon(hand_over.transfer, master.round, to + 1)
        await trio.sleep(1)

    async with machines(seed, 1) as (made, mq):
        for opaque in 1, 2:
            await move(0)
            await move(1)
            stream = await made.world.host("java").connect(("a.mq0.test", 10911))
            await stream.send_all(send(opaque))
            assert [answer.code for answer in await answers(stream, 1)] == [OK]
            await made.lose(1, "replace")
            await made.start(1)
            await made.healthy(mq)
