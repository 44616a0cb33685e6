"""A message that was carried forward counts as present for each other part of the broker."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.disk.filling import SMALL, add_files
from simulated.broker.disk.owing import busy_day, log_offset, nack, small_disk, subscribe, until_refused
from simulated.broker.disk.retaining import EXPIRING, define, visible
from simulated.broker.harness import bodies, running
from simulated.broker.secured import ROOT, SECURED, member, signing
from trmq.broker.features.retention import carrier, carrying
from trmq.wire.codes import RequestCode as Code
from trmq.wire.retention import HOUR_MS


async def test_a_normal_user_gives_a_carried_message_back(autojump_clock):
    async with running(**(SECURED | EXPIRING)) as lab:
        root, shop = await signing(lab, ROOT), await member(lab, "shop", "Topic:T All", "Group:g All")
        await define(root)
        await subscribe(root, "g")
        old = await root.send("T", b"old")
        await add_files(root, 5)
        await trio.sleep(30)
        assert lab.broker.store.carried.count == 1
        assert bodies(await shop.pull("T")) == [b"old"]
        viewed = await shop.ask(Code.VIEW_MESSAGE_BY_ID, {"offset": str(log_offset(old)), "topic": "T"})
        back = await nack(shop, old, 1)
        assert [(back.code, back.remark), (viewed.code, viewed.remark)] == [(0, None), (0, None)]


@pytest.mark.parametrize("how", ["drained here", "crowded out"])
async def test_a_sweep_keeps_carried_dead_letters(autojump_clock, how):
    async with running(**EXPIRING, auto_create_subscription_group_max=2) as lab:
        client = await lab.client()
        await define(client)
        if how == "drained here":  # as `move_dead_letters` does it: the stopped group has never been at this broker
            await define(client, topic="%DLQ%g", queues=1)
            assert (await client.send("%DLQ%g", b"dead")).code == 0
        else:
            await subscribe(client, "g")
            await nack(client, await client.send("T", b"dead"), -1)
            await client.commit("g", "T", 0, 1)
            for other in "xy":
                await client.pull("T", consumer_group=other)
        await add_files(client, 5)
        await trio.sleep(3700)
        client = await lab.client()
        assert "%DLQ%g" in lab.broker.topics
        assert await visible(client, "%DLQ%g") == [b"dead"]


async def test_a_group_that_the_limit_has_removed_keeps_its_carried_messages(autojump_clock):
    async with running(**EXPIRING, auto_create_subscription_group_max=2) as lab:
        client = await lab.client()
        await define(client)
        await subscribe(client, "g")
        await client.send("T", b"unread")
        for other in "xy":
            await client.pull("T", consumer_group=other)
        await add_files(client, 5)
        await trio.sleep(3700)
        await add_files(client := await lab.client(), 5)
        await trio.sleep(30)
        assert await visible(client) == [b"unread"]


async def test_finished_carried_messages_do_not_count_against_the_limit(autojump_clock, monkeypatch):
    monkeypatch.setattr(carrying, "MESSAGES_MAX", 10)
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        await subscribe(client, "g")
        for _ in range(10):
            await client.send("T", b"unread")
        await busy_day(client, 60)
        assert lab.broker.store.carried.count == 10
        await define(client, topic="%DLQ%eager", queues=1)
        assert (await client.send("%DLQ%eager", b"dead")).code == 0
        await until_refused(client, "RMQ_SYS_TRACE_TOPIC")
        await client.commit("g", "T", 0, 10)
        await trio.sleep(120)
        assert (await client.send("Busy")).remark is None


async def test_a_round_reads_a_carried_queue_only_for_the_file_that_has_its_messages(autojump_clock, monkeypatch):
    """With 50,000 such queues, a pass for each file would take minutes, and the disk would fill meanwhile."""
    async with running(**SMALL) as lab:
        client = await lab.client()
        await define(client)
        await subscribe(client, "g")
        await client.send("T", b"unread")
        await add_files(client, 8)
        reads = []
        next_batch = carrying.next_batch
        for module in carrying, carrier:
            monkeypatch.setattr(module, "next_batch", lambda *arguments: reads.append(arguments) or next_batch(*arguments))

        cleaner = lab.broker.opened.store_service.cleaner
        await trio.sleep(60)
        assert await cleaner.clean(cleaner.now_ms() + 100 * HOUR_MS, due=True) > 5
        assert await visible(client) == [b"unread"]
        assert len({end for _, _, _, end, _ in reads}) == 1
