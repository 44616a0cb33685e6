"""Retries, scheduled messages, dead letters or lite topics have filled the disk. They must still reach their consumers, and free it."""

from __future__ import annotations

import pytest
import trio

from simulated.broker import lite_helpers as lite
from simulated.broker.disk.filling import SMALL
from simulated.broker.disk.retaining import define
from simulated.broker.disk.test_owed import busy_day, runtime, subscribe, until_refused
from simulated.broker.harness import BrokerRig, Client, numbers, running
from trmq.cluster_ops.survey.disks import disk_problem, holder_warnings
from trmq.common.record import decode_records
from trmq.message import DEAD_LETTER_ID, RETRY_TOPIC, UNIQ_KEY
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers.send import ConsumerSendMsgBack

RETRIES = "%RETRY%g"
DEAD = "%DLQ%g"


async def limit_disk(lab: BrokerRig, size: int = 8 << 20) -> None:
    await trio.sleep(6)
    lab.disk.capacity = lab.disk.used + size
    await trio.sleep(10)


async def subscribed(lab: BrokerRig) -> Client:
    client = await lab.client()
    await define(client)
    await limit_disk(lab)
    await subscribe(client, "g")
    return client


async def consume(client: Client, topic: str, offset: int, level: int | None = None) -> int:
    """Read what is there, commit it, and return the offset. With a level, give each message back, and stop at a refusal."""
    while (answer := await client.pull(topic, offset, max_msg_nums=1)).body:
        (one,) = decode_records(answer.body)
        back = ConsumerSendMsgBack(one.phy_offset, "g", level or 0, None, "T", False, 1000)
        if level and (await client.ask(Code.CONSUMER_SEND_MSG_BACK, back)).code:
            break
        offset = numbers(answer)[1]
        await client.commit("g", topic, 0, offset)
        await trio.sleep(0.1)
    return offset


async def test_scheduled_messages_that_fill_the_disk_are_named_and_delivered(autojump_clock):
    """One in ten is due later, so no file is free when the others have been delivered."""
    async with running(**SMALL) as lab:
        client = await subscribed(lab)
        count = 0
        while not (await client.send("T", bytes(20_000), {"TIMER_DELAY_SEC": "300" if count % 10 else "600"})).code:
            count += 1
            await trio.sleep(0.1)
        await trio.sleep(20)
        told = await runtime(client)
        assert "scheduled messages are waiting" in holder_warnings(told)[0]
        assert "sends are refused" in disk_problem(told, {"cleanFileForciblyEnable": "true"})

        offset = 0
        for _ in range(120):
            await trio.sleep(10)
            offset = await consume(client, "T", offset)
        assert (offset, (await client.send("T")).remark) == (count, None)


async def test_timers_are_not_copied_round_and_round_while_another_program_fills_the_disk(autojump_clock):
    async with running(**SMALL) as lab:
        client = await subscribed(lab)
        for _ in range(210):
            assert (await client.send("T", bytes(20_000), {"TIMER_DELAY_SEC": "3000"})).code == 0
        await trio.sleep(20)
        lab.disk.capacity = round(lab.disk.used / 0.94)
        size = lab.broker.store.max_phy
        await trio.sleep(600)
        assert lab.broker.store.max_phy < 2.2 * size


async def test_a_backlog_that_fails_for_a_while_is_finished_when_the_database_is_back(autojump_clock):
    async with running(**SMALL) as lab:
        client = await subscribed(lab)
        count, _ = await until_refused(client)
        first_tries = retries = 0
        for _ in range(30):
            first_tries = await consume(client, "T", first_tries, level=5)
            retries = await consume(client, RETRIES, retries, level=5)
            await trio.sleep(10)
        given_back = first_tries + retries
        assert retries > 10

        for _ in range(90):
            first_tries = await consume(client, "T", first_tries)
            retries = await consume(client, RETRIES, retries)
            await trio.sleep(10)
        assert (first_tries, retries, (await client.send("T")).remark) == (count, given_back, None)


@pytest.mark.parametrize("files_go", [True, False])
async def test_dead_letters_that_fill_the_disk_are_resent_as_far_as_the_slaves_could_follow(autojump_clock, files_go):
    async with running(**SMALL) as lab:
        client = await subscribed(lab)
        for topic in DEAD, RETRIES:
            await define(client, topic=topic, queues=1)
        ids = []
        while lab.broker.store.writable:
            ids.append((await client.send(DEAD, bytes(20_000), {RETRY_TOPIC: "T", UNIQ_KEY: f"key{len(ids)}"})).ext["msgId"])
            await trio.sleep(0.1)
        if not files_go:
            lab.broker.opened.store_service.cleaner.policy.may_keep_more = lambda: True

        resent = 0
        for letter in ids:
            if (await client.send(RETRIES, bytes(20_000), {RETRY_TOPIC: "T", UNIQ_KEY: f"key{resent}", DEAD_LETTER_ID: letter})).code:
                break
            resent += 1
            await client.commit("g", RETRIES, 0, resent)
            await trio.sleep(0.5)
        assert (resent == len(ids)) == files_go
        assert lab.disk.used < 0.95 * lab.disk.capacity


async def lite_message(lab: BrokerRig) -> Client:
    client = await lite.prepared(await lab.client())
    await lite.control(client, "a")
    await lite.send(client, "a0")
    await limit_disk(lab, 3 << 20)
    return client


async def test_a_finished_lite_message_stops_no_producer(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lite_message(lab)
        assert await lite.drain(client) == ["a0"]
        await busy_day(client, 100)


@pytest.mark.parametrize("how", ["read", "released"])
async def test_an_unread_lite_message_stays_on_a_full_disk(autojump_clock, how):
    async with running(**SMALL) as lab:
        client = await lite_message(lab)
        await until_refused(client, "RMQ_SYS_TRACE_TOPIC")
        await trio.sleep(3)
        assert "`trmq group delete g --topic T --yes`" in (await client.send("Busy")).remark
        if how == "read":
            await lite.control(client, "a")
            assert await lite.drain(client) == ["a0"]
        else:
            await subscribe(client, "plain", offset=1)  # a topic without any group would keep the message
            assert (await client.ask(Code.TRMQ_END_SUBSCRIPTION, {"consumerGroup": "g", "topic": "T"})).code == 0
        await trio.sleep(3)
        assert (await client.send("Busy")).remark is None
