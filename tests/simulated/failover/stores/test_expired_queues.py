"""A slave that copies a log after retention never learns where its emptied queues ended. As the master it begins them at 0 again."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import numbers
from simulated.broker.pair import pair, put, switch
from simulated.failover.group import MODES, OK, group
from simulated.failover.steps import FILLER, SMALL, expire, whole
from trmq.wire.codes import RequestCode, ResponseCode

pytestmark = pytest.mark.slow
MOVED, WAITS = ResponseCode.PULL_OFFSET_MOVED, {"sys_flag": 4 | 2}
WEEK_MS = 7 * 24 * 3_600_000


async def elect(made, master, heir):
    """A hand-over, which loses nothing."""
    async with made.lab.connect() as mq:
        await mq.admin.elections.transfer(made.lab.address(master), made.lab.address(heir))
    assert await made.master(but=master) == heir
    assert not made[heir].divergences.losses


async def fill(client, topic, count):
    for _ in range(count):
        assert (await client.send(topic, b"x")).code == OK


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("new_messages", [2, 5])
async def test_a_running_consumer_skips_nothing_in_such_a_queue(autojump_clock, mode, new_messages):
    async with group(mode, **SMALL) as made:
        master, heir, other = await whole(made)
        await fill(await made.client(master), "Quiet", 3)
        await trio.sleep(1)
        made.crash(heir)
        await made.send(master, *FILLER * 2)
        await expire(made[master], made[other])
        await made.start(heir)
        await trio.sleep(20)
        await elect(made, master, heir)
        client = await made.client(heir)
        await fill(client, "Quiet", new_messages)
        await fill(client, "New", 3)
        commit = {"consumerGroup": "g", "topic": "Quiet", "queueId": "0", "commitOffset": "3"}
        await client.heartbeat()
        assert (await (await made.client(heir)).ask(RequestCode.UPDATE_CONSUMER_OFFSET, commit)).code != OK, "before its heartbeat"
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, commit | {"onlyForward": "true"})).code == OK, "as from a slave"
        answer = await client.pull("Quiet", offset=3, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)
        assert (await client.pull("New", offset=2, **WAITS)).code == OK, "a later topic had no former queue"
        assert (await client.pull("T", offset=23, **WAITS)).code == OK, "this queue has kept its offsets"


@pytest.mark.parametrize(("copies_late", "code"), [(True, MOVED), (False, OK)])
async def test_only_a_late_copy_doubts_a_queue_that_was_empty_at_its_promotion(autojump_clock, copies_late, code):
    async with pair(slaves=0 if copies_late else 1, slave=SMALL, **SMALL) as two:
        master, client = two.lab.brokers["a"], await two.client()
        for body in FILLER * 2:
            await put(client, body)
        await trio.sleep(15)
        for name in ["a"] if copies_late else ["a", "a1"]:
            assert await two.lab.brokers[name].opened.store_service.cleaner.clean(master.now_ms() + WEEK_MS, due=True)
        slave = await two.slave(**SMALL) if copies_late else two.lab.brokers["a1"]
        await trio.sleep(15)
        await switch(master, slave)
        await trio.sleep(15)
        assert not slave.divergences.losses
        client = await two.client("a1")
        for _ in range(3):
            assert (await client.send("T", b"x", queue_id=1)).code == OK
        assert (await client.pull(offset=2, queue_id=1, **WAITS)).code == code
