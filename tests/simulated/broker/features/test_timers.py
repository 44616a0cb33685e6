"""Timer messages at one running broker: their times, refusals, recalls, and the wall clock."""

from __future__ import annotations

import json

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import running
from simulated.broker.timed import after, later, messages, recall, set_clock_back
from trmq.broker.features.timers.wheel import Checkpoint
from trmq.message import TIMER_TOPIC
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.send import ConsumerSendMsgBack
from trmq.wire.recall import RecallHandle

DAY_MS = 86_400_000


async def test_each_property_is_delivered_at_its_time_and_in_the_order_of_times(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, began_ms = await lab.client(), lab.broker.now_ms()
        await client.send("T", b"7000", {"TIMER_DELAY_SEC": "7", "TIMER_DELAY_MS": "1", "TAGS": "t"})
        await client.send("T", b"2345", {"TIMER_DELAY_MS": "2345", "TIMER_DELIVER_MS": "1"})
        await client.send("T", b"4321", {"TIMER_DELIVER_MS": str(began_ms + 4321)})
        assert await after(lab.broker, 9) == [b"2345", b"4321", b"7000"]
        for message in messages(lab.broker):
            assert 0 <= message.store_ms - began_ms - int(message.body) < 100
        assert (message.flag, message.born_ms, message.properties["TAGS"]) == (7, 1_600_000_000_000, "t")


async def test_the_start_time_of_ons_client_delays_a_message_once_also_if_its_send_is_repeated(autojump_clock: MockClock) -> None:
    async with running(duplicate_window_keys=100) as lab:
        client = await lab.client()
        properties = {"__STARTDELIVERTIME": str(lab.broker.now_ms() + 5000), "UNIQ_KEY": "U"}
        for _ in range(2):
            assert (await client.send("T", b"later", properties)).code == 0
        await client.send("T", b"past", {"__STARTDELIVERTIME": "17"})
        assert await after(lab.broker, 4) == [b"past"]
        assert await after(lab.broker, 2) == [b"past", b"later"]


async def test_a_stream_of_timers_shares_few_commits_and_single_ones_behind_it_are_punctual(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, began_ms = await lab.client(), lab.broker.now_ms()
        stream, single = range(5000, 6000, 10), range(6500, 6700, 40)
        for delay_ms in [*stream, *single]:
            await client.send("T", b"%d" % delay_ms, {"TIMER_DELIVER_MS": str(began_ms + delay_ms)})
        await trio.sleep(8)
        stored_ms = {int(message.body): message.store_ms - began_ms for message in messages(lab.broker)}
        assert len({stored_ms[due_ms] for due_ms in stream}) <= 15
        assert all(0 <= stored_ms[due_ms] - due_ms <= 110 for due_ms in stream)
        assert all(0 <= stored_ms[due_ms] - due_ms <= 20 for due_ms in single)


@pytest.mark.parametrize("properties", [{"TIMER_DELAY_SEC": "0"}, {"TIMER_DELAY_MS": "-5"}, {"TIMER_DELIVER_MS": "17"}])
async def test_a_time_in_the_past_makes_an_ordinary_message(autojump_clock: MockClock, properties: dict[str, str]) -> None:
    async with running() as lab:
        answer = await (await lab.client()).send("T", b"now", properties)
        assert "recallHandle" not in answer.ext
        assert await after(lab.broker, 0) == [b"now"]


@pytest.mark.parametrize(
    ("config", "properties", "code", "says"),
    [
        ({}, {"TIMER_DELAY_SEC": "259201"}, 13, "timerMaxDelaySec"),
        ({}, {"TIMER_DELIVER_MS": "9" * 30}, 13, "max delay 259200000ms"),
        ({}, {"TIMER_DELAY_MS": "soon"}, 13, "TIMER_DELAY_MS=soon must be a whole number"),
        ({}, {"TIMER_DELAY_MS": "0", "TIMER_DEL_UNIQKEY": "k"}, 13, "can cancel nothing"),
        ({}, {"TIMER_DELAY_MS": "9", "pad": "x" * 32_580}, 13, "properties"),
        ({"timer_wheel_enable": False}, {"TIMER_DELAY_SEC": "1"}, 1, "timerWheelEnable"),
    ],
)
async def test_a_bad_timer_is_refused(
    autojump_clock: MockClock, config: dict[str, bool], properties: dict[str, str], code: int, says: str
) -> None:
    async with running(None, **config) as lab:
        answer = await (await lab.client()).send("T", b"x", properties)
        assert (answer.code, lab.broker.store.max_phy) == (code, 0)
        assert says in (answer.remark or "")


async def test_no_client_writes_into_the_timer_topic(autojump_clock: MockClock) -> None:
    async with running() as lab:
        assert (await (await lab.client()).send(TIMER_TOPIC, b"{}")).code == ResponseCode.NO_PERMISSION


async def test_a_full_broker_refuses_timers_but_takes_recalls(autojump_clock: MockClock) -> None:
    async with running(timer_pending_max=2) as lab:
        client = await lab.client()
        handle = await later(client, 5)
        await trio.sleep(0.1)
        await later(client, 5)
        assert "timerPendingMax" in ((await client.send("T", b"x", {"TIMER_DELAY_SEC": "5"})).remark or "")
        assert (await recall(client, handle)).code == 0
        assert await after(lab.broker, 9) == [b"x"]
        await later(client, 5)


async def test_a_delivered_message_that_is_sent_back_does_not_wait_again(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await later(client, 30)
        await trio.sleep(31)
        [message] = messages(lab.broker)
        assert (await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ConsumerSendMsgBack(message.phy_offset, "g", -1))).code == 0
        assert (await client.pull("%DLQ%g")).code == 0


async def test_a_retry_of_a_timer_is_stored_once_and_gets_the_same_handle(autojump_clock: MockClock) -> None:
    async with running(duplicate_window_keys=100) as lab:
        client = await lab.client()
        first = await later(client, 10, UNIQ_KEY="k")
        await trio.sleep(3)
        assert await later(client, 10, UNIQ_KEY="k") == first
        assert await after(lab.broker, 20) == [b"x"]


@pytest.mark.parametrize("with_topic", [False, True])
async def test_a_recall_cancels_only_its_message(autojump_clock: MockClock, with_topic: bool) -> None:
    async with running(append_topic_for_timer_delete_key=with_topic) as lab:
        client = await lab.client()
        await later(client, 5, b"before", UNIQ_KEY="a")
        handle = await later(client, 5, b"recalled", UNIQ_KEY="k")
        await later(client, 7, b"another time", UNIQ_KEY="k")
        await client.send("U", b"another topic", {"TIMER_DELAY_SEC": "5", "UNIQ_KEY": "k"})
        for _ in range(2):
            assert (await recall(client, handle)).ext["msgId"] == "k"
        assert await after(lab.broker, 12) == [b"before", b"another time"]
        assert (await client.pull("U")).code == 0
        assert lab.broker.opened.timers.needed_from() == lab.broker.store.max_phy


async def test_a_recall_that_waits_for_its_flush_holds_the_message_back(autojump_clock: MockClock) -> None:
    async with running(flush_disk_type="SYNC_FLUSH") as lab:
        client = await lab.client()
        handle = await later(client, 3)
        await trio.sleep(1.5)
        lab.disk.hold = lambda: 3.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recall, client, handle)
            await trio.sleep(0.1)
            lab.disk.hold = None
        assert await after(lab.broker, 10) == []


async def test_a_bad_recall_is_refused_with_apaches_code(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        text = await later(client, 5)
        handle = RecallHandle.decode(text)
        assert handle is not None
        for topic, bad, code, says in [
            ("Missing", text, 17, "not exist"),
            ("T", "nonsense", 604, "recall handle is invalid"),
            ("T", handle._replace(unique_key="a\x02DELAY\x011").encode(), 604, "recall handle is invalid"),
            ("T", handle._replace(topic="U").encode(), 604, "topic not match"),
            ("T", handle._replace(broker_name="other").encode(), 604, "send the recallHandle to other"),
            ("T", handle._replace(out_ms=handle.out_ms - 6000).encode(), 604, "timestamp invalid"),
            ("T", handle._replace(out_ms=handle.out_ms + 3 * DAY_MS).encode(), 604, "timestamp invalid"),
        ]:
            answer = await recall(client, bad, topic)
            assert answer.code == code
            assert says in (answer.remark or "")
        assert await after(lab.broker, 6) == [b"x"]
    async with running(recall_message_enable=False) as lab:
        assert (await recall(await lab.client(), text)).code == ResponseCode.NO_PERMISSION


@pytest.mark.parametrize("jump_ms", [500, DAY_MS, -DAY_MS, -400 * DAY_MS])
async def test_a_correction_of_the_clock_changes_no_delay(autojump_clock: MockClock, jump_ms: int) -> None:
    async with running() as lab:
        await set_clock_back(lab, DAY_MS)
        client = await lab.client()
        await later(client, 1, b"first")
        await later(client, 20, b"before")
        await trio.sleep(5)
        lab.world.host("broker").clock.skew_ms += jump_ms
        await later(client, 10, b"after")
        assert await after(lab.broker, 9.9) == [b"first"]
        assert await after(lab.broker, 0.2) == [b"first", b"after"]
        assert await after(lab.broker, 4.8) == [b"first", b"after"]
        assert await after(lab.broker, 0.2) == [b"first", b"after", b"before"]


async def test_after_a_small_step_back_a_timer_waits_for_the_time_that_it_names(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await (await lab.client()).send("T", b"x", {"TIMER_DELIVER_MS": str(lab.broker.now_ms() + 10_000)})
        lab.world.host("broker").clock.skew_ms = -3000
        assert await after(lab.broker, 12.9) == []
        assert await after(lab.broker, 0.2) == [b"x"]


async def test_apaches_slaves_and_tools_get_their_answers(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await later(client, 1)
        await later(client, 60)
        await trio.sleep(5)
        body = bytes((await client.ask(RequestCode.GET_TIMER_CHECK_POINT)).body)
        assert len(body) == 56
        assert Checkpoint.decode(body) == ((lab.broker.now_ms() - 1) // 1000 * 1000, 2)
        assert json.loads(bytes((await client.ask(RequestCode.GET_TIMER_METRICS)).body))["timingCount"] == {}
        assert [(await client.ask(RequestCode.SWITCH_TIMER_ENGINE, {"E_T": engine})).code for engine in "FR"] == [0, 29]
        assert b'"timerCongestNum":"1"' in bytes((await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body)
