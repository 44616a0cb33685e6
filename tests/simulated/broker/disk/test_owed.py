"""Neither age nor a full disk deletes a message that is owed, and a few old ones do not keep the whole log."""

from __future__ import annotations

import pytest
import trio

from simulated.broker import popping
from simulated.broker.disk.filling import SMALL, add_files
from simulated.broker.disk.owing import (
    DISK_BYTES,
    FILE_BYTES,
    busy_day,
    log_offset,
    nack,
    read_all,
    runtime,
    small_disk,
    subscribe,
    until_refused,
)
from simulated.broker.disk.retaining import EXPIRING, define, purge, visible
from simulated.broker.harness import Client, bodies, numbers, running
from simulated.broker.pair import pair, switch
from simulated.broker.produce.batching import batch
from trmq.broker.features.retention import carrying
from trmq.broker.features.retention.subscribers import DEPLOYMENT_S, LEFT_S
from trmq.cluster_ops.survey.disks import disk_problem, holder_warnings
from trmq.common.record import decode_records
from trmq.log.check.check import check_store
from trmq.message import CARRIED_TOPIC
from trmq.sim.world import World
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_request
from trmq.wire.headers.pull import QueryConsumerOffset, QueryMessage
from trmq.wire.headers.send import ConsumerSendMsgBack

# --- a backlog


async def test_a_backlog_stops_the_producers_until_its_group_has_read_it(autojump_clock):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        await subscribe(client, "billing")
        count, refusal = await until_refused(client)
        assert refusal.code == ResponseCode.SERVICE_NOT_AVAILABLE
        await trio.sleep(3)
        assert "`trmq group delete billing --topic T --yes`" in (await client.send("T")).remark
        assert [body[:4] for body in await read_all(client)] == [b"%04d" % number for number in range(count)]

        await client.commit("billing", "T", 0, count)
        await trio.sleep(3)
        assert (await client.send("T")).code == 0


async def test_a_forgotten_group_is_named_before_the_disk_is_full_and_one_command_releases_it(autojump_clock):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        await subscribe(client, "forgotten")
        for _ in range(12):  # a file each hour, so the disk takes two days
            await add_files(client := await lab.client(), 1, "T")
            await subscribe(client, "eager", offset=lab.broker.store.queue("T", 0).max_offset)
            await trio.sleep(3600)
        client = await lab.client()
        (warning,) = holder_warnings(await runtime(client))
        assert "`trmq group delete forgotten --topic T --yes`" in warning

        count, _ = await until_refused(client)
        await client.commit("eager", "T", 0, 36 + count)
        assert (await client.ask(Code.TRMQ_END_SUBSCRIPTION, {"consumerGroup": "forgotten", "topic": "T"})).code == 0
        await trio.sleep(3)
        assert (await client.send("T")).code == 0
        assert holder_warnings(await runtime(client)) == []


async def test_acks_nacks_and_deletions_pass_while_sends_are_refused(autojump_clock):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        await subscribe(client, "g")
        failed = await client.send("T", b"failed")
        await until_refused(client)

        assert [(await nack(client, failed, level)).code for level in (1, -1)] == [0, 0]
        assert (await client.send("%RETRY%g", b"Java's fallback")).code == 0
        first, *_ = await popping.pop(client, consumerGroup="pops", initMode=0)
        assert await popping.ack(client, first, consumerGroup="pops") == 0
        await trio.sleep(3)
        assert sorted(await read_all(client, "%RETRY%g")) == [b"Java's fallback", b"failed"]
        assert (await client.send("T")).code == ResponseCode.SERVICE_NOT_AVAILABLE
        await purge(client)
        await trio.sleep(3)
        assert (await client.send("T")).code == 0


