"""Small requests that cause much work at a broker or name server. The cost of a step is counted in calls, not timed."""

from __future__ import annotations

import json
import sys
import tracemalloc
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from simulated.broker.harness import bodies, running, slave_role_of
from simulated.broker.limits.large import name_server, short_steps, topics, who
from trmq.broker.services.stats import BrokerStats
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.errors import RemoteProtocolError
from trmq.remoting import HandlerSteps
from trmq.route import NameServer, capacity
from trmq.route.answers import encode_route
from trmq.route.registry import Registry
from trmq.route.values import BrokerMember
from trmq.sim.world import World
from trmq.wire.bodies import base, decode_table, encode_body
from trmq.wire.bodies.route import BrokerData, QueueData, TopicConfigSerializeWrapper, TopicRouteData
from trmq.wire.codes import VERSION, RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.fastjson import run


@pytest.mark.slow
async def test_a_reset_of_many_queues_is_short_and_needs_room(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.broker.tables.offset_quota.QUEUES_MAX", 15_000)
    async with running() as lab:
        client, codes = await lab.client(), []
        lab.broker.topics.create("T", 10_000)
        with short_steps():
            for group in "ghg":
                lab.broker.groups.find(group)
                fields = {"topic": "T", "group": group, "timestamp": "-1", "isForce": "true"}
                codes.append((await client.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)).code)
            assert codes == [0, ResponseCode.SYSTEM_BUSY, 0]
        assert lab.broker.offsets.commit("h", "T", 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["QUERY_CONSUME_QUEUE", "CLONE_GROUP_OFFSET", "QUERY_CORRECTION_OFFSET", "GET_CONSUMER_CONNECTION_LIST"])
async def test_what_a_tool_asks_of_a_large_group_is_done_in_steps(autojump_clock: MockClock, name: str) -> None:
    async with running() as lab:
        broker, client = lab.broker, await lab.client()
        await client.heartbeat("g", {f"T{number}": "*" for number in range(2_000)})
        for number in range(4):
            broker.topics.create(f"T{number}", 10_000)
            broker.offsets.table[f"T{number}@g"] = dict.fromkeys(range(10_000), 0)
        for _ in range(3_000):
            broker.opened.appender.put(PutRequest("T0", 0, b"x", {}))
        await broker.opened.commit()
        fields = {"topic": "T0", "queueId": "0", "index": "0", "count": "10000", "consumerGroup": "g", "compareGroup": "h"}
        if name == "CLONE_GROUP_OFFSET":
            fields = {"srcGroup": "g", "destGroup": "h", "offline": "true"}
        with short_steps():
            assert (await client.ask(RequestCode[name], fields)).code == 0


async def test_a_broker_makes_no_list_of_all_the_queues_that_a_route_speaks_of(autojump_clock: MockClock) -> None:
    world = World(1)
    async with name_server(world) as (server, _), running(world, namesrv_addr=f"{world.host('ns').ip}:9876") as lab:
        client = await lab.client()
        server.registry.register(BrokerMember("C", "false", 0, "false:1"), topics(), trio.current_time())
        server.registry.register_topic("T0", [QueueData("false", 30_000, 1, 6)])
        body = b'{"topic":"T0","consumerGroup":"g","clientId":"c","messageModel":"BROADCASTING"}'
        with short_steps():
            answer = await client.ask(RequestCode.QUERY_ASSIGNMENT, None, body)
        assert answer.code == ResponseCode.INVALID_PARAMETER


