"""Requests and disconnections with large tables. The cost of a step is counted, not timed."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from simulated.broker.harness import running
from simulated.broker.limits.large import name_server, short_steps, topics, who
from trmq.common.message_filter import Filter
from trmq.message import tags_code
from trmq.route.kv import KeyValues
from trmq.route.registry import Registry
from trmq.route.values import BrokerMember
from trmq.sim.world import World
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.fastjson import run


@pytest.mark.parametrize("zone", [{}, {"__ZONE_MODE": "true", "__ZONE_NAME": "z"}])
async def test_a_route_costs_few_calls_for_each_broker(autojump_clock: MockClock, zone: dict[str, str]) -> None:
    async with name_server(World(1)) as (server, client):
        for number in range(2_000):
            server.registry.register(BrokerMember("C", f"b{number}", 0, f"b{number}:1"), topics(), trio.current_time(), zone="z")
        with short_steps():
            answer = await client.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T0"} | zone)
        assert answer.body.count(b"brokerAddrs") == 2_000


async def test_tags_without_codes_are_hashed_in_steps_and_have_a_length(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, many = await lab.client(), list(map(str, range(15_000)))
        for tags, code in ((many, 0), (["x" * 1_000_000], ResponseCode.SUBSCRIPTION_PARSE_FAILED)):
            wanted = {"topic": "T", "subString": "a", "tagsSet": tags}
            body = json.dumps({"clientID": "c", "consumerDataSet": [{"groupName": "g", "subscriptionDataSet": [wanted]}]})
            with short_steps():
                assert (await client.ask(RequestCode.HEART_BEAT, None, body.encode())).code == code
        assert lab.broker.clients.consumers["g"].subscriptions["T"].filter == Filter(frozenset(map(tags_code, many)))


async def test_keys_and_values_are_written_without_being_sorted() -> None:
    values = KeyValues()
    for key in "bca":
        values.put("n", key, "v")
    assert list(json.loads(values.to_json())["configTable"]["n"]) == list("bca")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "left"), [("DELETE_SUBSCRIPTIONGROUP", 59_400), ("DELETE_TOPIC_IN_BROKER", 59_999)])
async def test_what_is_deleted_is_searched_among_the_offsets_in_steps(autojump_clock: MockClock, name: str, left: int) -> None:
    async with running() as lab:
        client = await lab.client()
        lab.broker.offsets.table.update({f"T{number}@g{number % 100}": {0: 0} for number in range(60_000)})
        with short_steps():
            assert (await client.ask(RequestCode[name], {"groupName": "g1", "cleanOffset": "true", "topic": "T1"})).code == 0
        assert len(lab.broker.offsets.table) == left


async def test_many_topics_are_listed_in_steps(autojump_clock: MockClock) -> None:
    async with name_server(World(1)) as (server, client):
        server.registry.register(BrokerMember("C", "b", 0, "b:1"), topics(25_000), trio.current_time())
        with short_steps():
            answer = await client.ask(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
        assert json.loads(answer.body) == {"topicList": list(server.registry.queues.topics)}


@pytest.mark.slow
@pytest.mark.parametrize("says_so", [False, True])
async def test_large_brokers_that_leave_together_take_turns(autojump_clock: MockClock, says_so: bool) -> None:
    async with name_server(World(1)) as (server, _):
        links, table = {f"b{number}": Mock() for number in range(32)}, topics(2_000)
        for name, link in links.items():
            server.registry.register(BrokerMember("C", name, 0, f"{name}:1"), table, trio.current_time(), link=link)
        with short_steps():
            for name, link in links.items():  # all of this runs in one step
                if says_so:
                    next(server._brokers.unregister(link, Command(RequestCode.UNREGISTER_BROKER, 0, fields=who(name))), None)
                server.closed(link)
            await wait_all_tasks_blocked()
        assert not server.registry.queues.topics


async def test_too_many_subscriptions_are_refused_before_they_are_weighed(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, wanted = await lab.client(), [{"topic": str(number)} for number in range(30_000)]
        body = json.dumps({"clientID": "c", "consumerDataSet": [{"groupName": "g", "subscriptionDataSet": wanted}]})
        with short_steps():
            assert (await client.ask(RequestCode.HEART_BEAT, None, body.encode())).code == ResponseCode.SYSTEM_BUSY


@pytest.mark.slow
async def test_many_queues_are_unlocked_in_steps(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, queues = await lab.client(), [{"topic": "T", "brokerName": "b", "queueId": number} for number in range(15_000)]
        body = json.dumps({"consumerGroup": "g", "clientId": "c", "mqSet": queues}).encode()
        assert (await client.ask(RequestCode.LOCK_BATCH_MQ, None, body)).code == 0
        with short_steps(25_000):
            await client.ask(RequestCode.UNLOCK_BATCH_MQ, None, body)
        assert not lab.broker.round.locks.any_held("g", lab.broker.clock_ms())


@pytest.mark.slow
async def test_a_registration_that_drops_no_topics_is_taken_in_parts(autojump_clock: MockClock) -> None:
    async with name_server(World(1)) as (server, client):
        assert (await client.ask(RequestCode.UPDATE_NAMESRV_CONFIG, None, b"deleteTopicWithBrokerRegistration=true")).code == 0
        table = topics(10_000)
        table.topic_config_table["SELF_TEST_TOPIC"] = TopicConfig("SELF_TEST_TOPIC")
        body = encode_body({"topicConfigSerializeWrapper": table})
        with short_steps():
            await client.ask(RequestCode.REGISTER_BROKER, who("b"), body)
        assert server.registry.queues.topics.keys() == table.topic_config_table.keys()


async def test_the_topics_of_a_large_broker_are_sorted_in_steps() -> None:
    registry = Registry()
    registry.register(BrokerMember("C", "b", 0, "b:1"), topics(25_000), 0)
    assert len(list(registry.topics_of_cluster("C"))) >= 3
    assert run(registry.topics_of_cluster("C")).topic_list == sorted(registry.queues.topics)


async def test_few_members_of_a_large_group_leave_in_one_step() -> None:
    registry = Registry()
    for number in range(300):
        registry.register(BrokerMember("C", "b", number, f"b:{number}"), topics(), 0, link="one")
    assert 0 < len(registry.link_lost("one")[0]) <= 100
