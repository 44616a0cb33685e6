"""Static topics meet failovers, slow disks and the other features."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.broker.secured import DENIED, ROOT, SECURED, member, user
from simulated.client.lab import NAMES, ClusterRig, pair, running, take
from simulated.client.static_rig import QUEUE, QUEUES, Operator, created, lose_and_write_again, send, three_parts
from simulated.failover.group import Group, until
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.client.fetch.offsets import BrokerOffsets
from trmq.client.fetch.pull_source import plain_pull
from trmq.errors import SendFailed
from trmq.message import COMPRESSED
from trmq.wire.batch import encode_batch
from trmq.wire.bodies.mapping import Part
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.pull import LAST_READ, OFFSET_CHOSEN, OWN_PLACE, PULL_COMMIT_OFFSET, PULL_SUBSCRIPTION, PULL_SUSPEND


async def test_a_former_master_that_lags_as_a_slave_does_not_end_a_part(autojump_clock: MockClock) -> None:
    """The leader still has its address."""
    async with pair("b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        await send(producer)
        await trio.sleep(1)
        lab.crash("a")
        await mq.admin.change_role(lab.address("a1"), "ASYNC_MASTER")
        operator.masters["a"] = "a1"
        await send(producer)
        await operator.move("b")
        routes = lab.brokers["b"].routes
        assert await operator.offset("b", Code.GET_MIN_OFFSET) == 0
        lab.crash("a1")
        await lab.start_broker("a", broker_role="SLAVE", broker_id=2, slave_read_enable=True)
        lab.brokers["a"].topics.update(lab.brokers["a1"].topics.table["S"], lab.brokers["a1"].topics.mappings["S"])
        routes._kept["S"].queues.masters["a"] = lab.address("a")
        answer = await operator.ask("b", Code.PULL_MESSAGE, **plain_pull(QUEUE, 2, 32))
        assert "nextBeginOffset" not in answer.ext
        assert "not the master of a" in (answer.remark or "")


async def test_a_deposed_master_does_not_end_a_part(autojump_clock: MockClock) -> None:
    """It has not heard of its successor, and the next leader has its address from before."""
    async with pair("b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        await send(producer)
        await trio.sleep(1)
        await lab.brokers["b"].routes.queues(operator.remoting, (f"{NAMES}:9876",), "S")
        for name in "names", "broker-a1", "other":
            lab.world.net.cut("broker-a", name)
        async with lab.connect("other") as other, other.producer() as second:
            await other.admin.change_role(lab.address("a1"), "ASYNC_MASTER")
            operator.masters["a"] = "a1"
            await send(second)
            await operator.move("b")
            await send(second)
            async with other.consumer("S", group="g", from_where="first") as consumer:
                assert [message.offset for message in await take(consumer, 4)] == [0, 1, 2, 3]


async def test_a_java_consumer_of_a_lost_history_keeps_its_unfinished_messages_of_an_older_part(autojump_clock: MockClock) -> None:
    """It drops its cache, and commits the offset that the answer names."""
    async with pair("b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        await three_parts(operator, mq)
        await trio.sleep(5)
        lab.world.net.cut("broker-a", "broker-a1")
        await send(producer)
        lab.crash("a")
        await mq.admin.change_role(lab.address("a1"), "ASYNC_MASTER")
        java = {name: value for name, value in plain_pull(QUEUE, 20_004, 32).items() if name not in (LAST_READ, OFFSET_CHOSEN, OWN_PLACE)}
        java |= {"consumerGroup": "g", "sysFlag": str(PULL_SUBSCRIPTION | PULL_COMMIT_OFFSET | PULL_SUSPEND), "commitOffset": "10001"}
        answer = await operator.ask("a1", Code.PULL_MESSAGE, **java)
        assert (answer.code, answer.ext["nextBeginOffset"]) == (ResponseCode.PULL_OFFSET_MOVED, "10001")


@pytest.mark.parametrize("broadcasting", [False, True])
async def test_a_consumer_of_a_lost_history_goes_back_in_an_older_part(autojump_clock: MockClock, broadcasting: bool) -> None:
    async with pair("b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator, net = await created(lab), lab.world.net
        async with mq.consumer("S", group="g", from_where="first", broadcasting=broadcasting) as consumer:
            await send(producer, 1)
            await take(consumer, 1)
            await trio.sleep(10)
            net.cut("broker-a", "broker-a1")
            await send(producer)
            await take(consumer, 2)
            for name in "a1", "b":
                net.cut("client", f"broker-{name}")
            await lose_and_write_again(lab, operator)
            await trio.sleep(40)
            net.heal()
            got = [b""]
            while got[-1] != b"moved":
                got += [message.body for message in await take(consumer, 1)]
        assert got[-4:] == [b"new 0", b"new 1", b"new 2", b"moved"]


async def test_many_questions_about_cold_queues_are_all_answered(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab:
        operator, disk = await created(lab), lab.world.host("broker-a").disk
        async with lab.connect() as mq, mq.producer() as producer:
            await send(producer)
        await trio.sleep(20)
        for path in disk.paths():
            disk.evict(path)
        disk.latency = lambda op, path: 1.0 if op == "load" else 0.0
        async with trio.open_nursery() as nursery:
            for _ in range(64):
                nursery.start_soon(lambda: operator.offset("a", Code.SEARCH_OFFSET_BY_TIMESTAMP, timestamp=1))


async def test_the_end_that_a_remapping_reads_counts_unconfirmed_messages(autojump_clock: MockClock) -> None:
    """The next part begins at least 5,000 above it, and one batch can be larger."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator, store = await created(lab), lab.brokers["a"].store
        await send(producer, 1)
        store.confirm_limit = store.max_phy  # as with a slow slave
        await send(producer)
        await operator.begin_move("b")
        assert {stats.max_offset for stats in await mq.admin.topic_stats("S")} == {0, 3}


