"""With its defaults, a producer's open sends go to the group's next master: none fails, none is stored twice, and no key moves."""

from __future__ import annotations

from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from itertools import count

import pytest
import trio

import trmq
from simulated.broker.secured import ROOT, SECURED
from simulated.client.lab import NAMES, ClusterRig, running
from simulated.failover.group import Group
from simulated.relay.rig import cluster
from simulated.tls.certificates import Authority
from trmq.broker.serving.handlers.produce.marked import MarkedSend
from trmq.client.core.key_homes import ELECTION_S, SWITCH_S
from trmq.errors import RemoteProtocolError, SendFailed
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.hand_over import not_master_answer
from trmq_specs.clause import Verdict, checks
from trmq_specs.history import History
from trmq_specs.proxy import QueueRead, TryBegan, TryEnded

KEYS = "abcdefgh"
"""With two queues in each of two groups, each queue has two of them."""


@asynccontextmanager
async def two_groups(way="direct", seed=1, folder=None):
    """Three voters "a", and one broker "b". Gives the group "a" and a client."""
    server, options = {}, {}
    async with cluster(seed=seed) as lab:
        if way == "secured proxy":
            ca = Authority(folder / "ca")
            addresses = [NAMES, *(lab.ip(host) for host in ("proxy", "broker-0", "broker-1", "broker-2", "broker-b"))]
            server = ca.mutual(*addresses) | {"tls_mode": "permissive", "tls_enable": False}
            options = {"tls": ca.client(), "credentials": ROOT}
        broker = server | SECURED if server else {}
        group = Group(lab, "vote", 3, broker)
        for name in group.names:
            await group.start(name)
        await lab.start_broker("b", **broker)
        await group.master(but="b")
        await lab.start_proxy(**server)
        async with (ClusterRig.connect if way == "direct" else type(lab).connect)(lab, **options) as mq:
            await mq.admin.create_topic("T", queues=2)
            yield group, mq


async def kill(group, master):
    group.crash(master)


async def kill_with_lost_answers(group, master):
    """The slaves have what the client must repeat."""
    for host in "client", "proxy":
        group.lab.nodes.cut(f"broker-{master}", host, one_way=True)
    await trio.sleep(0.1)
    group.crash(master)


async def kill_with_a_lost_tail(group, master):
    group.cut(master, *(f"broker-{name}" for name in group.others(master)))
    await trio.sleep(0.25)
    group.crash(master)


async def stop(group, master):
    await group[master].drain()
    group.crash(master)


async def lose_power(group, master):
    group.crash(master, "power")


async def freeze(group, master):
    group.world.host(f"broker-{master}").pause()
    await trio.sleep(4)
    group.world.host(f"broker-{master}").resume()


FAULTS = [kill, kill_with_lost_answers, kill_with_a_lost_tail, stop, lose_power, freeze]


async def stored(mq):
    messages = []
    async with mq.reader("T") as reader:
        while batch := await reader.getmany(timeout=5):
            messages += batch
    return messages


async def is_paid(message):
    raise AssertionError("a transaction's end did not arrive")


async def send_all_kinds(producer, buffered, step, made):
    """The sends of a key overlap, because no step waits for the one before. With one producer, they would all go through its buffer."""

    async def transaction(body):
        async with producer.transaction("T", body) as open_one:
            assert await open_one.commit()

    def body(kind):
        made.append(f"{kind} {step}")
        return made[-1]

    async with trio.open_nursery() as nursery:
        for key in KEYS:
            nursery.start_soon(lambda key=key: producer.send("T", body(key), sharding_key=key))
        nursery.start_soon(producer.send, "T", body("plain"))
        nursery.start_soon(producer.send_batch, "T", [body("first"), body("second")])
        nursery.start_soon(transaction, body("paid"))
        await (await buffered.enqueue("T", body("enqueued"), sharding_key="enqueued")).result()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["direct", "proxy", "secured proxy"])
