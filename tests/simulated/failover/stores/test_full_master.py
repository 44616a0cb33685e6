"""The master's disk fills at once. It hands over, and no send fails."""

from collections import Counter

import pytest
import trio

import trmq
from simulated.failover.group import MODES, OK, group
from simulated.relay.rig import MASTER_PORT, ProxyRig, answers, send
from trmq.broker.serving.handlers.produce.send import PARTS_A_STEP
from trmq.cluster_ops.survey.cluster import survey
from trmq.wire.hand_over import NOT_MASTER

pytestmark = pytest.mark.slow

BODY = bytes(20_000)


def fill(broker, spare_bytes=0):
    broker.host.disk.capacity = broker.host.disk.used + spare_bytes


@pytest.mark.parametrize("key", [None, "ordered"])
@pytest.mark.parametrize("spare_bytes", [0, 30_000], ids=["no room", "room for a vote"])
async def test_no_send_fails_and_the_log_does_not_repeat_itself(autojump_clock, seed, caplog, key, spare_bytes):
    async with group("vote", seed=seed) as made, made.lab.connect() as mq, mq.producer() as producer:
        master = await made.master()
        assert await made.send(master, b"first") == [OK]
        await trio.sleep(12)
        fill(made[master], spare_bytes)
        caplog.set_level("INFO", "trmq")
        caplog.clear()
        for _ in range(100):
            assert (await producer.send("T", BODY, sharding_key=key)).status.name == "SEND_OK"
            await trio.sleep(0.5)
        assert await made.master() != master
        (line, count), *_ = Counter(caplog.messages).most_common()
        assert count < 5, line
        made[master].host.disk.capacity = None
        await made.settled()


async def test_a_small_message_does_not_overtake_a_refused_one(autojump_clock, seed):
    async with group("vote", seed=seed) as made, made.lab.connect() as mq, mq.producer() as producer:
        master = await made.master()
        assert await made.send(master, b"first") == [OK]
        await producer.send("T", b"second", sharding_key="k")
        await trio.sleep(12)
        fill(made[master])
        offsets = {}

        async def send_one(body):
            offsets[body] = (await producer.send("T", body, sharding_key="k")).offset

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_one, BODY)
            await trio.sleep(0.002)
            nursery.start_soon(send_one, b"small")
        assert offsets[BODY] < offsets[b"small"]


@pytest.mark.parametrize("mode", MODES)
async def test_if_all_disks_are_full_a_send_fails_with_a_known_outcome(autojump_clock, seed, mode):
    async with group(mode, seed=seed) as made, made.lab.connect() as mq, mq.producer() as producer:
        assert await made.send(await made.master(), b"first") == [OK]
        await trio.sleep(12)
        for name in made.names:
            fill(made[name])
        with pytest.raises(trmq.SendFailed) as failure:
            await producer.send("T", BODY)
        assert not failure.value.unknown


@pytest.mark.parametrize("mode", MODES)
async def test_java_behind_the_proxy_fails_no_send(autojump_clock, seed, mode):
    async with group(mode, seed=seed) as made:
        master = await made.master()
        await ProxyRig.start_proxy(made.lab)
        await trio.sleep(12)
        stream = await made.world.host("java").connect((made.world.host("proxy").ip, MASTER_PORT))
        for opaque in range(10):
            if opaque == 1:
                fill(made[master])
            await stream.send_all(send(opaque, BODY))
            with trio.fail_after(3):
                assert (await answers(stream, 1))[0].code == OK
        assert await made.master() != master


async def test_a_batch_that_is_stored_in_steps_waits_for_the_successor(autojump_clock, seed):
    async with group("vote", seed=seed) as made, made.lab.connect() as mq, mq.producer() as producer:
        master = await made.master()
        assert await made.send(master, b"first") == [OK]
        await trio.sleep(12)
        fill(made[master])
        made[master].store.refuse_writes = "the disk is full"
        await producer.send_batch("T", [b"x"] * (PARTS_A_STEP + 1))
        assert await made.master() != master


async def test_a_commit_waits_for_the_successor(autojump_clock, seed):
    async def checker(message):
        return None

    async with group("vote", seed=seed) as made, made.lab.connect() as mq, mq.producer(group="shop", checker=checker) as producer:
        master = await made.master()
        assert await made.send(master, b"first") == [OK]
        await trio.sleep(12)
        async with producer.transaction("T", BODY) as transaction:
            fill(made[master])
            assert await transaction.commit()
        assert await made.master() != master


async def test_if_all_disks_stay_full_sends_wait_for_a_successor_only_once(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        master = await made.master()
        assert await made.send(master, b"first") == [OK]
        await trio.sleep(12)
        for name in made.names:
            fill(made[name], 10_000)
        told_to_wait = []
        for second in range(80):
            answer = await (await made.client(await made.master())).send("T", BODY)
            assert answer.code != OK
            if NOT_MASTER in answer.ext:
                told_to_wait.append(second)
            await trio.sleep(1)
        assert max(told_to_wait) < 20


@pytest.mark.parametrize("size", [1, 3], ids=["an idle master", "a former master"])
async def test_a_freed_disk_is_no_problem_any_more(autojump_clock, seed, size):
    async with group("vote", size, seed) as made, made.lab.connect("operator") as mq:
        await trio.sleep(12)
        master = next(name for name in made.names if not made[name].is_slave)
        fill(made[master])
        assert await made.send(master, BODY) != [OK]
        await trio.sleep(30)
        assert any("requests are refused" in problem for problem in (await survey(mq, "a"))[0]["problems"])
        made[master].host.disk.capacity = None
        await trio.sleep(30)
        assert (await survey(mq, "a"))[0]["problems"] == []
