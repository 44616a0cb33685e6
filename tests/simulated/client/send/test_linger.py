"""Sends that gather into batches: `linger`, `enqueue` and `flush`."""

from __future__ import annotations

import logging
import random
from collections.abc import Sequence
from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import pair, running
from trmq.client.send.sender import Sender
from trmq.errors import ConfigError, RouteNotFound, SendFailed
from trmq.message import KEYS_MAX

WINDOW: dict[str, Any] = {"duplicate_window_keys": 1000}


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[trmq.Message]:
    """What each send request carries: one message, or a packed batch."""
    seen: list[trmq.Message] = []
    fields = Sender.fields

    def watched(self: Sender, message: trmq.Message, *args: Any, **options: Any) -> dict[str, str]:
        seen.append(message)
        return fields(self, message, *args, **options)

    monkeypatch.setattr(Sender, "fields", watched)
    return seen


async def stored(mq: trmq.Client) -> list[trmq.Received]:
    found: list[trmq.Received] = []
    async with mq.reader("T") as reader:
        while batch := await reader.getmany(1000):
            found += batch
    return found


def assert_true_results(results: Sequence[trmq.SendResult], messages: Sequence[trmq.Received]) -> None:
    told = sorted((each.message_id, each.offset_message_id, each.queue, each.offset) for each in results)
    assert told == sorted((each.message_id, each.offset_message_id, each.queue, each.offset) for each in messages)


def failures(caught: pytest.ExceptionInfo[ExceptionGroup[Any]]) -> dict[str, bool]:
    return {error.unique_key: error.unknown for error in caught.value.exceptions if isinstance(error, SendFailed)}


async def test_concurrent_sends_share_requests_and_each_gets_its_own_result(
    autojump_clock: MockClock, requests: list[trmq.Message]
) -> None:
    results: dict[bytes, trmq.SendResult] = {}

    async def send(number: int) -> None:
        await trio.sleep(number / 1000)
        results[b"%d" % number] = await producer.send("T", b"%d" % number, tag="t", sharding_key=f"k{number}" if number % 2 else None)

    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(linger=1) as producer:
        await mq.admin.create_topic("T", queues=2)
        await producer.queues("T")
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(60):
                nursery.start_soon(send, number)
        assert 1 <= trio.current_time() - began < 1.2
        assert len(requests) == 5, "one for each queue, and one for the messages without a key"
        messages = await stored(mq)
        assert_true_results(list(results.values()), messages)
        assert all(results[each.body].message_id == each.message_id and each.tag == "t" for each in messages)
        async with mq.producer() as plain:
            for each in [each for each in messages if each.sharding_key][::5]:
                assert (await plain.send("T", "x", sharding_key=each.sharding_key)).queue == each.queue


async def test_messages_that_cannot_be_batched_go_alone_and_keep_their_place(
    autojump_clock: MockClock, requests: list[trmq.Message]
) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(linger=5) as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.queues("T")
        bodies = [b"0", b"1", b"2" * 5000, b"3", b"4", b"5", b"6", b"7"]
        for number, body in enumerate(bodies):
            await producer.enqueue("T", body, sharding_key="k", wait=number not in (5, 6))
        await producer.enqueue("T", b"delayed", sharding_key="k", delay_level=1)
        await producer.enqueue(producer.prepare("T", b"prepared", sharding_key="k"))
        await producer.send("T", b"impatient", sharding_key="k", timeout=1)
        assert len(requests) == 8
        assert ["WAIT\x01false" in each.properties for each in requests[:5]] == [False, False, False, True, False]
        await trio.sleep(3)
        assert [each.body for each in await stored(mq)] == [*bodies, b"prepared", b"impatient", b"delayed"]


