"""`add_group` in a simulated cluster: what the new group gets, and what the command refuses."""

import pytest
import trio

from client.lab import running, take
from trmq.errors import ConfigError, SendFailed
from trmq.moving import DrainOptions, Ordered, Session, add_group, drain_groups
from trmq_lab.moving_shop import Lines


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
        await add_group(Session(mq, Lines()), "b")
        old = lab.brokers["a"]
        assert [new.topics.get(topic) for topic in ("orders", "archive")] == [old.topics.get(topic) for topic in ("orders", "archive")]
        billing = new.groups.get("billing")
        assert (billing.retry_max_times, billing.group_retry_policy) == (3, old.groups.get("billing").group_retry_policy)
        assert billing.attributes == old.groups.get("billing").attributes != {}
        versions = new.topics.version, new.groups.version
        await add_group(Session(mq, Lines()), "b")
        assert (new.topics.version, new.groups.version) == versions


async def test_a_topic_of_only_some_groups_is_named_and_comes_with_like(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("orders")
        await mq.admin.create_topic("local", broker=lab.address("a"))
        for name in "cd":
            await lab.start_broker(name)
        await add_group(Session(mq, lines := Lines()), "c")
        assert (await homes(mq, "orders"), await homes(mq, "local")) == (["a", "b", "c"], ["a"])
        assert any("does not get local" in line for line in lines.said)
        await add_group(Session(mq, Lines()), "c", like="a")
        assert await homes(mq, "local") == ["a", "c"]


async def test_a_broadcasting_consumer_has_the_new_queues_before_a_producer(autojump_clock):
    async with running("a") as lab, lab.connect() as mq, lab.connect("reader") as reader:
        await mq.admin.create_topic("prices", queues=1)
        async with reader.consumer("prices", group="caches", broadcasting=True) as consumer:
            await lab.start_broker("b")
            await add_group(Session(mq, Lines()), "b")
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
                await add_group(Session(mq, Lines()), "b")
            assert "steps" not in new.topics


async def test_an_ordered_topic_can_wait_for_the_drain(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("steps", order=True)
        await mq.admin.create_topic("orders")
        await lab.start_broker("b")
        await add_group(Session(mq, Lines()), "b", ordered=Ordered.later)
        assert (await homes(mq, "steps"), await homes(mq, "orders")) == (["a"], ["a", "b"])
        await drain_groups(Session(mq, Lines()), ["a"], DrainOptions(Ordered.ignore))
        assert await homes(mq, "steps") == ["b"]


async def test_an_interrupted_pause_shows_the_new_queues_and_ends_when_the_command_is_repeated(autojump_clock):
    async with running("a") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("steps", order=True)
        await lab.start_broker("b")
        with trio.move_on_after(10):
            await add_group(Session(mq, Lines()), "b", ordered=Ordered.pause)
        assert await homes(mq, "steps") == ["a", "b"]
        with pytest.raises(SendFailed):
            await producer.send("steps", b"1")
        await add_group(Session(mq, Lines()), "b")
        await producer.send("steps", b"2")
        assert [broker.topics.get("steps").attributes for broker in lab.brokers.values()] == [{}, {}]


async def test_no_pause_begins_that_a_stopped_group_would_hold_for_ever(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("steps", order=True)
        await mq.admin.create_group("ledger")
        await mq.admin.reset_offset("ledger", "steps", to_ms=0)
        await lab.start_broker("b")
        with pytest.raises(ConfigError, match="stopped group ledger"):
            await add_group(Session(mq, Lines()), "b", ordered=Ordered.pause)


async def test_no_pause_begins_that_a_paused_group_would_hold_for_ever(autojump_clock):
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("steps", order=True)
        async with mq.consumer("steps", group="ledger", orderly=True):
            await trio.sleep(10)
            await mq.admin.pause_group("ledger")
            await lab.start_broker("b")
            with pytest.raises(ConfigError, match="paused group ledger"):
                await add_group(Session(mq, Lines()), "b", ordered=Ordered.pause)


@pytest.mark.parametrize(
    ("name", "like", "sentence"), [("x", None, "running groups are a, b"), ("b", None, "only group"), ("b", "b", "another")]
)
async def test_a_wrong_name_gets_its_cause(autojump_clock, name, like, sentence):
    async with running("a") as lab, lab.connect() as mq:
        await lab.start_broker("b", broker_cluster_name="Other")
        with pytest.raises(ConfigError, match=sentence):
            await add_group(Session(mq, Lines()), name, like=like)
