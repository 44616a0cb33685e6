"""`client.admin` while a master is down: it never presents a partial answer as complete, and never makes a partial change."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio
import trio.testing

import trmq
from simulated.broker.secured import ROOT, SECURED, member, user
from trmq.cli.base.common import moment_ms
from trmq.cli.tools import topic as topic_verbs
from trmq.errors import RemoteProtocolError, RemoteRefused
from trmq.wire.codes import RequestCode, ResponseCode

from .lab import ClusterRig, pair, running, take

Clock = trio.testing.MockClock


async def fill(lab: ClusterRig, mq: trmq.Client) -> None:
    """Ten messages in a queue of each group, five of them consumed by group g; the slave has all of it."""
    await mq.admin.create_topic("T", queues=1)
    async with mq.producer(group="p") as producer:
        for queue in await producer.queues("T"):
            for number in range(10):
                await producer.send("T", str(number), queue=queue, keys=f"{queue.broker_name}-{number}")
    async with mq.consumer("T", group="g", from_where="first") as consumer:
        await take(consumer, 20)
    await trio.sleep(30)


async def why_not(question: Callable[[], Awaitable[object]]) -> str:
    """The error that the call raises, or an empty text."""
    try:
        await question()
    except trmq.ConnectionLost as error:
        return str(error)
    return ""


async def test_a_slave_answers_for_its_master(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    async with pair("b") as lab, lab.connect() as mq:
        await fill(lab, mq)
        admin = mq.admin
        questions = (
            partial(admin.topic_stats, "T"),
            partial(admin.progress, "g", "T"),
            admin.groups,
            partial(admin.messages_by_key, "T", "a-3"),
        )
        before = [repr(await question()) for question in questions]
        lab.crash("a")
        for moment in (0, 5):  # before and after the name server drops the dead master
            await trio.sleep(moment)
            assert [repr(await question()) for question in questions] == before
        told = [record.getMessage() for record in caplog.records if "slave answers" in record.getMessage()]
        assert len(told) == 1
        assert "broker group a has no master now" in told[0]


async def test_no_change_is_half_done(autojump_clock: Clock) -> None:
    async with pair("b") as lab, lab.connect() as mq:
        await fill(lab, mq)
        admin = mq.admin
        before = await admin.progress("g", "T")
        lab.crash("a")
        await trio.sleep(5)
        for change in (partial(admin.reset_offset, "g", "T", to_ms=0), partial(admin.delete_topic, "T"), partial(admin.delete_group, "g")):
            assert "nothing was changed: broker group a has no master now" in await why_not(change)
        assert await admin.progress("g", "T") == before


async def test_a_new_topic_is_made_where_it_can_be_and_the_rest_is_said(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    async with pair("b") as lab, lab.connect() as mq:
        lab.crash("a")
        await trio.sleep(5)
        with caplog.at_level(logging.WARNING, "trmq.client"):
            await mq.admin.create_topic("new", queues=2)
        assert {queue.broker_name for queue in (await mq.admin.route("new")).publish} == {"b"}
        assert "broker group a has no master now: topic new is not set there" in caplog.text


async def test_nobody_says_that_a_message_did_not_arrive_while_its_broker_is_away(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        (at_b,) = [queue for queue in await producer.queues("T") if queue.broker_name == "b"]
        message = producer.prepare("T", "pay 100", keys="o-1")
        await producer.send(message, queue=at_b)
        lab.crash("b")
        for moment in (0, 5):
            await trio.sleep(moment)
            assert "broker group b" in await why_not(partial(mq.admin.message_by_unique_key, "T", message.unique_key))
            assert "broker group b" in await why_not(partial(mq.admin.messages_by_key, "T", "o-1"))


async def test_a_normal_user_learns_whether_a_message_has_arrived_and_gets_no_false_answer(autojump_clock: Clock) -> None:
    async with running() as lab:
        lab.crash()
        await lab.start_broker("a", **SECURED)
        await member(lab, "shop", "Topic:T Get")
        await member(lab, "reader", "Topic:T Sub")
        async with lab.connect("admin", credentials=ROOT) as root, root.producer() as producer:
            for topic in "T", "U":
                await root.admin.create_topic(topic, queues=1)
            level = await producer.send("T", "later", delay_level=5)
            timer, recalled, foreign = [await producer.send(topic, "later", delay=60) for topic in "TTU"]
            await producer.recall(recalled)
        async with lab.connect(credentials=user("shop")) as mq:
            find = partial(mq.admin.message_by_unique_key, "T")
            assert await find("0" * 32) == []
            assert [len(await find(sent.message_id)) for sent in (level, timer, foreign)] == [1, 1, 0]
            with pytest.raises(RemoteRefused):
                await find(recalled.message_id)
        async with lab.connect(credentials=user("reader")) as mq:
            with pytest.raises(RemoteRefused, match="Get on Topic:T"):
                await mq.admin.message_by_unique_key("T", timer.message_id)


async def test_a_master_that_misses_the_search_of_the_topic_leaves_the_arrival_open(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        handlers = lab.brokers["b"].round.handlers
        query = handlers[RequestCode.QUERY_MESSAGE]
        handlers[RequestCode.QUERY_MESSAGE] = lambda broker, conn, asked: None if asked.ext["topic"] == "T" else query(broker, conn, asked)
        assert "broker group b" in await why_not(partial(mq.admin.message_by_unique_key, "T", "0" * 32))


async def test_the_key_of_a_send_finds_what_is_delayed_and_what_went_as_a_batch(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        delayed = await producer.send("T", "later", delay_level=2)
        batch = await producer.send_batch("T", ["one", "two"])
        for _ in range(2):
            assert [message.body for message in await mq.admin.message_by_unique_key("T", delayed.message_id)] == [b"later"]
            assert [message.body for message in await mq.admin.message_by_unique_key("T", batch.message_id)] == [b"one"]
            await trio.sleep(10)


async def test_a_topic_that_is_deleted_in_one_cluster_stays_in_the_other(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await lab.start_broker("b", broker_cluster_name="D")
        await mq.admin.create_topic("T", queues=1)
        await trio.sleep(5)
        await mq.admin.delete_topic("T", cluster="C")
        assert list((await mq.admin.route("T")).brokers) == ["b"]


@pytest.mark.parametrize("to_ms", [-3_600_000, moment_ms("1970-01-01T00:00+01:00")], ids=["program", "command"])
async def test_a_reset_to_a_time_before_1970_skips_nothing(to_ms: int, autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        async with mq.producer() as producer:
            await producer.send("T", "unread")
        assert list((await mq.admin.reset_offset("g", "T", to_ms=to_ms)).values()) == [0]
    assert moment_ms("1900-01-01") == moment_ms("earliest")


async def test_a_reset_reaches_a_broker_at_which_no_member_is_online(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Apache's brokers answer that no member is online if useServerSideResetOffset=false."""

    def offline(*_: object) -> None:
        raise RemoteProtocolError("Consumer not online", ResponseCode.CONSUMER_NOT_ONLINE)

    async with running("a", "b") as lab, lab.connect() as mq:
        await fill(lab, mq)
        monkeypatch.setitem(lab.brokers["b"].round.handlers, RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, offline)
        assert len(await mq.admin.reset_offset("g", "T", to_ms=0)) == 2
        assert [progress.lag for progress in await mq.admin.progress("g", "T")] == [10, 10]


