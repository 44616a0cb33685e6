"""A slave of `trmq serve --groups` passes a new topic on to its elected master."""

from __future__ import annotations

import pytest

from simulated.failover.group import MODES, Group, group, until
from trmq.cli.servers import siblings
from trmq.message import READ, WRITE
from trmq.remoting import RemotingClient

pytestmark = pytest.mark.slow


async def pass_on(made: Group, name: str) -> None:
    client = RemotingClient(made[name].host, made.lab.nursery)
    await siblings.create_in_group(made[name], client, siblings.NewTopic("new", 3, READ | WRITE, 0))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("slave", [0, 1])
async def test_a_topic_that_comes_during_an_election_reaches_all_brokers(autojump_clock, seed, mode, slave):
    async with group(mode, seed=seed) as made:
        master = await made.master()
        await made.settled()
        made.crash(master)
        left = made.others(master)
        made.lab.nursery.start_soon(pass_on, made, left[slave])
        await until(lambda: all("new" in made[name].topics for name in left), 60)
        assert [made[name].topics.get("new").write_queue_nums for name in left] == [3, 3]


async def test_a_topic_that_is_created_between_the_two_requests_keeps_its_queues(autojump_clock, seed, monkeypatch):
    async def ask_and_create(*request):
        answer = await ask(*request)
        made[master].topics.create("new", 16)
        return answer

    ask = siblings._ask
    monkeypatch.setattr(siblings, "_ask", ask_and_create)
    async with group("vote", seed=seed) as made:
        master = await made.master()
        await pass_on(made, made.others(master)[0])
        assert made[master].topics.get("new").read_queue_nums == 16
