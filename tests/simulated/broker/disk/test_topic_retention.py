"""A topic's own retention and its purge: what they hide, what they keep, and what a second life of a log or a topic changes."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from simulated.broker import popping
from simulated.broker.admin_requests import get, refused
from simulated.broker.disk.filling import SMALL, add_files, fill
from simulated.broker.disk.retaining import EXPIRING, define, purge, visible
from simulated.broker.harness import BrokerRig, Client, bodies, numbers, running
from simulated.broker.pair import pair
from simulated.broker.produce.batching import batch
from simulated.broker.secured import DENIED, SECURED, member
from simulated.broker.timed import after, later
from simulated.client import lab as cluster
from trmq import connect, testing
from trmq.broker.base.turns import finished
from trmq.broker.features.retention.expiry import STEP_MIN_S
from trmq.broker.features.retention.owed import MEASURE_S
from trmq.broker.serving.handlers.admin import purge as purging
from trmq.broker.serving.reports.lag import known_topics
from trmq.broker.tables.deletion import PURGED
from trmq.cluster_ops.survey.disks import disk_problem
from trmq.cluster_ops.survey.topics import topic_row
from trmq.common.record import decode_records
from trmq.errors import RemoteRefused, TrmqError
from trmq.log.check.check import check_store
from trmq.metrics.broker.storage import HELD, DiskForecast, storage_points
from trmq.sim.world import World
from trmq.wire.bodies.report import ConsumeStats
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import QueryMessage
from trmq.wire.headers.send import ConsumerSendMsgBack

MINUTE = "+reserve.time=0.0166667"
MOVED = ResponseCode.PULL_OFFSET_MOVED


async def commit(client: Client, group: str, topic: str, offset: int) -> None:
    await client.pull(topic, consumer_group=group)  # this creates the group
    await client.commit(group, topic, 0, offset)


def log_offset(sent: Command) -> int:
    return int(sent.ext["msgId"][-16:], 16)


async def give_back(client: Client, offset: int, group: str = "g") -> None:
    """The retry comes after a second."""
    answer = await client.ask(Code.CONSUMER_SEND_MSG_BACK, ConsumerSendMsgBack(offset, group, 1, None, "T", False, 16))
    assert answer.code == 0, answer.remark


async def after_a_step(lab: BrokerRig) -> Client:
    """The former connection has been idle for too long."""
    await trio.sleep(STEP_MIN_S + 20)
    return await lab.client()


async def hide(client: Client, how: str) -> None:
    if how == "purge":
        await purge(client)
    else:
        await trio.sleep(61)
        await define(client, MINUTE)
        await trio.sleep(11)


# --- hiding


@pytest.mark.parametrize("how", ["purge", "time"])
async def test_no_request_shows_a_hidden_message_and_each_shows_the_others(autojump_clock, how):
    async with running() as lab:
        client = await lab.client()
        await define(client)
        await commit(client, "g", "T", 0)
        old = await client.send("T", b"old", {"KEYS": "k"})
        await client.send("Other", b"other", {"KEYS": "k"})
        await hide(client, how)
        new = await client.send("T", b"new", {"KEYS": "k"})

        moved = await client.pull("T", 0)
        assert (moved.code, numbers(moved)[1:]) == (MOVED, (1, 1, 2))
        assert (await visible(client), await visible(client, "Other")) == ([b"new"], [b"other"])
        assert [one.message.body for one in await popping.pop(client, consumerGroup="pops")] == [b"new"]
        for topic, found in ("T", [b"new"]), ("Other", [b"other"]):
            assert bodies(await client.ask(Code.QUERY_MESSAGE, QueryMessage(topic, "k", 32, 0, 1 << 62))) == found
        assert [(await client.ask(Code.VIEW_MESSAGE_BY_ID, {"offset": str(log_offset(one))})).code for one in (old, new)] == [1, 0]
        assert (await client.ask(Code.SEARCH_OFFSET_BY_TIMESTAMP, {"topic": "T", "queueId": "0", "timestamp": "0"})).ext["offset"] == "1"
        stats = await get(client, Code.GET_CONSUME_STATS, ConsumeStats, consumerGroup="g", topic="T")
        assert sum(one.broker_offset - one.consumer_offset for one in stats.offset_table.values()) == 1


async def test_a_consumer_that_keeps_up_gets_no_purged_message_from_the_recent_writes(autojump_clock):
    """The kernel answers such pulls without the handler."""
    async with running() as lab:
        client = await lab.client()
        for offset in range(4):
            await client.send("T", b"%d" % offset)
            assert bodies(await client.pull("T", offset, sys_flag=6)) == [b"%d" % offset]
        await client.send("T", b"purged")
        assert await purge(client) == 5
        await client.send("T", b"new")
        assert [(await client.pull("T", 4, sys_flag=6)).code for _ in range(3)] == [MOVED] * 3
        assert bodies(await client.pull("T", 5, sys_flag=6)) == [b"new"]


async def test_the_first_offset_rises_in_rare_steps_and_never_passes_a_young_message(autojump_clock):
    async with running() as lab:
        client, firsts = await lab.client(), set[int]()
        await define(client, MINUTE)
        for number in range(70):
            await client.send("T", b"%d" % number, queue_id=number % 2)
            await trio.sleep(10)
            first = lab.broker.store.queue("T", 0).min_offset
            assert max(0, number - 6 - STEP_MIN_S / 10 - 2) <= 2 * first <= max(0, number - 3)
            firsts.add(first)
        assert len(firsts) == 3


async def test_a_longer_time_brings_nothing_back_and_a_jump_of_the_clock_hides_nothing(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await define(client)
        await client.send("T", b"old")
        await hide(client, "time")
        await client.send("T", b"new")
        lab.world.host("broker").clock.skew_ms += 7_200_000
        await define(client, "+reserve.time=1")
        await trio.sleep(30)
        assert await visible(client) == [b"new"]


async def test_a_shorter_time_hides_only_what_the_named_groups_have_read(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await define(client, f"{MINUTE},+reserve.until.read=pulls;pops")
        await popping.fill(client, 4)
        await commit(client, "pulls", "T", 3)
        popped = await popping.pop(client, consumerGroup="pops", invisibleTime=3_600_000)
        for one in popped[0], popped[2], popped[3]:
            await popping.ack(client, one, consumerGroup="pops")
        client = await after_a_step(lab)
        assert await visible(client) == [b"1", b"2", b"3"]
        await popping.ack(client, popped[1], consumerGroup="pops")
        client = await after_a_step(lab)
        assert await visible(client) == [b"3"]


async def test_a_named_group_that_starts_late_begins_with_what_was_kept_for_it(autojump_clock):
    """In a queue that has lost its beginning, another new group starts at the end."""
    async with running() as lab:
        client = await lab.client()
        await client.send("T", b"purged")
        await commit(client, "first", "T", 1)
        await purge(client)
        await define(client, "+reserve.until.read=late")
        await popping.fill(client, 3)
        await trio.sleep(5)
        starts = []
        for group in "late", "other":
            await client.heartbeat(group)
            starts.append(
                (await client.ask(Code.QUERY_CONSUMER_OFFSET, {"consumerGroup": group, "topic": "T", "queueId": "0"})).ext["offset"]
            )
        assert starts == ["1", "4"]


@pytest.mark.parametrize("history", ["deleted", "older"])
async def test_a_named_group_starts_with_the_first_message_whatever_it_did_before(autojump_clock, history):
    async with running() as lab:
        client = await lab.client()
        await client.send("T", b"purged")
        await purge(client)
        await popping.fill(client, 3)
        await trio.sleep(5)
        await client.heartbeat("g")
        await define(client, "+reserve.until.read=g;pops")
        for group in ("g", "pops") if history == "deleted" else ():
            assert (await client.ask(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": group, "cleanOffset": "true"})).code == 0
        await client.heartbeat("g")
        assert (await client.ask(Code.QUERY_CONSUMER_OFFSET, {"consumerGroup": "g", "topic": "T", "queueId": "0"})).ext["offset"] == "1"
        assert [one.message.body for one in await popping.pop(client, consumerGroup="pops", initMode=1)] == [b"0", b"1", b"2"]


async def test_a_name_that_has_left_the_rule_is_no_group_of_the_topic(autojump_clock):
    async with cluster.running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1, attributes={"reserve.until.read": "biling"})
        await mq.admin.create_topic("T", attributes={"reserve.until.read": ""})
        assert await finished(known_topics(lab.brokers["a"].offsets, lab.brokers["a"].topics)) == {}  # the groups whose lag is reported


@pytest.mark.parametrize("restart", [False, True])
async def test_a_store_time_in_the_future_does_not_stop_the_expiry(autojump_clock, restart):
    async with running(world := World(7), **SMALL) as lab:
        client, clock = await lab.client(), world.host("broker").clock
        await define(client, "+reserve.time=0.1")
        clock.skew_ms += 365 * 86_400_000
        await client.send("T", b"future")
        clock.skew_ms -= 365 * 86_400_000
        await popping.fill(client, 2, queue_id=1)
        if restart:  # then only the files tell its age
            await add_files(client, 2)
        else:
            await trio.sleep(2 * STEP_MIN_S + 20)
            client = await lab.client()
            assert await visible(client) + await visible(client, queue_id=1) == []
            return
    async with running(world, **SMALL) as lab:
        await trio.sleep(2 * STEP_MIN_S + 20)
        client = await lab.client()
        assert await visible(client) + await visible(client, queue_id=1) == []


async def test_a_clock_that_was_back_for_a_moment_hides_no_young_message(autojump_clock):
    async with running() as lab:
        client, clock = await lab.client(), lab.world.host("broker").clock
        await define(client, "+reserve.time=1")
        await client.send("T", b"old")
        await trio.sleep(3591)
        await popping.fill(client := await lab.client(), 3)
        clock.skew_ms -= 86_400_000
        await popping.fill(client, 3, first=3)
        clock.skew_ms += 86_400_000
        await popping.fill(client, 3, first=6)
        await trio.sleep(400)
        assert await visible(await lab.client()) == [b"%d" % number for number in range(9)]


async def test_the_lease_of_a_purged_message_does_not_lock_an_orderly_queue(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await popping.fill(client, 2)
        assert len(await popping.pop(client, order="true", maxMsgNums=1, invisibleTime=3_600_000)) == 1
        await purge(client)
        await client.send("T", b"new")
        assert [one.message.body for one in await popping.pop(client, order="true")] == [b"new"]


async def test_a_purge_ends_leases_and_retries_but_not_timers(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        sent = await client.send("T", b"old")
        await later(client, 20, b"timer")
        assert len(await popping.pop(client, consumerGroup="pops")) == 1
        await give_back(client, log_offset(sent))
        await trio.sleep(3)
        await give_back(client, log_offset(sent))  # this one still waits
        assert bodies(await client.pull("%RETRY%g")) == [b"old"]
        await purge(client)
        assert await after(lab.broker, 30) == [b"timer"]
        assert not (await client.pull("%RETRY%g")).body
        assert [one.message.body for one in await popping.pop(client, consumerGroup="pops")] == [b"timer"]


async def test_a_message_that_is_purged_in_a_consumers_hands_gets_no_retry(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        sent = await client.send("T", b"old")
        await purge(client)
        await give_back(client, log_offset(sent))
        await trio.sleep(3)
        assert not (await client.pull("%RETRY%g")).body


async def test_a_message_that_expires_in_a_consumers_hands_keeps_its_retry(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        sent = await client.send("T", b"old")
        await hide(client, "time")
        await give_back(client, log_offset(sent))
        await trio.sleep(3)
        assert (await visible(client), bodies(await client.pull("%RETRY%g"))) == ([], [b"old"])


async def test_a_batch_topic_is_purged_by_messages(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await define(client, "+queue.type=BatchCQ")
        await batch(client, 0, 5)
        assert await purge(client) == 5
        await batch(client, 5, 3)
        assert [one.queue_offset for one in decode_records((await client.pull("T", 5)).body)] == [5, 6, 7]
        assert (await client.pull("T", 4)).code == MOVED


@pytest.mark.parametrize(
    ("attributes", "said"),
    [
        ("+reserve.time=0", "give hours above 0"),
        ("+reserve.time=3d", "give hours above 0"),
        ("+reserve.until.read=a b", "names of consumer groups"),
        ("+reserve.until.read=" + ";".join(f"g{number}" for number in range(65)), "may name at most 64 groups"),
        ("+reserve.time=1,+cleanup.policy=COMPACTION", "a compaction, lite or static topic"),
        ("+reserve.until.read=g,+message.type=LITE", "a compaction, lite or static topic"),
    ],
)
async def test_a_wrong_rule_is_refused(autojump_clock, attributes, said):
    async with running() as lab:
        answer = await define(await lab.client(), attributes)
        assert (answer.code, said in answer.remark, "T" in lab.broker.topics) == (ResponseCode.INVALID_PARAMETER, True, False)


async def test_only_an_ordinary_topic_is_purged(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await define(client, "+cleanup.policy=COMPACTION")
        for topic, said in ("T", "cannot be purged"), ("rmq_sys_wheel_timer", "system topic"), ("Absent", "not exist"):
            assert said in (await refused(client, Code.TRMQ_PURGE_TOPIC, topic=topic))[1]


async def test_a_purge_needs_the_right_to_delete(autojump_clock):
    async with cluster.running("other") as lab:
        await lab.start_broker("a", **SECURED)
        owner = await member(lab, "owner", "Topic:T All")
        others = [await member(lab, "shop", "Topic:T Pub Sub Get Update"), await member(lab, "neighbour", "Topic:U All")]
        await owner.send("T")
        assert [(await refused(one, Code.TRMQ_PURGE_TOPIC, topic="T"))[0] for one in others] == [DENIED, DENIED]
        assert await purge(owner) == 1


async def test_a_stricter_rule_needs_the_right_to_delete(autojump_clock):
    async with cluster.running("other") as lab:
        await lab.start_broker("a", **SECURED)
        shop, owner = await member(lab, "shop", "Topic:T Get Create Update"), await member(lab, "owner", "Topic:T All")
        assert [(await define(shop, change)).code for change in (None, "+reserve.time=100")] == [0, DENIED]  # unread messages would expire
        assert (await define(owner, "+reserve.time=80")).code == 0
        changes = {MINUTE: DENIED, "+reserve.time=100": 0, "+reserve.time=-1": DENIED, "-reserve.time": DENIED}
        changes |= {"+reserve.until.read=g": 0, "+reserve.until.read=h": DENIED}
        assert {change: (await define(shop, change)).code for change in changes} == changes
        assert (await define(owner, MINUTE)).code == 0


# --- second lives


@pytest.mark.slow
async def test_an_elected_master_keeps_only_a_purge_that_its_group_has_committed(autojump_clock, monkeypatch):
    async with testing.cluster(mode="raft", seed=3, topics={"T": 1}) as group, connect(group.namesrv) as mq, mq.producer() as producer:
        await producer.send("T", b"purged")
        assert await mq.admin.purge_topic("T") == 1
        await producer.send("T", b"kept")
        old, first_offsets = await group.master(), purging._first_offsets
        others = [name for name in group.brokers if name != old]

        async def cut_off(*arguments: Any) -> int:
            monkeypatch.undo()
            for name in others:
                await group.kill(name)
            return await first_offsets(*arguments)

        monkeypatch.setattr(purging, "_first_offsets", cut_off)
        with pytest.raises(TrmqError):
            await mq.admin.purge_topic("T")
        await group.kill(old)
        for name in others:
            await group.restart(name)
        await trio.sleep(20)
        await producer.send("T", b"new")
        await group.restart(old)
        await trio.sleep(60)
        brokers = [group._nodes[name].server for name in group.brokers]
        assert [broker.store.queue("T", 0).min_offset for broker in brokers] == [1, 1, 1]
        assert len({broker.deleted.hidden_below("T") for broker in brokers}) == 1


@pytest.mark.slow
async def test_each_member_of_an_electing_group_hides_what_has_expired(autojump_clock):
    async with testing.cluster(mode="raft", seed=3, topics={"T": 1}) as group, connect(group.namesrv) as mq, mq.producer() as producer:
        await producer.send("T", b"old")
        await trio.sleep(61)
        await producer.send("T", b"new")
        await mq.admin.create_topic("T", attributes={"reserve.time": "0.0166667"})
        await trio.sleep(12)
        assert [group._nodes[name].server.store.queue("T", 0).min_offset for name in group.brokers] == [1, 1, 1]


@pytest.mark.parametrize("stop", ["clean", "power"])
async def test_a_purge_outlasts_a_restart_and_leaves_a_sound_store(autojump_clock, stop):
    async with running(world := World(7)) as lab:
        client = await lab.client()
        await popping.fill(client, 250)
        await purge(client)
        await client.send("T", b"new")
        await lab.broker.opened.store_service.flush()
        if stop == "power":
            world.host("broker").crash("power")
    async with running(world) as lab:
        assert await visible(await lab.client()) == [b"new"]
    assert check_store(world.host("broker").next_disk).findings == []


async def test_a_topic_that_is_created_again_has_neither_the_purge_nor_the_rule(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await define(client, MINUTE)
        await popping.fill(client, 3)
        await purge(client)
        await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await client.send("T", b"new")
        client = await after_a_step(lab)
        assert await visible(client) == [b"new"]


async def test_a_slave_hides_records_that_it_gets_after_the_purge(autojump_clock):
    async with pair() as made:
        client, slave = await made.client(), made.lab.brokers["a1"]
        await client.send("T", b"0")
        await trio.sleep(1)
        size = slave.store.queue("T", 0).unit(0)[1]
        slave.deleted.note(f"{PURGED}T", slave.store.max_phy + size)  # as from a table that has overtaken the log
        await slave.opened.retention.hide()
        await popping.fill(client, 2, first=1)
        await trio.sleep(1)
        assert await visible(await made.client("a1")) == [b"2"]


async def test_a_truncated_purge_hides_none_of_the_next_masters_messages(autojump_clock):
    async with pair(broker_role="ASYNC_MASTER") as made:
        client, world = await made.client(), made.lab.world
        await client.send("T", b"shared")
        await trio.sleep(2)
        made.lab.crash("a1")
        await popping.fill(client, 150)
        assert await purge(client) == 151
        made.lab.crash("a")
        await made.lab.start_broker("a1", broker_name="a", broker_role="ASYNC_MASTER")
        await made.lab.start_broker("a", broker_role="SLAVE", broker_id=1)
        await trio.sleep(10)
        await popping.fill(await made.client("a1"), 2)
        await trio.sleep(2)
        assert world.is_up("broker-a")
        assert await visible(await made.client("a")) == [b"shared", b"0", b"1"]


async def test_a_synchronous_master_says_when_its_slave_lacks_the_purge(autojump_clock):
    async with pair() as made:
        client = await made.client()
        await client.send("T", b"old")
        made.lab.crash("a1")
        assert "a failover may undo it" in (await refused(client, Code.TRMQ_PURGE_TOPIC, topic="T"))[1]
        await made.slave()
        await trio.sleep(5)
        await purge(client)
        assert await visible(await made.client("a1")) == []


# --- holding


async def expire(lab: BrokerRig, client: Client, files: int = 3) -> int:
    """Returns the number of files that are left."""
    await add_files(client, files)
    await trio.sleep(25)
    return len(lab.broker.store.log.segments)


async def test_a_longer_time_keeps_a_message_and_then_lets_it_go(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client, "+reserve.time=0.1")
        await client.send("T", b"kept")
        await commit(client, "g", "T", 1)
        assert (await expire(lab, client), await visible(client)) == (1, [b"kept"])
        await trio.sleep(360 + STEP_MIN_S)
        assert (await visible(await lab.client()), lab.broker.store.carried.count) == ([], 0)


async def test_a_message_stays_for_a_group_without_an_offset_and_then_its_retry_does(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client, "+reserve.until.read=g")
        sent = await client.send("T", b"kept")
        await expire(lab, client)
        await give_back(client, log_offset(sent))
        await commit(client, "g", "T", 1)
        await trio.sleep(3)
        await expire(lab, client)
        assert (await visible(client), await visible(client, "%RETRY%g")) == ([], [b"kept"])
        await commit(client, "g", "%RETRY%g", 1)
        await expire(lab, client)
        assert await visible(client, "%RETRY%g") == []


async def test_a_purge_releases_the_files_that_its_topic_held(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client, "+reserve.until.read=g")
        await add_files(client, 3, "T")
        assert await expire(lab, client, 0) == 3
        await purge(client)
        assert await expire(lab, client, 0) == 1


async def test_a_full_disk_takes_no_held_file_and_the_reports_name_the_holder(autojump_clock):
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await define(client, "+reserve.until.read=g")
        await add_files(client, 12, "T")
        await fill(lab, 0.87)
        assert await expire(lab, client, 0) == 12
        runtime = (await get(client, Code.GET_BROKER_RUNTIME_INFO, KVTable)).table
        assert "sends are refused" in disk_problem(runtime, {"diskSpaceWarningLevelRatio": "90", "diskSpaceCleanForciblyRatio": "85"})
        parts = lab.broker.store, lab.broker.round.replication, lab.broker.opened.owed
        points = [point for point in storage_points(*parts, DiskForecast()) if point and point[0] is HELD]
        assert points == [(HELD, ("T", "g"), lab.broker.store.max_phy)]


async def test_a_retry_of_a_purged_topic_is_not_carried_forward(autojump_clock):
    """The purge is forgotten when its file is deleted, so the retry would be delivered after all."""
    async with running(**EXPIRING) as lab:
        client = await lab.client()
        await give_back(client, log_offset(await client.send("T", b"failed")))
        await trio.sleep(3)
        await purge(client)
        assert (await expire(lab, client), await visible(client, "%RETRY%g")) == (1, [])


@pytest.mark.parametrize(("is_hour", "passes_max"), [(True, 12), (False, 120 / MEASURE_S + 1)])
async def test_the_queues_are_read_once_in_a_round_that_deletes_and_rarely_otherwise(autojump_clock, monkeypatch, is_hour, passes_max):
    async with running(**EXPIRING) as lab:
        client, debts, passes = await lab.client(), lab.broker.opened.owed.debts, []
        monkeypatch.setattr(lab.broker.opened.store_service.cleaner, "_is_hour", lambda ms: is_hour)
        await define(client, "+reserve.until.read=g")
        await add_files(client, 5)
        await add_files(client, 2, "T")
        survey = debts.survey
        monkeypatch.setattr(debts, "survey", lambda limit: passes.append(1) or survey(limit))
        await trio.sleep(119)
        assert 0 < len(passes) <= passes_max


async def test_a_rule_that_comes_during_a_round_stops_it(autojump_clock):
    async with running(**EXPIRING) as lab:
        client, policy = await lab.client(), lab.broker.opened.retention_policy
        await add_files(client, 3, "T")
        may_remove = policy.may_remove

        async def slowly(end: int, reach: int) -> bool:
            may = await may_remove(end, reach)
            await define(client, "+reserve.time=1")
            return may

        policy.may_remove = slowly
        assert await expire(lab, client, 0) == 3


async def test_a_group_that_is_reset_during_the_search_for_old_messages_keeps_them(autojump_clock):
    async with running() as lab:
        client, retention = await lab.client(), lab.broker.opened.retention
        await define(client, "+reserve.until.read=g,+reserve.time=0.01")
        await client.send("T", b"kept")
        await commit(client, "g", "T", 1)
        search = retention._expired_below

        async def slowly(*arguments):
            if end := await search(*arguments):
                lab.broker.offsets.reset("g", "T", 0, 0)
            return end

        retention._expired_below = slowly
        await trio.sleep(STEP_MIN_S + 30)
        assert lab.broker.store.queue("T", 0).min_offset == 0


async def test_the_row_of_a_topic_has_its_rule_its_holders_and_a_difference_between_groups(autojump_clock):
    async with cluster.running("b") as lab, lab.connect() as mq, mq.producer() as producer:
        await lab.start_broker("a", **EXPIRING)
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_topic("T", broker=lab.address("a"), attributes={"reserve.time": "2", "reserve.until.read": "g"})
        queue = next(one for one in (await mq.admin.route("T")).publish if one.broker_name == "a")
        for number in range(4):
            await producer.send("T", lab.world.rng(f"{number}").randbytes(20_000), queue=queue)
        disk = lab.brokers["a"].host.disk
        disk.capacity = disk.used + 150_000
        await trio.sleep(MEASURE_S + 25)
        row = await topic_row(mq, "T")
        assert (row["keep_hours"], row["until_read"]) == (2, ["g"])
        assert [(one["broker"], one["group"]) for one in row["held"]] == [("a", ""), ("a", "g")]
        assert row["unknown"] == ["Not all broker groups have this retention of T: set it again with `trmq topic create`."]
        assert await mq.admin.purge_topic("T") == 4


async def test_a_purge_that_one_broker_group_lacks_says_how_far_it_came(autojump_clock):
    async with cluster.running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        del lab.brokers["b"].round.handlers[Code.TRMQ_PURGE_TOPIC]  # as in an earlier release
        with pytest.raises(RemoteRefused, match=r"broker group b runs Apache RocketMQ or an older trmq.*; only a purged T"):
            await mq.admin.purge_topic("T")