async def test_a_broker_assigns_the_logical_queues(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab:
        operator = await created(lab)
        await operator.move("b")
        asked = {"topic": "S", "consumerGroup": "g", "clientId": "c", "strategyName": "AVG", "messageModel": "BROADCASTING"}
        answer = await operator.ask("a", Code.QUERY_ASSIGNMENT, json.dumps(asked).encode())
        found = [one["messageQueue"] for one in json.loads(answer.body)["messageQueueAssignments"]]
        assert [(queue["brokerName"], queue["queueId"]) for queue in found] == [(QUEUE.broker_name, 0), (QUEUE.broker_name, 1)]


async def test_a_reader_needs_his_rights_and_only_a_super_user_maps(autojump_clock: MockClock) -> None:
    async with running("c") as lab:
        for name in "ab":
            await lab.start_broker(name, **SECURED)
        operator = await created(lab, ROOT)
        async with lab.connect(credentials=ROOT) as mq:
            sent = await three_parts(operator, mq)
        for name in "ab":
            await member(lab, "alice", "Topic:S Sub", "Group:g Sub", broker=name)
        async with lab.connect(credentials=user("alice")) as mq, mq.consumer("S", group="g") as consumer:
            await (refused := await anext(consumer)).nack()
            assert [message.offset for message in [refused, *await take(consumer, 6)][:6]] == sent
        await member(lab, "eve", "Topic:S Create Update", "Group:g Sub")
        for stranger in Operator(lab), Operator(lab, user("eve")):
            assert (await stranger.tell("a")).code == DENIED
            for code in Code.PULL_MESSAGE, Code.QUERY_CONSUMER_OFFSET, Code.GET_MIN_OFFSET:
                for more in {}, {"lo": "false", "bname": "a"}:
                    assert (await stranger.ask("a", code, **plain_pull(QUEUE, 10_000, 1) | {"consumerGroup": "g"} | more)).code == DENIED


async def test_sql_and_the_window_for_duplicates_work_in_each_part(autojump_clock: MockClock) -> None:
    async with running("c") as lab:
        for name in "ab":
            await lab.start_broker(name, enable_property_filter=True, duplicate_window_keys=1000)
        operator = await created(lab)
        for to in "ba":
            for number in 0, 1, 1, 2:
                fields = dict.fromkeys("defgh", "0") | {
                    "a": "p",
                    "b": "S",
                    "c": "TBW102",
                    "i": f"UNIQ_KEY\x01{to}{number}\x02n\x01{number}\x02",
                }
                last = operator.parts[0][-1]
                answer = await operator.ask(last.bname, Code.SEND_MESSAGE_V2, b"m", **fields)
                assert (answer.ext["queueId"], answer.ext["queueOffset"]) == ("0", str(last.logic_offset + number))
            await operator.move(to)
        async with lab.connect() as mq, mq.consumer("S", group="g", filter=trmq.Sql("n = 1")) as consumer:
            assert [message.offset for message in await take(consumer, 2)] == [1, 10_001]


@pytest.mark.slow
async def test_no_message_is_lost_when_a_queue_moves_under_load_between_elections(autojump_clock: MockClock, seed: int) -> None:
    async with running("b", seed=seed) as lab:
        group, operator, acknowledged = Group(lab, "vote", 3, {}), Operator(lab), dict[bytes, int]()
        for name in group.names:
            await group.start(name)
        operator.masters["a"] = await group.master()
        await operator.publish("a", "b")

        async def elect() -> None:
            group.crash(former := operator.masters["a"], "power")
            operator.masters["a"] = await group.master(but=former, within=60)
            await group.start(former)
            operator.remoting = Operator(lab).remoting  # mqadmin connects anew

        async def load(producer: trmq.Producer) -> None:
            for number in range(10_000):
                with suppress(SendFailed):
                    sent = await producer.send("S", body := b"%d" % number, queue=QUEUE)
                    if sent.status is trmq.SendStatus.SEND_OK:
                        acknowledged[body] = sent.offset
                await trio.sleep(0.2)

        async def more() -> None:
            count = len(acknowledged)
            await until(lambda: len(acknowledged) > count + 3, 120)

        async with lab.connect() as mq, mq.producer() as producer, mq.consumer("S", group="live", from_where="first") as live:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(load, producer)
                for to in "bab":
                    for step in elect, lambda to=to: operator.begin_move(to), elect, operator.end_move:
                        await step()
                        await more()
                nursery.cancel_scope.cancel()
            async with mq.consumer("S", group="late", from_where="first") as late:
                for consumer in live, late:
                    missing = dict(acknowledged)
                    while missing:
                        (message,) = await take(consumer, 1)
                        if missing.get(message.body) in (-1, message.offset):
                            del missing[message.body]


async def test_a_cut_batch_is_not_completed_in_a_part_that_consumers_have_left(autojump_clock: MockClock, seed: int) -> None:
    """The log ends with the batch "x, y", as if an election had cut "x, y, z". The retry goes to the other queue."""
    async with running("b", seed=seed) as lab:
        group, operator = Group(lab, "vote", 3, {"duplicate_window_keys": 1000}), Operator(lab)
        for name in group.names:
            await group.start(name)

        async def batch(queue_id: int, keys: str) -> None:
            body = encode_batch([(0, key.encode(), f"UNIQ_KEY\x01{key}\x02".encode()) for key in keys])
            fields = dict.fromkeys("dfgh", "0") | {"a": "p", "b": "S", "c": "TBW102", "e": queue_id}
            assert (await operator.ask("a", Code.SEND_BATCH_MESSAGE, body, **fields)).code == 0

        old = operator.masters["a"] = await group.master()
        await operator.publish("a", "b")
        await batch(0, "xy")
        group.crash(old)
        operator.masters["a"] = await group.master(but=old, within=60)
        await operator.move("b")
        await batch(1, "xyz")
        ends = [
            await operator.offset("a", Code.GET_MAX_OFFSET, queueId=operator.parts[number][0].queue_id, lo="false") for number in (0, 1)
        ]
        assert ends == [2, 3]


async def test_a_retry_in_the_group_does_not_follow_a_queue_after_an_unknown_outcome(autojump_clock: MockClock) -> None:
    """P-ONCE-3. The new leader could not recognise the retry."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(retry_in_group=20) as producer:
        operator, net = await created(lab), lab.world.net
        await send(producer, 1)

        async def move() -> None:
            await trio.sleep(4)
            await operator.move("b")
            await trio.sleep(5)
            net.heal()

        net.cut("client", "broker-a")
        lab.nursery.start_soon(move)
        with pytest.raises(SendFailed) as failed:
            await send(producer, 1)
        assert failed.value.unknown
        assert await send(producer, 1) == [10_000]


async def test_a_retry_in_the_group_follows_a_queue_after_refusals(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(retry_in_group=20) as producer:
        operator, handlers = await created(lab), lab.brokers["a"].round.handlers
        await send(producer, 1)
        codes = [ResponseCode.NOT_LEADER_FOR_QUEUE, ResponseCode.SYSTEM_BUSY]
        handlers[Code.SEND_MESSAGE_V2] = lambda broker, conn, command: encode_response(command, codes.pop() if codes[1:] else codes[0])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, producer, 1)
            await until(lambda: len(codes) == 1, 5)
            await trio.sleep(2)
            await operator.move("b")
        assert await operator.offset("b", Code.GET_MAX_OFFSET) == 10_001


async def test_a_retry_in_the_group_stays_at_the_group_to_which_it_has_followed(autojump_clock: MockClock) -> None:
    """The old leader refuses until the queue has moved. The outcome of the first try at the new one is unknown."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(retry_in_group=20) as producer:
        operator, old, new = await created(lab), lab.brokers["a"].round.handlers, lab.brokers["b"].round.handlers
        await send(producer, 1)
        honest, codes = new[Code.SEND_MESSAGE_V2], [ResponseCode.SYSTEM_BUSY]

        def fail_once(broker: object, conn: object, command: Command) -> bytes:
            new[Code.SEND_MESSAGE_V2] = honest
            return encode_response(command, ResponseCode.SYSTEM_ERROR)

        old[Code.SEND_MESSAGE_V2] = lambda broker, conn, command: encode_response(command, codes[-1])
        new[Code.SEND_MESSAGE_V2] = fail_once
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, producer, 1)
            await trio.sleep(2)
            await operator.move("b")
            codes.append(ResponseCode.NOT_LEADER_FOR_QUEUE)
        assert await operator.offset("b", Code.GET_MAX_OFFSET) == 10_001