async def test_one_bad_message_fails_alone(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.queues("T")
        too_many = [str(key) for key in range(KEYS_MAX + 1)]
        with pytest.raises(ExceptionGroup) as caught:
            async with mq.producer(linger=1) as lingering:
                sends = [await lingering.enqueue("T", b"%d" % n, sharding_key="k", keys=too_many if n == 1 else ()) for n in range(4)]
        assert failures(caught) == {sends[1].unique_key: False}
        assert [each.body for each in await stored(mq)] == [b"0", b"2", b"3"]


async def test_a_cancelled_send_leaves_the_buffer_or_is_unknown_and_harms_no_other(autojump_clock: MockClock) -> None:
    async def cancelled_note(body: bytes, after: float) -> str:
        with trio.move_on_after(after):
            try:
                await producer.send("T", body)
            except trio.Cancelled as error:
                note = error.__notes__[0]
                raise
        return note

    async with running() as lab, lab.connect() as mq, mq.producer(linger=1) as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", b"first")
        other = await producer.enqueue("T", b"other")
        assert "it is not sent" in await cancelled_note(b"withdrawn", 0.5)
        lab.world.host("broker-a").pause()
        assert "unknown" in await cancelled_note(b"in flight", 1)
        lab.world.host("broker-a").resume()
        assert (await other.result()).offset == 1
        assert [each.body for each in await stored(mq)] == [b"first", b"other", b"in flight"]


@pytest.mark.parametrize("limit", [{"buffer_messages": 3}, {"buffer_bytes": 3500}], ids=str)
async def test_a_full_buffer_is_sent_at_once_and_holds_callers_back(autojump_clock: MockClock, limit: dict[str, Any]) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(linger=1000, **limit) as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.queues("T")
        lab.world.host("broker-a").pause()
        count = 0
        with trio.move_on_after(1):
            while True:
                await producer.enqueue("T", b"%1000d" % count, sharding_key="k")
                count += 1
        assert count == 3
        lab.world.host("broker-a").resume()
        with trio.fail_after(1):
            for number in range(4, 12):
                await producer.enqueue("T", b"%1000d" % number, sharding_key="k")
            await producer.flush()
        assert [int(each.body) for each in await stored(mq)] == [0, 1, 2, *range(4, 12)]


async def test_closing_sends_the_buffer_also_after_a_cancellation(autojump_clock: MockClock, requests: list[trmq.Message]) -> None:
    async with running() as lab, lab.connect() as mq:
        with trio.move_on_after(1):
            async with mq.producer(linger=1000, max_batch_size=3500) as producer:
                sends = [await producer.enqueue("T", bytes(1000)) for _ in range(7)]
                await trio.sleep(0.5)
                assert [send.done for send in sends] == [True] * 6 + [False], "full batches do not linger"
                await trio.sleep_forever()
        assert sends[-1].done
        assert len(requests) == 3
        assert len(await stored(mq)) == 7
        with pytest.raises(SendFailed, match="closed"):
            await producer.enqueue("T", b"late")


async def test_a_send_without_linger_stays_behind_enqueued_messages(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        for _ in range(5):
            await producer.enqueue("T", b"early", sharding_key="k")
        assert (await producer.send("T", b"late", sharding_key="k")).offset == 5


async def test_every_flush_raises_a_failure_and_closing_does_unless_its_handle_has(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect(drain_timeout=1) as mq:
        with pytest.raises(ExceptionGroup) as at_close:  # noqa: PT012
            async with mq.producer(linger=0.1) as producer:
                await producer.send("T", b"fine", sharding_key="k")
                lab.world.host("broker-a").pause()
                seen, unseen = [await producer.enqueue("T", b"x") for _ in range(2)]
                with pytest.raises(SendFailed) as own:
                    await seen.result()
                assert own.value.unique_key == seen.unique_key
                for _ in range(2):  # the first caller may be a stranger, or cancelled
                    with pytest.raises(ExceptionGroup) as at_flush:
                        await producer.flush()
                    assert failures(at_flush) == {seen.unique_key: True, unseen.unique_key: True}
                in_flight = await producer.enqueue("T", b"x", sharding_key="k")
                await trio.sleep(0.2)
                behind = await producer.enqueue("T", b"x", sharding_key="k")
        lab.world.host("broker-a").resume()
        assert failures(at_close) == {unseen.unique_key: True, in_flight.unique_key: True, behind.unique_key: False}


async def test_failures_do_not_pile_up_and_are_logged_once(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(create_topics=False, buffer_messages=5) as producer:
        for _ in range(5):
            await producer.enqueue("missing", b"x", sharding_key="k")
        await trio.sleep(1)
        with pytest.raises(ExceptionGroup, match="5 of the enqueued") as caught:
            await producer.enqueue("missing", b"x")
        assert isinstance(caught.value.exceptions[0], RouteNotFound)
        with pytest.raises(ExceptionGroup, match="5 of the enqueued"):
            await producer.flush()
    assert [each.levelno for each in caplog.records if "enqueued" in each.message] == [logging.WARNING]


async def test_without_a_name_server_the_keyed_messages_fail_together(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        lab.world.net.cut("client", "names")
        with trio.fail_after(7), pytest.raises(ExceptionGroup) as caught:  # noqa: PT012
            async with mq.producer(linger=0.1) as producer:
                sends = [await producer.enqueue("T", b"x", sharding_key="k") for _ in range(50)]
                await producer.flush()
        assert failures(caught) == {send.unique_key: False for send in sends}


async def test_a_batch_waits_out_an_election_and_is_stored_once(autojump_clock: MockClock) -> None:
    async with pair(slave=WINDOW, **WINDOW) as lab, lab.connect() as mq, mq.producer(linger=0.1, retry_in_group=10) as producer:
        await mq.admin.create_topic("T", queues=2)
        results = [await producer.send("T", "earlier")]
        await trio.sleep(5)
        lab.world.net.cut("broker-a", "client", one_way=True)
        sends = [await producer.enqueue("T", b"%d" % n, sharding_key=f"k{n}" if n % 2 else None) for n in range(20)]
        await trio.sleep(1)
        lab.crash("a")
        assert lab.brokers["a1"].store.max_phy > 3000, "the slave has the first tries"
        await lab.brokers["a1"].change_role("ASYNC_MASTER")
        results += [await send.result() for send in sends]
        assert_true_results(results, await stored(mq))


async def test_the_offsets_are_true_when_the_retry_of_a_cut_batch_left_a_gap(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer is made by hand here: the first offset, and the ids of all parts."""
    async with running() as lab, lab.connect() as mq, mq.producer(linger=1) as producer:
        await mq.admin.create_topic("T", queues=1)
        there = [await producer.send("T", "x") for _ in range(6)]
        ids = ",".join(there[offset].offset_message_id for offset in (0, 1, 4, 5))

        async def repeated(self: Sender, message: trmq.Message, *, tries: Any, **options: Any) -> trmq.SendResult:
            tries.unknown = True
            return trmq.SendResult(trmq.SendStatus.SEND_OK, message.unique_key, ids, there[0].queue, 0)

        monkeypatch.setattr(Sender, "send", repeated)
        sends = [await producer.enqueue("T", "x") for _ in range(4)]
        assert [(await send.result()).offset for send in sends] == [0, 1, 4, 5]


async def test_a_key_that_gets_a_new_queue_waits_for_its_earlier_request(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(linger=0, timeout=100) as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", b"x")
        await lab.start_broker("b")
        async with lab.connect("tool") as tool:
            await tool.admin.create_topic("T", queues=1)
        lab.world.host("broker-a").pause()
        first = await producer.enqueue("T", b"first", sharding_key="1")
        await trio.sleep(31)  # the route is polled
        second, other = await producer.enqueue("T", b"second", sharding_key="1"), await producer.enqueue("T", b"other")
        await trio.sleep(1)
        assert (first.done, second.done) == (False, False)
        lab.world.host("broker-a").resume()
        assert (await second.result()).queue.broker_name == "b"
        assert first.done
        await other.result()


async def test_under_random_faults_every_outcome_is_true_and_keys_keep_their_order(autojump_clock: MockClock, seed: int) -> None:
    dice = random.Random(seed)
    async with running("other") as lab, lab.connect() as mq:
        await lab.start_broker("a", **WINDOW)
        lab.crash("other")
        await trio.sleep(1)
        await mq.admin.create_topic("T", queues=3)
        async with mq.producer(linger=0.05, retry_in_group=20, timeout=10, buffer_messages=40, max_batch_size=1500) as producer:
            sends = []
            for number in range(300):
                body = b"%*d" % (dice.choice([1] * 9 + [5000]), number)
                sends.append(await producer.enqueue("T", body, sharding_key=dice.choice([None, *"abcde"])))
                await trio.sleep(dice.choice([0, 0, 0, 0.001, 0.03]))
                if dice.random() < 0.03:
                    lab.world.net.drop_after(*dice.sample(["client", "broker-a"], 2), dice.randrange(1, 300))
            results = [await send.result() for send in sends]
        lab.world.net.heal()
        await trio.sleep(5)
        messages = await stored(mq)
    offsets = {each.message_id: each.offset for each in messages}  # a fault may hit the look-up of an offset, which is then unknown
    assert_true_results([attrs.evolve(each, offset=offsets[each.message_id]) if each.offset == -1 else each for each in results], messages)
    assert sum(each.offset == -1 for each in results) < len(results) / 2
    for key in "abcde":
        numbers = [int(each.body) for each in messages if each.sharding_key == key]
        assert numbers == sorted(numbers)


async def test_send_many_is_batched_without_lingering(autojump_clock: MockClock, requests: list[trmq.Message]) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(linger=100) as producer:
        with trio.fail_after(1):
            assert len(await producer.send_many("T", [b"x"] * 300)) == 300
        assert len(requests) < 30


@pytest.mark.parametrize("options", [{"linger": -1}, {"max_batch_size": 5 << 20}, {"buffer_messages": 0}], ids=str)
async def test_options_that_cannot_work_are_refused(autojump_clock: MockClock, options: dict[str, Any]) -> None:
    async with running() as lab, lab.connect() as mq:
        with pytest.raises(ConfigError, match=next(iter(options))):
            async with mq.producer(**options):
                pass


async def test_a_status_that_is_not_ok_is_logged_once_a_minute(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with running() as lab:
        lab.crash()
        await lab.start_master(broker_role="SYNC_MASTER")
        async with lab.connect() as mq, mq.producer() as producer:
            for pause, warnings in (0, 1), (1, 1), (60, 2):
                await trio.sleep(pause)
                await producer.enqueue("T", b"x")
                await producer.flush()
                assert caplog.text.count("with the status SLAVE_NOT_AVAILABLE") == warnings
