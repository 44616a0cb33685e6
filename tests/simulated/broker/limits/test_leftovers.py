"""What unused consumer groups leave behind ends, and a group that returns misses nothing."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.features.compacting import SMALL, expire
from simulated.broker.harness import Client, bodies, running
from simulated.broker.pair import OK, members, pair, switch
from simulated.failover.group import MODES, group
from trmq.broker.base.census import Census
from trmq.broker.service import Broker
from trmq.broker.services import stats
from trmq.broker.services.clients.pullers import Pullers
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.upkeep.leftovers import INTERVAL_MAX_S
from trmq.broker.serving.upkeep.sweep import GRACE_S, owner_of
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.metadata import Metadata
from trmq.cluster_ops.survey.replication import describe
from trmq.cluster_ops.survey.reports import ask_all, members_of
from trmq.metrics.broker.lag import LAG
from trmq.metrics.broker.source import lag_of
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers.send import ConsumerSendMsgBack
from trmq.wire.names import BROKER_GROUPS

TWO_GROUPS = SMALL | {"auto_create_subscription_group_max": 2}
SWEPT_S = 22
RETRIES = "%RETRY%g"


async def visit(client: Client, *groups: str, offset: int | None = None, topic: str = "T") -> None:
    """Each group has a consumer for a moment."""
    for name in groups:
        await client.heartbeat(name, {topic: "*"})
        if offset is not None:
            await client.commit(name, topic, 0, offset)
        await client.ask(Code.UNREGISTER_CLIENT, {"clientID": client.name, "consumerGroup": name})


async def crowd_out(client: Client) -> None:
    await visit(client, "x", "y")
    await trio.sleep(SWEPT_S)


async def fail(client: Client, body: bytes, level: int) -> None:
    """Group g gives a new message back. Level 1 takes a second, level 5 a minute, and -1 makes a dead letter."""
    phy = int((await client.send("T", body)).ext["msgId"][-16:], 16)
    assert (await client.ask(Code.CONSUMER_SEND_MSG_BACK, ConsumerSendMsgBack(phy, "g", level))).code == OK


async def declare(client: Client, name: str) -> None:
    assert (await client.ask(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(SubscriptionGroupConfig(name)))).code == OK


async def unread(client: Client, topic: str) -> list[bytes]:
    """What group g gets if it asks before its first heartbeat."""
    start = await client.ask(Code.QUERY_CONSUMER_OFFSET, {"consumerGroup": "g", "topic": topic, "queueId": "0"})
    assert start.code == OK
    return bodies(await client.pull(topic, int(start.ext["offset"])))


def groups_of(broker: Broker) -> set[str]:
    return broker.groups.table.keys() - BROKER_GROUPS


def owners(topics) -> set[str | None]:
    return set(map(owner_of, topics)) - {None}


# --- topics


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_groups_topics_and_routes_stay_bounded_across_failovers(autojump_clock, mode, seed):
    async with group(mode, seed=seed, auto_create_subscription_group_max=2) as made:
        master = await made.master()
        await made.send(master, b"1")
        await declare(await made.client(master), "billing")
        for turn in range(2):
            await visit(await made.client(master), *(f"pod-{turn}-{number}" for number in range(5)))
            await trio.sleep(0.5)
            made.crash(former := master)
            master = await made.master(but=former, within=30)
            await made.start(former)
            await made.settled()
        await crowd_out(await made.client(master))
        for name in made.names:
            assert groups_of(made[name]) == {"billing", "x", "y"}
            assert owners(made[name].topics.table) == {"x", "y"}
            assert not made[name].deleted.table
        assert owners(made.lab.name_servers["names"].registry.queues.topics) == {"x", "y"}


@pytest.mark.parametrize(("crowd", "kept"), [((), {RETRIES, "%DLQ%g"}), (("x", "y"), {"%DLQ%g"})])
async def test_topics_that_an_operator_prepares_wait_for_their_group(autojump_clock, crowd, kept):
    """Go's consumer does not start without its topic. Only at the limit of groups may a retry topic be that of a removed one."""
    async with running(**TWO_GROUPS) as lab:
        client = await lab.client()
        for topic in RETRIES, "%DLQ%g":
            shape = {"defaultTopic": "TBW102", "readQueueNums": "1", "writeQueueNums": "1", "perm": "6", "topicFilterType": "SINGLE_TAG"}
            assert (await client.ask(Code.UPDATE_AND_CREATE_TOPIC, shape | {"topic": topic, "order": "false"})).code == OK
        await visit(client, *crowd)
        await trio.sleep(INTERVAL_MAX_S + SWEPT_S)
        assert {topic for topic in lab.broker.topics.table if owner_of(topic) == "g"} == kept


