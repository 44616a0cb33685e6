"""An offset is doubted only for a recorded loss or deletion, once, and never against the application's will."""

from __future__ import annotations

import json

import pytest
import trio

from simulated.broker.harness import OLD, bodies, numbers, running
from simulated.broker.pair import pair, promoted, put
from simulated.client import lab as cluster
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.tables.divergences import LOSSES_MAX, PATH, Divergence, Divergences, Reading
from trmq.common.record import decode_records
from trmq.log.base.config_file import persist
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import PULL_LITE, UpdateConsumerOffset

MOVED, OK = ResponseCode.PULL_OFFSET_MOVED, ResponseCode.SUCCESS
WAITS = {"sys_flag": 4 | 2}
JOB = {"kind": "CONSUME_ACTIVELY", "version": 0}
"""The heartbeat of a pull consumer that keeps its own offsets. It names no time of subscription."""
AS_MASTER = {"broker_role": "SYNC_MASTER", "broker_id": 0}


async def named(two, name, **heartbeat):
    client = await two.client("a1")
    client.name = name
    await client.heartbeat(**heartbeat)
    return client


async def restart(two):
    two.lab.brokers["a1"].stop()
    await trio.sleep(10)
    two.lab.crash("a1")
    return await two.slave(1, **AS_MASTER)


@pytest.mark.parametrize("before", ["nothing", "kill", "power cut under SYNC_FLUSH"])
@pytest.mark.parametrize("has_heartbeat", [False, True])
async def test_without_a_loss_each_offset_is_served_and_stored(autojump_clock, before, has_heartbeat):
    config = {"flush_disk_type": "SYNC_FLUSH" if "SYNC" in before else "ASYNC_FLUSH"}
    async with pair(slaves=0, **config) as one:
        await put(await one.client())
        if before != "nothing":
            await trio.sleep(1)
            one.lab.world.host("broker-a").crash(before.split()[0])
            await one.master(**config)
        client = await one.client()
        for number in range(5):
            await put(client, b"%d" % number)
        if has_heartbeat:
            await client.heartbeat(**JOB)
        broker = one.lab.brokers["a"]
        broker.groups.find("g")
        await client.commit("g", "T", 0, 3)
        assert broker.offsets.query("g", "T", 0) == 3
        assert bodies(await client.pull(offset=5, sys_flag=4 | 2 | PULL_LITE)) == [b"4"]
        assert broker.stats.offset_corrections == 0


@pytest.mark.slow
@pytest.mark.parametrize("minutes", [9, 11])
async def test_no_restart_lets_a_broadcasting_consumer_skip_the_new_messages(autojump_clock, minutes):
    async with promoted(common=20, lost=10, stored=15) as (two, _):
        await trio.sleep(60 * minutes)
        await restart(two)
        answer = await (await named(two, "late", model="BROADCASTING")).pull(offset=30, **WAITS)
        assert answer.code == MOVED
        assert numbers(answer)[1] <= 20


@pytest.mark.slow
async def test_a_loss_outlasts_the_retention_time(autojump_clock):
    async with promoted(5, 3, 6, file_reserved_time=0) as (two, _):
        await trio.sleep(3700)
        await restart(two)
        assert (await (await two.client("a1")).pull(offset=8, **WAITS)).code == MOVED


@pytest.mark.parametrize(
    ("group", "heartbeat", "code"), [("g", {"model": "BROADCASTING"}, MOVED), ("g", JOB, MOVED), ("newer", JOB, OK)], ids=str
)
async def test_a_quiet_queue_knows_of_a_loss_that_retention_has_passed(autojump_clock, group, heartbeat, code):
    async with pair() as two:
        await put(client := await two.client())
        await client.pull(consumer_group="g")
        await trio.sleep(1)
        two.lab.crash("a")
        master = two.lab.brokers["a1"]
        await master.change_role("ASYNC_MASTER")
        client = await two.client("a1")
        for _ in range(12):
            await client.send("busy", bytes(200_000))
        await trio.sleep(1)
        while len(master.store.log.segments) > 1:
            assert await master.opened.store_service.cleaner.drop_lost(master.store.log.segments[0])
        for number in range(6):
            await put(client, b"new%d" % number)
        await restart(two)
        late = await named(two, "late", group=group, **heartbeat)
        assert (await late.pull(offset=4, consumer_group=group, **WAITS)).code == code


