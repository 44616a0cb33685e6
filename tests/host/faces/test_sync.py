"""`trmq.sync` with real threads, signals and sockets. What the client does is tested in `tests/simulated/client`, through each face."""

from __future__ import annotations

import asyncio
import itertools
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import trio
import trio.testing

import trmq
import trmq.sync
from host.faces.interrupts import interrupting
from support import sync_stub
from trmq.client.consume.serving import RUN_WORKER
from trmq.client.send.producer import MANY
from trmq.faces import feed, proxies, trio_thread

CtrlC = Callable[[], None]


@pytest.fixture
def mq(names: str) -> Iterator[trmq.sync.Client]:
    with trmq.sync.connect(names) as client:
        yield client


@pytest.fixture
def ctrl_c() -> Iterator[CtrlC]:
    with interrupting(signal.SIGINT, KeyboardInterrupt) as interrupt:
        yield interrupt


def lag(mq: trmq.sync.Client, name: str) -> int:
    return sum(each.lag for each in mq.admin.progress(name, name))


@pytest.mark.slow
def test_the_stub_is_fresh() -> None:
    assert sync_stub.STUB.read_text() == sync_stub.generate(), "run `python tests/support/sync_stub.py`"


@pytest.mark.slow
def test_the_classes_of_the_stub_exist(mq: trmq.sync.Client) -> None:
    stub = sync_stub.Stub()
    stub.text()
    for kind in stub.classes:
        assert getattr(trmq.sync, kind.__name__).__doc__ == kind.__doc__
    assert isinstance(mq, trmq.sync.Client)
    assert isinstance(mq.admin, trmq.sync.Admin)


def test_many_threads_share_a_producer_and_a_consumer(mq: trmq.sync.Client) -> None:
    def take(_: int) -> int:
        with next(consumer) as message:
            assert isinstance(message, trmq.Received)
            return int(message.body)

    with ThreadPoolExecutor(8) as pool, mq.producer() as producer:
        results = list(pool.map(lambda n: producer.send("Threads", str(n)), range(200)))
        assert len({(each.queue, each.offset) for each in results}) == 200
        with mq.consumer("Threads", group="Threads", from_where="first") as consumer:
            assert sorted(pool.map(take, range(200))) == list(range(200))
            assert consumer.receive(timeout=0) is None
    assert lag(mq, "Threads") == 0


def test_closing_the_client_closes_what_was_opened_without_with(names: str, mq: trmq.sync.Client) -> None:
    threads = [each for each in threading.enumerate() if each.name == "trmq"]
    other = trmq.sync.connect(names)
    producer = other.producer()
    producer.send("Loose", "x")
    consumer = other.consumer("Loose", group="Loose", from_where="first")
    next(consumer).ack()
    with ThreadPoolExecutor(1) as pool:
        rest = pool.submit(next, consumer, None)
        other.close()
        assert rest.result() is None
    assert lag(mq, "Loose") == 0
    assert [each for each in threading.enumerate() if each.name == "trmq"] == threads
    for again in other, producer, consumer:
        again.close()
    for call in lambda: producer.send("Loose", "x"), other.producer, other.admin.topics, consumer.receive:
        with pytest.raises(trmq.ConnectionLost, match="is closed"):
            call()


def test_a_failed_connect_leaves_no_thread() -> None:
    before = [each for each in threading.enumerate() if each.name == "trmq"]
    with pytest.raises(trmq.ConfigError, match="host:port"):
        trmq.sync.connect("nonsense")
    assert [each for each in threading.enumerate() if each.name == "trmq"] == before


def test_it_works_inside_a_running_asyncio_loop(names: str) -> None:
    async def cell() -> None:
        with trmq.sync.connect(names) as mq, mq.producer() as producer:
            assert producer.send("Notebook", "x").status is trmq.SendStatus.SEND_OK

    asyncio.run(cell())


def interrupted(function: Any, ctrl_c: CtrlC) -> Any:
    """Ctrl-C comes after `function` has its result, but before the caller gets it."""

    async def then(*args: Any, **options: Any) -> Any:
        result = await function(*args, **options)
        ctrl_c()
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            return result

    return then