@pytest.mark.parametrize("kind", ["stored", "waiting", "dead"])
async def test_a_topic_stays_until_its_messages_have_expired(autojump_clock, kind):
    level, topic = {"stored": (1, RETRIES), "waiting": (5, RETRIES), "dead": (-1, "%DLQ%g")}[kind]
    async with running(**TWO_GROUPS) as lab:
        client = await lab.client()
        await fail(client, b"failed", level)
        await trio.sleep(2)
        await crowd_out(client)
        assert topic in lab.broker.topics
        await trio.sleep(60)
        assert await unread(client, topic) == [b"failed"]
        await expire(client, lab.broker)
        await crowd_out(client)
        assert topic not in lab.broker.topics
        assert topic not in lab.broker.store.indexes.topics()


@pytest.mark.slow
async def test_a_retry_that_a_sweep_overlooks_reaches_its_group_at_the_next_master(autojump_clock, monkeypatch):
    monkeypatch.setattr(Census, "count", lambda self, topic: 0)
    async with pair(slave=TWO_GROUPS, **TWO_GROUPS) as two:
        client, (master, slave) = await two.client(), members(two)
        await fail(client, b"first", 1)
        await trio.sleep(2)
        await visit(client, "g", topic=RETRIES, offset=1)
        await expire(client, master, slave)
        await fail(client, b"second", 5)
        await crowd_out(client)
        assert RETRIES not in slave.store.indexes.topics()
        await switch(master, slave)
        await trio.sleep(65)
        assert await unread(await two.client("a1"), RETRIES) == [b"second"]


@pytest.mark.slow
@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_a_sweep_notes_only_a_committed_deletion(autojump_clock, monkeypatch, is_cut_off):
    async with group("vote", **TWO_GROUPS) as made:
        master, brokers = await made.master(), [made[name] for name in made.names]
        await fail(client := await made.client(master), b"expires", 1)
        await trio.sleep(2)
        await expire(client, made[master], *brokers)
        check = made[master].round.changes.check

        async def cut_after_the_check():
            await check()
            made.cut(master)

        if is_cut_off:
            monkeypatch.setattr(made[master].round.changes, "check", cut_after_the_check)
        await crowd_out(client)
        assert (RETRIES in made[master].deleted.table) != is_cut_off


@pytest.mark.slow
async def test_a_retry_that_shares_its_write_with_the_removal_of_its_topic_stays(autojump_clock, monkeypatch):
    async with group("vote", **TWO_GROUPS) as made:
        master = made[name := await made.master()]
        await fail(client := await made.client(name), b"expires", 1)
        await trio.sleep(2)
        await expire(client, master)
        append = master.round.changes._append_deletion_now

        def with_a_retry(topic, end):
            start = append(topic, end)
            master.opened.appender.put(PutRequest(RETRIES, 0, b"late", {}))
            return start

        monkeypatch.setattr(master.round.changes, "_append_deletion_now", with_a_retry)
        await crowd_out(client)
        assert bodies(await (await made.client(await made.master())).pull(RETRIES, 1)) == [b"late"]