async def test_changing_a_topic_keeps_the_settings_that_are_not_named(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:

        def settings() -> list[tuple[int, bool]]:
            return [(broker.topics.table["T"].perm, broker.topics.table["T"].order) for broker in lab.brokers.values()]

        await mq.admin.create_topic("T", queues=1, perm=4, order=True, broker=lab.address("a"))
        await mq.admin.create_topic("T", queues=2)
        assert settings() == [(4, True), (6, False)]
        await mq.admin.create_topic("T", queues=2, perm=6, order=False)
        assert settings() == [(6, False), (6, False)]


async def test_a_reset_without_force_skips_nothing(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        await fill(lab, mq)
        assert list((await mq.admin.reset_offset("g", "T", to_ms=0, force=False)).values()) == [0, 0]
        assert await mq.admin.reset_offset("g", "T", to_ms=-1, force=False) == {}
        assert [progress.lag for progress in await mq.admin.progress("g", "T")] == [10, 10]


async def test_messages_are_not_hidden_at_a_broker_given_by_its_name(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=2)
        await producer.send_many("T", ["x"] * 4)
        connect, names = lab.world.net.connect, {"alias": lab.world.host("broker-a").ip}
        monkeypatch.setattr(lab.world.net, "connect", lambda host, address: connect(host, (names.get(address[0], address[0]), address[1])))
        with pytest.raises(trmq.ConfigError, match="would not see 1 of"):
            await mq.admin.create_topic("T", queues=1, read_queues=1, broker="alias:10911")


async def test_a_topic_keeps_its_queues_unless_their_number_is_given(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[Callable[[trmq.Client], Awaitable[None]]] = []
    monkeypatch.setattr(topic_verbs, "with_client", lambda work, namesrv: given.append(work) or 0)
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=12)
        await mq.admin.create_topic("T", queues=2, read_queues=3, broker=lab.address("b"))
        topic_verbs.create_topic("T", perm=4)
        topic_verbs.create_topic("new")
        for work in given:
            await work(mq)
        configs = [lab.brokers[name].topics.table[topic] for name, topic in (("a", "T"), ("b", "T"), ("a", "new"))]
        assert [(each.write_queue_nums, each.read_queue_nums, each.perm) for each in configs] == [(12, 12, 4), (2, 3, 4), (8, 8, 6)]