def test_ctrl_c_loses_no_message(mq: trmq.sync.Client, ctrl_c: CtrlC) -> None:
    mq.admin.create_topic("Late", queues=1)
    producer, reader, consumer = mq.producer(), mq.reader("Late"), mq.consumer("Late", group="Late", from_where="first")
    producer._target.send = interrupted(producer._target.send, ctrl_c)
    with pytest.raises(KeyboardInterrupt, match="is stored; its unique key"):
        producer.send("Late", "x")
    for proxy, name in (reader, "getmany"), (consumer, "receive"):
        setattr(proxy._target, name, interrupted(getattr(proxy._target, name), ctrl_c))
        with pytest.raises(KeyboardInterrupt):
            getattr(proxy, name)(timeout=30)
        delattr(proxy._target, name)
    assert [message.body for message in reader.getmany(timeout=30)] == [b"x"]
    message = consumer.receive(timeout=30)
    assert (message.body, message.reconsume_times) == (b"x", 0)


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
@pytest.mark.parametrize("posted", [False, True])
def test_ctrl_c_in_an_ack_neither_loses_nor_repeats_it(
    mq: trmq.sync.Client, monkeypatch: pytest.MonkeyPatch, posted: bool, error: type[BaseException]
) -> None:
    name, acked = f"Acked{posted}{error.__name__}", proxies.Decisions.acked

    def hit(self: Any, message: Any) -> None:
        monkeypatch.undo()
        if posted:
            acked(self, message)
        raise error

    mq.producer().send(name, "x")
    with mq.consumer(name, group=name, from_where="first") as consumer:
        monkeypatch.setattr(proxies.Decisions, "acked", hit)
        with pytest.raises(error), next(consumer):
            pass
    assert (consumer.acked_count, lag(mq, name)) == (1, 0)


def test_handlers_run_side_by_side_and_call_the_client(mq: trmq.sync.Client, names: str) -> None:
    together = threading.Barrier(4, action=lambda: other.close())

    def handle(message: trmq.sync.Delivery) -> None:
        together.wait(30)
        producer.send("Answers", message.body)

    mq.admin.create_topic("Answers")
    with trmq.sync.connect(names) as other:
        producer = other.producer()
        producer.send_batch("Handled", list("abcd"))
        other.serve("Handled", handle, group="Handled", from_where="first", concurrency=4)
    assert lag(mq, "Handled") == 0
    assert sorted(message.body for message in mq.reader("Answers").getmany()) == [b"a", b"b", b"c", b"d"]


def test_ctrl_c_in_serve_lets_a_handler_finish(mq: trmq.sync.Client, ctrl_c: CtrlC) -> None:
    def handle(message: trmq.sync.Delivery) -> None:
        ctrl_c()
        for _ in range(20):
            mq.admin.topics()

    mq.producer().send("Stopped", "x")
    with pytest.raises(KeyboardInterrupt):
        mq.serve("Stopped", handle, group="Stopped", from_where="first")
    assert lag(mq, "Stopped") == 0


def test_a_handler_that_hangs_is_left_behind(mq: trmq.sync.Client, ctrl_c: CtrlC, names: str) -> None:
    free = threading.Event()

    def handle(message: trmq.sync.Delivery) -> None:
        ctrl_c()
        free.wait()

    mq.producer().send("Hanging", "x")
    with trmq.sync.connect(names, drain_timeout=0.05) as other, pytest.raises(KeyboardInterrupt):
        other.serve("Hanging", handle, group="Hanging", from_where="first")
    free.set()
    assert next(mq.consumer("Hanging", group="Hanging", from_where="first")).body == b"x"


@pytest.mark.parametrize("orderly", [False, True])
def test_the_drain_timeout_of_serve_counts(mq: trmq.sync.Client, ctrl_c: CtrlC, names: str, orderly: bool) -> None:
    name, free, ended = f"Draining{orderly}", threading.Event(), threading.Event()

    def handle(message: trmq.sync.Delivery) -> None:
        ctrl_c()
        free.wait(60)
        ended.set()

    mq.producer().send(name, "x")
    with trmq.sync.connect(names, drain_timeout=120) as other, pytest.raises(KeyboardInterrupt):
        other.serve(name, handle, group=name, from_where="first", orderly=orderly, drain_timeout=0.05)
    assert not ended.is_set()
    free.set()


@pytest.mark.parametrize("orderly", [False, True])
def test_a_handler_waits_for_a_thread(mq: trmq.sync.Client, monkeypatch: pytest.MonkeyPatch, orderly: bool) -> None:
    def no_thread(*_: object) -> None:
        monkeypatch.undo()
        raise RuntimeError("can't start new thread")

    def handle(message: trmq.sync.Delivery) -> None:
        tries.append(message.reconsume_times)
        mq.stop()

    name, tries = f"NoThread{orderly}", []
    mq.producer().send(name, "x")
    monkeypatch.setattr(trio_thread, "start_thread", no_thread)
    mq.serve(name, handle, group=name, from_where="first", orderly=orderly)
    assert tries == [0]


def test_an_async_handler_is_refused(mq: trmq.sync.Client) -> None:
    async def handle(message: object) -> None: ...

    with pytest.raises(trmq.ConfigError, match="must be a plain function"):
        mq.serve("T", handle, group="g")


def yields(message: object) -> Iterator[None]:
    yield


async def yields_async(message: object) -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize("handler", [yields, yields_async, lambda message: yields(message), lambda message: yields_async(message)])
def test_a_generator_is_no_handler_and_costs_no_try(mq: trmq.sync.Client, handler: Any) -> None:
    mq.producer().send("Yields", "x")
    with pytest.raises(trmq.ConfigError, match="remove its 'yield'"):
        mq.serve("Yields", handler, group="Yields", from_where="first")
    assert [each.consumer_offset for each in mq.admin.progress("Yields", "Yields") if each.consumer_offset > 0] == []