async def test_a_group_that_returns_during_a_sweep_keeps_its_retry_topic(autojump_clock, monkeypatch):
    async with running(**TWO_GROUPS) as lab:
        client = await lab.client()
        monkeypatch.setattr(Metadata, "confirmed", lambda self: client.heartbeat("g"))
        await fail(client, b"expires", 1)
        await trio.sleep(2)
        await expire(client, lab.broker)
        await crowd_out(client)
        assert "g" in lab.broker.clients.consumers
        assert RETRIES in lab.broker.topics


async def test_empty_topics_stay_for_another_reader_and_for_pops(autojump_clock):
    async with running(**TWO_GROUPS) as lab:
        client, broker = await lab.client(), lab.broker
        await declare(client, "live")
        readers = {"%DLQ%gone": "watcher", "%RETRY%live_T": "live", "%RETRY%live+T": "live", "%RETRY%old_T": "old", "%RETRY%old+T": "old"}
        for topic, reader in readers.items():
            broker.topics.create(topic, 1)
            broker.offsets.commit(reader, topic, 0, 0)
        await crowd_out(client)
        assert readers.keys() - broker.topics.table.keys() == {"%RETRY%old_T", "%RETRY%old+T"}
        assert broker.offsets.query("live", "%RETRY%live+T", 0) == 0


async def test_groups_below_their_own_limit_do_not_fill_the_table_of_topics(autojump_clock):
    async with running(auto_create_topic_max=40) as lab:
        client = await lab.client()
        await client.heartbeat("g")
        await visit(client, *(f"pod-{number}" for number in range(40)))
        await trio.sleep(2)
        assert (await client.send("new")).code == OK
        assert RETRIES in lab.broker.topics


def test_a_new_group_finds_room_behind_many_running_ones():
    table = GroupTable(True, lambda: 0, lambda: None, made_max=100, in_use=lambda name: name != "g99")
    for number in range(100):
        table.find(f"g{number}")
    assert table.find("new") is not None


# --- offsets


async def test_a_removed_group_keeps_its_offsets_until_they_expire_and_then_skips_nothing(autojump_clock):
    async with running(**TWO_GROUPS) as lab:
        client = await lab.client()
        for body in b"read", b"expires":
            await client.send("T", body)
        await visit(client, "g", offset=1)
        await crowd_out(client)
        assert lab.broker.offsets.queues_of("g", "T") == {0: 1}
        await expire(client, lab.broker)
        await client.send("T", b"new")
        await trio.sleep(SWEPT_S)
        assert "T@g" not in lab.broker.offsets.table
    async with running(lab.world, **TWO_GROUPS) as lab:
        assert await unread(await lab.client(), "T") == [b"new"]


async def test_expired_offsets_of_stopped_groups_make_room_in_a_full_table(autojump_clock, monkeypatch):
    monkeypatch.setattr("trmq.broker.tables.offset_quota.QUEUES_MAX", 5)
    async with running(**SMALL) as lab:
        client, offsets = await lab.client(), lab.broker.offsets
        await client.send("T")
        await expire(client, lab.broker)
        await client.send("T", queue_id=1)
        await visit(client, "stopped", "running", "reset", "behind", offset=1)
        await client.heartbeat("running")
        await client.commit("behind", "T", 1, 0)
        offsets.reset("reset", "T", 0, 1)
        assert not offsets.commit("new", "T", 0, 1)
        await trio.sleep(SWEPT_S)
        assert offsets.table.keys() == {"T@running", "T@reset", "T@behind"}
        assert offsets.commit("new", "T", 0, 1)


