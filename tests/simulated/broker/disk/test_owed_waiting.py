"""Retries, scheduled messages, dead letters or lite topics have filled the disk. They must still reach their consumers, and free it."""

from __future__ import annotations

import pytest
import trio

from simulated.broker import lite_helpers as lite
from simulated.broker.disk.filling import SMALL, add_files
from simulated.broker.disk.owing import busy_day, nack, runtime, subscribe, until_refused
from simulated.broker.disk.retaining import EXPIRING, define, visible
from simulated.broker.harness import BrokerRig, Client, numbers, running
from trmq.cluster_ops.survey.disks import disk_problem, holder_warnings
from trmq.common.record import decode_records
from trmq.message import DEAD_LETTER_ID, RETRY_TOPIC, UNIQ_KEY
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers.send import ConsumerSendMsgBack
from trmq.wire.retention import UNNAMED_HOLDER, Holder, without_holder

RETRIES = "%RETRY%g"
DEAD = "%DLQ%g"
LARGE_FILE = 1 << 18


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


async def disk_of(lab: BrokerRig, files: int) -> Client:
    client = await lab.client()
    await define(client)
    await subscribe(client, "g")
    await client.send("Warm")
    await trio.sleep(6)
    lab.disk.capacity = files * LARGE_FILE
    await trio.sleep(10)
    return client


@pytest.mark.parametrize("delay", [{"TIMER_DELAY_SEC": "120"}, {"DELAY": "6"}], ids=["timer", "level"])
async def test_waiting_messages_that_fill_a_disk_of_few_files_are_delivered(autojump_clock, delay):
    async with running(mapped_file_size_commit_log=LARGE_FILE) as lab:
        client = await disk_of(lab, 11)
        count = 0
        while not (await client.send("T", bytes(10_000), delay)).code:
            count += 1
            await trio.sleep(0.3)
        offset = 0
        for _ in range(24):
            await trio.sleep(10)
            offset = await consume(client, "T", offset)
        assert (offset, (await client.send("T")).remark) == (count, None)


async def test_a_forgotten_group_on_a_disk_of_few_files_stops_no_retry_of_another(autojump_clock):
    async with running(mapped_file_size_commit_log=LARGE_FILE) as lab:
        client = await disk_of(lab, 20)
        await define(client, topic="Old")
        await subscribe(client, "forgotten", "Old")
        sent = await client.send("T", b"fails once")
        await until_refused(client, "Old")
        assert (await nack(client, sent, 1)).code == 0
        await client.commit("g", "T", 0, 1)
        await trio.sleep(60)
        assert await visible(await lab.client(), RETRIES) == [b"fails once"]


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


async def test_a_lite_group_in_its_second_life_keeps_its_messages(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lite_message(lab)
        assert await lite.drain(client) == ["a0"]
        await add_files(client, 3)
        await trio.sleep(70)
        assert (await client.ask(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"})).code == 0
        await lite.create_group(client)
        await until_refused(client, "RMQ_SYS_TRACE_TOPIC")
        await lite.control(client)
        await lite.control(client, "a")
        assert await lite.drain(client) == ["a0"]


async def test_a_binding_to_an_earlier_lite_topic_does_not_cost_a_group_its_backlog(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lite.prepared(await lab.client())
        assert (await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 0
        await define(client)
        await subscribe(client, "g")
        await client.send("T", b"unread")
        await add_files(client, 5)
        await trio.sleep(60)
        assert await visible(client) == [b"unread"]


@pytest.mark.parametrize("holder", [Holder("secret"), Holder("%DLQ%secret"), Holder("secret", "secret"), Holder("%RETRY%secret", "secret")])
def test_a_refusal_for_a_stranger_has_no_part_of_the_holders_remedy(holder):
    assert without_holder(f"full; {holder}: {holder.remedy()}; or free some space") == f"full; {UNNAMED_HOLDER}; or free some space"