@pytest.mark.parametrize("is_lost", [True, False])
async def test_a_reader_whose_trail_is_older_than_the_log_skips_nothing(autojump_clock, is_lost):
    async with pair() as two:
        await put(client := await two.client(), b"kept")
        await trio.sleep(1)
        if is_lost:
            two.lab.crash("a1")
        await put(client, b"last")
        await trio.sleep(1)
        trail = ",".join(f"{one.queue_offset}:{one.phy_offset}:{one.store_ms}" for one in decode_records((await client.pull()).body))
        two.lab.crash("a")
        master = await two.slave() if is_lost else two.lab.brokers["a1"]
        await master.change_role("ASYNC_MASTER")
        client = await two.client("a1")
        for _ in range(12):
            await client.send("busy", bytes(200_000))
        await trio.sleep(1)
        while len(master.store.log.segments) > 1:
            assert await master.opened.store_service.cleaner.drop_lost(master.store.log.segments[0])
        for number in range(3):
            await put(client, b"new%d" % number)
        reader = await two.client("a1", "reader")
        answer = await reader.pull(offset=2, own_place=True, last_read=trail, sub_version=master.now_ms(), **WAITS)
        assert (answer.code, numbers(answer)[1]) == ((MOVED, 1) if is_lost else (OK, 5))


@pytest.mark.slow
@pytest.mark.parametrize("model", ["BROADCASTING", "CLUSTERING"])
async def test_each_push_consumer_is_checked_once_also_across_a_restart(autojump_clock, model):
    async with promoted(5, 3, 6) as (two, _):
        await (await named(two, "first", model=model)).pull(offset=5, **WAITS)
        await restart(two)
        assert (await (await named(two, "first", model=model)).pull(offset=8, **WAITS)).code == OK
        assert (await (await named(two, "second", model=model)).pull(offset=8, **WAITS)).code == MOVED


async def test_a_job_with_its_own_offsets_is_checked_once_although_each_run_has_another_id(autojump_clock):
    """Its first pull comes before its heartbeat."""
    async with promoted(5, 3, 6) as (two, client):
        await client.pull(offset=5, **WAITS)
        await client.heartbeat(**JOB)
        await client.pull(offset=7, **WAITS)
        assert (await (await named(two, "next", **JOB)).pull(offset=8, **WAITS)).code == OK
        older = await named(two, "older", kind="CONSUME_ACTIVELY", version=OLD)
        assert (await older.pull(offset=8, **WAITS)).code == MOVED, "it ran before the loss, beside the job"


@pytest.mark.slow
@pytest.mark.parametrize(("later_s", "code"), [(1, MOVED), (601, OK)])
async def test_a_job_without_a_heartbeat_is_trusted_when_running_consumers_have_had_time_to_return(autojump_clock, later_s, code):
    async with promoted(5, 3, 6) as (two, client):
        await client.pull(offset=5, **WAITS)
        await trio.sleep(later_s)
        assert (await (await two.client("a1")).pull(offset=8, **WAITS)).code == code


@pytest.mark.parametrize("heartbeat", [JOB, {"model": "BROADCASTING"}], ids=["job", "broadcasting"])
async def test_a_consumer_that_crashes_before_it_saves_the_corrected_offset_is_moved_once_more(autojump_clock, heartbeat):
    async with promoted(5, 3, 6) as (two, _):
        for _ in range(2):
            run = await named(two, "same", **heartbeat)
            assert [(await run.pull(offset=offset, **WAITS)).code for offset in (8, 5)] == [MOVED, OK]
        assert (await (await named(two, "same", **heartbeat)).pull(offset=8, **WAITS)).code == OK, "each run may end at this offset"


async def test_a_commit_does_not_vouch_for_a_pull_that_waits_at_a_new_store(autojump_clock):
    async with running() as lab:
        java = await lab.client()
        for _ in range(3):
            await java.send("T")
        next(iter(lab.broker.housekeeping.histories)).language = "JAVA"
        assert (await java.pull(offset=2, sys_flag=2, subscription=None, sub_version=OLD)).code == ResponseCode.SUBSCRIPTION_NOT_EXIST
        await java.commit("g", "T", 0, 2)
        await java.heartbeat()
        assert (await java.pull(offset=2, sys_flag=2, subscription=None, sub_version=OLD)).code == MOVED