@pytest.mark.parametrize("fault", FAULTS)
async def test_a_failover_fails_no_send_and_moves_no_key(autojump_clock, seed, tmp_path, fault, way):
    made = []
    async with (
        two_groups(way, seed, tmp_path) as (group, mq),
        mq.producer(group="shop", checker=is_paid) as producer,
        mq.producer() as buffered,
    ):
        await send_all_kinds(producer, buffered, 0, made)
        master = await group.master(but="b")
        async with trio.open_nursery() as nursery:
            for step in range(1, 60):
                nursery.start_soon(send_all_kinds, producer, buffered, step, made)
                await trio.sleep(0.05)
                if step == 5:
                    nursery.start_soon(fault, group, master)
        messages = await stored(mq)
    assert Counter(message.body.decode() for message in messages) == Counter(made)
    for key in *KEYS, "enqueued":
        of_key = [message for message in messages if message.body.decode().split()[0] == key]
        assert len({message.queue for message in of_key}) == 1
        assert [int(message.body.split()[1]) for message in of_key] == list(range(60))


@pytest.mark.slow
@checks("P-PXY-6", "P-PXY-7")
@pytest.mark.parametrize("way", ["direct", "proxy"])
@pytest.mark.parametrize("fault", [kill_with_lost_answers, kill_with_a_lost_tail, stop])
async def test_the_proxys_clauses_hold_for_pipelined_sends(autojump_clock, seed, fault, way):
    """Each message is sent twice at the same moment."""

    async def send(message):
        events.append(TryBegan(message.unique_key, 0, began := trio.current_time()))
        result = await producer.send(message, queue=queue)
        events.append(TryEnded(message.unique_key, began, trio.current_time(), result.offset))

    events, queue, verdict = [], trmq.MessageQueue("T", "a", 0), Verdict()
    async with two_groups(way, seed) as (group, mq), mq.producer() as producer:
        await send(producer.prepare("T", "first"))
        master = await group.master(but="b")
        async with trio.open_nursery() as nursery:
            for step in range(60):
                message = producer.prepare("T", "twice")
                nursery.start_soon(send, message)
                nursery.start_soon(send, message)
                await trio.sleep(0.01)
                if step == 5:
                    nursery.start_soon(fault, group, master)
        events.append(QueueRead(0, tuple(message.message_id for message in await stored(mq))))
    verdict.judge(History(tuple(events)), ["P-PXY-6", "P-PXY-7"])
    assert not verdict.violations
    assert all(verdict.witnesses[clause] > 120 for clause in ("P-PXY-6", "P-PXY-7"))


@pytest.mark.parametrize(("sends", "stall_s"), [(60, 0), (5, 4)])
async def test_sends_that_wait_for_one_connection_keep_their_order(autojump_clock, monkeypatch, sends, stall_s):
    async def slowly(address):
        await trio.sleep(0.5)
        return await connect(address)

    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with lab.connect("new") as other, other.producer() as producer, trio.open_nursery() as nursery:
            connect = lab.world.host("new").connect
            monkeypatch.setattr(lab.world.host("new"), "connect", slowly)
            await producer.queues("T")
            for number in range(sends):
                nursery.start_soon(partial(producer.send, "T", f"{number}", sharding_key="ann"))
                await trio.sleep(0.01)
            autojump_clock.jump(stall_s)
        assert [int(message.body) for message in await stored(mq)] == list(range(sends))


async def test_a_closing_producer_finishes_a_one_way_send(autojump_clock, monkeypatch):
    async def slowly(work):
        await trio.sleep(1)
        return work()

    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        monkeypatch.setattr(lab.world.host("client"), "calculate", slowly)
        async with trio.open_nursery() as nursery, mq.producer() as producer:
            nursery.start_soon(producer.send_oneway, "T", b"x" * 100_000)
            await trio.sleep(0.5)
        assert [len(message.body) for message in await stored(mq)] == [100_000]


async def key_in_a(producer):
    results = {key: await producer.send("T", "earlier", sharding_key=key) for key in KEYS}
    return next((key, result.queue) for key, result in results.items() if result.queue.broker_name == "a")


async def lose_the_majority(group):
    master = await group.master(but="b")
    group.crash(group.others(master)[0])
    group.crash(master)


