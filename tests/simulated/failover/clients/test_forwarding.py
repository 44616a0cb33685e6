"""A hand-over as Apache's producers see it: they keep their route and their connection, and a send to a chosen queue has one try."""

from __future__ import annotations

import pytest
import trio

from simulated.failover.group import MODES, OK, group, until
from trmq.broker.membership.failover.slave import ElectedJoining
from trmq.broker.services.cluster.cluster_lookup import registered_master
from trmq.broker.serving.switching import forwarding
from trmq.errors import ConnectionLost
from trmq.remoting import connection
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_request


@pytest.fixture(autouse=True)
def the_harness_sends_as_java(monkeypatch):
    """Only the harness gives a send a typed header. A forwarded send has plain fields."""

    def encode(code, opaque, fields, body, **options):
        java = code == RequestCode.SEND_MESSAGE_V2 and not isinstance(fields, dict)
        return encode_request(code, opaque, fields, body, language="JAVA" if java else "PYTHON", **options)

    monkeypatch.setattr(connection, "encode_request", encode)


async def producer_at(made, name):
    client = await made.client(name)
    assert (await client.send("T", b"first")).code == OK
    await trio.sleep(1)
    return client


async def transfer(made, old):
    async with made.lab.connect() as mq:
        await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(made.others(old)[0]))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["drain", "transfer"])
@pytest.mark.parametrize("mode", MODES)
async def test_each_send_at_the_former_master_is_stored_once_and_in_order(autojump_clock, mode, how, seed):
    async with group(mode, seed=seed, hand_over_drain_ms=5000) as made:
        old = await made.master()
        client, broker, routed = await producer_at(made, old), made[old], set()
        for host in made.world.hosts.values():
            host.disk.latency = 0.015
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def poll_the_route():
                for _ in range(200):
                    routed.add(await registered_master(broker.round.remoting, broker.config, broker.config.namesrv_addr))
                    await trio.sleep(0.005)

            nursery.start_soon(*((broker.drain,) if how == "drain" else (transfer, made, old)))
            for offset in range(1, 200):
                answer = await client.send("T", b"x")
                assert (answer.code, answer.ext.get("queueOffset")) == (OK, str(offset)), answer.remark
                await trio.sleep(0.005)
            assert broker.is_slave
        assert routed == {made.lab.address(old), made.lab.address(await made.master())}


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("back", [False, True])
async def test_forwarding_follows_a_second_hand_over_and_ends_after_its_time(autojump_clock, mode, back):
    async with group(mode) as made, made.lab.connect() as mq:
        old = await made.master()
        client = await producer_at(made, old)
        await transfer(made, old)
        await trio.sleep(29)
        async with trio.open_nursery() as nursery:
            second, third = made.others(old)
            nursery.start_soon(mq.admin.elections.transfer, made.lab.address(second), made.lab.address(old if back else third))
            for _ in range(100):
                assert (await client.send("T", b"x")).code == OK
                await trio.sleep(0.002)
        await trio.sleep(10)
        assert (await client.send("T", b"late")).code == (OK if back else ResponseCode.SERVICE_NOT_AVAILABLE)


@pytest.mark.slow
@pytest.mark.parametrize("succeeds", [False, True])
async def test_sends_that_wait_for_no_answer_keep_their_order(autojump_clock, succeeds, seed):
    async with group("vote", seed=seed) as made, trio.open_nursery() as nursery:
        client, offsets = await producer_at(made, old := await made.master()), []

        async def send():
            offsets.append(mine := [])
            mine.append((await client.send("T", b"x")).ext.get("queueOffset"))

        nursery.start_soon(*((transfer, made, old) if succeeds else (made.begin_a_failing_transfer, old)))
        for _ in range(150):
            for _ in range(3):
                nursery.start_soon(send)
            await trio.sleep(0.01)
        await until(lambda: all(offsets), 5)
        assert offsets == [[str(offset)] for offset in range(1, 451)]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_hand_over_fails_no_send_that_waits_for_the_end_of_a_flush(autojump_clock, mode, seed):
    async with group(mode, seed=seed, flush_disk_type="SYNC_FLUSH") as cluster, trio.open_nursery() as nursery:
        old_master = await cluster.master()
        producer = await producer_at(cluster, old_master)
        cluster[old_master].host.disk.latency = 0.015
        answers = []

        async def send():
            answer = await producer.send("T", b"x")
            answers.append((answer.code, answer.ext.get("queueOffset")))

        nursery.start_soon(transfer, cluster, old_master)
        for _ in range(400):
            nursery.start_soon(send)
            await trio.sleep(0.002)
        await until(lambda: len(answers) == 400, 5)
        assert cluster[old_master].is_slave
        assert sorted(answers) == sorted((OK, str(offset)) for offset in range(1, 401))