def test_iterables_are_drawn_in_the_caller_s_thread(mq: trmq.sync.Client) -> None:
    def drawn(*values: Any) -> Iterator[Any]:
        for value in values:
            assert threading.current_thread() is threading.main_thread()
            yield value

    def refilled() -> Iterator[bytearray]:
        buffer = bytearray(1)
        for buffer[0] in drawn(*b"ab"):
            yield buffer

    mq.admin.create_topic("Drawn", queues=1)
    producer, reader = mq.producer(), mq.reader("Drawn")
    producer.send("Drawn", "x", keys=drawn("k"))
    producer.send_batch("Drawn", refilled())
    results = producer.send_many("Drawn", bodies=refilled())
    bodies = [message.body for message in reader.getmany(queues=drawn(*reader.queues()))]
    assert bodies[:3] + [bodies[each.offset] for each in results] == [b"x", b"a", b"b", b"a", b"b"]


def test_send_many_sends_while_its_generator_waits(mq: trmq.sync.Client) -> None:
    def bodies() -> Iterator[str]:
        yield "first"
        assert consumer.receive(timeout=30).body == b"first"
        yield "second"

    mq.admin.create_topic("Waits", queues=1)
    consumer = mq.consumer("Waits", group="Waits", from_where="first")
    assert [each.offset for each in mq.producer().send_many("Waits", bodies())] == [0, 1]


def test_send_many_draws_little_ahead_and_ctrl_c_ends_it(mq: trmq.sync.Client, ctrl_c: CtrlC, monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(*args: Any, **options: Any) -> None:
        await trio.sleep_forever()

    async def when_stuck(self: feed.Feed) -> None:
        await trio.testing.wait_all_tasks_blocked()
        if self._bodies:
            ctrl_c()
        await taken(self)

    producer, numbers, taken = mq.producer(), itertools.count(), feed.Feed._taken
    producer._target._sender.send = never
    monkeypatch.setattr(feed.Feed, "_taken", when_stuck)
    with pytest.raises(KeyboardInterrupt):
        producer.send_many("Endless", map(str, numbers))
    assert next(numbers) == MANY + feed.AHEAD


def test_a_handle_tells_its_result_after_the_client_has_closed(names: str) -> None:
    with trmq.sync.connect(names) as mq, mq.producer() as producer:
        handle = producer.enqueue("Handle", "x")
    assert handle.result().message_id == handle.unique_key


def test_a_dropped_client_warns_sends_its_buffer_and_ends(names: str, mq: trmq.sync.Client) -> None:
    mq.admin.create_topic("Dropped")
    before = set(threading.enumerate())
    producer = trmq.sync.connect(names).producer(linger=60)
    (thread,) = [each for each in set(threading.enumerate()) - before if each.name == "trmq"]
    producer.enqueue("Dropped", "x")
    with pytest.warns(ResourceWarning, match="dropped while it was open"):
        del producer
    thread.join(30)
    assert not thread.is_alive()
    assert [message.body for message in mq.reader("Dropped").getmany()] == [b"x"]


def test_a_callback_in_the_client_s_thread_cannot_wait_for_it(mq: trmq.sync.Client) -> None:
    with mq.producer() as producer:
        assert producer.send("Callback", "x", selector=lambda queues, message: producer.group and queues[0]).queue.queue_id == 0
        with pytest.raises(trmq.ConfigError, match="must not wait for the client"):
            producer.send("Callback", "x", selector=lambda queues, message: producer.queues("Callback")[0])


def test_ctrl_c_at_the_end_of_enqueue_names_the_message(mq: trmq.sync.Client, ctrl_c: CtrlC) -> None:
    producer = mq.producer()
    producer._target.enqueue = interrupted(producer._target.enqueue, ctrl_c)
    with pytest.raises(KeyboardInterrupt, match="is enqueued; its unique key"):
        producer.enqueue("Noted", "x")


def test_an_ack_after_the_client_s_end_only_warns(mq: trmq.sync.Client, caplog: pytest.LogCaptureFixture) -> None:
    mq.producer().send("TooLate", "x")
    message = next(mq.consumer("TooLate", group="TooLate", from_where="first", duplicate_window=10))
    mq.close()
    message.ack()
    assert caplog.text.count("after its consumer had closed") == 1


@pytest.mark.slow
def test_a_handler_could_serve_with_a_trio_client_of_its_own(mq: trmq.sync.Client) -> None:
    seen = []
    mq.producer().send("Nested", "x")
    mq.serve("Nested", lambda message: (seen.append(RUN_WORKER.get()), mq.stop()), group="Nested", from_where="first")
    assert seen == [RUN_WORKER.get()]
