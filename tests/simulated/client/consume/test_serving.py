"""`serve`: valid handlers, how one slow key affects the others, and how a service ends."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

import trmq
from simulated.client.lab import own, running
from trmq.client.consume.serving import check_serving
from trmq.client.core.scopes import find_error, open_scope

Clock = trio.testing.MockClock


async def good(message: trmq.Delivery) -> None: ...


def plain(message: Any) -> None: ...


def gives_a_coroutine(message: trmq.Delivery) -> Any:
    return good(message)


class Callee:
    async def __call__(self, message: trmq.Delivery) -> None: ...
    async def method(self, message: trmq.Delivery) -> None: ...
    def plain(self, message: Any) -> None: ...


@pytest.mark.parametrize(
    "handler",
    [good, gives_a_coroutine, Callee(), Callee().method, partial(good), lambda message: good(message)],
    ids=["function", "gives a coroutine", "object", "method", "partial", "lambda"],
)
def test_what_can_be_awaited_may_handle(handler: Any) -> None:
    check_serving(handler, 1, None)


@pytest.mark.parametrize("handler", [plain, Callee().plain, partial(plain), 5], ids=["function", "method", "partial", "number"])
async def test_a_plain_function_is_refused_before_it_is_called(handler: Any, autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        with pytest.raises(trmq.ConfigError, match="async def"):
            await mq.serve("T", handler, group="g")


@pytest.mark.parametrize("ordered_by", [None, "sharding_key"])
async def test_handlers_that_block_leave_others_their_turn(ordered_by: str | None, autojump_clock: Clock) -> None:
    """The handlers call blocking code and never await. The consumer must still commit its offsets."""
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer, trio.open_nursery() as nursery:
        for number in range(30):
            await producer.send("T", str(number), sharding_key="k")
        seen: list[bytes] = []
        told: list[int] = []

        async def other() -> None:
            await trio.sleep(1)
            told.append(len(seen))

        async def handle(message: trmq.Delivery) -> None:
            if not seen:
                nursery.start_soon(other)
            seen.append(message.body)
            autojump_clock.jump(0.5)
            if len(seen) == 30:
                nursery.cancel_scope.cancel()

        await mq.serve("T", handle, group="g", concurrency=16, ordered_by=ordered_by, from_where="first")
    assert told[0] < 8


async def test_one_that_is_found_out_late_costs_no_try(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await producer.send("T", "x")
        calls: list[Any] = []
        with pytest.raises(trmq.ConfigError, match="async def"):
            await mq.serve("T", lambda message: calls.append(message), group="g", from_where="first")  # type: ignore[arg-type,return-value]
        assert len(calls) == 1
        async with mq.consumer("T", group="g") as consumer:
            assert (await anext(consumer)).reconsume_times == 0


@pytest.mark.slow
async def test_a_slow_key_takes_one_worker(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        for i in range(50):
            await producer.send("T", str(i), sharding_key="slow")
        for i in range(50):
            await producer.send("T", str(i), sharding_key=f"k{i}")
        seen: dict[str | None, list[int]] = {}
        quick: list[float] = []

        async def handle(message: trmq.Delivery) -> None:
            seen.setdefault(message.sharding_key, []).append(int(message.body))
            if message.sharding_key == "slow":
                await trio.sleep(10)
            else:
                quick.append(trio.current_time())

        began = trio.current_time()
        with trio.move_on_after(1000):
            await mq.serve("T", handle, group="g", concurrency=2, ordered_by="sharding_key", from_where="first")
        assert len(quick) == 50
        assert quick[-1] - began < 5
        assert seen["slow"] == list(range(50))


@pytest.mark.parametrize("lingers", [0.0, 1.0])
async def test_what_is_put_back_is_not_overtaken_by_its_key(lingers: float, autojump_clock: Clock) -> None:
    """This holds if the handler returns at once, and if another worker already has the message."""
    handled: list[int] = []
    put_back: set[bytes] = set()

    async def handle(message: trmq.Delivery) -> None:
        if message.body in (b"1", b"3") and message.body not in put_back:
            put_back.add(message.body)
            await trio.sleep(1)  # the others are here meanwhile
            await message.put_back()
            await trio.sleep(lingers)
        else:
            handled.append(int(message.body))

    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        for number in range(6):
            await producer.send("T", str(number), sharding_key="k")
        with trio.move_on_after(100):
            await mq.serve("T", handle, group="g", ordered_by="sharding_key", from_where="first")
    assert handled == list(range(6))


@pytest.mark.parametrize("ending", [KeyboardInterrupt, partial(sys.exit, 4)], ids=["Ctrl-C", "exit"])
async def test_a_handler_that_ends_the_program_ends_it_as_itself(ending: Callable[[], Any], face: str, autojump_clock: Clock) -> None:
    calls: list[trmq.Delivery] = []

    async def handle(message: trmq.Delivery) -> None:
        calls.append(message)
        raise ending()

    async with running() as lab, lab.connect("other") as other, other.producer(group="p") as producer:
        for _ in range(5):
            await producer.send("T", "x")
        with pytest.raises((KeyboardInterrupt, SystemExit)) as found:
            async with lab.connect() as mq:
                await mq.serve("T", handle, group="g", from_where="first")
        assert getattr(found.value, "code", 4) == 4
        if face == "trio":  # in the other faces, more handlers start before the first one has raised
            assert len(calls) == 1, "no other message was begun"
        async with other.consumer("T", group="g") as consumer:
            assert (await anext(consumer)).reconsume_times == 0, "nothing was recorded: the next owner has it"


async def test_ctrl_c_in_a_task_beside_the_body_leaves_alone() -> None:
    async def interrupted() -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):  # noqa: PT012  (the scope is the subject)
        async with open_scope() as nursery:
            nursery.start_soon(interrupted)
            await trio.sleep_forever()
    group = BaseExceptionGroup("", [ValueError(), BaseExceptionGroup("", [KeyboardInterrupt()])])
    assert isinstance(find_error(group, KeyboardInterrupt), KeyboardInterrupt)
    assert find_error(group, SystemExit) is None


async def test_what_waits_behind_its_key_is_not_begun_when_the_connection_is_left(autojump_clock: Clock) -> None:
    handled: list[int] = []
    third = trio.Event()

    async def handle(message: trmq.Delivery) -> None:
        handled.append(message.offset)
        if len(handled) == 3:
            third.set()
        await trio.sleep(1)

    async with running() as lab, lab.connect("other") as other, other.producer() as producer:
        await other.admin.create_topic("T", queues=1)
        for _ in range(30):
            await producer.send("T", "x", sharding_key="k")
        async with trio.open_nursery() as nursery, lab.connect() as mq:
            nursery.start_soon(partial(mq.serve, "T", handle, group="g", ordered_by="sharding_key", from_where="first"))
            await third.wait()
        (progress,) = await other.admin.progress("g", "T")
    assert (handled, progress.consumer_offset) == ([0, 1, 2], 3)


async def test_a_handler_that_outlasts_the_connection_is_cancelled_and_its_queue_handed_over(autojump_clock: Clock) -> None:
    begun = trio.Event()

    async def handle(message: trmq.Delivery) -> None:
        begun.set()
        await trio.sleep_forever()

    async with running() as lab, lab.connect("other") as other, other.producer() as producer, trio.open_nursery() as nursery:
        await other.admin.create_topic("T", queues=2)
        await producer.send("T", "x")
        async with lab.connect() as mq:
            nursery.start_soon(partial(mq.serve, "T", handle, group="g", orderly=True))
            await begun.wait()
        async with other.consumer("T", group="g", orderly=True) as consumer:
            assert len(own(consumer, "T")) == 2, "no lock was left behind"
            assert (await anext(consumer)).reconsume_times == 0


async def test_an_orderly_queue_goes_on_that_was_reset_while_its_message_waited_for_its_key(autojump_clock: Clock) -> None:
    handled: list[bytes] = []
    go = trio.Event()

    async def handle(message: trmq.Delivery) -> None:
        await go.wait()
        handled.append(message.body)

    async with running() as lab, lab.connect() as mq, mq.producer() as producer, open_scope() as nursery:
        for topic in "TU":
            await mq.admin.create_topic(topic, queues=1)
        nursery.start_soon(partial(mq.serve, ["T", "U"], handle, group="g", orderly=True, ordered_by="sharding_key"))
        for topic in "TU":
            await producer.send(topic, topic, sharding_key="k")
            await trio.sleep(5)
        await mq.admin.reset_offset("g", "U", to_ms=0)
        await trio.sleep(20)
        go.set()
        await trio.sleep(200)
        assert handled == [b"T", b"U"]


async def test_a_handler_keeps_its_lock_during_a_long_drain(autojump_clock: Clock) -> None:
    calls: list[int] = []

    async def handle(message: trmq.Delivery) -> None:
        calls.append(message.queue.queue_id)
        await trio.sleep(200)

    async with running() as lab, lab.connect("other") as other, other.producer() as producer, open_scope() as nursery:
        await other.admin.create_topic("T", queues=2)
        await producer.send_many("T", ["x", "y"])
        async with lab.connect(drain_timeout=300) as mq:
            for member in (mq, other):
                nursery.start_soon(partial(member.serve, "T", handle, group="g", orderly=True))
                await trio.sleep(5)
        assert sorted(calls) == [0, 1]


async def test_handlers_have_the_drain_timeout_of_their_service(autojump_clock: Clock) -> None:
    begun, done = trio.Event(), trio.Event()

    async def handle(message: trmq.Delivery) -> None:
        begun.set()
        await trio.sleep(20)
        done.set()

    async with running() as lab, trio.open_nursery() as nursery, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", "x")
        nursery.start_soon(partial(mq.serve, "T", handle, group="g", drain_timeout=30))
        await begun.wait()
    assert done.is_set()


async def test_a_loop_that_outlasts_the_connection_keeps_only_the_queue_that_it_is_at(autojump_clock: Clock) -> None:
    begun = trio.Event()

    async def loop(mq: trmq.Client) -> None:
        async with mq.consumer("T", group="g", orderly=True) as consumer:
            async for message in consumer:
                async with message:
                    begun.set()
                    await trio.sleep_forever()

    async with running() as lab, lab.connect("other") as other, other.producer() as producer, open_scope() as nursery:
        await other.admin.create_topic("T", queues=3)
        sent = await producer.send("T", "x")
        async with lab.connect() as mq:
            nursery.start_soon(loop, mq)
            await begun.wait()
        async with other.consumer("T", group="g", orderly=True) as consumer:
            await trio.sleep(10)
            assert set(own(consumer, "T")) == set(await producer.queues("T")) - {sent.queue}
