"""A message that a consumer sends back is redelivered later, and finally goes to the dead-letter topic: P-RTY-1."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.delayed import give_back
from simulated.broker.harness import BrokerRig, bodies, running
from trmq.common.record import decode_records
from trmq.message import StoredMessage, decode_message_id, encode_host, message_id
from trmq.sim.world import World
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.send import ConsumerSendMsgBack


def all_of(lab: BrokerRig, topic: str) -> list[StoredMessage]:
    return [m for part in lab.broker.store.pull(topic, 0, 0, 100, 1 << 20, None).slices for m in decode_records(part)]


@pytest.mark.slow
async def test_each_retry_waits_a_level_longer_until_it_is_dead(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        sent = await client.send("T", b"bad", {"KEYS": "k", "TAGS": "a", "UNIQ_KEY": "U"}, queue_id=2)
        [message] = decode_records((await client.pull(queue_id=2)).body)
        first = message
        await client.heartbeat("g")
        for times, delay_s in enumerate((10, 30, 60)):
            start = lab.broker.now_ms()
            assert (await give_back(client, message, max_reconsume_times=3)).code == 0
            while len(all_of(lab, "%RETRY%g")) == times:
                await trio.sleep(0.05)
            message = all_of(lab, "%RETRY%g")[-1]
            assert delay_s <= (message.store_ms - start) / 1000 < delay_s + 2
            assert message.reconsume_times == times + 1
        assert (await give_back(client, message, max_reconsume_times=3)).code == 0
        await trio.sleep(8000)
        assert len(all_of(lab, "%RETRY%g")) == 3, "dead is dead"
        [dead] = all_of(lab, "%DLQ%g")
        assert dead.body == b"bad"
        assert (dead.born_ms, dead.born_host, dead.flag) == (first.born_ms, first.born_host, first.flag)
        kept = {name: dead.properties[name] for name in ("KEYS", "TAGS", "UNIQ_KEY", "RETRY_TOPIC", "ORIGIN_MESSAGE_ID")}
        assert kept == {"KEYS": "k", "TAGS": "a", "UNIQ_KEY": "U", "RETRY_TOPIC": "T", "ORIGIN_MESSAGE_ID": sent.ext["msgId"]}
        assert decode_message_id(kept["ORIGIN_MESSAGE_ID"])[1] == first.phy_offset
        assert "DELAY" not in dead.properties
        assert lab.broker.topics.table["%DLQ%g"].write_queue_nums == 1


async def test_the_consumer_chooses_the_level_or_gives_up_at_once(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send("T", b"x")
        [message] = decode_records((await client.pull()).body)
        assert (await give_back(client, message, level=1)).code == 0
        await trio.sleep(2)
        assert len(all_of(lab, "%RETRY%g")) == 1
        assert (await give_back(client, message, level=-1)).code == 0
        assert len(all_of(lab, "%DLQ%g")) == 1


async def test_the_groups_maximum_counts_when_the_consumer_names_none(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        config = SubscriptionGroupConfig(group_name="g", retry_max_times=0)
        await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(config))
        await client.send("T", b"x")
        [message] = decode_records((await client.pull()).body)
        assert (await give_back(client, message)).code == 0
        assert len(all_of(lab, "%DLQ%g")) == 1


async def test_a_group_without_retry_queues_gets_a_dead_letter(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        config = SubscriptionGroupConfig(group_name="g", retry_queue_nums=0)
        await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(config))
        await client.send("T", b"x")
        [message] = decode_records((await client.pull()).body)
        assert (await give_back(client, message)).code == 0
        assert [letter.body for letter in all_of(lab, "%DLQ%g")] == [b"x"]


@pytest.mark.parametrize(
    ("offset", "group", "code"),
    [
        (999_999, "g", ResponseCode.SYSTEM_ERROR),
        (1, "g", ResponseCode.SYSTEM_ERROR),
        (-5, "g", ResponseCode.SYSTEM_ERROR),
        (0, "no such group!", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST),
    ],
)
async def test_what_cannot_be_given_back(autojump_clock: MockClock, offset: int, group: str, code: int) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send("T", b"x")
        before = lab.broker.store.max_phy
        answer = await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ConsumerSendMsgBack(offset=offset, group=group, delay_level=0))
        assert answer.code == code
        assert answer.remark
        assert lab.broker.store.max_phy == before


async def test_another_message_that_lies_there_now_is_not_retried(autojump_clock: MockClock) -> None:
    """This can happen after a failover. The refused consumer then sends its own copy to the retry topic."""
    async with running() as lab:
        client = await lab.client()
        await client.send("T", b"x", {"UNIQ_KEY": "U"})
        [message] = decode_records((await client.pull()).body)
        elsewhere = message_id(encode_host(("10.0.0.9", 10911)), message.phy_offset)
        here = message_id(encode_host(message.store_host), message.phy_offset)
        before = lab.broker.store.max_phy
        for origin_id, topic in (("V", "T"), (elsewhere, "T"), (here, "salary"), (None, "salary")):
            header = ConsumerSendMsgBack(offset=message.phy_offset, group="g", delay_level=0, origin_msg_id=origin_id, origin_topic=topic)
            assert (await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, header)).code == ResponseCode.SYSTEM_ERROR
        assert lab.broker.store.max_phy == before
        for origin_id, topic in (("U", "namespace%T"), (here, "T"), (here.lower(), None), (None, "T"), ("", "")):
            header = ConsumerSendMsgBack(offset=message.phy_offset, group="g", delay_level=0, origin_msg_id=origin_id, origin_topic=topic)
            assert (await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, header)).code == ResponseCode.SUCCESS


async def test_an_answered_give_back_survives_losing_power(autojump_clock: MockClock) -> None:
    """The consumer moves on because of the answer, so under SYNC_FLUSH the copy must be on disk by then."""
    world = World(9)
    async with running(world, flush_disk_type="SYNC_FLUSH") as lab:
        client = await lab.client()
        await client.send("T", b"x")
        [message] = decode_records((await client.pull()).body)
        assert (await give_back(client, message, level=1)).code == 0
        world.host("broker").crash("power")
    async with running(world, flush_disk_type="SYNC_FLUSH") as lab:
        await trio.sleep(3)
        assert [m.body for m in all_of(lab, "%RETRY%g")] == [b"x"]


async def test_a_message_given_back_that_the_disk_may_lose_is_no_success(autojump_clock: MockClock) -> None:
    async with running(flush_disk_type="SYNC_FLUSH") as lab:
        client = await lab.client()
        assert (await client.send("T")).code == 0
        await client.heartbeat()
        lab.disk.latency = lambda op, path: 20.0 if op == "sync" and path.startswith("commitlog") else 0.0
        answer = await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, {"offset": "0", "group": "g", "delayLevel": "1"})
        assert (answer.code, answer.remark) == (ResponseCode.SYSTEM_ERROR, "FLUSH_DISK_TIMEOUT")


async def test_what_was_accepted_is_delivered_and_taken_back_under_a_smaller_limit(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        assert (await (await lab.client()).send("T", bytes(200_000), {"DELAY": "5"})).code == 0
    async with running(world, max_message_size=100_000) as lab:
        client = await lab.client()
        await client.heartbeat()
        await trio.sleep(65)
        (message,) = decode_records((await client.pull("T")).body)
        fields = {"offset": str(message.phy_offset), "group": "g", "delayLevel": "1"}
        assert (await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields)).code == 0
        await trio.sleep(5)
        assert bodies(await client.pull("%RETRY%g")) == [bytes(200_000)]


async def test_a_group_gets_back_all_that_it_gave_when_its_retry_queues_were_made_more(autojump_clock: MockClock) -> None:
    """The retry topic was created before the change, so it has one queue."""
    async with running() as lab:
        client = await lab.client()
        await client.heartbeat("g")
        config = SubscriptionGroupConfig(group_name="g", retry_queue_nums=4)
        assert (await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(config))).code == 0
        for number in range(12):
            await client.send("T", b"%d" % number)
        for message in decode_records((await client.pull()).body):
            assert (await give_back(client, message, level=1)).code == 0
        await trio.sleep(2)
        assert lab.broker.topics.table["%RETRY%g"].read_queue_nums == 1
        assert sorted(int(message.body) for message in all_of(lab, "%RETRY%g")) == list(range(12))


@pytest.mark.parametrize("topic", ["U", "%DLQ%other"])
async def test_a_message_that_was_passed_on_outlives_the_topic_that_it_came_from(autojump_clock: MockClock, topic: str) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await client.send(topic, b"now", {"RETRY_TOPIC": "T"})
        await client.send(topic, b"later", {"RETRY_TOPIC": "T", "DELAY": "2"})
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 0
        assert (await give_back(client, all_of(lab, topic)[0], level=1)).code == 0
        await trio.sleep(7)
        assert [bodies(await client.pull(name)) for name in (topic, "%RETRY%g")] == [[b"now", b"later"], [b"now"]]


async def test_a_timer_message_that_apache_delivered_can_become_a_dead_letter(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        with pytest.MonkeyPatch.context() as as_apache:
            as_apache.setattr(lab.broker.opened.put_hooks, "apply", lambda request: request)
            await client.send("T", b"x", {"TIMER_DELAY_SEC": "1", "TIMER_OUT_MS": "1"})
        assert (await give_back(client, all_of(lab, "T")[0], level=-1)).code == 0
        assert [dead.body for dead in all_of(lab, "%DLQ%g")] == [b"x"]
