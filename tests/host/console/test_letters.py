"""Pages and resends of many dead letters, in simulated time."""

from contextlib import asynccontextmanager

import msgspec
import pytest
import trio

import trmq.testing
from trmq.client.admin import dead_letters as reading
from trmq.client.fetch.pull_source import read_at
from trmq.console.fields import PAGE
from trmq.console.messages import Letters, Resend, dead_letters, resend
from trmq.errors import ConnectionLost

TOPIC, COUNT = "%DLQ%billing", 100


@asynccontextmanager
async def filled():
    async with (
        trmq.testing.cluster(seed=1, groups=2, slaves=0, role="async_master") as cluster,
        trmq.connect(cluster.namesrv) as mq,
        mq.producer() as producer,
    ):
        await mq.admin.create_topic(TOPIC, queues=1)
        await trio.sleep(1)
        for queue in list((await mq.admin.route(TOPIC)).publish) * COUNT:
            await producer.send(TOPIC, b"poison", queue=queue)
        yield mq, producer


async def test_pages_begin_with_the_newest_and_do_not_shift(autojump_clock):
    async with filled() as (mq, producer):
        page = await dead_letters(mq, Letters("billing"))
        rows = page["letters"]
        assert (len(rows), rows[0]["queue_offset"]) == (PAGE, COUNT - 1)
        while page["next"]:
            await producer.send(TOPIC, b"later")
            page = await dead_letters(mq, Letters("billing", page["next"]))
            rows += page["letters"]
        assert sorted(row["queue_offset"] for row in rows) == sorted(2 * list(range(COUNT)))


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["failed", "unknown"])
async def test_a_resend_reads_only_its_letters_and_tells_how_far_it_came(outcome, autojump_clock, monkeypatch):
    offsets = []

    async def read_once(instance, queue, kind, offset, count):
        offsets.append(offset)
        if len(offsets) == 1:
            return await read_at(instance, queue, kind, offset, count)
        if outcome == "unknown":
            await trio.sleep_forever()
        raise ConnectionLost("the broker is down")

    async with filled() as (mq, _):
        letters = [row for row in (await dead_letters(mq, Letters("billing")))["letters"] if row["queue_offset"] == COUNT - 1]
        letters.sort(key=lambda row: row["broker_name"])
        monkeypatch.setattr(reading, "read_at", read_once)
        with trio.fail_after(30):
            first, second = (await resend(mq, msgspec.convert({"group": "billing", "letters": letters}, Resend))).values()
        assert (type(first), second["outcome"], offsets) == (reading.Resent, outcome, [COUNT - 1] * 2)
