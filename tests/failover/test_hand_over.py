"""The time without a writable master after an orderly stop or a transfer, as trmq's producer sees it."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from failover.group import MODES, group
from trmq import SendStatus
from trmq.errors import SendFailed

SYNC_S = 0.015
"""A slow disk. Most of the time goes into syncs that follow one another."""


@pytest.mark.parametrize("how", ["stop", "transfer"])
@pytest.mark.parametrize("mode", MODES)
async def test_sends_pause_for_at_most_300_ms_and_all_get_two_copies(autojump_clock, mode, how, seed):
    async with group(mode, seed=seed) as made, made.lab.connect() as mq, mq.producer(group="p") as producer:
        old, acks = await made.master(), []
        await producer.send("T", b"first")
        await trio.sleep(0.6)
        for host in made.world.hosts.values():
            host.disk.latency = SYNC_S

        async def send_until_another_master_answers() -> None:
            while not acks or acks[0][1].offset_message_id[:16] == acks[-1][1].offset_message_id[:16]:
                with suppress(SendFailed):
                    sent = await producer.send("T", b"x")
                    acks.append((trio.current_time(), sent))
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_until_another_master_answers)
            await trio.sleep(0.015)
            if how == "stop":
                made[old].stop()
            else:
                await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(made.others(old)[0]))
        assert max(later[0] - earlier[0] for earlier, later in pairwise(acks)) <= 0.3
        assert {sent.status for _, sent in acks} == {SendStatus.SEND_OK}
