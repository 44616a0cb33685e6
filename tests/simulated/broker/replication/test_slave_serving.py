"""Which requests a slave serves, and which it refuses."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, numbers
from simulated.broker.pair import OK, pair, put
from trmq.broker.base.turns import finished
from trmq.broker.service import Broker
from trmq.wire.bodies import Body, encode_body
from trmq.wire.bodies.group import DeleteGroupList, SubscriptionGroupConfig, SubscriptionGroupList
from trmq.wire.bodies.route import CreateTopicListBody, DeleteTopicList, TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.admin import CreateTopic


@pytest.mark.parametrize("dies", [True, False])
async def test_the_route_soon_leads_only_to_the_slave_of_a_silent_master(autojump_clock: MockClock, dies: bool) -> None:
    async with pair() as two, two.lab.connect() as mq:
        await put(await two.client())
        await trio.sleep(1)
        if dies:
            two.lab.world.host("broker-a").crash("power")
        await trio.sleep(25)
        assert (two.lab.address("a") not in repr((await mq.admin.route("T")).brokers)) == dies


async def test_a_slave_serves_pulls_and_refuses_everything_that_writes(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, reader = await two.client(), await two.client("a1")
        for number in range(5):
            await put(client, b"%d" % number)
        answer = await reader.pull("T")
        assert bodies(answer) == [b"%d" % n for n in range(5)]
        assert numbers(answer) == (0, 5, 0, 5), "the master is suggested"
        end = two.lab.brokers["a1"].store.max_phy
        for code in (10, 310, 320):
            assert (await reader.send("T", b"no", code=code)).code == ResponseCode.SERVICE_NOT_AVAILABLE
        back = {"offset": "0", "group": "g", "delayLevel": "0"}
        refused = await reader.ask(RequestCode.CONSUMER_SEND_MSG_BACK, back)
        assert (refused.code, refused.remark) == (ResponseCode.SYSTEM_ERROR, "no master available along with 10.0.0.4")
        topic = CreateTopic("new", "TBW102", 4, 4, 6, "SINGLE_TAG", False, 0)
        assert (await reader.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, topic)).code == ResponseCode.NO_PERMISSION
        assert two.lab.brokers["a1"].store.max_phy == end


async def test_no_request_changes_what_a_slave_copies(autojump_clock: MockClock) -> None:
    """After any request the slave has its master's topics, groups and offsets. It forwards its own offsets to the master."""

    def tables(broker: Broker) -> list[bytes]:
        return [b"".join(pieces) for pieces in (broker.topics.encode(), broker.groups.encode(), broker.offsets.pieces())]

    async with pair() as two:
        client = await two.client()
        assert (await put(client)).code == OK
        for group in ("g", "h"):
            await client.heartbeat(group, {"T": "*"})
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": "1"}
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == OK
        await trio.sleep(10)
        slave, reader = two.lab.brokers["a1"], await two.client("a1", "admin")
        before = tables(slave)
        fields |= {
            "group": "g",
            "groupName": "g",
            "cleanOffset": "true",
            "srcGroup": "g",
            "destGroup": "h",
            "timestamp": "0",
            "isForce": "true",
            "readable": "false",
            "defaultTopic": "TBW102",
            "readQueueNums": "1",
            "writeQueueNums": "1",
            "perm": "6",
            "topicFilterType": "SINGLE_TAG",
            "order": "false",
        }
        group_config = SubscriptionGroupConfig("g", consume_enable=False)
        contents: dict[int, Body] = {
            RequestCode.UPDATE_AND_CREATE_TOPIC_LIST: CreateTopicListBody([TopicConfig("T", 1, 1)]),
            RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: group_config,
            RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: SubscriptionGroupList([group_config]),
            RequestCode.DELETE_TOPIC_IN_BROKER_LIST: DeleteTopicList(["T"]),
            RequestCode.DELETE_SUBSCRIPTION_GROUP_LIST: DeleteGroupList(["g"], clean_offset=True),
        }
        obeyed = 0
        for code in sorted(set(slave.round.handlers) - {RequestCode.UPDATE_CONSUMER_OFFSET}):
            answer = await reader.ask(code, fields, encode_body(contents[code]) if code in contents else b"")
            assert tables(slave) == before, RequestCode(code)
            obeyed += answer.code == OK
        assert obeyed > 15


async def test_a_slave_told_not_to_serves_no_pulls(autojump_clock: MockClock) -> None:
    async with pair(slave={"slave_read_enable": False}) as two:
        await put(await two.client())
        answer = await (await two.client("a1")).pull("T")
        assert answer.code == ResponseCode.SYSTEM_BUSY
        assert "slaveReadEnable=false" in (answer.remark or "")


async def test_a_slave_moves_nobodys_offset(autojump_clock: MockClock) -> None:
    async with pair() as two:
        await put(await two.client(), b"one")
        await trio.sleep(1)  # simulated: the slave has copied the table of topics
        reader = await two.client("a1")
        began = trio.current_time()
        answer = await reader.pull("T", 77, sys_flag=6)
        assert (answer.code, numbers(answer)[:2]) == (ResponseCode.PULL_RETRY_IMMEDIATELY, (0, 77))
        assert 0.9 < trio.current_time() - began < 1.2, "not at once, so that nobody asks in a circle"
        two.lab.crash("a")
        await trio.sleep(1)
        answer = await reader.pull("T", 77, sys_flag=6)
        assert (answer.code, numbers(answer)[1]) == (ResponseCode.PULL_NOT_FOUND, 77)
        assert trio.current_time() - began > 15, "held: the master may come back"


async def test_a_consumer_far_behind_is_sent_to_the_slave_and_back(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, reader = await two.client(), await two.client("a1")
        for broker in (two.lab.brokers["a"], two.lab.brokers["a1"]):
            broker.memory_reach = 3000
        for _ in range(20):
            await put(client, bytes(300))
        assert numbers(await client.pull("T", 0, max_msg_nums=3)) == (1, 3, 0, 20)
        assert numbers(await reader.pull("T", 3, max_msg_nums=3)) == (1, 6, 0, 20)
        assert numbers(await reader.pull("T", 6, max_msg_nums=12)) == (1, 14, 0, 20), "what is on disk comes in parts of 8"
        assert numbers(await reader.pull("T", 14, max_msg_nums=4)) == (0, 18, 0, 20)
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(1)
        assert numbers(await client.pull("T", 0, max_msg_nums=3))[0] == 0, "nobody is sent to a slave that is gone"


async def test_a_slave_sends_nobody_to_a_master_that_died_while_its_resets_were_read(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The table is read in steps, between which anything may happen."""

    async def dies_meanwhile(steps: Any) -> Any:
        found = await finished(steps)
        if getattr(found, "resets", None):
            two.lab.crash("a")
            await trio.sleep(1)
        return found

    monkeypatch.setattr("trmq.broker.membership.copies.progress_copy.finished", dies_meanwhile)
    async with pair(broker_role="ASYNC_MASTER") as two:
        client = await two.client()
        await put(client, b"first")
        await client.heartbeat()
        await put(client, b"second")
        await trio.sleep(10)
        two.lab.brokers["a"].offsets.reset("g", "T", 0, 0)
        two.lab.brokers["a1"].round.replication.slave.reconnect()  # a link begins with snapshots
        await trio.sleep(60)
        assert not two.lab.brokers["a1"].round.replication.link_is_up
        assert bodies(await (await two.client("a1")).pull()) == [b"first", b"second"]
