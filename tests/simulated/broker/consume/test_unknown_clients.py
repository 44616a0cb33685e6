"""Requests of unknown clients use limited memory, disk and time, and take nothing from active clients."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from simulated.broker.harness import running
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.services.clients.subscription import parse
from trmq.broker.serving.handlers.consume.pull import HeldPull
from trmq.broker.serving.handlers.produce.send import PARTS_A_STEP
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.locks import QueueLocks
from trmq.errors import DiskFailed, RemoteProtocolError
from trmq.message import QUEUE_LOCK_MS, MessageQueue
from trmq.remoting import Connection, Job
from trmq.remoting.reader import ConnectionReader
from trmq.wire.batch import encode_batch
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import ConsumerData, HeartbeatData
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_request
from trmq.wire.headers.pull import BEGAN_MS, PullMessage


def groups(made_max: int, *used: str) -> GroupTable:
    return GroupTable(True, lambda: 0, lambda: None, made_max=made_max, in_use=lambda group: group in used)


def test_groups_made_by_asking_are_bounded_and_come_back_when_asked_for() -> None:
    table = groups(3, "used")
    configured = table.find("configured")
    assert configured is not None
    table.update(configured)
    size = len(table.table)
    for number in range(20):
        for name in ("used", f"stranger-{number}"):
            assert table.find(name) is not None
    assert len(table.table) == size + 3
    assert "used" in table.table
    assert "configured" in table.table
    assert table.find("stranger-0") is not None


def test_when_all_are_in_use_the_newest_is_refused() -> None:
    table = groups(2, "a", "b")
    assert table.find("a") is not None
    assert table.find("b") is not None
    assert table.find("c") is None
    assert table.find("a") is not None


def test_after_a_restart_the_groups_that_nobody_configured_are_known_as_such() -> None:
    table = groups(3)
    for number in range(3):
        table.find(f"old-{number}")
    again = groups(3)
    again.load(b"".join(table.encode()))
    size = len(again.table)
    for number in range(10):
        assert again.find(f"new-{number}") is not None
    assert len(again.table) == size


def test_locks_that_nobody_comes_back_for_are_swept_out() -> None:
    locks = QueueLocks()
    for round_ in range(50):
        now = round_ * 2 * QUEUE_LOCK_MS
        locks.lock(f"g{round_}", [MessageQueue("T", "b", n) for n in range(1000)], "c", now)
    assert sum(map(len, locks._groups.values())) <= 3000


async def test_pulls_and_heartbeats_of_any_name_make_a_bounded_number_of_groups_and_topics(autojump_clock: MockClock) -> None:
    async with running(auto_create_subscription_group_max=10, auto_create_topic_max=40) as lab:
        client = await lab.client()
        assert (await client.send()).code == 0
        await client.heartbeat("mine")
        for number in range(50):
            assert (await client.pull(consumer_group=f"stranger-{number}")).code == 0
        stranger = await lab.client("stranger")
        for number in range(50):
            await stranger.heartbeat(f"group-{number}")
            await stranger.send(f"topic-{number}")
        assert len(lab.broker.topics.table) <= 40
        assert len(lab.broker.groups._made) <= 10
        assert "mine" in lab.broker.groups.table
        assert (await client.send()).code == 0
        assert (await client.pull(consumer_group="mine")).code == 0


async def test_a_group_has_no_more_retry_queues_than_a_topic_may_have(autojump_clock: MockClock) -> None:
    """Regression: a status request or deletion for such a topic blocked the broker for minutes, or used all memory."""
    async with running() as lab:
        client = await lab.client()
        for count, code in ((65_535, ResponseCode.SUCCESS), (65_536, ResponseCode.INVALID_PARAMETER)):
            group = SubscriptionGroupConfig(group_name=f"g{count}", retry_queue_nums=count)
            assert (await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=encode_body(group))).code == code


async def test_what_is_kept_of_a_group_is_small_and_in_order(autojump_clock: MockClock) -> None:
    """The encoder needs quadratic time for an unsorted map. Regression: one request of 1 MB stopped the broker 30 s later."""
    async with running() as lab:
        client = await lab.client()
        for count, code in ((300, ResponseCode.SUCCESS), (3000, ResponseCode.INVALID_PARAMETER)):
            policy = {"type": "CUSTOMIZED", "next": {"z": 0} | {f"{number:04}": number for number in range(count)}}
            group = SubscriptionGroupConfig(group_name="g", group_retry_policy=policy)
            answer = await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=encode_body(group))
            assert answer.code == code
        kept = lab.broker.groups.table["g"].group_retry_policy["next"]
        assert list(kept) == sorted(kept)
        deep = b'{"groupName":"g","groupRetryPolicy":%b0%b}' % (b'{"a":' * 100, b"}" * 100)
        assert (await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=deep)).code == ResponseCode.INVALID_PARAMETER


async def test_a_body_larger_than_its_request_needs_is_refused(autojump_clock: MockClock) -> None:
    async with running(request_body_bytes_max=10_000) as lab:
        client = await lab.client()
        answer = await client.ask(RequestCode.HEART_BEAT, None, b"[" * 10_001)
        assert answer.code == ResponseCode.INVALID_PARAMETER
        assert "requestBodyBytesMax" in str(answer.remark)
        assert (await client.send(body=bytes(10_001))).code == 0, "a message has a limit of its own"


@pytest.mark.parametrize("final", [False, True])
async def test_a_held_pull_that_fails_fails_alone(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, final: bool) -> None:
    """After any error in a woken pull, the broker answers both the producer and the pull."""
    async with running() as lab:
        client = await lab.client()
        await client.send()
        consumer = await lab.client("consumer")
        pull = lab.broker.store.pull

        def fail(*args: Any) -> Any:
            if args[2] == 1:
                raise OSError(12, "Cannot allocate memory")
            return pull(*args)

        answers = []

        async def wait() -> None:
            answers.append(await consumer.pull(offset=1, sys_flag=2 | 4, suspend_timeout_millis=5_000))

        lab._nursery.start_soon(wait)
        await wait_all_tasks_blocked()
        monkeypatch.setattr(lab.broker.store, "pull", fail)
        if not final:
            assert (await client.send()).code == 0
        await trio.sleep(10)
        assert answers[0].code == ResponseCode.SYSTEM_ERROR
        assert "Cannot allocate memory" in answers[0].remark
        assert (await client.send()).code == 0


async def test_a_held_pull_that_finds_a_failed_disk_stops_the_broker(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with running() as lab:
            client = await lab.client()
            await client.send()

            def fail(*args: Any) -> Any:
                raise DiskFailed("the disk refused to read")

            lab._nursery.start_soon(lambda: client.pull(offset=1, sys_flag=2 | 4, suspend_timeout_millis=5_000))
            await wait_all_tasks_blocked()
            monkeypatch.setattr(lab.broker.store, "pull", fail)
            await client.send()
            await trio.sleep(10)

    with pytest.raises(ExceptionGroup) as caught:
        await story()
    assert caught.value.subgroup(DiskFailed) is not None


@pytest.mark.parametrize("code", [RequestCode.VIEW_MESSAGE_BY_ID, RequestCode.SEND_BATCH_MESSAGE, RequestCode.DELETE_EXPIRED_COMMITLOG])
async def test_a_disk_that_fails_under_a_request_of_any_kind_stops_the_broker(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, code: RequestCode
) -> None:
    def fail(*args: Any) -> Any:
        raise DiskFailed("the disk refused to read")

    async def expire(*, any_hour: bool) -> int:
        raise DiskFailed("the disk refused to sync")

    async def story() -> None:
        async with running() as lab:
            client = await lab.client()
            await client.send()
            monkeypatch.setattr(lab.broker.store, "record", fail)
            monkeypatch.setattr(lab.broker.store, "append_prepared", fail)
            monkeypatch.setattr(lab.broker.opened.store_service.cleaner, "expire", expire)
            if code != RequestCode.SEND_BATCH_MESSAGE:
                await client.ask(code, {"offset": "0"})
            else:
                await client.send(body=encode_batch([(0, b"x", b"")] * (PARTS_A_STEP + 1)), batch=True)
            await trio.sleep(10)

    with pytest.raises(ExceptionGroup) as caught:
        await story()
    assert caught.value.subgroup(DiskFailed) is not None


@pytest.mark.slow
async def test_a_batch_of_very_many_messages_is_stored_whole_or_refused(autojump_clock: MockClock) -> None:
    async with running(mapped_file_size_commit_log=1 << 24) as lab:
        client = await lab.client()
        assert (await client.send(body=encode_batch([(0, b"x", b"")] * 9_999), batch=True)).code == 0
        assert lab.broker.store.queue("T", 0).max_offset == 9_999  # type: ignore[union-attr]  # it is there now
        answer = await client.send(body=encode_batch([(0, b"x", b"")] * 60_000), batch=True)
        assert answer.code == ResponseCode.MESSAGE_ILLEGAL
        assert "at most" in str(answer.remark)


async def test_a_held_pull_keeps_nothing_that_is_of_no_use_to_it(autojump_clock: MockClock) -> None:
    """100,000 pulls may be held, and each request may have several MB."""
    async with running() as lab:
        client = await lab.client()
        await client.send()
        useless = "x" * 10_000
        header = PullMessage("g", "T", 0, 1, 32, 2 | 4, 0, 15_000, 0, "*", "TAG", last_read=useless, proxy_froward_client_id=useless)
        lab._nursery.start_soon(client.ask, RequestCode.PULL_MESSAGE, header, bytes(100_000))
        await wait_all_tasks_blocked()
        (hold,) = next(iter(lab.broker.holds.holds._by_queue.values()))
        assert isinstance(hold.request, HeldPull)
        command, kept = hold.request.command, hold.request.header
        assert len(command.body) + len(bytes(command.raw)) + len(str(command.fields)) + len(str(kept)) < 1000
        await client.send()


def test_a_filter_has_a_length() -> None:
    with pytest.raises(RemoteProtocolError, match="may have at most 16384 characters"):
        parse("T", "a||" * 10_000, "TAG")


async def test_offsets_are_kept_of_queues_that_there_are(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send()
        await client.heartbeat("g")
        for queue in (0, 3, 4, 1 << 30):
            await client.commit("g", "T", queue, 1)
        assert list(lab.broker.offsets.table["T@g"]) == [0, 3]


async def test_many_who_ask_for_old_messages_wait_for_the_disk_and_nobody_else_does(autojump_clock: MockClock) -> None:
    async with running(requests_in_flight_max=50) as lab:
        client = await lab.client()
        await client.send()
        lab.disk.evict("commitlog/00000000000000000000")
        codes = []

        async def pull() -> None:
            codes.append((await client.pull()).code)

        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(pull)
        assert codes == [0] * 200
        assert not lab.disk.struck["cold-read"], "a read on the event loop"


async def test_a_request_that_waits_keeps_no_body(autojump_clock: MockClock) -> None:
    """A connection may have 64 requests that wait for a slow consumer or for the disk."""
    async with running() as lab:
        client = await lab.client()
        await client.send()
        await client.heartbeat("g")
        waiting: list[Command] = []
        start = ConnectionReader._start_job
        fields = {"consumerGroup": "g", "clientId": "client", "jstackEnable": "false"}

        def watched(self: ConnectionReader, job: Job, command: Command) -> None:
            waiting.append(command)
            start(self, job, command)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ConnectionReader, "_start_job", watched)
            await client.ask(RequestCode.GET_CONSUMER_RUNNING_INFO, fields, bytes(1000))
            lab.disk.evict("commitlog/" + "0" * 20)
            header = PullMessage("g", "T", 0, 0, 32, 4, 0, 0, 0, "*", "TAG")
            assert (await client.ask(RequestCode.PULL_MESSAGE, header, bytes(1000))).code == 0
        assert [command.body for command in waiting] == [b"", b""]
        refused = await client.ask(RequestCode.GET_CONSUMER_RUNNING_INFO, fields | {"x": "x" * 20_000})
        assert "16384 characters" in str(refused.remark)


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        (RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "g", "destGroup": "x" * 1000, "topic": "T", "offline": "true"}),
        (RequestCode.UPDATE_AND_GET_GROUP_FORBIDDEN, {"group": "x" * 1000, "topic": "T", "readable": "false"}),
        (RequestCode.UPDATE_AND_GET_GROUP_FORBIDDEN, {"group": "g", "topic": "x" * 1000, "readable": "false"}),
        (RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "x" * 1000, "cleanOffset": "true"}),
        (RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "x" * 1000}),
    ],
)
async def test_what_can_be_nobodys_name_is_not_written_down(autojump_clock: MockClock, code: RequestCode, fields: dict[str, str]) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send()
        await client.heartbeat("g")
        await client.commit("g", "T", 0, 1)
        assert (await client.ask(code, fields)).code == ResponseCode.INVALID_PARAMETER
        await trio.sleep(20)
        written = [lab.disk.peek(path) for path in lab.disk.paths() if path.startswith(("config", "trmq"))]
        assert b"xxx" not in b"".join(written)


async def test_who_catches_up_and_reads_slowly_gets_everything(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: all pending answers finished while the connection waited for the transport, and it then waited for ever."""
    deliver = Connection.write_answers

    async def slow(conn: Connection, ready: list[Any]) -> Any:
        await trio.sleep(1)
        return await deliver(conn, ready)

    async with running() as lab:
        client = await lab.client()
        await client.send()
        lab.disk.evict("commitlog/00000000000000000000")
        monkeypatch.setattr(Connection, "write_answers", slow)
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for _ in range(100):
                    nursery.start_soon(client.pull)


