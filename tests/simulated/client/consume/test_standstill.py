"""A stalled consumer logs the reason once, with advice. Also: offset changes for a consumer that was paused or has prefetched a lot."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

import trmq
from simulated.client.lab import NAMES, ClusterRig, running, take
from trmq.sim.world import SimHost

Clock = trio.testing.MockClock
Caught = pytest.LogCaptureFixture


def told(caplog: Caught) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


async def create(lab: ClusterRig, mq: trmq.Client) -> None:
    await mq.admin.create_topic("T", queues=2)
    await mq.admin.create_topic("W", queues=2, perm=2)
    await mq.admin.create_group("good")
    await mq.admin.create_group("off", consumeEnable=False)
    await mq.admin.create_group("alone", consumeBroadcastEnable=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "reason", "remedy"),
    [
        ({"topic": "T", "group": "good"}, None, None),
        ({"topic": "T", "group": "off"}, "no permission", "consumeEnable"),
        ({"topic": "T", "group": "alone", "broadcasting": True}, "by broadcast way", "consumeBroadcastEnable"),
        ({"topic": "T", "group": "unknown"}, "do not know it", "trmq group create"),
        ({"topic": "W", "group": "good"}, "no queue of it may be read", "permission 6"),
    ],
)
async def test_who_may_not_consume_is_told(
    options: dict[str, Any], reason: str | None, remedy: str | None, autojump_clock: Clock, caplog: Caught
) -> None:
    async with running() as lab, lab.connect() as mq:
        await create(lab, mq)
        lab.brokers["a"].groups.auto_create = False
        async with mq.consumer(**options):
            await trio.sleep(300)
        if reason is None or remedy is None:
            assert not told(caplog)
        else:
            (line,) = told(caplog)
            assert reason in line
            assert remedy in line


@pytest.mark.slow
async def test_a_queue_that_nobody_acknowledges_is_told(autojump_clock: Clock, caplog: Caught) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_many("T", [b"x"] * 20)
        async with mq.consumer("T", group="g", from_where="first", prefetch_messages=10) as consumer:
            with trio.move_on_after(300):
                async for _ in consumer:
                    pass
        (line,) = told(caplog)
        assert "the message at offset 0 is not acknowledged; handle each message within 'async with message'" in line


@pytest.mark.slow
@pytest.mark.parametrize("orderly", [False, True])
async def test_handlers_that_all_hang_are_told(orderly: bool, autojump_clock: Clock, caplog: Caught) -> None:
    """A few messages do not fill the cache, so the service would stall without a warning."""
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer, trio.open_nursery() as nursery:
        await mq.admin.create_topic("T", queues=1)

        async def handle(message: trmq.Delivery) -> None:
            if message.body == b"hang":
                await trio.sleep_forever()

        nursery.start_soon(partial(mq.serve, "T", handle, group="g", concurrency=2, orderly=orderly))
        for _ in range(3):
            await trio.sleep(2000)  # an idle service logs nothing
            await producer.send("T", b"quick")
        assert not told(caplog)
        await producer.send_many("T", [b"hang"] * 5)
        await trio.sleep(1000)
        (line,) = told(caplog)
        assert f"has {4 if orderly else 3} messages waiting here, and has handled none for 15 minutes" in line
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_topic_that_was_deleted_is_told_once(autojump_clock: Clock, caplog: Caught) -> None:
    """The client asks for the queues every second, but logs only once."""
    caplog.set_level("INFO", "trmq.client")
    async with running() as lab, lab.connect() as mq, lab.connect("operator") as operator:
        await mq.admin.create_topic("T", queues=2)
        async with mq.consumer("T", group="g"):
            await trio.sleep(100)
            await operator.admin.delete_topic("T")
            await trio.sleep(500)
        (line,) = told(caplog)
        assert "gets no messages of topic T" in line
        assert "it was deleted; create it with 'trmq topic create'" in line
        assert sum("refused" in record.getMessage() for record in caplog.records) == 2, "once for each queue"


async def test_members_with_different_topics_are_told(autojump_clock: Clock, caplog: Caught) -> None:
    async with running() as lab, lab.connect("one") as one, lab.connect("two") as two:
        for topic in ("T", "U"):
            await one.admin.create_topic(topic, queues=2)
        async with one.consumer(["T", "U"], group="same"), two.consumer(["T", "U"], group="same"):
            await trio.sleep(100)
        assert not told(caplog)
        async with one.consumer("T", group="g"), two.consumer("U", group="g"):
            await trio.sleep(100)
        assert len(told(caplog)) == 3, "the broker and both members"
        assert all("different topics, or with different filters (T, U)" in line for line in told(caplog))


async def test_a_reset_skips_what_was_fetched_already(autojump_clock: Clock) -> None:
    """The reset applies at once, not with the next message or at the end of a long poll."""
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_many("T", [b"old"] * 20)
        await trio.sleep(1)
        moment = lab.world.host("client").wall_ms()
        await trio.sleep(1)
        await producer.send_many("T", [b"new"] * 5)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 3)
            await mq.admin.reset_offset("g", "T", to_ms=moment)
            await trio.sleep(0.1)
            assert [message.body for message in await take(consumer, 5)] == [b"new"] * 5


@pytest.mark.slow
async def test_who_stood_still_does_nothing_again(autojump_clock: Clock) -> None:
    """The brokers dropped the paused member, and another did its work. It continues at the group's offset and does not lower it."""
    seen: dict[str, list[tuple[int, int]]] = {"one": [], "two": []}

    async def member(host: SimHost) -> None:
        async with trmq.connect(f"{NAMES}:9876", host=host) as mq, mq.consumer("T", group="g") as consumer:
            async for message in consumer:
                async with message:
                    seen[host.name].append((message.queue.queue_id, message.offset))

    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer, trio.open_nursery() as nursery:
        await mq.admin.create_topic("T", queues=2)
        for name in seen:
            nursery.start_soon(lab.world.host(name).run, member)
        await trio.sleep(30)
        await producer.send_many("T", [b"x"] * 20)
        await trio.sleep(10)
        assert sorted(map(len, seen.values())) == [10, 10]
        lab.world.host("one").pause()
        await trio.sleep(130)
        await producer.send_many("T", [b"x"] * 100)
        await trio.sleep(10)
        lab.world.host("one").resume()
        await trio.sleep(0.5)
        assert sum(progress.lag for progress in await mq.admin.progress("g", "T")) == 0
        await trio.sleep(60)
        await producer.send_many("T", [b"x"] * 20)
        await trio.sleep(10)
        assert sorted(map(len, seen.values())) == [20, 120], "both work again"
        assert len({*seen["one"], *seen["two"]}) == 140
        nursery.cancel_scope.cancel()