async def test_a_retry_in_the_group_does_not_follow_a_queue_after_it_was_stored(autojump_clock: MockClock) -> None:
    """The slave is dead, so the status is not SEND_OK."""
    again: dict[str, Any] = {"retry_other_broker_when_not_stored_ok": True}
    async with pair("b", broker_role="SYNC_MASTER") as lab, lab.connect() as mq, mq.producer(retry_in_group=20, **again) as producer:
        operator = await created(lab)
        await send(producer, 1)
        lab.crash("a1")
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, producer, 1)
            await trio.sleep(2)
            await operator.move("b")
        assert await operator.offset("b", Code.GET_MAX_OFFSET) == 10_000


async def at_two_leaders(lab: ClusterRig) -> Operator:
    """Queue 0 is at a, queue 1 at b."""
    operator = Operator(lab)
    operator.parts[1] = [Part("b", 0, 0)]
    await operator.publish("a", "b")
    return operator


async def test_a_queue_whose_former_leader_is_down_does_not_hold_back_other_commits(autojump_clock: MockClock) -> None:
    """Its stored offset cannot be checked."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await at_two_leaders(lab)
        async with mq.consumer("S", group="g") as consumer:
            await send(producer)
            await take(consumer, 2)
            await operator.move("b")
            await trio.sleep(40)
            lab.crash("a")
            await trio.sleep(10)
            await producer.send("S", b"m", queue=QUEUES[1])
            await take(consumer, 1)
            await until(lambda: lab.brokers["b"].offsets.query("g", "S", 0) == 1, 30)


@pytest.mark.parametrize("silent", [False, True])
@pytest.mark.parametrize("orderly", [False, True])
async def test_a_consumer_hands_over_its_queues_at_one_leader_while_another_is_down(
    autojump_clock: MockClock, orderly: bool, silent: bool
) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await at_two_leaders(lab)
        async with mq.consumer("S", group="g", orderly=orderly) as consumer:
            await send(producer)
            await take(consumer, 2)
            if silent:
                lab.world.net.cut("broker-a", "client")
            else:
                lab.crash("a")
            await trio.sleep(12)
            await producer.send("S", b"m", queue=QUEUES[1])
            await take(consumer, 1)
        assert lab.brokers["b"].offsets.query("g", "S", 0) == 1
        assert lab.brokers["b"].round.locks.lock("g", QUEUES[1:], "another", lab.brokers["b"].clock_ms())


async def test_a_consumer_that_closes_before_its_retry_topic_has_a_route_leaves_an_offset_there(autojump_clock: MockClock) -> None:
    """A resend of dead letters looks for it."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await created(lab)
        await send(producer, 1)
        for name in "ab":
            lab.world.net.cut(f"broker-{name}", "names")
        async with mq.consumer("S", group="g") as consumer:
            await (await anext(consumer)).nack(delay_level=-1)
        assert lab.brokers["a"].offsets.query("g", "%RETRY%g", 0) == 0