@pytest.mark.parametrize("odd", [b"[" * 62 + b"]" * 62, b"9" * 30], ids=["deep", "large"])
@pytest.mark.parametrize("member", [b'"groupRetryPolicy":{"a":%b}', b'"subscriptionDataSet":[%b]'], ids=["policy", "subscriptions"])
async def test_the_broker_starts_again_whatever_groups_say(autojump_clock: MockClock, member: bytes, odd: bytes) -> None:
    async with running() as lab:
        client = await lab.client()
        for name, value in ((b"odd", odd), (b"dialect", b"{1:1}")):
            await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=b'{"groupName":"%b",%b}' % (name, member % value))
    async with running(lab.world) as lab:
        assert "odd" in lab.broker.groups.table


@pytest.mark.parametrize("field", ["language", "expression_type", "consume_type", "message_model", "consume_from_where"])
async def test_no_long_text_is_kept_as_the_name_of_an_enum(autojump_clock: MockClock, field: str) -> None:
    """Only the number of held pulls and members is limited, to hundreds of thousands."""
    said = {field: "x" * 200_000}
    async with running() as lab:
        client = await lab.client()
        await client.send()
        await client.heartbeat()
        language = said.pop("language", "JAVA")
        pull = PullMessage("g", "T", 0, 1, 32, 2, 0, 15_000, 0, expression_type=said.pop("expression_type", "TAG"))
        consumer = msgspec.structs.replace(ConsumerData("other"), **said)
        beat = HeartbeatData("c", consumer_data_set=[consumer], heartbeat_fingerprint=1, without_sub=True)
        client.conn.post(encode_request(RequestCode.PULL_MESSAGE, 0, pull, language=language))
        client.conn.post(encode_request(RequestCode.HEART_BEAT, 0, None, encode_body(beat), language=language))
        await client.heartbeat()
        held = [hold.request for holds in lab.broker.holds.holds._by_queue.values() for hold in holds]
        size = len(str(held)) + len(str(lab.broker.clients.consumers))
        assert size < 5_000


async def test_no_number_of_any_length_is_kept_as_the_time_when_a_group_came(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send("U")
        await client.heartbeat()
        asked = {"consumerGroup": "g", "topic": "U", "queueId": "0", BEGAN_MS: "9" * 4_000}
        assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, asked)).code == 0
        assert lab.broker.offsets.began["U@g"] <= lab.broker.now_ms()


async def test_a_connection_is_remembered_to_speak_for_so_many_groups(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.broker.services.clients.history.HISTORY_MAX", 5)
    async with running() as lab:
        client = await lab.client()
        await client.send()
        await client.heartbeat()
        for number in range(10):
            assert (await client.pull(consumer_group=f"g{number}", last_read="0:0:0")).code == 0
        [conn] = lab.broker.clients.consumers["g"].members
        assert len(conn.states[ConnectionHistory].trail_groups) == 5