@pytest.mark.slow
async def test_in_a_long_outage_a_key_moves(autojump_clock):
    async with two_groups() as (group, mq), mq.producer() as producer:
        key, _ = await key_in_a(producer)
        await lose_the_majority(group)
        await trio.sleep(1)
        with pytest.raises(SendFailed) as failed:
            await producer.send("T", "in the election", sharding_key=key)
        assert not failed.value.unknown
        assert (await producer.send("T", "later", sharding_key=key, timeout=ELECTION_S)).queue.broker_name == "b"


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
async def test_a_key_that_shall_stay_fails_until_its_group_returns(autojump_clock, is_new):
    async with two_groups() as (group, mq), mq.producer(keys_stay=True) as producer:
        key, queue = await key_in_a(producer)
        await lose_the_majority(group)
        await trio.sleep(ELECTION_S + 2)
        async with ClusterRig.connect(group.lab, "new") as other, other.producer(keys_stay=True) as new_producer:
            sender = new_producer if is_new else producer
            with pytest.raises(SendFailed, match="no master"):
                await sender.send("T", "in the outage", sharding_key=key)
            with pytest.raises(SendFailed, match="no master"):
                await (await sender.enqueue("T", "in the outage", sharding_key=key)).result()
            await group.start(next(name for name in group.names if name not in group.lab.brokers))
            assert (await sender.send("T", "after it", sharding_key=key, timeout=30)).queue == queue


async def test_a_producer_that_starts_in_an_outage_sends_its_keys_to_the_other_group(autojump_clock):
    async with two_groups() as (group, mq), mq.producer() as producer:
        key, _ = await key_in_a(producer)
        await lose_the_majority(group)
        await trio.sleep(1)
        async with ClusterRig.connect(group.lab, "new") as other, other.producer(linger=0.1, timeout=1) as new_producer:
            sends = [await new_producer.enqueue("T", "in a batch", sharding_key=key) for _ in range(3)]
            assert {(await send.result()).queue.broker_name for send in sends} == {"b"}


async def test_a_one_way_send_of_a_key_waits_for_the_election(autojump_clock):
    async with two_groups() as (group, mq), mq.producer() as producer:
        key, queue = await key_in_a(producer)
        await lose_the_majority(group)
        while queue in await producer.queues("T"):
            await trio.sleep(0.5)
        group.lab.nursery.start_soon(group.start, next(name for name in group.names if name not in group.lab.brokers))
        await producer.send_oneway("T", "one way", sharding_key=key)
        assert [message.queue for message in await stored(mq) if message.body == b"one way"] == [queue]


async def test_a_keyed_send_that_stored_nothing_stays_for_retry_in_group(autojump_clock):
    async def restart():
        await trio.sleep(10)
        await lab.start_broker()

    async with running("a") as lab, lab.connect() as mq, mq.producer(retry_in_group=30) as producer:
        await producer.send("T", "earlier")
        lab.crash()
        await trio.sleep(0.1)
        lab.nursery.start_soon(restart)
        assert (await producer.send("T", "later", sharding_key="a")).status is trmq.SendStatus.SEND_OK


async def test_a_repeat_that_the_new_master_refuses_at_first_is_stored_once(autojump_clock, monkeypatch):
    def refuse_at_first(send, *more):
        if next(refusals) < 4:
            raise RemoteProtocolError("IN_SYNC_REPLICAS_NOT_ENOUGH", ResponseCode.SYSTEM_ERROR)
        return first_answer(send, *more)

    first_answer, refusals = MarkedSend._first_answer, count()
    monkeypatch.setattr(MarkedSend, "_first_answer", refuse_at_first)
    async with two_groups() as (group, mq), mq.producer() as producer:
        await key_in_a(producer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill_with_lost_answers, group, await group.master(but="b"))
            await trio.sleep(0.01)
            for number in range(4):
                nursery.start_soon(producer.send, "T", f"{number}")
        assert sorted(message.body for message in await stored(mq) if message.body != b"earlier") == [b"0", b"1", b"2", b"3"]
        assert next(refusals) > 4


