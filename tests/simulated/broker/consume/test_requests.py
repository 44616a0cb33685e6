"""Client requests for offsets, heartbeats, members and locks."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, running
from trmq.broker.serving.handlers.consume import offset
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import (
    CheckClientRequestBody,
    ConsumerList,
    LockBatchRequestBody,
    LockBatchResponseBody,
    SubscriptionData,
    WireQueue,
)
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import QueryConsumerOffset, UnregisterClient, UpdateConsumerOffset


async def committed(client: Client, **fields: object) -> tuple[int, str | None]:
    header = QueryConsumerOffset(**({"consumer_group": "g", "topic": "T", "queue_id": 0} | fields))  # type: ignore[arg-type]  # by name
    answer = await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, header)
    return answer.code, answer.ext.get("offset")


async def test_where_a_group_that_never_committed_begins(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        assert await committed(client) == (ResponseCode.QUERY_NOT_FOUND, None), "there is no such topic"
        await client.send("T")
        assert await committed(client) == (0, "0"), "a young queue is read from its first message"
        assert await committed(client, set_zero_if_not_found=False) == (ResponseCode.QUERY_NOT_FOUND, None)
        assert lab.broker.topics.table["T"].read_queue_nums == 4
        assert await committed(client, queue_id=1) == (0, "0"), "what comes while the group asks for its end would be passed over"
        assert await committed(client, queue_id=4) == (ResponseCode.QUERY_NOT_FOUND, None)


async def test_a_group_gets_what_came_since_it_is_there(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Official clients commit a queue's first offset only after they have handled a message. Many stop before that."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
    async with running() as lab:
        client = await lab.client()
        for queue_id in (0, 1, 1, 0):
            await client.send("T", queue_id=queue_id)
        await client.heartbeat("first")
        await trio.sleep(100)
        assert await committed(client, queue_id=1) == (ResponseCode.QUERY_NOT_FOUND, None), "who asks is in no group"
        await client.heartbeat()
        for _ in range(2):
            assert [await committed(client, queue_id=queue_id) for queue_id in (0, 1)] == [(0, "2"), (0, "2")]
            await client.send("T", queue_id=1)
            await client.commit("g", "T", 0, 2)
            await trio.sleep(100)
            await client.ask(RequestCode.UNREGISTER_CLIENT, UnregisterClient("me", consumer_group="g"))
            await client.heartbeat(version=1)
        lab.broker.offsets.began["T@g"] += 10**9
        await client.heartbeat(version=2)
        await client.send("T", queue_id=1)
        assert await committed(client, queue_id=1) == (0, "4"), "the clock was set back"


@pytest.mark.parametrize(
    "begins",
    [
        {"where": "CONSUME_FROM_FIRST_OFFSET"},
        {"where": "CONSUME_FROM_TIMESTAMP"},
        {"where": "CONSUME_FROM_LAST_OFFSET", "kind": "CONSUME_ACTIVELY"},  # Java's pull consumers always send this
    ],
)
async def test_a_group_that_does_not_begin_at_the_end_says_itself_where(
    begins: dict[str, str], autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It still gets all of a queue that is newer than the group. Clients begin half an hour before their own start time."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)
    async with running() as lab:
        client = await lab.client()
        for queue_id in (0, 1, 1, 0):
            await client.send("T", queue_id=queue_id)
        await client.heartbeat("first")
        await trio.sleep(1)
        await client.heartbeat(**begins)
        await client.commit("g", "T", 0, 2)
        for queue_id in (1, 2):
            await client.send("T", queue_id=queue_id)
        await trio.sleep(100)
        assert await committed(client, queue_id=1) == (ResponseCode.QUERY_NOT_FOUND, None)
        assert await committed(client, queue_id=2) == (0, "0")


async def test_a_group_that_has_asked_for_a_time_chooses_also_in_a_young_queue(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await trio.sleep(1)
        await client.heartbeat(where="CONSUME_FROM_TIMESTAMP")
        await client.send("T", queue_id=1)
        assert await committed(client) == (ResponseCode.QUERY_NOT_FOUND, None)
        assert [await committed(client, queue_id=queue_id) for queue_id in (1, 2)] == [(0, "0")] * 2, "nothing there is older than it"


async def test_a_commit_that_a_full_table_cannot_store_fails(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.broker.tables.offset_quota.QUEUES_MAX", 1)
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await client.heartbeat()

        async def commit(queue_id: int) -> int:
            header = UpdateConsumerOffset(consumer_group="g", topic="T", queue_id=queue_id, commit_offset=0)
            return (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, header)).code

        assert [await commit(0), await commit(1)] == [0, ResponseCode.SYSTEM_ERROR]
        lab.broker.offsets.reset("g", "T", 0, 1)
        assert await commit(0) == 0, "a pending reset ignores it"


async def test_commits_are_kept_and_checked(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send("T")

        async def commit(group: str = "g", topic: str = "T", offset: int = 7) -> int:
            header = UpdateConsumerOffset(consumer_group=group, topic=topic, queue_id=0, commit_offset=offset)
            return (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, header)).code

        assert await commit() == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
        await client.heartbeat("g")
        assert await commit(topic="None") == ResponseCode.TOPIC_NOT_EXIST
        assert await commit(offset=-1) == ResponseCode.INVALID_PARAMETER
        assert await commit() == 0
        assert await committed(client) == (0, "7")
        lab.broker.offsets.reset("g", "T", 0, 2)
        assert await commit(offset=9) == 0
        assert await committed(client) == (0, "2")


async def test_the_ends_of_a_queue(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        queue = {"topic": "T", "queueId": "0"}

        async def offset(code: int, **fields: str) -> str:
            return (await client.ask(code, queue | fields)).ext["offset"]

        earliest = await client.ask(RequestCode.GET_EARLIEST_MSG_STORETIME, queue)
        assert earliest.ext["timestamp"] == "-1"
        assert await offset(RequestCode.GET_MAX_OFFSET) == "0"
        times = []
        for _ in range(3):
            await trio.sleep(10)
            times.append(lab.broker.now_ms())
            await client.send("T")
        assert await offset(RequestCode.GET_MAX_OFFSET) == "3"
        assert await offset(RequestCode.GET_MIN_OFFSET) == "0"
        assert await offset(RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, timestamp=str(times[1])) == "1"
        assert await offset(RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, timestamp=str(times[2] + 60_000)) == "3"
        earliest = await client.ask(RequestCode.GET_EARLIEST_MSG_STORETIME, queue)
        assert int(earliest.ext["timestamp"]) >= times[0]
        old_go = await client.ask(RequestCode.GET_MAX_OFFSET, {"Topic": "T", "QueueId": "0"})
        assert old_go.ext["offset"] == "3"


async def test_a_heartbeat_makes_the_retry_topic_and_says_what_the_broker_can(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        answer = await client.heartbeat("g")
        assert answer.code == 0
        assert (answer.ext["IS_SUPPORT_HEART_BEAT_V2"], answer.ext["IS_SUB_CHANGE"]) == ("true", "true")
        assert answer.version == 515
        retry = lab.broker.topics.get("%RETRY%g")
        assert retry is not None
        assert (retry.write_queue_nums, retry.perm) == (1, 6)


async def test_members_see_each_other_come_and_go(autojump_clock: MockClock) -> None:
    async with running() as lab:
        one, two = await lab.client("one"), await lab.client("two")
        none = await one.ask(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})
        assert none.code == ResponseCode.SYSTEM_ERROR
        await one.heartbeat("g")
        await two.heartbeat("g")
        await trio.sleep(1)
        assert [c.code for c in one.told] == [RequestCode.NOTIFY_CONSUMER_IDS_CHANGED] * 2
        assert one.told[0].ext == {"consumerGroup": "g"}
        answer = await one.ask(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})
        assert decode_body(answer.body, ConsumerList).consumer_id_list == ["one", "two"]
        await two.heartbeat("g")
        await trio.sleep(1)
        assert len(one.told) == 2, "nothing changed"
        await two.ask(RequestCode.UNREGISTER_CLIENT, UnregisterClient(client_id="two", consumer_group="g"))
        await trio.sleep(1)
        assert len(one.told) == 3
        await two.heartbeat("g")
        await trio.sleep(1)
        two.conn.close_soon("test")
        await trio.sleep(1)
        assert len(one.told) == 5
        assert lab.broker.clients.consumers["g"].client_ids == ["one"]


async def test_changes_that_come_together_are_told_together(autojump_clock: MockClock) -> None:
    """Else a start of N members would cause N² notices, and each of them makes its member ask for all N."""
    async with running() as lab:
        members = []
        for number in range(100):
            members.append(await lab.client(f"m{number:03}"))
            await members[-1].heartbeat("g")
            await trio.sleep(0.005)
        before = [len(one.told) for one in members]
        assert sum(before) <= 5 * len(members)
        await trio.sleep(1)
        assert all(len(one.told) > told for one, told in zip(members, before, strict=True)), "everybody hears of the last one"
        answer = await members[0].ask(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})
        assert decode_body(answer.body, ConsumerList).consumer_id_list == [one.name for one in members]


async def test_broadcasting_members_are_not_told(autojump_clock: MockClock) -> None:
    async with running() as lab:
        one, two = await lab.client("one"), await lab.client("two")
        await one.heartbeat("g", model="BROADCASTING")
        await two.heartbeat("g", model="BROADCASTING")
        await trio.sleep(0.1)
        assert one.told == []


async def test_a_silent_client_is_dropped(autojump_clock: MockClock) -> None:
    async with running() as lab:
        one, two = await lab.client("one"), await lab.client("two")
        await one.heartbeat("g")
        await two.heartbeat("g")
        for _ in range(5):
            await trio.sleep(30)
            await one.heartbeat("g")
            if not two.conn.closed:
                await two.ask(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": "0"})  # alive, but no heartbeat
        assert two.conn.closed
        assert lab.broker.clients.consumers["g"].client_ids == ["one"]


async def test_a_fingerprint_stands_for_known_subscriptions_only(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        unknown = await client.heartbeat("g", fingerprint=5, without=True)
        assert unknown.ext["IS_SUB_CHANGE"] == "true", "a broker that was restarted asks for all"
        full = await client.heartbeat("g", {"T": "*"}, fingerprint=5)
        assert full.ext["IS_SUB_CHANGE"] == "false"
        short = await client.heartbeat("g", fingerprint=5, without=True)
        assert short.ext["IS_SUB_CHANGE"] == "false"
        assert list(lab.broker.clients.consumers["g"].subscriptions) == ["T"]
        other = await client.heartbeat("g", {"T": "*", "U": "*"}, fingerprint=6)
        assert other.ext["IS_SUB_CHANGE"] == "true"
        assert list(lab.broker.clients.consumers["g"].subscriptions) == ["T", "U"]


async def test_garbage_instead_of_a_heartbeat(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        for body in (b"", b"[]", b"{", b'{"clientID":1}', b"\xff"):
            answer = await client.ask(RequestCode.HEART_BEAT, None, body)
            assert answer.code == ResponseCode.INVALID_PARAMETER
            assert answer.remark
        assert (await client.heartbeat("g")).code == 0


async def test_filters_are_checked_at_the_start_of_a_consumer(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()

        async def check(kind: str) -> int:
            data = SubscriptionData(topic="T", sub_string="a > 1", expression_type=kind)
            body = encode_body(CheckClientRequestBody(client_id="c", group="g", subscription_data=data))
            return (await client.ask(RequestCode.CHECK_CLIENT_CONFIG, None, body)).code

        assert await check("TAG") == 0
        assert await check("SQL92") == ResponseCode.SYSTEM_ERROR


async def test_queue_locks(autojump_clock: MockClock) -> None:
    async with running() as lab:
        one, two = await lab.client("one"), await lab.client("two")
        queues = [WireQueue("b", i, "T") for i in range(2)]

        async def lock(client: Client, code: int, which: list[WireQueue]) -> list[WireQueue]:
            body = encode_body(LockBatchRequestBody(consumer_group="g", client_id=client.name, mq_set=which))
            answer = await client.ask(code, None, body)
            assert answer.code == 0
            return decode_body(answer.body, LockBatchResponseBody).lock_ok_mq_set if answer.body else []

        assert await lock(one, RequestCode.LOCK_BATCH_MQ, queues[:1]) == queues[:1]
        assert await lock(two, RequestCode.LOCK_BATCH_MQ, queues) == queues[1:]
        await lock(one, RequestCode.UNLOCK_BATCH_MQ, queues)
        assert await lock(two, RequestCode.LOCK_BATCH_MQ, queues) == queues
        await trio.sleep(61)
        assert await lock(one, RequestCode.LOCK_BATCH_MQ, queues) == queues


async def test_no_beginning_is_kept_for_a_topic_that_is_not_there(autojump_clock: MockClock) -> None:
    """Its name may be as long as a header, and would be in memory, in the file and at the slaves for ever."""
    async with running() as lab:
        client = await lab.client()
        await client.heartbeat()
        await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, {"consumerGroup": "g", "topic": "x" * 200_000, "queueId": "0", "beganMs": "1"})
        assert len(b"".join(lab.broker.offsets.encode())) < 1000


async def test_a_group_whose_offsets_were_forgotten_goes_on_where_it_was(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group continues at the beginning of its queues, although those messages are older than the group."""
    monkeypatch.setattr("trmq.broker.serving.handlers.consume.offset.YOUNG_BYTES", -1)
    monkeypatch.setattr("trmq.broker.tables.offset_quota.QUEUES_MAX", 2)
    async with running() as lab:
        client, offsets = await lab.client(), lab.broker.offsets
        await client.send("T", queue_id=1)
        await trio.sleep(100)
        assert [offsets.commit("g", "T", queue_id, 0) for queue_id in range(3)] == [True, True, False]
        offsets.forget("T@g", as_new=False)
        assert offsets.query("g", "T", 1) is None
        await client.heartbeat()
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "1"}
        assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, fields)).ext["offset"] == "0"