async def test_age_deletes_only_what_is_finished(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await subscribe(client, "slow")
        await add_files(client, 10, "T")
        await client.commit("slow", "T", 0, 9)
        await trio.sleep(30)
        assert lab.broker.store.queue("T", 0).min_offset == 9
        assert lab.broker.store.min_phy == 3 * FILE_BYTES


async def test_a_group_that_is_reset_during_a_round_keeps_its_messages(autojump_clock, monkeypatch):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await subscribe(client, "g")
        await add_files(client, 10, "T")
        await trio.sleep(15)
        cleaner = lab.broker.opened.store_service.cleaner
        save = cleaner._save_oldest_units

        async def reset_meanwhile() -> None:
            lab.broker.offsets.reset("g", "T", 0, 0)
            await save()

        monkeypatch.setattr(cleaner, "_save_oldest_units", reset_meanwhile)
        await client.commit("g", "T", 0, 30)
        await trio.sleep(30)
        assert lab.broker.store.min_phy == 0


@pytest.mark.parametrize(("attributes", "is_refused"), [(None, True), ("+reserve.time=0.001", False), ("+reserve.time=100", True)])
async def test_a_topic_without_a_group_keeps_its_messages_for_its_whole_time(autojump_clock, attributes, is_refused):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        await define(client, attributes)
        codes = set()
        for _ in range(200):
            codes.add((await client.send("T", bytes(20_000))).code)
            await trio.sleep(0.2)
        assert (ResponseCode.SERVICE_NOT_AVAILABLE in codes) == is_refused
        assert (lab.broker.store.min_phy == 0) == is_refused


async def test_only_the_first_group_of_a_topic_starts_at_its_oldest_message(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lab.client()
        await client.send("T")
        await purge(client)  # so the queue is not young
        await client.send("T")
        starts = []
        for group in "trmq_consume_T", "first", "later":
            await trio.sleep(5)
            await client.heartbeat(group)
            starts.append((await client.ask(Code.QUERY_CONSUMER_OFFSET, QueryConsumerOffset(group, "T", 0))).ext["offset"])
        assert starts == ["2", "1", "2"]


# --- who keeps nothing


@pytest.mark.parametrize("who", ["trial", "broadcasting", "reader", "deleted", "dropped the topic"])
async def test_these_consumers_keep_no_file(autojump_clock, who):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        other = await lab.client("other")
        await busy_day(client, 1)
        if who == "trial":
            await subscribe(other, "trmq_consume_Busy", "Busy")
        elif who == "broadcasting":
            await other.heartbeat("g", {"Busy": "*"}, model="BROADCASTING")
        elif who == "reader":
            await other.pull("Busy", consumer_group="TOOLS_CONSUMER")
        else:
            await subscribe(other, "g", "Busy")
        if who == "deleted":  # as mqadmin does it: the offsets stay
            await other.ask(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"})
        for _ in range(8 if who == "dropped the topic" else 0):
            await other.heartbeat("g", {"T": "*", "%RETRY%g": "*"})
            await client.ask(Code.GET_BROKER_RUNTIME_INFO)
            await trio.sleep(LEFT_S / 4)
        await busy_day(client, 100)
        assert lab.broker.store.carried.count == 0


async def test_a_service_that_shares_its_groups_name_is_owed_its_messages_while_it_is_down(autojump_clock):
    async with running(**EXPIRING) as lab:
        one, other = await lab.client("one"), await lab.client("other")
        await define(one)
        await define(one, topic="U")
        await add_files(one, 2)
        for second in range(0, round(DEPLOYMENT_S) + 600, 20):
            await one.heartbeat("g", {"U": "*", "%RETRY%g": "*"})
            await add_files(one, 1)
            if second < DEPLOYMENT_S + 100:
                await other.heartbeat("g", {"T": "*", "%RETRY%g": "*"})
            await trio.sleep(20)
        await add_files(one, 5, "T")
        await trio.sleep(30)
        assert len(await read_all(one, consumer_group="TOOLS_CONSUMER")) == 15


async def test_messages_that_a_filter_has_rejected_are_finished_without_a_commit(autojump_clock):
    """Java's lite pull consumer commits only behind a message that it has returned."""
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await client.heartbeat("g", {"T": "rare"}, kind="CONSUME_ACTIVELY")
        await client.commit("g", "T", 0, 0)
        await add_files(client, 10, "T")
        assert numbers(await client.pull("T", 0, subscription="rare"))[1] == 30
        await client.pull("T", 30, subscription="rare")
        await trio.sleep(30)
        assert lab.broker.store.min_phy == 9 * FILE_BYTES


# --- carrying


async def leave_remains(client: Client) -> list[Command]:
    """Leave a dead letter, a retry that waits for two hours, a message of a stopped group, and one of a topic without a group."""
    await subscribe(client, "g")
    dead = await client.send("T", b"dead", {"KEYS": "k1 k2 k3 k4 k5", "UNIQ_KEY": "D"})
    retry = await client.send("T", b"retry")
    assert [(await nack(client, dead, -1)).code, (await nack(client, retry, 18)).code] == [0, 0]
    await client.commit("g", "T", 0, 2)
    return [await client.send("T", b"unread", {"KEYS": "k", "TAGS": "a"}), await client.send("Quiet", b"quiet")]


async def check_remains(client: Client, unread: Command) -> None:
    assert await visible(client, "%DLQ%g") == [b"dead"]
    assert await visible(client, "Quiet") == [b"quiet"]
    answer = await client.pull("T", 2, subscription="a")
    ((message),) = decode_records(answer.body)
    assert (message.body, message.queue_offset, message.phy_offset) == (b"unread", 2, log_offset(unread))
    assert bodies(await client.pull("T", 2, subscription="b")) == []
    for topic, key, body in ("T", "k", b"unread"), ("%DLQ%g", "k5", b"dead"):
        assert bodies(await client.ask(Code.QUERY_MESSAGE, QueryMessage(topic, key, 32, 0, 1 << 62))) == [body]
    assert bodies(await client.ask(Code.VIEW_MESSAGE_BY_ID, {"offset": str(log_offset(unread))})) == [b"unread"]


@pytest.mark.slow
async def test_old_remains_outlast_ten_fillings_of_the_disk_and_a_power_cut(autojump_clock):
    async with running(world := World(7), **SMALL) as lab:
        client = await small_disk(lab)
        unread, _ = await leave_remains(client)
        await busy_day(client, 10 * DISK_BYTES // FILE_BYTES)
        assert lab.broker.store.min_phy > 8 * DISK_BYTES
        await check_remains(client, unread)
        told = await runtime(client)
        assert (disk_problem(told, {"cleanFileForciblyEnable": "true"}), holder_warnings(told)) == ("", [])
        world.host("broker").crash("power", kept="none")
    async with running(world, **SMALL) as lab:
        await check_remains(client := await lab.client(), unread)
        assert (await nack(client, unread, 1)).code == 0
        await trio.sleep(7200)
        assert await read_all(await lab.client(), "%RETRY%g") == [b"unread", b"retry"]
    assert check_store(world.host("broker").next_disk).findings == []


async def test_gos_consumer_gets_a_retry_of_a_carried_message(autojump_clock):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        unread, _ = await leave_remains(client)
        await busy_day(client, 2 * DISK_BYTES // FILE_BYTES)
        assert lab.broker.store.min_phy > log_offset(unread)
        header = ConsumerSendMsgBack(log_offset(unread), "g", 1, None, "T", False, 16)
        client.conn.post(encode_request(Code.CONSUMER_SEND_MSG_BACK, 0, header, language="GO"))
        await trio.sleep(3)
        assert await read_all(client, "%RETRY%g") == [b"unread"]


async def test_finished_remains_are_dropped(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await subscribe(client, "g")
        await client.send("T", b"old")
        await add_files(client, 5)
        await trio.sleep(15)
        assert lab.broker.store.carried.count == 1
        await client.send("T", b"new")
        await client.commit("g", "T", 0, 2)
        await add_files(client, 1)
        await trio.sleep(15)
        assert lab.broker.store.carried.count == 0
        assert lab.broker.store.queue("T", 0).min_offset >= 1


async def test_a_file_full_of_dead_letters_is_carried_when_enough_finished_files_follow(autojump_clock):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        await subscribe(client, "g")
        await nack(client, await client.send("T", b"first"), -1)
        await client.commit("g", "T", 0, 1)
        await add_files(client, 5, "%DLQ%g")
        await busy_day(client, 150)
        assert len(await read_all(client, "%DLQ%g")) == 16


async def test_too_many_remains_stay_in_their_file(autojump_clock, monkeypatch):
    monkeypatch.setattr(carrying, "MESSAGES_MAX", 2)
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await subscribe(client, "g")
        await popping.fill(client, 3)
        await add_files(client, 5)
        await trio.sleep(30)
        assert (lab.broker.store.min_phy, lab.broker.store.carried.count) == (0, 0)


async def test_one_popped_message_without_an_ack_keeps_only_itself(autojump_clock):
    async with running(**SMALL) as lab:
        client = await small_disk(lab)
        await client.send("T", b"long job")
        (job,) = await popping.pop(client, invisibleTime=300_000)
        for _ in range(400):
            assert (await client.send("T", bytes(20_000))).code == 0
            (one,) = await popping.pop(client)
            assert await popping.ack(client, one) == 0
            await trio.sleep(0.1)
        assert lab.broker.store.carried.count == 1
        assert (await read_all(client, consumer_group="TOOLS_CONSUMER"))[0] == b"long job"
        await trio.sleep(300)
        client = await lab.client()
        (again,) = await popping.pop(client)
        assert again.message.phy_offset == job.message.phy_offset
        assert await popping.ack(client, again) == 0
        assert await popping.pop(client) == []


async def test_the_messages_of_an_inner_batch_are_carried_from_its_middle(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client, "+queue.type=BatchCQ")
        await subscribe(client, "g")
        assert (await batch(client, 0, 300)).code == 0
        expected = (await read_all(client))[2:]
        await client.commit("g", "T", 0, 2)
        await add_files(client, 8)
        await trio.sleep(30)
        assert lab.broker.store.carried.count == 298
        assert await read_all(client, offset=2) == expected


@pytest.mark.parametrize("how", ["purged", "deleted", "expired"])
async def test_removed_remains_do_not_come_back(autojump_clock, how):
    async with running(world := World(7), **EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await subscribe(client, "g")
        await client.send("T", b"old")
        await add_files(client, 5)
        await trio.sleep(70)
        if how == "purged":
            assert await purge(client) == 1
        elif how == "deleted":
            await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await define(client, "+reserve.time=0.01" if how == "expired" else None)
        await trio.sleep(15)
        await define(client, "+reserve.time=-1")
        await subscribe(client, "g")
        await client.send("T", b"new")
    for _ in range(2):
        async with running(world, **EXPIRING) as lab:
            client = await lab.client()
            assert await visible(client) == [b"new"]
            await add_files(client, 5)
            await trio.sleep(30)
            assert await visible(client) == [b"new"]


async def test_no_client_reads_or_writes_the_chunks(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await leave_remains(client)
        await add_files(client, 5)
        await trio.sleep(15)
        assert lab.broker.store.carried.count
        assert (await client.pull(CARRIED_TOPIC)).code == ResponseCode.TOPIC_NOT_EXIST
        assert (await client.send(CARRIED_TOPIC)).code != 0


@pytest.mark.parametrize("joins", ["before", "after"])
async def test_a_promoted_slave_has_the_remains(autojump_clock, joins):
    async with pair(slaves=int(joins == "before"), slave=SMALL, broker_role="ASYNC_MASTER", **SMALL) as two:
        client = await two.client()
        master = two.lab.brokers["a"]
        await define(client)
        unread, _ = await leave_remains(client)
        await trio.sleep(6)
        for broker in filter(None, map(two.lab.brokers.get, ("a", "a1"))):
            broker.host.disk.capacity = broker.host.disk.used + DISK_BYTES
        await trio.sleep(10)
        await busy_day(client, 100)
        if joins == "after":
            await two.slave(**SMALL)
        await trio.sleep(20)
        slave = two.lab.brokers["a1"]
        assert slave.store.min_phy > log_offset(unread)
        await switch(master, slave, "ASYNC_MASTER")
        await check_remains(client := await two.client("a1"), unread)
        sent = await client.send("Quiet")
        assert (sent.remark, sent.ext.get("queueOffset")) == (None, "1")


async def test_a_slave_with_a_smaller_disk_has_its_master_delete_finished_files(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        disk = two.lab.brokers["a1"].host.disk
        await trio.sleep(6)
        disk.capacity = disk.used + DISK_BYTES
        await trio.sleep(10)
        await busy_day(await two.client(), 100)
        assert two.lab.brokers["a1"].store.min_phy > 0


@pytest.mark.parametrize("how", ["kill", "power"])
async def test_a_restart_keeps_the_lease_of_a_carried_message(autojump_clock, how):
    async with running(world := World(7), **EXPIRING) as lab:
        client = await lab.client()
        await define(client)
        await client.send("T", b"long job")
        assert len(await popping.pop(client, invisibleTime=3_000_000)) == 1
        for _ in range(30):
            await client.send("T", bytes(20_000))
            (one,) = await popping.pop(client)
            await popping.ack(client, one)
            await trio.sleep(1)
        await trio.sleep(30)
        last_snapshot_below = lab.broker.store.max_phy
        await add_files(client, 5)
        await trio.sleep(30)
        assert lab.broker.store.min_phy > last_snapshot_below
        world.host("broker").crash(how)
    async with running(world, **EXPIRING) as lab:
        await trio.sleep(5)
        assert await popping.pop(await lab.client()) == []
        assert lab.broker.offsets.query("g", "T", 0) == 0
