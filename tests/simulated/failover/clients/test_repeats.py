"""What a proxy needs of an elected group, so that its clients notice no failover."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from simulated.broker.produce.marking import AGAIN, ask, offsets, one
from simulated.failover.group import MODES, group

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("mode", MODES)]


async def successor(made, old):
    """The next master, as soon as it listens."""

    def serving():
        return [name for name, broker in made.lab.brokers.items() if name != old and broker.rounds.serving and not broker.is_slave]

    with trio.fail_after(20):
        while not serving():
            await trio.sleep(0.001)
    return serving()[0]


async def test_repeats_through_two_failovers_are_stored_once_and_in_order(autojump_clock, mode):
    async with group(mode) as made:
        master, requests = await made.master(), [one("a"), one("a"), one("b")]
        await ask(await made.client(master), requests[0])
        for count in 2, 3:
            await made.settled()
            made.crash(old := master)
            master = await successor(made, old)
            assert offsets(await ask(await made.client(master), *requests[:count], mark=AGAIN)) == list(range(count))
            await made.start(old)
        assert await made.read(master) == [b"a", b"a", b"b"]


async def test_a_send_and_its_repeats_meet_at_the_successor_of_a_hand_over(autojump_clock, mode):
    async with group(mode) as made:
        old = await made.master()
        client = await made.client(old)
        await ask(client, one("first"))
        await made.settled()
        async with made.lab.connect() as mq:
            await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(made.others(old)[0]))
        new = await made.master(but=old)
        ways = [partial(ask, client), partial(ask, await made.client(new), mark=AGAIN), partial(ask, await made.client(old), mark=AGAIN)]
        for turn in range(3):
            for way in ways[turn:] + ways[:turn]:
                assert offsets(await way(one(f"k{turn}"), one(f"k{turn}"))) == [1 + 2 * turn, 2 + 2 * turn]