async def test_a_commit_that_a_slave_refuses_is_repeated(autojump_clock):
    def refuse_twice(round_, conn, command):
        if next(refusals) < 2:
            return not_master_answer(command, ResponseCode.SLAVE_NOT_AVAILABLE, "this broker is a slave")
        return end(round_, conn, command)

    async with running() as lab, lab.connect() as mq, mq.producer(group="shop", checker=is_paid) as producer:
        handlers, refusals = lab.brokers["a"].round.handlers, count()
        end, handlers[RequestCode.END_TRANSACTION] = handlers[RequestCode.END_TRANSACTION], refuse_twice
        async with producer.transaction("T", "paid") as transaction:
            await trio.sleep(1)
            assert await transaction.commit()
        assert next(refusals) == 3


async def test_keyed_sends_that_wait_for_the_window_reach_the_next_master(autojump_clock, monkeypatch):
    monkeypatch.setattr("trmq.client.core.window.SENDS_MAX", 2)
    async with two_groups() as (group, mq), mq.producer() as producer:
        key, _ = await key_in_a(producer)
        group.crash(await group.master(but="b"), "power")
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(partial(producer.send, "T", f"{number}", sharding_key=key))
        assert sorted(int(message.body) for message in await stored(mq) if message.body != b"earlier") == list(range(8))


async def test_a_key_leaves_a_manual_group_within_the_default_timeout(autojump_clock):
    async with running("b") as lab:
        await lab.start_master()
        await lab.start_slave()
        async with lab.connect() as mq, mq.producer() as producer:
            await mq.admin.create_topic("T", queues=2)
            key, _ = await key_in_a(producer)
            lab.crash()
            await trio.sleep(0.01)
            began = trio.current_time()
            assert (await producer.send("T", "later", sharding_key=key)).queue.broker_name == "b"
            assert trio.current_time() - began >= SWITCH_S - 0.1


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["retries=0", "a master that reads no marks"])
async def test_a_keyed_send_is_not_repeated_if_that_could_store_it_twice(autojump_clock, monkeypatch, cause):
    if cause != "retries=0":
        monkeypatch.setattr("trmq.broker.serving.handlers.consume.client.STORES_ONCE", "other")
    async with two_groups() as (group, mq), mq.producer(retries=0 if cause == "retries=0" else 2) as producer:
        key, _ = await key_in_a(producer)
        await trio.sleep(1)
        group.lab.nursery.start_soon(kill_with_lost_answers, group, await group.master(but="b"))
        await trio.sleep(0.01)
        with pytest.raises(SendFailed) as failed:
            await producer.send("T", "once", sharding_key=key)
        assert failed.value.unknown


async def test_a_lone_broker_that_restarts_stores_an_open_send_once(autojump_clock):
    async def restart():
        await trio.sleep(0.1)
        lab.crash()
        lab.nodes.heal()
        await lab.start_broker()

    async with running("a") as lab, lab.connect() as mq, mq.producer(timeout=10) as producer:
        await producer.send("T", "earlier")
        await trio.sleep(1)
        lab.nodes.cut("broker-a", "client", one_way=True)
        lab.nursery.start_soon(restart)
        await producer.send("T", "once")
        assert sorted(message.body for message in await stored(mq)) == [b"earlier", b"once"]


async def test_a_send_that_is_cancelled_in_the_backlog_is_not_sent_later(autojump_clock):
    async with two_groups() as (group, mq), mq.producer() as producer:
        key, _ = await key_in_a(producer)
        group.crash(await group.master(but="b"))
        await trio.sleep(0.01)
        with trio.move_on_after(0.01) as waiting:
            await producer.send("T", "cancelled", sharding_key=key)
        await producer.send("T", "later", sharding_key=key)
        assert waiting.cancelled_caught
        assert {message.body for message in await stored(mq)} == {b"earlier", b"later"}


async def test_a_first_send_waits_for_the_name_server(autojump_clock):
    async def start_late():
        await trio.sleep(20)
        await lab.start_names()
        await lab.start_broker()

    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        async with lab.connect() as mq, mq.producer() as producer:
            nursery.start_soon(start_late)
            with pytest.raises(SendFailed, match="no name server answers") as failed:
                await producer.send("T", "too early")
            assert not failed.value.unknown
            assert (await producer.send("T", "patient", timeout=60)).status is trmq.SendStatus.SEND_OK
        nursery.cancel_scope.cancel()
