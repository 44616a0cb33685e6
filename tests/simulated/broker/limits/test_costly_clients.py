"""One client's requests must not use up the broker's time or memory, or harm the routes and groups of other clients."""

from __future__ import annotations

import json
import tracemalloc
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, bodies, running
from simulated.broker.limits.large import name_server, short_steps
from trmq import kernel
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.tables.groups import GroupTable
from trmq.sim.world import World
from trmq.wire.batch import encode_batch
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import ROCKETMQ, Command, encode_request


async def test_a_long_topic_does_not_take_the_broker_out_of_all_routes(autojump_clock: MockClock) -> None:
    world = World(1)
    async with name_server(world) as (server, _), running(world, namesrv_addr=f"{world.host('ns').ip}:9876") as lab:
        await lab.broker.registration.answered.wait()
        body = json.dumps({"topic": "x" * 300_000, "consumerGroup": "g", "clientId": "c"}).encode()
        answer = await (await lab.client()).ask(RequestCode.QUERY_ASSIGNMENT, None, body)
        assert server.registry.queues.topics
        assert answer.code == ResponseCode.INVALID_PARAMETER


async def test_a_long_question_does_not_end_the_connections_of_a_group(autojump_clock: MockClock) -> None:
    async with running() as lab:
        member, asker = await lab.client("member"), await lab.client()
        await member.heartbeat("g")
        fields = {"group": "g", "topic": "\x03" * 200_000}  # six times as long in JSON
        asker.conn.post(encode_request(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, 1, fields, serialize=ROCKETMQ))
        await trio.sleep(1)
        assert not member.conn.closed


async def test_a_batch_with_long_properties_is_prepared_in_steps(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        with short_steps():
            assert (await client.send(body=encode_batch([(0, b"x", b"a\x01b\x02" * 2_000)] * 50), batch=True)).code == 0
        assert lab.broker.stats.topic_puts["T"] == 50


def giving_back(sent: Command) -> dict[str, str]:
    return {"offset": str(int(sent.ext["msgId"][16:], 16)), "group": "g", "delayLevel": "9", "unitMode": "false"}


async def test_large_messages_are_given_back_one_in_a_step(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        fields = giving_back(await client.send(properties=dict.fromkeys(map(str, range(2_000)), "a")))
        with short_steps():
            for _ in range(11):
                client.conn.oneway(RequestCode.CONSUMER_SEND_MSG_BACK, fields)
            assert (await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields)).code == 0
        assert sum(level.end - level.offset for level in lab.broker.opened.delay.levels) == 12


@pytest.mark.slow
@pytest.mark.parametrize("how", ["KEYS", "UNIQ_KEY", "batch", "back"])
async def test_keys_do_not_pile_up_before_the_index(how: str, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"index.key_index.KEYS_A_STEP": 1, "index.key_index.WAITING_MAX": 100, "store.WAITING_MAX": 100}.items():
        monkeypatch.setattr(f"trmq.log.{name}", value)
    async with running(mapped_file_size_commit_log=8 << 20) as lab:
        clients, index, waiting = [await lab.client(f"c{number}") for number in range(20)], lab.broker.store.index, []
        text = f"{how if how.isupper() else 'KEYS'}\x01{'k' * 2_000}\x02"
        fields = giving_back(await clients[0].send(properties=text))

        async def flood(client: Client) -> None:
            assert index is not None
            for _ in range(20):
                if how == "back":
                    answer = await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields)
                elif how == "batch":
                    answer = await client.send(body=encode_batch([(0, b"x", text.encode())]), batch=True)
                else:
                    answer = await client.send(properties=text)
                assert answer.code == 0
                waiting.append(len(index.waiting))

        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(flood, client)
        assert max(waiting) < (150 if kernel.compiled and how != "back" else 50), "a long key that the kernel has hashed counts as one"


