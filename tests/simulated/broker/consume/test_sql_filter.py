"""SQL92 filters and different subscriptions in one group, on the wire."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, running
from trmq.broker.services.clients.sql_filter import sql_filter
from trmq.common.record import decode_records, encode_record
from trmq.sql92 import Selector, read_selector
from trmq.wire import fastjson
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import CheckClientRequestBody, ConsumerData, HeartbeatData, SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import PullMessage

BAD, RETRY = ResponseCode.SUBSCRIPTION_PARSE_FAILED, ResponseCode.PULL_RETRY_IMMEDIATELY


async def pull(client: Client, expression: str, offset: int = 0, **header: object) -> Command:
    return await client.pull(offset=offset, **({"subscription": expression, "expression_type": "SQL92"} | header))


async def announce(client: Client, expression: str) -> Command:
    consumer = ConsumerData("g", subscription_data_set=[SubscriptionData("T", expression, expression_type="SQL92")])
    return await client.ask(RequestCode.HEART_BEAT, None, encode_body(HeartbeatData(client_id=client.name, consumer_data_set=[consumer])))


async def check(client: Client, expression: str, kind: str = "SQL92") -> Command:
    body = CheckClientRequestBody(client_id="c", group="g", subscription_data=SubscriptionData("T", expression, expression_type=kind))
    return await client.ask(RequestCode.CHECK_CLIENT_CONFIG, None, encode_body(body))


async def fill(client: Client, count: int, body: bytes = b"x") -> None:
    for number in range(count):
        assert (await client.send(body=body, properties={"n": str(number), "TAGS": "odd" if number % 2 else "even"})).code == 0


def offsets(answer: Command) -> list[int]:
    return [record.queue_offset for record in decode_records(answer.body)]


async def conflicts(client: Client) -> list[str]:
    table = fastjson.loads((await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body)["table"]
    return [table[f"subscriptionConflict{what}"] for what in ("s", "Groups")]


async def test_the_expression_of_a_pull_or_of_the_heartbeat_selects(autojump_clock: MockClock) -> None:
    async with running(enable_property_filter=True) as lab:
        client = await lab.client()
        await fill(client, 100)
        answer = await pull(client, "TAGS = 'odd' AND n > 90")
        assert (offsets(answer), answer.ext["nextBeginOffset"]) == ([91, 93, 95, 97, 99], "100")
        answer = await pull(client, "TAGS = 'odd'", max_msg_nums=2)
        assert (offsets(answer), answer.ext["nextBeginOffset"]) == ([1, 3], "4")
        await announce(client, "n IN ('7', '77')")
        assert offsets(await pull(client, "", sys_flag=0)) == [7, 77]


async def test_a_bad_expression_delivers_nothing_on_any_path(autojump_clock: MockClock) -> None:
    async with running(enable_property_filter=True) as lab:
        client = await lab.client()
        await fill(client, 1)
        assert (await announce(client, "n == 0")).code == 0
        for answer in await pull(client, "n == 0"), await pull(client, "", sys_flag=0), await check(client, "n == 0"):
            assert answer.code == BAD
            assert answer.remark == "the SQL92 filter is refused at character 4: expected a name or a value, found '='"
        for expression, kind in ("", "SQL92"), ("*", "SQL92"), ("a", "OTHER"):
            assert (await pull(client, expression, expression_type=kind)).code == (await check(client, expression, kind)).code == BAD
        assert (await check(client, "n = 0")).code == 0


async def test_each_pull_reads_the_long_expression_of_a_heartbeat_in_its_own_step(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A refused expression is in no cache, so each of these small pulls reads it again."""
    reads = [0]  # in each step of a task

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            reads.append(0)

    def read(text: str) -> Selector:
        reads[-1] += 1
        return read_selector(text)

    monkeypatch.setattr("trmq.broker.services.clients.sql_filter.read_selector", read)
    trio.lowlevel.add_instrument(Steps())
    async with running(enable_property_filter=True) as lab:
        client = await lab.client()
        await fill(client, 1)
        await announce(client, "n IN (" + "'', " * 300)
        for _ in range(10):
            client.conn.oneway(RequestCode.PULL_MESSAGE, PullMessage("g", "T", 0, 0, 1, 0, 0, 0, sub_version=0))
        assert (await pull(client, "", sys_flag=0)).code == BAD
        assert max(reads) == 1


@pytest.mark.slow
@pytest.mark.parametrize("code", [RequestCode.PULL_MESSAGE, RequestCode.POP_MESSAGE, RequestCode.NOTIFICATION])
async def test_a_held_pull_does_not_wait_for_all_expressions_of_another_connection(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, code: RequestCode
) -> None:
    """They are more than the cache holds, so each message makes the broker read them again."""
    reads, count = [0], 140

    def read(text: str) -> Selector:
        reads[0] += 1
        autojump_clock.jump(0.01)
        return read_selector(text)

    async def wait(number: int) -> None:
        text = f"n = '{number:0200}'"
        fields = {"consumerGroup": f"g{number}", "topic": "T", "queueId": "0", "maxMsgNums": "1", "invisibleTime": "60000"}
        fields |= {"pollTime": "15000", "bornTime": "0", "initMode": "1", "expType": "SQL92", "exp": text}
        await (pull(costly, text, 1, sys_flag=6) if code == RequestCode.PULL_MESSAGE else costly.ask(code, fields))

    async def send_later() -> None:
        await trio.sleep(1)
        assert len(lab.broker.holds.holds) == count + 1
        monkeypatch.setattr("trmq.broker.services.clients.sql_filter.read_selector", read)
        await fill(other, 1)

    async with running(enable_property_filter=True) as lab, trio.open_nursery() as nursery:
        costly, other = await lab.client("costly"), await lab.client("other")
        await fill(other, 1)
        for number in range(count):
            nursery.start_soon(wait, number)
            await trio.sleep(0.01)
        nursery.start_soon(send_later)
        assert offsets(await other.pull(offset=1, sys_flag=6)) == [1]
        assert 0 < reads[0] < 20
        nursery.cancel_scope.cancel()