@pytest.mark.slow
@pytest.mark.parametrize(("timeout_ms", "code"), [(3000, ResponseCode.SERVICE_NOT_AVAILABLE), (10_000, OK)])
async def test_a_send_waits_for_the_successor_as_long_as_its_producer(autojump_clock, monkeypatch, timeout_ms, code):
    async def found_late(*arguments, real=forwarding.is_master):
        await trio.sleep_until(found_at)
        return await real(*arguments)

    monkeypatch.setattr(forwarding, "is_master", found_late)
    async with group("vote", client_send_timeout_ms=timeout_ms) as made:
        client = await producer_at(made, old := await made.master())
        await transfer(made, old)
        found_at = trio.current_time() + forwarding.WAIT_S + 0.2
        assert (await client.send("T", b"x")).code == code


@pytest.mark.slow
async def test_a_former_master_forwards_although_it_cannot_follow(autojump_clock, monkeypatch):
    async with group("vote") as made:
        client, find = await producer_at(made, old := await made.master()), ElectedJoining.find
        monkeypatch.setattr(ElectedJoining, "find", lambda self: trio.sleep_forever() if self._broker is made[old] else find(self))
        await transfer(made, old)
        assert (await client.send("T", b"x")).code == OK


@pytest.mark.slow
async def test_a_producer_that_has_only_announced_itself_keeps_its_connection(autojump_clock):
    async with group("vote") as made:
        client = await made.client(old := await made.master())
        assert (await client.ask(RequestCode.HEART_BEAT, None, b'{"clientID":"c","producerDataSet":[{"groupName":"p"}]}')).code == OK
        await transfer(made, old)
        assert (await client.send("T", b"x")).code == OK


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_hand_over_answers_the_held_pull_of_a_producer_and_disconnects_other_clients(autojump_clock, mode):
    async with group(mode) as made, trio.open_nursery() as nursery:
        both = await producer_at(made, old := await made.master())
        consumer, codes = await made.client(old), []

        async def pull(client):
            try:
                codes.append((await client.pull(offset=1, sys_flag=6, suspend_timeout_millis=30_000)).code)
            except ConnectionLost:
                codes.append(-1)

        nursery.start_soon(pull, both)
        nursery.start_soon(pull, consumer)
        await until(lambda: len(made[old].holds.holds) == 2, 1)
        await transfer(made, old)
        await until(lambda: len(codes) == 2, 1)
        assert (both.conn.closed, consumer.conn.closed) == (False, True)
        assert ResponseCode.PULL_NOT_FOUND in codes


@pytest.mark.slow
@pytest.mark.parametrize("end", ["the producer leaves", "the others die"])
@pytest.mark.parametrize("mode", MODES)
async def test_a_stop_waits_only_while_that_helps_a_producer(autojump_clock, mode, end):
    async with group(mode, **({"preferred_leader_id": "n0"} if mode == "vote" else {})) as made, trio.open_nursery() as nursery:
        await trio.sleep(15)
        client = await producer_at(made, old := await made.master())
        nursery.start_soon(made[old].drain)
        await trio.sleep(20)
        assert nursery.child_tasks
        assert made[old].is_slave
        if end == "the producer leaves":
            client.conn.close_soon("done")
        else:
            for name in made.others(old):
                made.crash(name)
        await until(lambda: not nursery.child_tasks, 4)


@pytest.mark.slow
async def test_a_send_whose_producer_has_left_is_not_forwarded(autojump_clock, monkeypatch):
    async def found_late(*arguments, real=forwarding.is_master):
        await trio.sleep_until(found_at)
        return await real(*arguments)

    monkeypatch.setattr(forwarding, "is_master", found_late)
    async with group("vote", client_send_timeout_ms=10_000) as made:
        client = await producer_at(made, old := await made.master())
        await transfer(made, old)
        found_at = trio.current_time() + 2
        with trio.move_on_after(1):
            await client.send("T", b"given up")
        client.conn.close_soon("it has given up")
        await trio.sleep(5)
        assert await made.read(await made.master(but=old)) == [b"first"]