async def test_delay_levels_that_are_due_together_take_turns(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.broker.features.delay.worker.BATCH_MAX", 1)
    async with running(message_delay_level="1s 1s 1s") as lab:
        put, ends = lab.broker.store.append, set()

        def costly(*args: Any, **named: Any) -> object:
            autojump_clock.jump(0.02)
            ends.add(lab.broker.store.max_phy)
            return put(*args, **named)

        for level in "112233":
            lab.broker.opened.appender.put(PutRequest("T", 0, level.encode(), {"DELAY": level}))
        await lab.broker.opened.commit()
        monkeypatch.setattr(lab.broker.store, "append", costly)
        await trio.sleep(2)
        assert b"".join(bodies(await (await lab.client()).pull())) == b"123123"
        assert len(ends) == 6, "each in a round of its own"


async def test_nothing_is_kept_of_held_pulls_that_were_answered(autojump_clock: MockClock) -> None:
    async with running() as lab, trio.open_nursery() as nursery:
        client = await lab.client()
        lab.broker.topics.create("T", 2)
        await client.heartbeat()

        async def pull(queue_id: int, offset: int, size: int) -> None:
            await client.pull("T", offset, queue_id=queue_id, sys_flag=2, subscription="x" * size)

        for _ in range(100):
            nursery.start_soon(pull, 1, 0, 1)
        tracemalloc.start()
        for offset in range(40):
            nursery.start_soon(pull, 0, offset, 200_000)
            await trio.sleep(0.1)
            await client.send()
        kept, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert kept < 4_000_000


async def test_what_is_remembered_of_pulls_is_limited_for_all_together(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.broker.services.clients.housekeeping.HISTORIES_MAX", 25, raising=False)
    monkeypatch.setattr("trmq.broker.tables.offset_quota.QUEUES_MAX", 25)
    async with running() as lab:
        lab.broker.topics.create("T", 20)
        clients = {count: await lab.client(f"c{count}") for count in (2, 20, 15, 19)}
        for count, client in clients.items():
            for queue_id in range(count):
                await client.send(queue_id=queue_id)
                await client.pull(consumer_group=client.name, queue_id=queue_id)
        await trio.sleep(11)
        assert [count for count, client in clients.items() if not client.conn.closed] == [2, 15]
        assert sum(map(len, lab.broker.offsets.pulled.table.values())) <= 25


async def test_few_queries_by_key_keep_large_messages_at_a_time(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.log.index.key_search.STEP_BYTES", 1)
    async with running(mapped_file_size_commit_log=32 << 20) as lab:
        for _ in range(8):
            lab.broker.opened.appender.put(PutRequest("T", 0, b"x" * 100_000, {"KEYS": "k"}))
            await lab.broker.opened.commit()
        clients = [await lab.client(f"c{number}") for number in range(24)]
        asked = {"topic": "T", "key": "k", "maxNum": "64", "beginTimestamp": "0", "endTimestamp": str(1 << 60)}
        tracemalloc.start()
        for client in clients:
            client.conn.oneway(RequestCode.QUERY_MESSAGE, asked)
        await trio.sleep(1)
        _, most = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert most < 8_000_000
        assert len(bodies(await clients[0].ask(RequestCode.QUERY_MESSAGE, asked))) == 8


def test_a_group_that_would_not_come_back_makes_no_room() -> None:
    before, table = (GroupTable(False, lambda: 0, lambda: None, made_max=3) for _ in range(2))
    before.update(SubscriptionGroupConfig(group_name="billing"), declared=False)
    table.load(b"".join(before.encode()))
    for number in range(10):
        assert table.find(f"CID_RMQ_SYS_{number}") is not None
    assert table.find("billing") is not None


async def test_a_timer_in_a_batch_is_refused(autojump_clock: MockClock) -> None:
    async with running() as lab:
        answer = await (await lab.client()).send(body=encode_batch([(0, b"x", b"TIMER_DELAY_SEC\x0160")]), batch=True)
        assert answer.code == ResponseCode.MESSAGE_ILLEGAL


async def test_a_clone_of_offsets_without_room_is_refused(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.broker.tables.offset_quota.QUEUES_MAX", 1)
    async with running() as lab:
        lab.broker.topics.create("T", 1)
        lab.broker.offsets.commit("g", "T", 0, 0)
        answer = await (await lab.client()).ask(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "g", "destGroup": "h", "offline": "true"})
        assert answer.code == ResponseCode.SYSTEM_BUSY


@pytest.mark.slow
async def test_requests_wait_in_line_without_a_copy_of_a_large_table(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.broker.offsets.table.update({f"T@g{number}": {} for number in range(20_000)})
        clients = [await lab.client(f"c{number}") for number in range(30)]
        tracemalloc.start()
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(client.ask, RequestCode.QUERY_TOPICS_BY_CONSUMER, {"group": "x"})
        _, most = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert most < 2_000_000