async def test_a_commit_that_follows_its_queue_does_not_undo_a_later_seek(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, began, ended = BrokerOffsets.store, trio.Event(), trio.Event()

    async def slow(offsets: BrokerOffsets, queue: trmq.MessageQueue, offset: int, trail: Any = None) -> None:
        if offset != 2:
            await store(offsets, queue, offset, trail)
            return
        began.set()
        await trio.sleep(2)
        await store(offsets, queue, offset, trail)
        ended.set()

    monkeypatch.setattr(BrokerOffsets, "store", slow)
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        async with mq.consumer("S", group="g", orderly=True) as consumer:
            await send(producer)
            await take(consumer, 2)
            await began.wait()
            await operator.move("b")
            await consumer.instance.refresh("S")
            await consumer.seek(QUEUE, 0)
            await ended.wait()
            assert await operator.offset("b", Code.QUERY_CONSUMER_OFFSET) == 0


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_body_that_cannot_be_published_again_becomes_a_dead_letter_at_its_part(autojump_clock: MockClock, orderly: bool) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        operator = await created(lab)
        for name, following in "ab", "ba":
            lab.brokers[name].opened.appender.put(PutRequest("S", operator.parts[0][-1].queue_id, b"no zlib", {}, sys_flag=COMPRESSED))
            await lab.brokers[name].opened.commit()
            await operator.move(following)
            await trio.sleep(10)
        async with mq.consumer("S", group="g", from_where="first", orderly=orderly) as consumer:
            for _ in range(2):
                await (await anext(consumer)).nack(delay_level=-1)
            assert await consumer.receive(20) is None
        assert [lab.brokers[name].store.pull("%DLQ%g", 0, 0, 9, 9999).count for name in "ab"] == [1, 1]