async def test_a_group_that_is_newer_than_a_deletion_may_start_anywhere(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await client.pull(consumer_group="old")
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await client.send("T"), await client.send("T")
        assert [(await client.pull(offset=1, consumer_group=group)).code for group in ("new", "old")] == [OK, MOVED]


async def test_after_a_restart_a_new_member_does_not_vouch_for_one_that_is_older_than_a_deletion(autojump_clock):
    async with pair(slaves=0) as one:
        client, subscribed_ms = await one.client(), one.lab.brokers["a"].now_ms()
        await client.send("T")
        await client.pull()
        await trio.sleep(1)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await client.send("T"), await client.send("T")
        await trio.sleep(6)
        one.lab.crash("a")
        await one.master()
        new, older = await one.client(name="new"), await one.client(name="older")
        await new.heartbeat(kind="CONSUME_ACTIVELY")
        await new.pull()
        await older.heartbeat(kind="CONSUME_ACTIVELY", version=subscribed_ms)
        assert (await older.pull(offset=1)).code == MOVED


async def test_a_group_that_was_deleted_with_its_topic_is_not_new(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await client.pull()
        await client.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g", "cleanOffset": "true"})
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await client.send("T"), await client.send("T")
        assert (await client.pull(offset=1)).code == MOVED


async def test_a_reader_goes_on_although_its_trail_cannot_be_compared(autojump_clock):
    """The messages of a snapshot have log offsets that have expired. Here the trail is empty instead."""
    async with promoted(5, 3, 6) as (_, client):
        reader = {"own_place": True, "last_read": "", "max_msg_nums": 2}
        assert [(await client.pull(offset=offset, **reader)).code for offset in (5, 7, 9)] == [OK] * 3


async def test_a_served_consumer_cannot_commit_an_offset_of_the_longer_former_topic(autojump_clock):
    """A lite pull consumer commits its old offset until it polls a message."""
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await client.pull()
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await client.send("T")
        await client.pull()
        await client.commit("g", "T", 0, 30)
        assert lab.broker.offsets.query("g", "T", 0) == 0


async def test_a_reader_without_a_group_goes_on_in_a_topic_that_was_created_again(autojump_clock):
    """It pulls in the group of Apache's tools, whose offsets are never doubted."""
    async with cluster.running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        queue = (await producer.send_batch("T", [b"old"] * 2)).queue
        async with mq.reader("T") as reader:
            reader.seek(queue, 0)
            assert len(await reader.getmany(timeout=5)) == 2
            await mq.admin.delete_topic("T")
            await mq.admin.create_topic("T", queues=1)
            await producer.send_batch("T", [b"new"] * 4)
            assert [message.offset for message in await reader.getmany(timeout=5)] == [0, 1, 2, 3]


@pytest.mark.parametrize(("kind", "second"), [("CONSUME_ACTIVELY", OK), ("CONSUME_PASSIVELY", MOVED)])
async def test_only_a_pull_consumer_insists_by_asking_again(autojump_clock, kind, second):
    async with promoted(5, 3, 6) as (_, client):
        await client.heartbeat(kind=kind)
        assert [(await client.pull(offset=8, **WAITS)).code for _ in range(2)] == [MOVED, second]


async def test_only_a_tool_gets_its_commit_by_repeating_it(autojump_clock, caplog):
    async with promoted(5, 3, 6) as (two, client):
        master = two.lab.brokers["a1"]
        master.groups.find("g")
        for _ in range(3):
            await client.commit("g", "T", 0, 8)
        assert (master.offsets.query("g", "T", 0), master.stats.offset_corrections) == (5, 3)
        assert caplog.text.count("the commit of offset 8") == 1
        for code in ResponseCode.SYSTEM_BUSY, OK:
            tool = await two.client("a1")
            assert (await tool.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 8))).code == code
        assert master.offsets.query("g", "T", 0) == 8


async def test_a_corrected_pull_is_logged_and_counted(autojump_clock, caplog):
    async with promoted(5, 3, 6) as (two, client):
        await client.pull(offset=8, **WAITS)
        assert two.lab.brokers["a1"].stats.offset_corrections == 1
        assert "group g, topic T, queue 0: the pull of offset 8" in caplog.text


async def test_each_deletion_of_a_topic_needs_another_check(autojump_clock):
    async with running() as lab:
        for _ in range(2):
            client = await lab.client()
            await client.send("T")
            await client.heartbeat(**JOB)
            await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
            await client.send("T"), await client.send("T")
            assert [(await client.pull(offset=offset)).code for offset in (1, 0)] == [MOVED, OK]


@pytest.mark.slow
@pytest.mark.parametrize("restarts_first", [False, True])
async def test_the_doubt_ends_when_the_former_master_shows_that_nothing_was_lost(autojump_clock, restarts_first):
    async with pair() as two:
        await put(await two.client())
        await trio.sleep(1)
        two.lab.crash("a")
        await two.lab.brokers["a1"].change_role("ASYNC_MASTER")
        client = await two.client("a1")
        for _ in range(10):
            await put(client)
        assert (await client.pull(offset=8, **WAITS)).code == MOVED
        if restarts_first:
            await restart(two)
        former = await two.master(broker_role="SLAVE", broker_id=2)
        await trio.sleep(15)
        assert (await (await two.client("a1")).pull(offset=8, **WAITS)).code == OK
        assert not former.divergences.losses


