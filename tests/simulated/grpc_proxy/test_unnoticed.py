"""A gRPC client notices no failover: no send fails, none is stored twice, and deliveries go on."""

from contextlib import suppress

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, running
from trmq import kernel
from trmq.errors import TrmqError


async def strike(rig, name, fault):
    cluster = rig.cluster
    if fault == "kill":
        await cluster.kill(name)
    elif fault == "pause":
        cluster.world.hosts[name].pause()
    elif fault == "stop":
        await cluster._nodes[name].server.drain()
        cluster._nodes[name].server.stop()
    elif fault == "transfer":
        await rig.admin.elections.transfer(cluster.address(name), cluster.address("a-1" if name == "a-0" else "a-0"))
    else:
        for other in cluster.world.hosts:
            if other != name and (fault, other) != ("cut from servers", "proxy"):
                cluster.world.net.cut(name, other)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "stop", "transfer", "pause", "cut", "cut from servers"])
@pytest.mark.parametrize("mode", ["raft", "controller"])
async def test_ordered_sends_and_their_deliveries_go_on(autojump_clock, seed, mode, fault):
    async with running(seed, mode=mode, slaves=2) as rig:
        await rig.admin.create_group("g", consumeMessageOrderly=True)
        producer, consumer, master, delivered = rig.client(), rig.client("two"), await rig.cluster.master(), []
        await consumer.receive("T", "g")

        @rig.nursery.start_soon
        async def consume():
            while True:
                for message in await consumer.receive("T", "g", invisible=None, wait=20):
                    delivered.append(message.body)
                    await consumer.ack("g", message)

        sent = [b"%d" % number for number in range(25)]
        for body in sent:
            if body == b"10":
                rig.nursery.start_soon(strike, rig, master, fault)
            await producer.send("T", body, message_group="key")
        await trio.sleep(2)
        assert list(dict.fromkeys(delivered)) == sent
        assert bodies(await rig.stored("T")) == sent


async def lose_an_answer(rig, client, outage_s):
    """The broker that stores the next send dies without an answer, and returns after `outage_s`."""
    brokers = {name: node.server for name, node in rig.cluster._nodes.items() if name.endswith("-0") and hasattr(node.server, "store")}
    for name in brokers:
        await client.receive("T", "g", broker=name[0], wait=0)  # the kernel's path needs an open connection
    await trio.sleep(10)

    async def die(name):
        with trio.move_on_after(1):
            await stored[name].wait()
        if stored[name].is_set():
            await rig.cluster.kill(name)
            await trio.sleep(outage_s)
            await rig.cluster.restart(name)

    stored = {name: trio.Event() for name in brokers}
    for name, broker in brokers.items():

        def add(batch, name=name, real=broker.round.acks.pending.add):
            return real(batch) if any(event.is_set() for event in stored.values()) else stored[name].set() or []

        broker.round.acks.pending.add = add
        rig.nursery.start_soon(die, name)


@pytest.mark.parametrize("pure", [False, True])
async def test_a_send_without_an_answer_stays_at_its_broker_group(autojump_clock, seed, pure, monkeypatch):
    monkeypatch.setattr(kernel, "compiled", kernel.compiled and not pure)
    async with running(seed, groups=2) as rig:
        await lose_an_answer(rig, client := rig.client(), 0.5)
        assert (await client.send("T", b"once", {"own": "1"}, tag="t", keys=["k"])).offset == 0
        assert sorted([(await client.send("T", b"next")).offset for _ in "ab"]) == [0, 1]


@pytest.mark.parametrize("pause_s", [0, 5])
async def test_the_retry_of_a_client_after_a_long_outage_is_stored_once(autojump_clock, seed, pause_s):
    async with running(seed) as rig:
        await lose_an_answer(rig, client := rig.client(), 3.5)
        with pytest.raises(TrmqError):
            await client.send("T", b"once", message_id="id")
        if pause_s:
            await trio.sleep(pause_s)
            await client.send("T", b"connects")
        assert (await client.send("T", b"once", message_id="id")).offset == 0


async def test_the_retry_of_a_client_leaves_a_broker_group_that_stays_down(autojump_clock, seed):
    async with running(seed, groups=2) as rig:
        await lose_an_answer(rig, client := rig.client(), 100)
        with pytest.raises(TrmqError):
            await client.send("T", b"x", message_id="id")
        assert (await client.send("T", b"x", message_id="id")).offset == 0


@pytest.mark.parametrize("pure", [False, True])
@pytest.mark.parametrize("frozen", ["a-0", "a-1"])
async def test_retries_after_a_late_answer_or_a_late_slave_are_stored_once(autojump_clock, seed, frozen, pure, monkeypatch):
    monkeypatch.setattr(kernel, "compiled", kernel.compiled and not pure)
    async with running(seed, slaves=1, role="sync_master", slaveTimeout=1000, syncFlushTimeout=1000) as rig:
        client, host = rig.client(), rig.cluster.world.hosts[frozen]
        await client.send("T", b"connects")
        for _ in range(2):
            host.pause()
            with pytest.raises(TrmqError):
                await client.send("T", b"once", message_id="id")
            await trio.sleep(0.2)
            if frozen == "a-0":
                host.resume()
                await trio.sleep(0.5)
        host.resume()
        assert (await client.send("T", b"once", message_id="id")).offset == 1


async def test_the_last_try_of_a_client_leaves_a_broker_group_without_its_slave(autojump_clock, seed):
    async with running(seed, groups=2, slaves=1, role="sync_master", slaveTimeout=1000, syncFlushTimeout=1000) as rig:
        client, stored = rig.client(), []
        rig.cluster.world.hosts["a-1"].pause()
        for name in "xy":
            for _ in range(3):
                with suppress(TrmqError):
                    stored.append((await client.send("T", b"x", message_id=name)).offset)
                    break
        assert stored == [0, 1]


async def test_sends_take_turns_also_with_a_group_that_has_no_connection_yet(autojump_clock, seed):
    async with running(seed, groups=2) as rig:
        client = rig.client()
        assert [(await client.send("T", b"x")).offset for _ in range(4)] == [0, 0, 1, 1]


@pytest.mark.parametrize("pure", [False, True])
async def test_a_retry_while_the_first_try_waits_at_the_master_is_stored_once(autojump_clock, seed, pure, monkeypatch):
    monkeypatch.setattr(kernel, "compiled", kernel.compiled and not pure)
    async with running(seed) as rig:
        client, host = rig.client(), rig.cluster.world.hosts["a-0"]
        await client.send("T", b"connects")
        host.pause()
        with pytest.raises(TrmqError):
            await client.send("T", b"once", message_id="id")

        @rig.nursery.start_soon
        async def resume():
            await trio.sleep(0.5)
            host.resume()

        assert (await client.send("T", b"once", message_id="id")).offset == 1


@pytest.mark.parametrize("frozen", ["a-0", "a-1"])
async def test_the_last_try_leaves_a_failing_broker_group_whose_turn_it_is(autojump_clock, seed, frozen):
    async with running(seed, groups=2, slaves=1, role="sync_master", slaveTimeout=1000, syncFlushTimeout=1000) as rig:
        client = rig.client()
        while not rig.cluster._nodes["a-0"].server.store.find_queue("T", 0):
            await client.send("T", b"until the turn of a")
        await client.send("T", b"the turn of b")
        rig.cluster.world.hosts[frozen].pause()
        for _ in range(2):
            with pytest.raises(TrmqError):
                await client.send("T", b"x", message_id="id")
        at_b = await client.send("T", b"the turn of b")
        assert (await client.send("T", b"x", message_id="id")).offset == at_b.offset + 1
