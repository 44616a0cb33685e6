"""The numbers of topics, from the brokers' queues up to the rows that commands and console show."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker import harness
from simulated.broker.produce.batching import batch, create
from simulated.broker.secured import DENIED, SECURED, member, user
from simulated.client.lab import running, take
from trmq.broker.serving.handlers.admin import topic_numbers
from trmq.broker.tables.offsets import OffsetTable
from trmq.cluster_ops.survey.topics import topic_row, topic_rows
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode
from trmq.wire.topic_numbers import TopicNumbers, TopicNumbersPage

NUMBERS = RequestCode.TRMQ_GET_TOPIC_NUMBERS


async def numbers_of(lab: harness.BrokerRig, topic: str = "T") -> TopicNumbers:
    return decode_body((await (await lab.client()).ask(NUMBERS, {"topic": topic})).body, TopicNumbersPage).topics[topic]


@pytest.mark.slow
async def test_stored_bytes_outlast_a_restart_and_follow_retention(autojump_clock: MockClock) -> None:
    async with harness.running() as lab:
        client = await lab.client()
        for number in range(30):
            await client.send("T", bytes(100_000 + number), queue_id=number % 4)
            await client.send("small", b"x")
        store = lab.broker.store
        records = [store.queue("T", queue).unit(offset)[:2] for queue in range(4) for offset in range(store.queue("T", queue).max_offset)]
        before = await numbers_of(lab)
        assert (before.queues, before.messages, before.bytes, before.is_estimate) == (4, 30, sum(size for _, size in records), False)
        assert 3_000_000 < before.bytes < 3_020_000
    async with harness.running(lab.world, file_reserved_time=1) as lab:
        after = await numbers_of(lab)
        assert (after.messages, after.bytes, after.in_per_s) == (30, before.bytes, 0)
        await trio.sleep(2 * 3600)
        await (await lab.client()).ask(RequestCode.DELETE_EXPIRED_COMMITLOG)
        await trio.sleep(60)
        kept = [size for phy, size in records if phy >= lab.broker.store.min_phy]
        assert 0 < len(kept) < 30
        after = await numbers_of(lab)
        assert (after.messages, after.bytes) == (len(kept), sum(kept))


async def test_a_long_queue_gets_an_estimate_from_all_its_parts(autojump_clock: MockClock, seed: int) -> None:
    """Its newer messages are ten times as large."""
    sizes = random.Random(seed)
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        for largest in (100, 100, 100, 2_000):
            for _ in range(3):
                await producer.send_batch("T", [bytes(sizes.randrange(1, largest)) for _ in range(400)])
        row = await topic_row(mq, "T")
        assert (row["messages"], row["bytes_estimated"]) == (4_800, True)
        assert row["bytes"] == pytest.approx(lab.brokers["a"].stats.topic_bytes["T"], rel=0.1)


@pytest.mark.parametrize(("batches", "error"), [(5, 0.001), (40, 0.05)])
async def test_a_record_with_many_messages_counts_once(batches: int, error: float, autojump_clock: MockClock) -> None:
    async with harness.running() as lab:
        client = await lab.client()
        await create(client)
        for number in range(batches):
            assert (await batch(client, 10_000 + 100 * number, 100)).code == 0
        numbers = await numbers_of(lab)
        assert (numbers.messages, numbers.bytes) == (100 * batches, pytest.approx(lab.broker.stats.topic_bytes["T"], rel=error))


async def test_a_young_topic_shows_its_true_rate(autojump_clock: MockClock) -> None:
    async with harness.running() as lab:
        client, rates = await lab.client(), []
        for second in range(40):
            for _ in range(10):
                await client.send("T", bytes(1_000))
            await trio.sleep(1)
            if second >= 5:
                rates.append((await numbers_of(lab)).in_per_s)
        assert rates == pytest.approx([10] * len(rates), rel=0.25)
        assert 10_000 < (await numbers_of(lab)).bytes_in_per_s < 13_000


async def test_rows_sum_the_broker_groups_and_come_in_pages(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_numbers, "PAGE_TOPICS", 3)
    names = [f"t{number}" for number in (4, 1, 6, 0, 3, 5, 2)]
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        for name in names:
            await mq.admin.create_topic(name, queues=2)
            for _ in range(4 + int(name[1])):
                await producer.send(name, b"x")
        await producer.send("t1", b"later", delay=3600)
        async with mq.consumer("t2", group="billing", from_where="first") as consumer:
            await take(consumer, 6)
        await trio.sleep(5)
        rows = await topic_rows(mq)
        assert [(row["topic"], row["queues"], row["messages"]) for row in rows] == [(f"t{n}", 4, 4 + n) for n in range(7)]
        assert [row["bytes"] for row in rows] == [sum(one.stats.topic_bytes[f"t{n}"] for one in lab.brokers.values()) for n in range(7)]
        assert {row["topic"]: (row["groups"], row["out_per_s"] > 0) for row in rows if row["groups"]} == {"t2": (["billing"], True)}
        assert [(row["timers"], row["transactions"], row["unknown"]) for row in rows] == [(n == 1, 0, []) for n in range(7)]
        assert "%RETRY%billing" in {row["topic"] for row in await topic_rows(mq, system=True) if row["system"]}


def test_a_page_takes_few_steps_for_the_offsets_of_other_topics() -> None:
    offsets = OffsetTable(lambda: 0)
    offsets.table |= {f"t{number}@g": {0: 0} for number in range(10_000)}
    clients = SimpleNamespace(consumers={}, has_left=lambda group, topic: False)
    assert len(list(topic_numbers._groups(clients, offsets, {"t7"}))) < 5


async def test_an_older_or_a_silent_group_is_named(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("both", queues=1)
        await mq.admin.create_topic("only_a", queues=1, broker=lab.address("a"))
        for topic in ("both", "both", "only_a"):
            await producer.send(topic, b"x")
        del lab.brokers["b"].round.handlers[NUMBERS]
        both, only_a = await topic_rows(mq)
        assert (both["messages"], both["bytes"], both["in_per_s"] > 0) == (2, None, True)
        assert ["Broker group b does not tell the stored bytes" in sentence for sentence in both["unknown"]] == [True]
        assert (only_a["bytes"] > 0, only_a["unknown"]) == (True, [])

        lab.brokers["b"].round.handlers[NUMBERS] = lambda *_: None
        both, _ = await topic_rows(mq)
        assert (both["messages"], "do not include broker group b" in both["unknown"][0]) == (1, True)


async def test_a_user_sees_the_numbers_of_its_topic_and_the_names_of_others(autojump_clock: MockClock) -> None:
    async with running("other") as lab:
        lab.crash("other")
        await lab.start_broker("a", **SECURED)
        shop, watcher = await member(lab, "shop", "Topic:T All"), await member(lab, "watcher", "Cluster:C Get")
        await shop.send("T")
        await shop.send("T", properties={"TIMER_DELAY_SEC": "3600"})
        await trio.sleep(5)
        asked: list[dict[str, Any]] = [{"topic": "T"}, {"topic": "TBW102"}, {}]
        assert [(await shop.ask(NUMBERS, fields)).code for fields in asked] == [0, DENIED, DENIED]
        assert (await watcher.ask(NUMBERS)).code == 0
        async with lab.connect(credentials=user("shop")) as mq:
            own = await topic_row(mq, "T")
            assert (own["messages"], own["timers"], own["unknown"]) == (1, 1, [])
            (row,) = await topic_rows(mq)
            assert (row["topic"], row["messages"], "no permission" in row["unknown"][0]) == ("T", None, True)


async def test_the_totals_of_today_leave_out_system_topics(autojump_clock: MockClock) -> None:
    async with harness.running(trace_topic_enable=True) as lab:
        client = await lab.client()
        await client.send("gone")
        await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "gone"})
        for properties in ({"TIMER_DELAY_SEC": "2"}, {"DELAY": "1"}, {}):
            await client.send("T", properties=properties)
        await client.send("RMQ_SYS_TRACE_TOPIC")
        await trio.sleep(5)
        for topic in ("T", "RMQ_SYS_TRACE_TOPIC", "RMQ_SYS_TRACE_TOPIC"):
            assert (await client.pull(topic)).code == 0
        totals = lab.broker.stats.mornings()
        assert (totals["put"][2], totals["get"][2]) == (4, 3)