@pytest.mark.slow
async def test_the_first_of_three_masters_cannot_speak_for_the_second(autojump_clock):
    async with pair(slaves=2) as three:
        await put(await three.client())
        await trio.sleep(5)
        three.lab.crash("a")
        three.lab.crash("a2")
        await three.lab.brokers["a1"].change_role("ASYNC_MASTER")
        client = await three.client("a1")
        for _ in range(7):
            await put(client, b"lost")
        three.lab.crash("a1")
        await trio.sleep(200)
        await three.slave(2, broker_role="ASYNC_MASTER", broker_id=0)
        client = await three.client("a2")
        for _ in range(10):
            await put(client, b"new")
        await three.master(broker_role="SLAVE", broker_id=3)
        await trio.sleep(15)
        answer = await client.pull(offset=8, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 1)


@pytest.mark.slow
async def test_a_master_that_returns_doubts_its_consumers_when_it_hears_of_one_in_between(autojump_clock):
    async with promoted(5, 0, 3) as (two, _):
        await trio.sleep(30)
        two.lab.crash("a1")
        await trio.sleep(200)
        await two.master()
        client = await two.client()
        for _ in range(4):
            await put(client)
        await trio.sleep(5)
        answer = await client.pull(offset=8, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 5)


@pytest.mark.parametrize(("minutes", "code"), [(1, MOVED), (11, OK)])
async def test_a_recent_loss_under_an_earlier_release_still_counts(autojump_clock, minutes, code):
    """Such a store has only the role's file. That release does not note who has been checked, so an older loss would move them all."""
    async with promoted(5, 3, 6) as (two, _):
        host = two.lab.world.host("broker-a1")
        assert json.loads(host.disk.peek("trmq/role.json"))["partedAt"] == two.lab.brokers["a1"].divergences.losses[0].at
        await trio.sleep(60 * minutes)
        await persist(host.disk, PATH, b"{}")
        host.crash("kill")
        await two.slave(1, **AS_MASTER)
        assert (await (await two.client("a1")).pull(offset=8, **WAITS)).code == code


def test_a_loop_of_crashes_keeps_the_earliest_divergence():
    table = Divergences(lambda: None)
    for number in range(1, 3 * LOSSES_MAX):
        table.add(Divergence(100 * number, 100 * number, ms=5))
    assert (len(table.known), table.known[0].at) == (LOSSES_MAX, 100)
    assert len({one.ms for one in table.known}) == LOSSES_MAX, "the clock stands still"


def test_readers_and_histories_have_a_limit(monkeypatch):
    monkeypatch.setattr("trmq.broker.tables.divergences.READERS_MAX", 3)
    monkeypatch.setattr("trmq.broker.services.clients.history.HISTORY_MAX", 3)
    table, history = Divergences(lambda: None), ConnectionHistory()
    for number in range(5):
        table.note_reader(f"T@g@{number}", "client", Reading(1))
        history.note_given(number, 1)
    assert (list(table.readers), list(history.given)) == (["T@g@2", "T@g@3", "T@g@4"], [2, 3, 4])


async def test_a_seek_from_another_task_is_not_undone_by_a_waiting_read(autojump_clock):
    async with cluster.running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        queue = (await producer.send_batch("T", [b"old"] * 3)).queue
        async with mq.reader("T") as reader, trio.open_nursery() as nursery:

            async def seek_back():
                await trio.sleep(1)
                reader.seek(queue, 1)
                await producer.send("T", b"new")

            reader.seek(queue, 3)
            nursery.start_soon(seek_back)
            assert [message.offset for message in await reader.getmany(timeout=5)] == [1, 2, 3]


async def test_a_tools_commit_replaces_a_reset_once_that_was_announced(autojump_clock):
    async with running() as lab:
        consumer, tool = await lab.client(), await lab.client("tool")
        await consumer.send("T"), await consumer.send("T")
        await consumer.heartbeat()
        lab.broker.offsets.reset("g", "T", 0, 0)
        for stored in 0, 1:
            await tool.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 1))
            assert lab.broker.offsets.query("g", "T", 0) == stored
            await consumer.pull(offset=2)


async def test_a_subscription_from_a_clock_that_is_ahead_is_not_newer_than_a_deletion(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await client.heartbeat(version=lab.broker.now_ms() + 60_000)
        await trio.sleep(1)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await client.send("T"), await client.send("T")
        assert (await client.pull(offset=1, **WAITS)).code == MOVED


async def test_a_trail_of_a_former_store_goes_back_beyond_a_later_loss(autojump_clock):
    async with promoted(5, 3, 6) as (_, client):
        answer = await client.pull(offset=8, own_place=True, last_read="7:1:5")
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)
