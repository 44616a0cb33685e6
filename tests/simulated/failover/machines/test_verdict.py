"""What `trmq ha status` says first, and what a healthy status does not say."""

import pytest
import trio

from simulated.failover.group import MODES, group
from trmq.cluster_ops.survey.cluster import survey
from trmq.cluster_ops.survey.verdict import verdict

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", MODES)
async def test_the_first_sentence_follows_each_failure(autojump_clock, seed, mode):
    async with group(mode, seed=seed) as made, made.lab.connect() as mq:
        slaves = made.others(await made.master())
        await trio.sleep(5)
        assert verdict(await survey(mq, None)) == "The cluster is healthy: it can tolerate the failure of any one broker."
        made.crash(slaves[0], "power")
        assert verdict(await survey(mq, "a"), "a") == "Broker group a is not healthy: the failure of one broker can stop the sends to a."
        made.crash(slaves[1], "power")
        assert verdict(await survey(mq, None)) == "The cluster is not healthy: sends to a may fail now."


async def test_a_group_of_the_machines_that_has_never_registered_is_a_problem(autojump_clock, seed):
    async with group("vote", seed=seed) as made, made.lab.connect() as mq:
        await made.settled()
        for name in made.names:
            made[name].group_count = 2
        assert ["a-g2" in problem for problem in (await survey(mq, None))[0]["problems"]] == [True]
        assert verdict(await survey(mq, None)) == "The cluster is not healthy, but it can still tolerate the failure of any one broker."


async def test_the_refusal_of_a_former_master_is_not_shown_once_it_follows(autojump_clock, seed):
    async with group("vote", seed=seed) as made, made.lab.connect() as mq:
        old = await made.master()
        await made.send(old, b"kept")
        made.cut(old)
        with trio.move_on_after(0.1):
            await made.send(old, bytes(5000))
        await made.master(but=old)
        made.lab.nodes.heal()
        await made.settled()
        master = (await survey(mq, None))[0]["members"][0]
        assert master["refused"] > 0
        assert master["last_refusal"] == ""
