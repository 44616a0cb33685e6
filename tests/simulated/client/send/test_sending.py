"""Sends: many at once, to topics that change, refused at once when they cannot work, drained when the producer is left."""

from __future__ import annotations

import inspect
import random
from collections.abc import Iterator
from functools import partial
from typing import Any, get_type_hints

import pytest
import trio
import trio.testing

import trmq
from simulated.client.lab import pair, running
from trmq.client.client import Client
from trmq.client.core import window
from trmq.client.send import sender
from trmq.client.send.producer import MessageOptions
from trmq.client.values.messages import BODY_BYTES_MAX, make_message
from trmq.client.values.options import ConsumerSettings
from trmq.client.values.packing import compress

Clock = trio.testing.MockClock


@pytest.mark.slow
async def test_more_sends_than_a_broker_can_take_in_time(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each send needs 0.1 s, and ten run at a time. The last one starts after 20 s, and its 3 s timeout begins then."""
    monkeypatch.setattr(window, "SENDS_MAX", 10)
    async with running() as lab, lab.connect() as mq, mq.producer(retries=0) as producer:
        await producer.send("T", "first")
        lab.world.net.delay = 0.05
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(2000):
                nursery.start_soon(producer.send, "T", "m")
        assert trio.current_time() - began == pytest.approx(20, rel=0.1)


async def test_a_silent_broker_holds_up_nobody_at_the_others(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "SENDS_MAX", 10)
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(timeout=30) as producer:
        await mq.admin.create_topic("T", queues=1)
        queues = {queue.broker_name: queue for queue in await producer.queues("T")}
        lab.world.net.cut("client", "broker-b")
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(_fails, producer, queues["b"])
            await trio.testing.wait_all_tasks_blocked()
            began = trio.current_time()
            async with trio.open_nursery() as healthy:
                for _ in range(200):
                    healthy.start_soon(producer.send, "T", "m")
            assert trio.current_time() - began < 1, "those whose queue does not matter go where there is room"
            nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_one_error_among_many_sends_stops_no_other(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(create_topics=False) as producer:
        await mq.admin.create_topic("T", queues=1)

        def lines() -> Iterator[str]:
            yield from ["x"] * 300
            yield "\udc80"
            yield from ["x"] * 300
            raise OSError("the file ends here")

        with pytest.raises(ExceptionGroup, match="2 of 602 sends") as caught:
            await producer.send_many("T", lines())
        assert [(type(error), error.__notes__) for error in caught.value.exceptions] == [
            (trmq.MessageIllegal, ["message 300 of send_many"]),
            (OSError, ["message 601 of send_many"]),
        ]
        (queue,) = await mq.admin.topic_stats("T")
        assert queue.max_offset == 600
        with pytest.raises(ExceptionGroup, match="300 of 300 sends") as caught:
            await producer.send_many("Missing", ["x"] * 300)
        assert sum(len(error.__notes__) for error in caught.value.exceptions) == len(caught.value.exceptions)


@pytest.mark.slow
async def test_one_way_messages_pass_by_a_broker_that_takes_nothing(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(compress_over=None) as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_many("T", ["x"] * 4)
        lab.world.net.cut("client", "broker-a")
        began = trio.current_time()
        for _ in range(120):
            await producer.send_oneway("T", b"x" * (1 << 18))
        assert trio.current_time() - began < 8, "it is found out by then, and left alone"
        last = await producer.send("T", "x", queue=trmq.MessageQueue("T", "b", 0))
        assert last.offset > 60


async def _fails(producer: trmq.Producer, queue: trmq.MessageQueue) -> None:
    with pytest.raises(trmq.SendFailed):
        await producer.send("T", "m", queue=queue)


async def test_send_many_keeps_order_reads_lazily_and_tells_all_failures(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        read = 0

        def bodies() -> Any:
            nonlocal read
            for read in range(1, 1001):  # used below
                yield b"%d" % read

        results = await producer.send_many("T", bodies())
        assert [result.status for result in results] == [trmq.SendStatus.SEND_OK] * 1000
        async with mq.reader("T") as reader:
            await reader.seek_to_beginning()
            found = {}
            while len(found) < 1000:
                found |= {(message.queue, message.offset): message.body for message in await reader.getmany(max_records=2000, timeout=1)}
        assert [found[result.queue, result.offset] for result in results] == [b"%d" % n for n in range(1, 1001)]
        with pytest.raises(ExceptionGroup, match="2 of 5 sends") as caught:
            await producer.send_many("T", [b"1", b"", b"2", b"", b"3"])
        assert all(isinstance(error, trmq.MessageIllegal) for error in caught.value.exceptions)


async def test_leaving_waits_for_sends_and_takes_no_more(autojump_clock: Clock) -> None:
    async with running() as lab, trio.open_nursery() as nursery:
        outcomes = []

        async def one(producer: trmq.Producer) -> None:
            outcomes.append((await producer.send("T", "m")).status)

        async with lab.connect() as mq:
            async with mq.producer(timeout=10) as producer:
                await producer.send("T", "first")
                lab.world.net.delay = 1.25
                for _ in range(5):
                    nursery.start_soon(one, producer)
                await trio.sleep(0.1)
            assert outcomes == [trmq.SendStatus.SEND_OK] * 5
            with pytest.raises(trmq.SendFailed, match="this producer is closed") as caught:
                await producer.send("T", "late")
            assert not caught.value.unknown
            with pytest.raises(trmq.SendFailed, match="closed"):
                await producer.send_oneway("T", "late")


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_topic_with_fewer_queues_costs_no_send(key: str | None, autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect("tools") as tools, lab.connect() as mq, mq.producer() as producer:
        await tools.admin.create_topic("T", queues=8)
        await producer.send("T", "m")
        await tools.admin.create_topic("T", queues=2, shrink=True)
        assert {(await producer.send("T", "m", sharding_key=key)).queue.queue_id for _ in range(20)} <= {0, 1}


def test_a_body_that_gets_no_shorter_is_not_compressed() -> None:
    body = random.Random(1).randbytes(BODY_BYTES_MAX)
    assert compress(body, 4096) == (body, 0)
    assert len(compress(b"a" * 5000, 4096)[0]) < 100


async def test_long_bodies_are_compressed_off_the_loop(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", "first")
        host, sizes = lab.world.host("client"), []

        async def calculate(work: Any) -> Any:
            sizes.append(1)
            return work()

        monkeypatch.setattr(host, "calculate", calculate)
        await producer.send("T", b"a" * sender.OFF_LOOP)
        assert not sizes
        await producer.send("T", b"a" * (sender.OFF_LOOP + 1))
        assert sizes


async def test_a_batch_has_one_sharding_key(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=8)
        one, two = producer.prepare("T", "1", sharding_key="a"), producer.prepare("T", "2", sharding_key="b")
        with pytest.raises(trmq.MessageIllegal, match=r"\['a', 'b'\].*one batch per key"):
            await producer.send_batch("T", [one, two])
        assert (await producer.send_batch("T", [b"x", two])).queue == (await producer.send("T", "y", sharding_key="b")).queue
        await producer.send_batch("T", [one, two], queue=(await producer.queues("T"))[0])


@pytest.mark.parametrize(
    ("topic", "body", "complaint"),
    [
        ("T", 5, "must be bytes or str, not int"),
        ("T", {"a": 1}, r"not dict.*json\.dumps"),
        ("T", [1], "not list"),
        (b"T", b"m", "topic must be a str"),
    ],
)
def test_wrong_types_are_named(topic: Any, body: Any, complaint: str) -> None:
    with pytest.raises(TypeError, match=complaint):
        make_message(topic, body, "key")


async def test_a_prepared_message_takes_no_options(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        message = producer.prepare("T", "m")
        for wrong in ({"tag": "t"}, {"body": b"other"}):
            with pytest.raises(TypeError, match="`prepare`"):
                await producer.send(message, **wrong)  # type: ignore[arg-type]


def test_the_options_are_those_of_the_functions_that_take_them() -> None:
    """Editors and type checkers read them from the typed dictionaries."""
    taken = {name for name, one in inspect.signature(make_message).parameters.items() if one.kind is one.KEYWORD_ONLY}
    assert set(MessageOptions.__annotations__) == taken
    consumer = inspect.signature(Client.consumer).parameters
    assert set(get_type_hints(ConsumerSettings)) == set(consumer) - {"self", "topic", "group", "decode"}


async def test_a_program_that_begins_with_many_sends_has_not_looked_for_its_brokers_yet(autojump_clock: Clock) -> None:
    """Starting the tasks takes longer than the send timeout. That time must not count against a send or a broker."""
    async with running() as lab, lab.connect() as mq, mq.producer(timeout=2) as producer, trio.open_nursery() as nursery:

        async def be_busy() -> None:
            autojump_clock.jump(5)

        for _ in range(20):
            nursery.start_soon(producer.send, "T", "m")
        nursery.start_soon(be_busy)


async def test_messages_with_one_sharding_key_keep_their_order(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        lab.world.net.delay = 0.05
        keyed = [producer.prepare("T", b"%d" % number, sharding_key=f"k{number % 2}") for number in range(40)]
        results = await producer.send_many("T", [part for one in keyed for part in (one, b"without")])
        for first in (0, 2):
            mine = [(result.queue, result.offset) for result in results[first::4]]
            assert len({queue for queue, _ in mine}) == 1
            assert mine == sorted(mine, key=lambda place: place[1])


async def test_the_first_message_makes_its_topic_at_every_master(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab:
        async with lab.connect() as mq, mq.producer() as producer:
            made = (await producer.send("T", "first")).queue.broker_name
        await trio.sleep(1)
        lab.crash(made)
        async with lab.connect() as mq, mq.producer() as producer:
            for _ in range(10):
                assert (await producer.send("T", "m")).queue.broker_name != made


async def test_a_topic_with_messages_is_not_made_smaller_by_who_only_makes_sure_of_it(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=16)
        await mq.admin.create_topic("T", queues=8)  # nothing is in the others yet
        await mq.admin.create_topic("T", queues=16)
        await producer.send_many("T", [b"x"] * 32)
        with pytest.raises(trmq.ConfigError, match="has 16 queues on a broker; with 8 queues, consumers would not see 16 of its messages"):
            await mq.admin.create_topic("T", queues=8, read_queues=8)
        await mq.admin.create_topic("T", queues=8)
        route = await mq.admin.route("T")
        assert (len(route.publish), len(route.subscribe)) == (8, 16)


@pytest.mark.parametrize("chosen", [False, True])
async def test_a_send_outlives_the_restart_of_a_lone_broker(chosen: bool, autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p", timeout=10) as producer:
        await mq.admin.create_topic("T", queues=1)
        key = "k" if chosen else None
        await producer.send("T", "before", sharding_key=key)
        lab.crash()
        await trio.sleep(0.1)
        failures: list[trmq.SendFailed] = []

        async def send() -> None:
            try:
                await producer.send("T", "meanwhile", sharding_key=key)
            except trmq.SendFailed as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            await trio.sleep(4)
            await lab.start_broker()
        assert not failures
        lab.crash()
        await trio.sleep(0.1)
        began = trio.current_time()
        with pytest.raises(trmq.SendFailed) as failure:
            await producer.send("T", "nobody comes back", sharding_key=key)
        assert not failure.value.unknown
        assert trio.current_time() - began == pytest.approx(10, abs=0.1), "its timeout over all tries and waits"


@pytest.mark.slow
@pytest.mark.parametrize(("chosen", "away"), [(False, 7), (True, 7), (True, 70)])
async def test_a_send_outlives_a_change_of_masters(chosen: bool, away: float, autojump_clock: Clock) -> None:
    """The old master is a slave when the producer finds it again, and there is no other group."""
    async with pair() as lab, lab.connect() as mq, mq.producer(group="p", timeout=100) as producer:
        await mq.admin.create_topic("T", queues=1)
        key = "k" if chosen else None
        await producer.send("T", "before", sharding_key=key)
        lab.crash("a")
        lab.crash("a1")
        await trio.sleep(0.1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(producer.send, "T", "meanwhile", sharding_key=key))
            await trio.sleep(away)
            nursery.start_soon(partial(lab.start_broker, "a1", broker_name="a", broker_role="ASYNC_MASTER"))
            await trio.sleep(0.1)
            await lab.start_broker("a", broker_role="SLAVE", broker_id=1)
            for _ in range(20):
                await producer.send("T", "afterwards", sharding_key=key)


async def test_a_program_that_starts_while_its_broker_restarts(autojump_clock: Clock) -> None:
    """Regression: the client reported at once that the topic does not exist, and advised creating it."""
    async with running() as lab:
        async with lab.connect() as mq:
            await mq.admin.create_topic("T", queues=1)
        lab.crash()
        await trio.sleep(1)
        async with lab.connect() as mq, mq.producer(timeout=10) as producer:
            began = trio.current_time()
            with pytest.raises(trmq.SendFailed, match="no broker is registered at the name server") as failure:
                await producer.send("T", "nobody comes")
            assert not failure.value.unknown
            assert trio.current_time() - began == pytest.approx(10, abs=0.1)
            async with trio.open_nursery() as nursery:
                for number in range(5):
                    nursery.start_soon(producer.send, "T", str(number))
                await trio.sleep(4)
                await lab.start_broker()