async def test_the_switch_is_off_by_default_and_can_be_turned_on_at_run_time(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        for answer in await pull(client, "n = 0"), await check(client, "n = 0"):
            assert answer.code == ResponseCode.SYSTEM_ERROR
            assert "does not support consumer to filter message by SQL92: set enablePropertyFilter=true" in str(answer.remark)
        assert (await client.ask(RequestCode.UPDATE_BROKER_CONFIG, None, b"enablePropertyFilter=true")).code == 0
        assert offsets(await pull(client, "n = 0")) == [0]


async def test_a_held_pull_waits_for_a_match(autojump_clock: MockClock) -> None:
    async def send_later() -> None:
        await trio.sleep(1)
        await fill(client, 5)

    async with running(enable_property_filter=True) as lab, trio.open_nursery() as nursery:
        client = await lab.client()
        await fill(client, 1)
        nursery.start_soon(send_later)
        assert offsets(await pull(client, "n = 4", 1, sys_flag=6)) == [5]


async def test_a_pull_reads_fewer_records_the_more_they_cost(autojump_clock: MockClock) -> None:
    async with running(enable_property_filter=True) as lab:
        client = await lab.client()
        await fill(client, 40)
        await fill(client, 40, bytes(30_000))
        costly = " OR ".join(["n < 0"] * 500)
        answers = [await pull(client, text, offset) for text, offset in ((costly, 0), (costly, 40), ("n < 0", 40), ("n < 0", 0))]
        assert [(answer.code, int(answer.ext["nextBeginOffset"])) for answer in answers] == [(RETRY, at) for at in (8, 41, 70, 69)]


@pytest.mark.parametrize("others", [0, 10])
@pytest.mark.parametrize("host", [bytes(8), bytes(20)])
@pytest.mark.parametrize("topic", [b"T", b"T" * 200])
def test_properties_are_found_in_each_form_of_record(others: int, host: bytes, topic: bytes) -> None:
    accepts = sql_filter("SQL92", "a = 'ü'" + "".join(f" AND x{n} IS NULL" for n in range(others))).accepts
    assert accepts is not None

    def record(properties: str) -> memoryview:
        fields = dict.fromkeys(("queue_id", "flag", "queue_offset", "phy_offset", "sys_flag", "born_ms", "store_ms"), 0)
        body = "\x02a\x01ü\x02".encode()
        return memoryview(encode_record(topic=topic, body=body, properties=properties.encode(), born_host=host, store_host=host, **fields))

    selected = [record(text) for text in ("a\x01ü", "b\x011\x02a\x01ü\x02", "a\x01x\x02a\x01ü\x02")]
    rejected = [record(text) for text in ("", "ba\x01ü\x02", "b\x01a\x01ü\x02", "a\x01üü\x02", "a\x01\x02")]
    assert list(accepts(selected + rejected)) == [True] * 3 + [False] * 5
    damaged = [record("b\x011")[:end] for end in range(len(record("b\x011")))]
    assert all(accepts(damaged)), "the consumer must see a damaged record, to report it"
    assert list(accepts([rejected[1], damaged[-1], rejected[2], selected[0]])) == [False, True, False, True]


async def test_an_expression_without_names_selects_all_or_nothing(autojump_clock: MockClock) -> None:
    async with running(enable_property_filter=True) as lab:
        client = await lab.client()
        await fill(client, 3)
        assert [offsets(await pull(client, text)) for text in ("1 = 1", "1 = 2")] == [[0, 1, 2], []]


async def test_different_subscriptions_are_logged_and_counted(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with running() as lab:
        one, same, other = [await lab.client(name) for name in ("one", "same", "other")]
        assert [(await announce(client, "a = 1")).code for client in (one, same)] == [0, 0]
        assert await conflicts(one) == ["0", ""]
        assert [(await announce(other, "a = 2")).code for _ in range(2)] == [0, 0]
        assert await conflicts(one) == ["1", "g"]
        (line,) = [text for text in caplog.messages if "different filters" in text]
        assert all(part in line for part in ("group g ", "(T)", "'other'"))


async def test_a_pop_filters_without_the_switch_and_refuses_a_bad_expression(autojump_clock: MockClock) -> None:
    async def pop(expression: str) -> Command:
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "-1", "maxMsgNums": "32", "invisibleTime": "60000", "pollTime": "10000"}
        fields |= {"bornTime": str(lab.broker.now_ms()), "initMode": "0", "expType": "SQL92", "exp": expression}
        return await client.ask(RequestCode.POP_MESSAGE, fields)

    async with running() as lab:
        client = await lab.client()
        await fill(client, 100)
        assert (await pop("n == 99")).code == BAD
        assert offsets(await pop(" OR ".join(["n < 0"] * 400) + " OR n = 99")) == [99], "it takes ten steps to get there"
