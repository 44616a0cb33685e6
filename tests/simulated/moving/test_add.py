"""`add_group` in a simulated cluster: what the new group gets, and what the command refuses."""

from types import SimpleNamespace

import pytest
import trio

import trmq
from simulated.client.lab import running, take
from trmq.client.admin.access import by_broker_group
from trmq.client.admin.tables import BrokerTables
from trmq.cluster_ops.moving import DrainOptions, MoveContext, Ordered, add_group, drain_groups, undo_drain
from trmq.cluster_ops.moving.settings import check_access
from trmq.errors import ConfigError, ConnectionLost, SendFailed
from trmq.wire.codes import RequestCode
from trmq.wire.limits import SEND_RATE
from trmq.wire.retention import RESERVE_TIME, UNTIL_READ
from trmq_lab.reporter import Lines


async def homes(mq, topic):
    await trio.sleep(1)
    return sorted({queue.broker_name for queue in (await mq.admin.route(topic)).publish})


async def test_the_new_group_gets_the_definitions_and_the_pauses_of_the_others(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("orders", queues=3, attributes={"message.type": "DELAY"})
        await mq.admin.create_topic("archive", perm=4)
        await mq.admin.create_group("billing", retryMaxTimes=3, retry_delays=[1, 30])
        await mq.admin.pause_group("billing")
        new = await lab.start_broker("b")
        new.groups.find("billing")  # as a heartbeat does
        await add_group(MoveContext(mq, Lines()), "b")
        old = lab.brokers["a"]
        assert [new.topics.get(topic) for topic in ("orders", "archive")] == [old.topics.get(topic) for topic in ("orders", "archive")]
        billing = new.groups.get("billing")
        assert (billing.retry_max_times, billing.group_retry_policy) == (3, old.groups.get("billing").group_retry_policy)
        assert billing.attributes == old.groups.get("billing").attributes != {}
        versions = new.topics.version, new.groups.version
        await add_group(MoveContext(mq, Lines()), "b")
        assert (new.topics.version, new.groups.version) == versions


async def test_many_topics_reach_a_new_group_that_takes_only_small_requests(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        topics = [f"T{number}" for number in range(40)]
        for topic in topics:
            await mq.admin.create_topic(topic, queues=1)
        new = await lab.start_broker("b", request_body_bytes_max=4096)
        await add_group(MoveContext(mq, Lines()), "b")
        assert [new.topics.get(topic) for topic in topics] == [lab.brokers["a"].topics.get(topic) for topic in topics]


async def test_many_topics_reach_the_new_group_with_few_changes_of_its_table(autojump_clock, monkeypatch):
    """A broker saves its whole table for each request."""
    codes, ask = [], BrokerTables._ask

    async def noted(self, code, *arguments):
        codes.append(code)
        return await ask(self, code, *arguments)

    async with running("a") as lab, lab.connect() as mq:
        topics = [f"T{number}" for number in range(30)]
        for topic in topics:
            await mq.admin.create_topic(topic, queues=1, attributes={SEND_RATE: "7"})
        new = await lab.start_broker("b")
        monkeypatch.setattr(BrokerTables, "_ask", noted)
        await add_group(MoveContext(mq, Lines()), "b")
        assert [new.topics.get(topic) for topic in topics] == [lab.brokers["a"].topics.get(topic) for topic in topics]
        assert (codes.count(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST), codes.count(RequestCode.UPDATE_AND_CREATE_TOPIC)) == (2, 0)


@pytest.mark.slow
async def test_a_topic_of_only_some_groups_is_named_and_comes_with_like(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("orders")
        await mq.admin.create_topic("local", broker=lab.address("a"))
        for name in "cd":
            await lab.start_broker(name)
        await add_group(MoveContext(mq, lines := Lines()), "c")
        assert (await homes(mq, "orders"), await homes(mq, "local")) == (["a", "b", "c"], ["a"])
        assert any("does not get local" in line for line in lines.said)
        await add_group(MoveContext(mq, Lines()), "c", like="a")
        assert await homes(mq, "local") == ["a", "c"]


async def test_a_broadcasting_consumer_has_the_new_queues_before_a_producer(autojump_clock):
    async with running("a") as lab, lab.connect() as mq, lab.connect("reader") as reader:
        await mq.admin.create_topic("prices", queues=1)
        async with reader.consumer("prices", group="caches", broadcasting=True) as consumer:
            await lab.start_broker("b")
            await add_group(MoveContext(mq, Lines()), "b")
            assert {queue.broker_name for queue in consumer.queues} == {"a", "b"}
            async with mq.producer() as producer:
                await producer.send("prices", b"7", queue=(await mq.admin.route("prices")).publish[1])
            assert (await take(consumer, 1))[0].body == b"7"


async def test_a_running_orderly_consumer_stops_the_command_before_any_change(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("steps", queues=1)
        async with mq.consumer("steps", group="ledger", orderly=True):
            await trio.sleep(10)
            new = await lab.start_broker("b")
            with pytest.raises(ConfigError, match=r"ordered topics steps .*--ordered pause"):
                await add_group(MoveContext(mq, Lines()), "b")
            assert "steps" not in new.topics


@pytest.mark.slow
async def test_an_ordered_topic_can_wait_for_the_drain(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("steps", order=True)
        await mq.admin.create_topic("orders")
        await lab.start_broker("b")
        await add_group(MoveContext(mq, Lines()), "b", ordered=Ordered.later)
        assert (await homes(mq, "steps"), await homes(mq, "orders")) == (["a"], ["a", "b"])
        await drain_groups(MoveContext(mq, Lines()), ["a"], DrainOptions(Ordered.ignore))
        assert await homes(mq, "steps") == ["b"]


async def test_an_interrupted_pause_shows_the_new_queues_and_ends_when_the_command_is_repeated(autojump_clock):
    async with running("a") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("steps", order=True)
        await lab.start_broker("b")
        with trio.move_on_after(10):
            await add_group(MoveContext(mq, Lines()), "b", ordered=Ordered.pause)
        assert await homes(mq, "steps") == ["a", "b"]
        with pytest.raises(SendFailed):
            await producer.send("steps", b"1")
        await add_group(MoveContext(mq, Lines()), "b")
        await producer.send("steps", b"2")
        assert [broker.topics.get("steps").attributes for broker in lab.brokers.values()] == [{}, {}]


async def test_no_pause_begins_that_a_stopped_group_would_hold_for_ever(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("steps", order=True)
        await mq.admin.create_group("ledger")
        await mq.admin.reset_offset("ledger", "steps", to_ms=0)
        await lab.start_broker("b")
        with pytest.raises(ConfigError, match="stopped group ledger"):
            await add_group(MoveContext(mq, Lines()), "b", ordered=Ordered.pause)


async def test_no_pause_begins_that_a_paused_group_would_hold_for_ever(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("steps", order=True)
        async with mq.consumer("steps", group="ledger", orderly=True):
            await trio.sleep(10)
            await mq.admin.pause_group("ledger")
            await lab.start_broker("b")
            with pytest.raises(ConfigError, match="paused group ledger"):
                await add_group(MoveContext(mq, Lines()), "b", ordered=Ordered.pause)


@pytest.mark.parametrize(
    ("name", "like", "sentence"), [("x", None, "running groups are a, b"), ("b", None, "only group"), ("b", "b", "another")]
)
async def test_a_wrong_name_gets_its_cause(autojump_clock, name, like, sentence):
    async with running("a") as lab, lab.connect() as mq:
        await lab.start_broker("b", broker_cluster_name="Other")
        with pytest.raises(ConfigError, match=sentence):
            await add_group(MoveContext(mq, Lines()), name, like=like)


async def test_the_new_group_gets_the_keys_that_a_command_has_set_unless_it_has_its_own(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        new = await lab.start_broker("b")
        await mq.admin.update_broker_config(lab.address("a"), {"transactionCheckMax": "100", "holdMsMax": "9000", "brokerPermission": "4"})
        await mq.admin.update_broker_config(lab.address("b"), {"holdMsMax": "8000"})
        await add_group(MoveContext(mq, lines := Lines()), "b")
        assert new.config.transaction_check_max == 100
        assert new.writable
        assert [line for line in lines.said if "warning" in line] == ["warning: holdMsMax is 8000 in b, but 9000 in a"]


async def test_rules_reach_the_dead_letter_topic_and_a_topic_that_the_new_group_has_already(autojump_clock):
    rules = {"orders": {UNTIL_READ: "billing", SEND_RATE: "5"}, "%DLQ%billing": {RESERVE_TIME: "720"}}
    async with running("a") as lab, lab.connect() as mq:
        for topic, attributes in rules.items():
            await mq.admin.create_topic(topic, attributes=attributes)
        new = await lab.start_broker("b")
        await mq.admin.create_topic("orders", broker=lab.address("b"))
        await add_group(MoveContext(mq, Lines()), "b")
        assert {topic: new.topics.get(topic).attributes for topic in rules} == rules


async def test_the_new_group_gets_the_bans_of_each_other_group(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_group("billing")
        for name, topic in ("a", "orders"), ("b", "prices"):
            await mq.admin.create_topic(topic)
            ban = {"group": "billing", "topic": topic, "readable": "false"}
            await mq.admin._instance.ask(lab.address(name), RequestCode.UPDATE_AND_GET_GROUP_FORBIDDEN, ban)
        new = await lab.start_broker("c")
        await add_group(MoveContext(mq, Lines()), "c")
        assert [new.groups.forbids_reading("billing", topic) for topic in ("orders", "prices")] == [True, True]


async def test_no_group_is_added_while_another_is_down(autojump_clock):
    async with running("a", "b", "c") as lab, lab.connect() as mq:
        lab.crash("b")
        await trio.sleep(1)
        with pytest.raises(ConnectionLost, match="ha retire b"):
            await add_group(MoveContext(mq, Lines()), "c")


@pytest.mark.slow
async def test_a_group_that_would_allow_more_than_the_others_is_not_added(autojump_clock):
    root = {"inner_client_authentication_credentials": '{"accessKey":"root","secretKey":"secret-1"}'}
    async with running("open") as lab, lab.connect(credentials=trmq.Credentials("root", "secret-1")) as mq:
        for name in "ab":
            await lab.start_broker(name, authentication_enabled=True, authorization_enabled=True, **root)
        access = await by_broker_group(mq.admin.access, None, None)
        for name in "ab":
            await access[name].create_user("shop", "secret-2")
            await access[name].allow("shop", "Topic:*", "Sub")
        await access["a"].deny("shop", "Topic:salaries", "All")
        with pytest.raises(ConfigError, match="authenticationEnabled=true"):
            await add_group(MoveContext(mq, Lines()), "open", like="a")
        with pytest.raises(ConfigError, match="different permissions or limits for the users shop"):
            await add_group(MoveContext(mq, Lines()), "b", like="a")
        await access["b"].deny("shop", "Topic:salaries", "All")
        await add_group(MoveContext(mq, Lines()), "b", like="a")
        await access["a"].delete_user("shop")
        with pytest.raises(ConfigError, match="only b has the users shop"):
            await add_group(MoveContext(mq, Lines()), "b", like="a")


async def test_an_unguarded_broker_of_apache_4_is_not_opened_beside_guarded_ones():
    guarded = SimpleNamespace(name="a", config={"authenticationEnabled": "true"})
    await check_access(SimpleNamespace(name="b", config={"aclEnable": "true"}), [guarded])
    with pytest.raises(ConfigError, match="start it with aclEnable=true"):
        await check_access(SimpleNamespace(name="b", config={"aclEnable": "false"}), [guarded])


@pytest.mark.slow
async def test_no_drain_is_undone_for_a_group_that_has_missed_the_deletion_of_a_user(autojump_clock):
    root = {"inner_client_authentication_credentials": '{"accessKey":"root","secretKey":"secret-1"}'}
    async with running("open") as lab, lab.connect(credentials=trmq.Credentials("root", "secret-1")) as mq:
        for name in "ab":
            await lab.start_broker(name, authentication_enabled=True, authorization_enabled=True, **root)
        await mq.admin.create_topic("orders")
        await mq.admin.update_broker_config(lab.address("a"), {"announceWritable": "false"})
        access = (await by_broker_group(mq.admin.access, None, "a"))["a"]
        await access.create_user("shop", "secret-2")
        with pytest.raises(ConfigError, match="only a has the users shop"):
            await undo_drain(MoveContext(mq, Lines()), ["a"])
        assert "a" not in await homes(mq, "orders")
        await access.delete_user("shop")
        await undo_drain(MoveContext(mq, Lines()), ["a"])
        assert "a" in await homes(mq, "orders")
