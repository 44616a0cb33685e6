"""`trmq.aio`: the client in asyncio programs, against a real broker process and in real time."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

import trmq
import trmq.aio


async def bodies(mq: trmq.Client, topic: str, group: str, count: int) -> list[bytes]:
    found: list[bytes] = []
    async with mq.consumer(topic, group=group, from_where=trmq.FromWhere.FIRST) as consumer:
        async for message in consumer:
            async with message:
                found.append(message.body)
            if len(found) == count:
                break
    return found


@pytest.mark.slow
def test_what_is_sent_is_consumed(names: str) -> None:
    async def main() -> None:
        async with trmq.aio.connect(names) as mq, mq.producer(group="p") as producer:
            await asyncio.gather(*[producer.send("Plain", b"%d" % n) for n in range(50)])
            assert sorted(await bodies(mq, "Plain", "g", 50), key=int) == [b"%d" % n for n in range(50)]
            progress = await mq.admin.progress("g", "Plain")
            assert sum(each.consumer_offset for each in progress) == 50, "leaving the consumer commits"
            async with mq.reader("Plain") as reader:
                await reader.seek_to_beginning()
                assert len(await reader.getmany(100)) == 50
                assert sum(map(reader.position, reader.queues())) == 50

    asyncio.run(main())


@pytest.mark.slow
def test_a_time_limit_around_the_next_message_loses_none(names: str) -> None:
    """The timeout expires repeatedly while messages arrive. The next call returns a message that arrived at the last moment."""

    async def main() -> None:
        found: list[int] = []
        async with (
            trmq.aio.connect(names) as mq,
            mq.producer() as producer,
            mq.consumer("Limited", group="limited", from_where=trmq.FromWhere.FIRST) as consumer,
        ):

            async def send() -> None:
                for n in range(200):
                    await producer.send("Limited", b"%d" % n)

            sending = asyncio.create_task(send())
            while len(found) < 200:
                try:
                    async with asyncio.timeout(0.0005), await anext(consumer) as message:
                        found.append(int(message.body))
                except TimeoutError:
                    pass
            await sending
        assert sorted(found) == list(range(200))

    asyncio.run(main())


def cancels(function: Callable[..., Awaitable[Any]], caller: list[asyncio.Task[Any]]) -> Callable[..., Awaitable[Any]]:
    """Wrap `function` so that its caller is cancelled in the step in which it returns."""

    async def then(*args: Any, **options: Any) -> Any:
        result = await function(*args, **options)
        caller.pop().cancel()
        return result

    return then


@pytest.mark.slow
def test_what_came_for_a_cancelled_caller_is_put_back(names: str) -> None:
    async def main() -> None:
        caller: list[asyncio.Task[Any]] = []
        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            await mq.admin.create_topic("Late", queues=1)
            async with mq.producer() as another:
                sender: Any = another._target  # type: ignore[attr-defined]  # the producer of Trio's client
                sender.send = cancels(sender.send, caller)
                caller.append(asyncio.create_task(another.send("Late", b"0")))
                with pytest.raises(asyncio.CancelledError) as caught:
                    await caller[0]
                assert any("unique key" in note for note in caught.value.__notes__)

            async with mq.reader("Late") as reader:
                target: Any = reader._target  # type: ignore[attr-defined]  # the reader of Trio's client
                getmany, target.getmany = target.getmany, cancels(target.getmany, caller)
                caller.append(asyncio.create_task(reader.getmany(timeout=9)))
                with pytest.raises(asyncio.CancelledError):
                    await caller[0]
                target.getmany = getmany
                assert [message.body for message in await reader.getmany(timeout=9)] == [b"0"]

            await mq.admin.create_topic("Later", queues=1)
            async with mq.consumer("Later", group="late") as consumer:
                taker: Any = consumer._target  # type: ignore[attr-defined]
                take, asked = taker.__anext__, asyncio.Event()

                async def note_and_take() -> Any:
                    del taker.__anext__
                    asked.set()
                    return await take()

                taker.__anext__ = cancels(note_and_take, caller)
                caller.append(asyncio.create_task(anext(consumer)))
                await asked.wait()
                other = asyncio.create_task(anext(consumer))  # it waits before the broker can answer the send
                await producer.send("Later", b"1")
                async with await asyncio.wait_for(other, 30) as message:
                    assert message.body == b"1", "whoever waits beside the cancelled one gets it"
                assert not caller

    asyncio.run(main())


def test_a_handler_that_is_done_in_spite_of_its_cancellation_is_acknowledged(names: str) -> None:
    async def main() -> None:
        began = asyncio.Event()

        async def handle(message: trmq.Delivery) -> None:
            began.set()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                await asyncio.sleep(0)  # let it finish its work

        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            await producer.send("Finished", b"x")
            serving = asyncio.create_task(mq.serve("Finished", handle, group="finished", from_where="first"))
            await began.wait()
            serving.cancel()
            with pytest.raises(asyncio.CancelledError):
                await serving
            assert sum(each.lag for each in await mq.admin.progress("finished", "Finished")) == 0

    asyncio.run(main())


def test_a_cancelled_send_tells_its_key(names: str) -> None:
    async def main() -> None:
        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            await producer.send("Cancelled", b"first")
            sending = asyncio.create_task(producer.send("Cancelled", b"second"))
            await asyncio.sleep(0)
            sending.cancel()
            with pytest.raises(asyncio.CancelledError) as caught:
                await sending
            assert any("unique key" in note for note in caught.value.__notes__)

    asyncio.run(main())


def test_serve_runs_asyncio_handlers_and_ends_when_cancelled(names: str) -> None:
    async def main() -> None:
        handled: list[bytes] = []
        loop = asyncio.get_running_loop()
        all_there = loop.create_future()

        async def handle(message: trmq.Delivery) -> None:
            await asyncio.sleep(0)
            handled.append(message.body)
            if len(handled) == 20:
                all_there.set_result(None)

        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            await producer.send_batch("Served", [b"%d" % n for n in range(20)])
            serving = asyncio.create_task(mq.serve("Served", handle, group="served", from_where=trmq.FromWhere.FIRST))
            await all_there
            serving.cancel()
            with pytest.raises(asyncio.CancelledError):
                await serving
            assert sum(each.lag for each in await mq.admin.progress("served", "Served")) == 0

    asyncio.run(main())


def test_a_handler_begins_in_asyncio(names: str) -> None:
    """A library that detects the running loop must not see Trio, even if `asyncio.eager_task_factory` starts tasks immediately."""
    begun: list[bool] = []

    def eager(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        begun.append(trio.lowlevel.in_trio_task())
        return asyncio.Task(coroutine, loop=loop, **options)

    async def main() -> None:
        asyncio.get_running_loop().set_task_factory(eager)
        done = asyncio.Event()

        async def handle(message: trmq.Delivery) -> None:
            begun.append(trio.lowlevel.in_trio_task())
            done.set()

        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            await producer.send("Eager", "x")
            service = asyncio.create_task(mq.serve("Eager", handle, group="eager", from_where="first"))
            await done.wait()
            service.cancel()

    asyncio.run(main())
    assert len(begun) >= 2
    assert not any(begun)


def test_errors_and_cancellation_leave_as_they_are(names: str) -> None:
    async def fail() -> None:
        async with trmq.aio.connect(names) as mq, mq.producer():
            raise LookupError("the body's own")

    async def wrong() -> None:
        async with trmq.aio.connect(names) as mq, mq.consumer("T", group="not a group"):
            raise AssertionError("never reached")

    async def cancelled() -> None:
        async with trmq.aio.connect(names) as mq, mq.consumer("Quiet", group="quiet") as consumer:
            asyncio.get_running_loop().call_soon(task.cancel)
            async for _ in consumer:
                pass

    async def main() -> None:
        nonlocal task
        with pytest.raises(LookupError, match="the body's own"):
            await fail()
        with pytest.raises(trmq.ConfigError):
            await wrong()
        task = asyncio.create_task(cancelled())
        with pytest.raises(asyncio.CancelledError):
            await task
        assert task.cancelled()

    task: asyncio.Task[None]
    asyncio.run(main())


def test_several_connections_share_a_loop_and_may_end_in_any_order(names: str) -> None:
    async def use(name: str, wait_for: asyncio.Event, then: asyncio.Event) -> None:
        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            then.set()
            await wait_for.wait()
            await producer.send("Shared", name.encode())

    async def main() -> None:
        first, second = asyncio.Event(), asyncio.Event()
        await asyncio.gather(use("a", first, second), use("b", second, first))
        await asyncio.gather(*[use(str(n), first, second) for n in range(5)])  # a new Trio guest run, after the last one ended

    asyncio.run(main())


def test_a_connection_that_breaks_down_ends_the_body(names: str) -> None:
    """As in `asyncio.TaskGroup`: the body is cancelled, and the error is raised."""

    async def main() -> None:
        async with trmq.aio.connect(names) as mq, mq.consumer("Broken", group="broken") as consumer:
            work = consumer._target._tasks.nursery  # type: ignore[attr-defined]  # a background task fails

            async def fail() -> None:
                raise trmq.TrmqError("broke down")

            work.start_soon(fail)
            await asyncio.Event().wait()

    with pytest.raises(BaseExceptionGroup) as caught:
        asyncio.run(main())
    assert caught.group_contains(trmq.TrmqError, match="broke down")


def test_ctrl_c_leaves_as_itself_without_asyncio_run(names: str) -> None:
    """`run_until_complete` does not handle SIGINT as `asyncio.run` does, so Trio does."""

    async def main() -> None:
        async with trmq.aio.connect(names), trmq.aio.connect(names):
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
            await asyncio.Event().wait()

    loop = asyncio.new_event_loop()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # jobs that a shell runs in the background ignore it
    try:
        with pytest.raises(KeyboardInterrupt):
            loop.run_until_complete(main())
    finally:
        signal.signal(signal.SIGINT, before)
    loop.close()


@pytest.mark.parametrize("kind", ["function", "lambda"])
def test_a_handler_that_is_not_async_is_refused(names: str, kind: str) -> None:
    """Otherwise each handled message would count as failed and become a dead letter."""
    called = []

    def plain(message: object) -> None:
        called.append(message)

    async def main() -> None:
        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            await producer.send(f"Refused_{kind}", b"x")
            handler: Any = plain if kind == "function" else lambda message: called.append(message)
            with pytest.raises(trmq.ConfigError, match="is not async"):
                await asyncio.wait_for(mq.serve(f"Refused_{kind}", handler, group=f"refused_{kind}", from_where="first"), 30)

    asyncio.run(main())
    assert len(called) == (kind == "lambda"), "whether a lambda returns something to await is seen when it is called"


def test_a_client_of_another_loop_says_so(names: str) -> None:
    """This happens in a web server's worker thread, or with fixtures of different scopes. The call would wait for ever."""

    async def main() -> None:
        async with trmq.aio.connect(names) as mq, mq.producer() as producer, mq.consumer("Loops", group="loops") as consumer:
            await producer.send_batch("Loops", ["a", "b"])  # both arrive together
            assert (await anext(consumer)).body == b"a"
            for call in (partial(producer.send, "Loops", "x"), partial(anext, consumer), mq.reader("Loops").__aenter__):

                def elsewhere(call: Callable[[], Any] = call) -> None:
                    async def use() -> None:
                        await call()

                    with pytest.raises(trmq.ConfigError, match="opened in another event loop"):
                        asyncio.run(use())

                await asyncio.to_thread(elsewhere)
            assert (await anext(consumer)).body == b"b"

    asyncio.run(main())


@pytest.mark.slow
def test_a_client_that_was_left_says_so(names: str) -> None:
    async def main() -> None:
        async with trmq.aio.connect(names) as mq, mq.producer() as producer:
            pass
        for _ in range(2):
            with pytest.raises(trmq.ConnectionLost, match="is closed"):
                await producer.send("Late", b"x")
            with pytest.raises(trmq.ConnectionLost, match="is closed"):
                async with mq.producer():
                    pass
        async with trmq.aio.connect(names):
            with pytest.raises(trmq.ConnectionLost, match="is closed"):
                await mq.admin.topics()

    asyncio.run(main())


@pytest.mark.slow
def test_the_trio_client_says_which_one_to_use() -> None:
    async def main() -> None:
        async with trmq.connect("127.0.0.1:9876"):
            pass

    with pytest.raises(trmq.ConfigError, match=r"use trmq\.aio\.connect"):
        asyncio.run(main())