async def test_who_stood_still_for_a_while_does_not_set_the_group_back(autojump_clock: Clock) -> None:
    """The brokers have not dropped the paused member, but a new member works on one of its queues."""

    async def member(host: SimHost) -> None:
        async with trmq.connect(f"{NAMES}:9876", host=host) as mq, mq.consumer("T", group="g") as consumer:
            async for message in consumer:
                await message.ack()

    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer, trio.open_nursery() as nursery:

        async def send_ten_to_each() -> None:
            for queue in await producer.queues("T"):
                for _ in range(10):
                    await producer.send("T", b"x", queue=queue)

        await mq.admin.create_topic("T", queues=2)
        nursery.start_soon(lab.world.host("one").run, member)
        await trio.sleep(31)
        await send_ten_to_each()
        await trio.sleep(6)
        lab.world.host("one").pause()
        async with lab.connect("two") as two, two.consumer("T", group="g") as consumer:
            try:
                await send_ten_to_each()
                (queue,) = {message.queue for message in await take(consumer, 10)}
                await trio.sleep(20)
            finally:
                lab.world.host("one").resume()
            await trio.sleep(1)
        progress = {one.queue: one.consumer_offset for one in await mq.admin.progress("g", "T")}
        assert progress[queue] == 20
        nursery.cancel_scope.cancel()
