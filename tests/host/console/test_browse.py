"""Pages, filters and the live tail of a topic on two broker groups, in simulated time."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

import trmq.testing
from trmq.console.browse import Browse, browse
from trmq.console.fields import PAGE
from trmq.errors import ConfigError

COUNT = 150


async def send(mq, numbers):
    """The queues get unequal shares, and each message has a store time of its own."""
    queues, choose = (await mq.admin.route("orders")).publish, random.Random(1).choices
    async with mq.producer() as producer:
        for number in numbers:
            (queue,) = choose(queues, (20, 1, 5, 0))
            tag = "odd" if number % 2 else "even"
            await producer.send("orders", b"%d" % number, tag=tag, properties={"n": str(number)}, queue=queue)
            await trio.sleep(0.01)


@asynccontextmanager
async def filled():
    async with trmq.testing.cluster(seed=1, groups=2, slaves=0, role="async_master") as cluster, trmq.connect(cluster.namesrv) as mq:
        await mq.admin.create_topic("orders", queues=2)
        await trio.sleep(1)
        await send(mq, range(COUNT))
        yield mq


def numbers(answer):
    return [int(row["body"]) for row in answer["messages"]]


async def pages(mq, between=None, **asked):
    found = [await browse(mq, Browse("orders", **asked))]
    while found[-1]["next"]:
        if between:
            await between()
        found.append(await browse(mq, Browse("orders", page=found[-1]["next"], **asked)))
    return found


@pytest.mark.slow
async def test_pages_have_each_message_once_in_the_order_of_time_while_others_arrive(autojump_clock):
    async with filled() as mq:
        found = await pages(mq, lambda: send(mq, [999]))
        assert [(len(page["messages"]), page["left"]) for page in found] == [(PAGE, COUNT - PAGE), (PAGE, COUNT - 2 * PAGE), (22, 0)]
        assert [number for page in found for number in numbers(page)] == list(reversed(range(COUNT)))
        times = {int(row["body"]): row["store_ms"] for page in found for row in page["messages"]}
        forward = await pages(mq, since_ms=times[20], until_ms=times[120])
        assert [number for page in forward for number in numbers(page)] == list(range(20, 121))
        assert numbers(await browse(mq, Browse("orders", since_ms=times[COUNT - 1] + 1))) == [999, 999]


@pytest.mark.slow
async def test_a_filter_needs_no_setting_of_the_brokers_and_a_rare_match_is_on_a_later_page(autojump_clock, monkeypatch):
    async with filled() as mq:
        assert numbers(await browse(mq, Browse("orders", filter="odd || none"))) == list(range(COUNT - 1, COUNT - 2 * PAGE, -2))
        monkeypatch.setattr("trmq.console.browse.SCAN_MAX", 100)
        found = await pages(mq, filter="n < 5 AND TAGS = 'even'", sql=True)
        assert [(page["scanned"], numbers(page)) for page in found] == [(100, []), (50, [4, 2, 0])]
        with pytest.raises(ConfigError, match="SQL92 filter"):
            await browse(mq, Browse("orders", filter="n <", sql=True))


@pytest.mark.slow
async def test_a_tail_gets_only_later_messages_and_counts_those_that_it_leaves_out(autojump_clock):
    async with filled() as mq:
        answer = await browse(mq, Browse("orders"))
        for later, left in (range(0), 0), (range(200, 203), 0), (range(300, 310 + PAGE), 10):
            await send(mq, later)
            answer = await browse(mq, Browse("orders", after=answer["ends"]))
            assert (numbers(answer), answer["left"]) == (list(reversed(later))[:PAGE], left)