async def test_queue_ids_with_one_hash_are_not_locked(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        queues = [{"topic": "T", "brokerName": "b", "queueId": number * sys.hash_info.modulus} for number in range(1_000)]
        body = json.dumps({"consumerGroup": "g", "clientId": "c", "mqSet": queues}).encode()
        with short_steps():
            assert (await client.ask(RequestCode.LOCK_BATCH_MQ, None, body)).code == ResponseCode.INVALID_PARAMETER


async def test_a_heartbeat_with_many_groups_does_not_wait_for_a_long_request(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, admin, began, steps = await lab.client(), await lab.client("admin"), trio.Event(), iter(range(2_000))

        def long(*_: object) -> HandlerSteps:
            began.set()
            for _step in steps:
                yield
            return None

        lab.broker.round.handlers[RequestCode.GET_ALL_TOPIC_CONFIG] = long
        admin.conn.oneway(RequestCode.GET_ALL_TOPIC_CONFIG)
        await began.wait()
        body = json.dumps({"clientID": "c", "consumerDataSet": [{"groupName": f"g{number}"} for number in range(200)]})
        assert (await client.ask(RequestCode.HEART_BEAT, None, body.encode())).code == 0
        assert list(steps), "the long one is not done yet"


async def test_many_groups_that_have_no_members_any_more_are_looked_at_in_steps(autojump_clock: MockClock) -> None:
    async with running() as lab:
        for number in range(10_000):
            lab.broker.notices.changed(f"g{number}")
        with short_steps():
            await wait_all_tasks_blocked()


@pytest.mark.slow
async def test_what_waits_for_consumers_that_do_not_answer_has_a_size(autojump_clock: MockClock) -> None:
    async with running(mapped_file_size_commit_log=1 << 24) as lab:
        member, asker = await lab.client("member"), await lab.client()
        await member.heartbeat("g")
        fields = {"consumerGroup": "g", "msgId": (await asker.send("T", b"x" * 4_000_000)).ext["msgId"]}
        codes = []

        async def ask() -> None:
            codes.append((await asker.ask(RequestCode.CONSUME_MESSAGE_DIRECTLY, fields)).code)

        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(ask)
        await ask()
        assert codes == [ResponseCode.SYSTEM_BUSY] * 4 + [ResponseCode.CONSUME_MSG_TIMEOUT] * 17


async def test_a_slave_that_hears_of_many_deletions_looks_through_its_offsets_once(autojump_clock: MockClock) -> None:
    async with running(broker_role="SLAVE", broker_id=1, ha_master_address="10.9.9.9:10912") as lab:
        following, offsets = slave_role_of(lab.broker), lab.broker.offsets
        assert following is not None
        for number in range(1_000):
            offsets.commit(f"g{number}", f"T{number}", 0, 1)
        with short_steps():
            await following.topics.forget({f"T{number}": 1 for number in range(998)} | {"@g998": 1})
        assert list(offsets.table) == ["T999@g999"]


def with_mapping(mapping: bytes, version: int = VERSION) -> bytes:
    body = b'{"topicConfigTable":%b,"topicQueueMappingInfoMap":{"T0":%b}}' % (encode_body(topics().topic_config_table), mapping)
    return b'{"topicConfigSerializeWrapper":%b}' % body if version else body


@pytest.mark.parametrize(("version", "key"), [(VERSION, b"0"), (0, b'"0"')])
async def test_a_static_topic_has_a_size_in_every_form(version: int, key: bytes) -> None:
    body = with_mapping(b'{%b:"%b"}' % (key, b"x" * 100_000), version)
    command = Command(RequestCode.REGISTER_BROKER, 0, version=version, fields=who("b"), body=body)
    steps: Any = NameServer(World(1).host("ns")).handle(Mock(), command)
    with pytest.raises(RemoteProtocolError, match="a static topic takes"):
        run(steps)


@pytest.mark.slow
async def test_the_route_of_a_static_topic_of_many_brokers_is_a_short_step(autojump_clock: MockClock) -> None:
    async with name_server(World(1)) as (_, client):
        body = with_mapping(b"{0:[%b]}" % b",".join([b"[]"] * 200))
        codes = [(await client.ask(RequestCode.REGISTER_BROKER, who(f"b{number}"), body)).code for number in (*range(257), 0)]
        with short_steps():
            answer = await client.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T0"})
        assert json.loads(answer.body)["topicQueueMappingByBroker"]["b0"] == {"0": [[]] * 200}
        assert codes[-3:] == [0, ResponseCode.SYSTEM_BUSY, 0]


async def test_queues_of_a_known_topic_need_room_too(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "QUEUES_MAX", 5)
    async with name_server(World(1)) as (server, client):
        for name, count in (("a", 3), ("b", 2)):
            server.registry.register(BrokerMember("C", name, 0, f"{name}:1"), topics(count), trio.current_time())
        for name, code in (("a", 0), ("b", ResponseCode.SYSTEM_BUSY)):
            body = encode_body({"queueDatas": [QueueData(name, 1, 1, 6)]})
            assert (await client.ask(RequestCode.REGISTER_TOPIC_IN_NAMESRV, {"topic": "T2"}, body)).code == code


async def test_room_is_found_without_a_look_at_the_topics_of_others() -> None:
    class Name(str):
        def __hash__(self) -> int:
            return super().__hash__()

    registry, member = Registry(), BrokerMember("C", "b", 0, "b:1")
    registry.register(member, topics(), 0)
    for number in range(1_000):
        registry.register_topic(Name(number), [QueueData("b", 1, 1, 6)])
    with short_steps(500):
        assert capacity.refusal(registry, member, (), topics()) is None


@pytest.mark.slow
@pytest.mark.parametrize("returns", [False, True])
async def test_a_group_without_a_master_is_frozen_in_steps(autojump_clock: MockClock, returns: bool) -> None:
    async with name_server(World(1)) as (server, _):
        registry, master, table = server.registry, BrokerMember("C", "b", 0, "b:1"), topics(10_000)
        for member in (master, BrokerMember("C", "b", 1, "s:1")):
            registry.register(member, table, trio.current_time(), acting_master=True)
        with short_steps():
            registry.unregister([master])
        if returns:
            registry.register(master, table, trio.current_time(), acting_master=True)
        with short_steps():
            await wait_all_tasks_blocked()
        assert {queues["b"].perm for queues in registry.queues.topics.values()} == {6 if returns else 4}


@pytest.mark.slow
async def test_many_brokers_are_listed_in_steps(autojump_clock: MockClock) -> None:
    async with name_server(World(1)) as (server, client):
        for number in range(3_000):
            server.registry.register(BrokerMember("C", f"b{number}", 0, f"b{number}:1"), topics(), trio.current_time())
        with short_steps():
            assert (await client.ask(RequestCode.GET_BROKER_CLUSTER_INFO)).code == 0


async def test_nothing_is_kept_of_what_a_large_group_was() -> None:
    addresses = dict.fromkeys(range(500), "x" * 1_000)
    tracemalloc.start()
    for zone in range(10):
        encode_route(TopicRouteData([BrokerData("b", addresses, "C", zone_name=str(zone))], []), quoted_keys=True)
    kept, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert kept < 1_000_000


async def test_a_large_table_is_not_read_through_twice_in_one_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.wire.bodies.base.map_in_steps", Mock(side_effect=AssertionError("in the same step")))
    next(decode_table(encode_body(topics(10_000)), TopicConfigSerializeWrapper))


async def test_tag_codes_with_one_hash_are_refused(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        wanted = {"topic": "T", "subString": "a", "codeSet": [number * sys.hash_info.modulus for number in range(100)]}
        body = json.dumps({"clientID": "c", "consumerDataSet": [{"groupName": "g", "subscriptionDataSet": [wanted]}]})
        assert (await client.ask(RequestCode.HEART_BEAT, None, body.encode())).code == ResponseCode.INVALID_PARAMETER


async def test_a_table_is_cut_only_between_its_entries() -> None:
    table = topics(3_000)
    for one in table.topic_config_table.values():
        one.attributes = {"a": '},"b":{}},'}
    for text in (encode_body(table), json.dumps(json.loads(encode_body(table)), indent=2).encode()):
        assert run(decode_table(text, TopicConfigSerializeWrapper)) == table


async def test_a_registration_with_one_huge_topic_is_refused(autojump_clock: MockClock) -> None:
    table = topics()
    table.topic_config_table["T0"].attributes = dict.fromkeys(map(str, range(100_000)), "")
    async with name_server(World(1)) as (_, client):
        answer = await client.ask(RequestCode.REGISTER_BROKER, who("b"), encode_body({"topicConfigSerializeWrapper": table}))
        assert answer.code == ResponseCode.INVALID_PARAMETER


async def test_topics_are_gathered_for_a_registration_in_steps(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.broker.services.cluster.registration.TOPICS_A_PART", 100)
    monkeypatch.setattr("trmq.broker.membership.naming.roster.TOPICS_MAX", 100)
    world = World(1)
    async with name_server(world) as (server, _), running(world, namesrv_addr=f"{world.host('ns').ip}:9876") as lab:
        await lab.broker.registration.answered.wait()
        monkeypatch.setattr(lab.broker.topics, "registration", gather := Mock(wraps=lab.broker.topics.registration))
        for number in range(250):
            lab.broker.topics.create(f"T{number}", 1)
        await lab.broker.registration.told()
        assert server.registry.queues.topics.keys() == lab.broker.topics.table.keys()
        assert [len(call.args[0]) for call in gather.call_args_list] == [100, 100, 50]


async def test_large_messages_are_found_by_key_in_steps_and_fit_an_answer(autojump_clock: MockClock) -> None:
    async with running(mapped_file_size_commit_log=32 << 20) as lab:
        for number in range(5):
            lab.broker.opened.appender.put(PutRequest("T", 0, b"%d" % number * 3_500_000, {"KEYS": "k"}))
            await lab.broker.opened.commit()
        asked = {"topic": "T", "key": "k", "maxNum": "64", "beginTimestamp": "0", "endTimestamp": str(1 << 60)}
        answer = await (await lab.client()).ask(RequestCode.QUERY_MESSAGE, asked)
        assert [body[:1] for body in bodies(answer)] == [b"4", b"3", b"2", b"1"]
        search = lab.broker.store.search("T", "k", 64, 0, 1 << 60)
        assert not search.step()
        assert len(search.found) <= 1


async def test_many_counts_are_taken_up_in_steps_after_a_quiet_time(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.runtime.pacing.UNTIMED_ITEMS", 20)
    stats = BrokerStats(lambda: 10**12)
    for number in range(300):
        stats.pulled(f"T@g{number}", 1, 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stats.run)
        await trio.sleep(4_000)
        with short_steps(1_000):
            stats.stored([], 0, None)
            await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


async def test_the_time_spans_of_many_queues_are_encoded_in_pieces(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    encode, counts = base._encode, []

    def counting(value: Any, quoted_keys: bool) -> bytes:
        counts.append((text := encode(value, quoted_keys)).count(b"delayTime"))
        return text

    async with running() as lab:
        lab.broker.topics.create("T", 1_000)
        monkeypatch.setattr(base, "_encode", counting)
        answer = await (await lab.client()).ask(RequestCode.QUERY_CONSUME_TIME_SPAN, {"topic": "T", "group": "g"})
    assert len(json.loads(answer.body)["consumeTimeSpanSet"]) == sum(counts) == 1_000
    assert max(counts) <= base.MEMBERS_MAX
