"""`survey.waiting`: lists and counts of pending timers and open transactions, and the search by key that finds them."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.broker.secured import ROOT, SECURED, user
from simulated.client.lab import running
from simulated.survey.situations import like_apache, undecided
from trmq.broker.base import census
from trmq.broker.serving.handlers.admin import waiting
from trmq.cluster_ops.survey.waiting import open_transactions, pending_timers, waiting_counts
from trmq.errors import ConfigError, RemoteRefused


async def timers(mq: trmq.Client) -> dict[str, int]:
    counts = await waiting_counts(mq)
    assert counts is not None
    return {topic: one["timers"] for topic, one in counts.items()}


async def keys(mq: trmq.Client, limit: int = 100) -> list[str]:
    return [row["keys"][0] for row in (await pending_timers(mq, "T", limit))["rows"]]


async def test_timers_of_all_broker_groups_are_listed_by_time_until_they_are_due_or_recalled(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        for topic in "TU":
            await mq.admin.create_topic(topic, queues=1)
        assert await timers(mq) == {}
        sent = {delay: await producer.send("T", "x", keys=str(delay), delay=delay) for delay in (400, 100, 300, 200)}
        await producer.send("T", "x", keys="120", delay_level=6)
        await producer.send("U", "x", keys="100", delay=100)
        assert (await timers(mq), await keys(mq), await keys(mq, 2)) == (
            {"T": 5, "U": 1},
            ["100", "120", "200", "300", "400"],
            ["100", "120"],
        )
        assert [one.message_id for one in await mq.admin.messages_by_key("T", "100", waiting=True)] == [sent[100].message_id]
        assert await mq.admin.messages_by_key("T", "100") == []
        for _ in range(2):
            await producer.recall(sent[300])
        await trio.sleep(150)
        assert (await timers(mq), await keys(mq)) == ({"T": 2}, ["200", "400"])
        found = [[one.queue.topic for one in await mq.admin.messages_by_key("T", key, waiting=True)] for key in ("100", "120", "300")]
        assert found == [["T"], ["T"], []]
        await mq.admin.delete_topic("T")
        await mq.admin.create_topic("T", queues=1)
        assert (await timers(mq), await mq.admin.messages_by_key("T", "400", waiting=True)) == ({}, [])
        with pytest.raises(ConfigError, match="0 to 1000"):
            await keys(mq, 1001)


async def test_a_rolled_timer_counts_once_and_stays_recalled(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", "x", keys="kept", delay=3600)
        recalled = await producer.send("T", "x", keys="recalled", delay=3600)
        service, before_recall = lab.brokers["a"].opened.timers, lab.brokers["a"].store.max_phy
        await producer.recall(recalled)
        for below, rolled in (0, 0), (before_recall, 2), (lab.brokers["a"].store.max_phy, 3):
            service.roll(below)
            await trio.sleep(1)
            assert (service.outlet.rolled, await keys(mq), await timers(mq)) == (rolled, ["kept"], {"T": 1})
            assert [len(await mq.admin.messages_by_key("T", key, waiting=True)) for key in ("kept", "recalled")] == [1, 0]


async def test_a_message_that_is_sent_again_after_its_recall_counts(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        message = producer.prepare("T", "x", keys="again", deliver_at=lab.world.host("client").wall_ms() / 1000 + 3600)
        await producer.recall(await producer.send(message))
        await producer.send(message)
        assert (await timers(mq), len(await mq.admin.messages_by_key("T", "again", waiting=True))) == ({"T": 1}, 1)


async def test_each_record_is_read_once_and_a_slow_count_is_not_passed_off_as_whole(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads: list[object] = []

    async def slowly(disk: Any, read: Any, *, is_patient: bool) -> Any:
        reads.append(read)
        await trio.sleep(waiting.LIST_S / 10)
        return read()

    monkeypatch.setattr(census, "loaded", slowly)
    monkeypatch.setattr(census, "READ_AT_ONCE", 1)
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        for delay in range(1000, 1030):
            await producer.send("T", "x", delay=delay)
        assert reads == []
        assert await waiting_counts(mq) is None
        assert "still counting" in (await pending_timers(mq, "T"))["unknown"][0]
        await trio.sleep(60)
        await producer.send("T", "x", delay=2000)
        assert (await pending_timers(mq, "T"))["total"] == len(reads) == 31


async def test_an_open_transaction_counts_once_through_its_checks_and_a_restart(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="shop", checker=undecided) as producer:
        await mq.admin.create_topic("T", queues=1)
        for key in "open", "rollback", "commit":
            async with producer.transaction("T", "x", keys=key) as transaction:
                transaction.leave_open() if key == "open" else await getattr(transaction, key)()
        for checks in 0, 2:
            found = await open_transactions(mq, "T")
            assert [(row["keys"], row["producer_group"], row["checks"]) for row in found["rows"]] == [(["open"], "shop", checks)]
            assert [len(await mq.admin.messages_by_key("T", key, waiting=True)) for key in ("open", "rollback", "commit")] == [1, 0, 1]
            await trio.sleep(50)
        lab.crash()
        await lab.start_broker()
        assert await waiting_counts(mq) == {"T": {"timers": 0, "transactions": 1}}


async def test_apaches_broker_is_not_taken_for_an_empty_one(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", "x", delay=100)
        await trio.sleep(1)
        like_apache(lab, monkeypatch)
        found = await pending_timers(mq, "T")
        assert (await waiting_counts(mq), found["total"]) == (None, None)
        assert "cannot list pending scheduled messages" in found["unknown"][0]


async def test_a_right_on_the_topic_shows_its_timers_but_no_content_of_a_transaction(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.crash()
        await lab.start_broker("a", **SECURED)
        async with lab.connect("admin", credentials=ROOT) as root, root.producer(group="shop", checker=undecided) as producer:
            for topic in "TU":
                await root.admin.create_topic(topic, queues=1)
                sent = await producer.send(topic, topic, keys="k", delay=3600)
            async with producer.transaction("T", "secret", keys="k") as transaction:
                transaction.leave_open()
            await root.admin.access.create_user("ops", user("ops").secret_key)
            await root.admin.access.allow("ops", "Topic:T", "Get")
        async with lab.connect(credentials=user("ops")) as mq:
            assert [one.body for one in await mq.admin.messages_by_key("T", "k", waiting=True)] == [b"T"]
            assert await mq.admin.messages_by_key("T", sent.message_id, waiting=True) == []
            assert [row["keys"] for row in (await open_transactions(mq, "T"))["rows"]] == [[]]
            assert await waiting_counts(mq) is None
            with pytest.raises(RemoteRefused, match="Get on Topic:U"):
                await pending_timers(mq, "U")


@pytest.mark.slow
async def test_timers_in_several_blocks_are_counted_while_they_leave(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        for topic in "TU":
            await mq.admin.create_topic(topic, queues=1)
        count = census.BLOCK + 104
        for number in range(count):
            sending = await producer.enqueue("TU"[number % 2], "x", keys=str(number), delay=100 if number % 3 else 9000 - number)
        await sending.result()
        assert await timers(mq) == {"T": count // 2, "U": count // 2}
        await trio.sleep(110)
        assert await timers(mq) == {"T": count // 6, "U": count // 6}
        assert await keys(mq, 2) == [str(count - 6), str(count - 12)]