@pytest.mark.slow
async def test_the_time_of_an_idle_group_goes_on_at_the_next_master(autojump_clock):
    async with pair(slave={"idle_group_expiry_sec": 200}, idle_group_expiry_sec=200) as two:
        client, (master, slave) = await two.client(), members(two)
        await client.send("T")
        await declare(client, "declared")
        await visit(client, "idle", "nightly", "declared", offset=0)
        await trio.sleep(280)
        assert "T@idle" in master.offsets.table
        await (await two.client()).pull(consumer_group="nightly")
        await switch(master, slave)
        await trio.sleep(120)
        for broker in master, slave:
            assert broker.offsets.table.keys() == {"T@nightly", "T@declared"}
            assert broker.offsets.since_ms("idle", "T") is None
            assert owners(broker.topics.table) == {"nightly", "declared"}
            assert broker.groups.idle_since.keys() == {"nightly"}


async def test_an_outage_is_no_idle_time(autojump_clock):
    async with running(idle_group_expiry_sec=200) as lab:
        client = await lab.client()
        await client.send("T")
        await visit(client, "g", offset=0)
        await trio.sleep(130)
        assert "g" in lab.broker.groups.idle_since
    await trio.sleep(1000)
    async with running(lab.world, idle_group_expiry_sec=200) as lab:
        await trio.sleep(140)
        assert "T@g" in lab.broker.offsets.table
        await trio.sleep(100)
        assert "T@g" not in lab.broker.offsets.table


async def test_a_new_master_leaves_used_retry_topics_until_it_knows_who_runs(autojump_clock):
    async with running(**TWO_GROUPS) as lab:
        await fail(client := await lab.client(), b"expires", 1)
        await trio.sleep(2)
        await expire(client, lab.broker)
    async with running(lab.world, **TWO_GROUPS) as lab:
        await crowd_out(await lab.client())
        assert RETRIES in lab.broker.topics
        await trio.sleep(GRACE_S)
        assert RETRIES not in lab.broker.topics


# --- metrics and warnings


async def test_the_lag_of_running_groups_comes_first(autojump_clock):
    async with running(**TWO_GROUPS) as lab:
        client = await lab.client()
        await client.send("T")
        await visit(client, "without-offsets")
        await visit(client, "a-removed", "b-stopped", offset=0)
        await client.heartbeat("c-running")
        points = [item for item in lag_of(lab.broker.round).points() if isinstance(item, tuple)]
        assert [labels[1] for family, labels, _ in points if family is LAG] == ["c-running", "b-stopped", "a-removed"]


async def test_the_counts_of_stopped_groups_give_way(autojump_clock, monkeypatch):
    monkeypatch.setattr(stats, "SERIES_MAX", 30)
    monkeypatch.setattr(stats, "SERIES_SPARE", 6)
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        for number in range(20):
            await client.pull(consumer_group=f"pod-{number}")
        await trio.sleep(SWEPT_S)
        await client.heartbeat("g")
        await client.pull()
        assert next(key for name, key, _ in lab.broker.stats.items() if name == stats.GROUP_GET_NUMS) == "T@g"


async def test_the_log_and_the_check_warn_before_a_limit_is_full(autojump_clock, caplog):
    async with pair(slaves=0, broker_role="ASYNC_MASTER", auto_create_topic_max=30) as two, two.lab.connect() as mq:
        topics, found = two.lab.brokers["a"].topics, []
        for count in 23, 24, 30:
            while len(topics.table) < count:
                topics.create(f"T{len(topics.table)}", 1)
            (status,) = describe(await ask_all(mq, await members_of(mq, "a")), 0)
            found.append((caplog.text.count("autoCreateTopicMax"), len(status.get("warnings", ())), len(status["problems"])))
        assert found == [(0, 0, 0), (1, 1, 0), (1, 0, 1)]


def test_only_open_connections_stay_among_the_pullers():
    class Connection:
        pass

    pullers, running_member = Pullers(), Connection()
    pullers.note("g", "T", 0, running_member)
    for number in range(100):
        pullers.note(f"pod-{number}", "T", 0, Connection())
    assert len(pullers._table) < 5
    assert pullers.get("g", "T", 0) is running_member
