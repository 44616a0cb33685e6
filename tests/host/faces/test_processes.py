"""What needs a process of its own: fork, the interpreter's exit, and `trio_asyncio`, whose import changes asyncio."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

import trmq.sync
from support.manual_pages import section
from support.source_tree import ROOT, read

pytestmark = pytest.mark.slow


def run(program: str, namesrv: str) -> list[str]:
    """The lines that the program prints. It must end well and warn of nothing."""
    command = [sys.executable, "-W", "error", "-W", "ignore::DeprecationWarning", "-u", "-c", f"namesrv = {namesrv!r}\n{program}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, env=os.environ | {"PYTHONPATH": str(ROOT / "src")})
    warnings = [line for line in done.stderr.splitlines() if "does not exist (yet)" not in line]  # a send has just created the topic
    assert (done.returncode, warnings) == (0, [])
    return done.stdout.splitlines()


FORKS = """
import gc, os, sys, trmq, trmq.sync

mq = trmq.sync.connect(namesrv)
producer = mq.producer()
producer.send("Forked", "parent")
with mq.consumer("Forked", group="Forked", from_where="first") as consumer, next(consumer) as message:
    addresses = lambda: [member["clientAddr"] for member in mq.admin.members("Forked")]
    before = addresses()
    for ending in "at once", "after some calls":
        if os.fork() == 0:
            if ending == "after some calls":
                for call in lambda: producer.send("Forked", "x"), mq.producer, consumer.__next__, message.ack, lambda: consumer.queues:
                    try:
                        call()
                    except trmq.ConfigError as error:
                        print("call trmq.sync.connect in the child" in str(error))
                mq.close()
                del mq, producer
                gc.collect()
                own = trmq.sync.connect(namesrv)
                own.producer().send("Forked", "child")
            sys.exit(0)  # leaves the `with` blocks, and runs `atexit`
        print(os.wait()[1])
    print(next(consumer).body, producer.send("Forked", "again").status.name, addresses() == before != [])
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_a_forked_child_leaves_the_parent_s_client_alone_and_opens_its_own(names: str) -> None:
    assert run(FORKS, names) == ["0", *["True"] * 5, "0", "b'child' SEND_OK True"]


FORKS_IN_A_CONNECT = """
import os, socket, trio
from trmq.real_host import machine

async def connect_and_fork(*address):
    stream = await open_stream(*address)
    connects.append(address)
    if len(connects) == 1 and not os.fork():
        os.close(alive)
        os.read(parent_ends, 1)
        os._exit(0)
    return stream

async def use(address):
    stream = await machine.RealHost(".").connect(address)
    await stream.send_all(b"used")
    await stream.aclose()

connects = []
parent_ends, alive = os.pipe()
open_stream, machine._open_stream = machine._open_stream, connect_and_fork
with socket.create_server(("127.0.0.1", 0)) as server:
    trio.run(use, server.getsockname())
    for _ in range(2):
        with server.accept()[0] as peer, peer.makefile("rb") as until_its_end:
            peer.settimeout(30)
            print(until_its_end.read())
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_a_child_that_is_forked_during_a_connect_keeps_no_connection_open() -> None:
    assert run(FORKS_IN_A_CONNECT, "") == ["b''", "b'used'"]


EXITS = """
import threading, trmq.sync

mq = trmq.sync.connect(namesrv)
mq.producer().send("Exit", "x")
next(mq.consumer("Exit", group="Exit", from_where="first")).ack()
handled = threading.Event()
serve = lambda: mq.serve("Exit", lambda message: handled.set(), group="Daemon", from_where="first")
threading.Thread(target=serve, daemon=True).start()
handled.wait()
"""


def test_a_client_that_is_open_at_the_exit_commits_and_leaves(names: str) -> None:
    assert run(EXITS, names) == []
    with trmq.sync.connect(names) as mq:
        for group in "Exit", "Daemon":
            assert sum(each.consumer_offset for each in mq.admin.progress(group, "Exit")) == 1


LATE = """
import atexit

@atexit.register
def last_words():
    global producer
    producer = trmq.sync.connect(namesrv).producer(linger=60)
    producer.enqueue("LastWords", "x")

import trmq.sync
"""


@pytest.mark.skipif(sys.version_info[:2] == (3, 12), reason="Python 3.12 starts no thread in `atexit`")
def test_a_client_that_is_opened_at_the_exit_sends_its_buffer(names: str) -> None:
    assert run(LATE, names) == []
    with trmq.sync.connect(names) as mq:
        assert mq.consumer("LastWords", group="LastWords", from_where="first").receive(10).body == b"x"


BROADCASTS = """
import os, tempfile, trmq.sync

def receive():
    with trmq.sync.connect(namesrv, offsets_folder=folder) as mq:
        with mq.consumer("Broadcast", group="Broadcast", broadcasting=True) as consumer:
            message = consumer.receive(10)
            print(message and message.body)

closed, tell = os.pipe()
with tempfile.TemporaryDirectory() as folder, trmq.sync.connect(namesrv, offsets_folder=folder) as mq:
    mq.admin.create_topic("Broadcast", queues=1)
    with mq.consumer("Broadcast", group="Broadcast", broadcasting=True) as consumer:
        consumer.assigned()
        mq.producer().send("Broadcast", "first")
        consumer.receive(10).ack()
        if os.fork() == 0:
            os.read(closed, 1)
            receive()
            os._exit(0)
    mq.producer().send("Broadcast", "second")
    os.write(tell, b"x")
    os.wait()
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_a_forked_child_goes_on_at_the_broadcast_offsets_that_its_parent_has_released(names: str) -> None:
    assert run(BROADCASTS, names) == ["b'second'"]


CHILDREN = """
import multiprocessing, os, socket, threading, trmq.sync

def sockets(mq):
    ends = [member["clientAddr"].rpartition(":") for member in mq.admin.members("Children")]
    return {int(port) for _, _, port in ends}

def ports():
    for fd in range(3, 100):
        try:
            with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as copy:
                yield from [copy.getsockname()[1]] if isinstance(copy.getsockname(), tuple) else []
        except OSError:
            pass

def work(in_thread):
    global producer
    print("shares", bool(ours & set(ports())))
    producer = trmq.sync.connect(namesrv).producer(linger=60)
    def late():
        threading.main_thread().join()
        producer.enqueue("Children", "late")
    threading.Thread(target=late).start() if in_thread else producer.enqueue("Children", "last")

with trmq.sync.connect(namesrv) as mq:
    mq.admin.create_topic("Children", queues=1)
    consumer = mq.consumer("Children", group="Children", from_where="first")
    ours = sockets(mq)
    for in_thread in False, True:
        child = multiprocessing.get_context("fork").Process(target=work, args=(in_thread,))
        child.start()
        child.join()
        print(consumer.receive(timeout=10).body)
    print(bool(ours & set(ports())), sockets(mq) == ours)
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_a_child_of_multiprocessing_has_no_socket_of_its_parent_and_sends_its_buffer_at_its_end(names: str) -> None:
    assert run(CHILDREN, names) == ["shares False", "b'last'", "shares False", "b'late'", "True True"]


HANDLES = """
import asyncio, logging, sniffio, trio, trmq, trmq.aio, trmq.trio_asyncio
logging.disable()

async def main():
    async def handle(message):
        await asyncio.sleep(0)
        if message.body == b"good":
            print(sniffio.current_async_library(), (await loop.run_trio(producer.send, "Copied", "x")).status.name)
        elif message.body == b"raises":
            raise LookupError
        elif message.body == b"awaits what was cancelled":
            raise asyncio.CancelledError
        elif message.body == b"dead":
            await message.nack(delay_level=-1)
        else:
            consumers.append(message.owner)
            scope.cancel()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                print("cleaned up")

    consumers = []
    async with trmq.trio_asyncio.open_loop() as loop, trmq.connect(namesrv) as mq, mq.producer() as producer:
        await producer.send_batch("Hosted", ["good", "raises", "awaits what was cancelled", "dead", "stops"])
        with trio.CancelScope() as scope:
            await mq.serve("Hosted", loop.handler(handle), group="Hosted", from_where="first", concurrency=1)
        print(consumers[0].acked_count, consumers[0].nacked_count, sum(each.lag for each in await mq.admin.progress("Hosted", "Hosted")))
        def plain(message): ...
        loop.handler(plain)

async def in_asyncio():
    async with trmq.aio.connect(namesrv):
        pass

for program in lambda: trio.run(main), lambda: asyncio.run(in_asyncio()):
    try:
        program()
    except trmq.ConfigError as error:
        print(str(error).partition(":")[0].partition(",")[0])
"""


needs_trio_asyncio = pytest.mark.skipif(sys.version_info >= (3, 14), reason="trio-asyncio 0.16 cannot be imported on Python 3.14")


@needs_trio_asyncio
def test_asyncio_handlers_run_in_a_trio_consumer_and_trmq_aio_says_why_it_cannot(names: str) -> None:
    assert run(HANDLES, names) == [
        "asyncio SEND_OK",
        "cleaned up",
        "1 3 1",
        "handler plain is not async",
        "Trio already runs in this thread",
    ]


CANCELS = """
import asyncio, trio, trmq, trmq.trio_asyncio

async def main():
    async def take():
        await (await loop.run_trio(consumer.receive)).ack()
        for turns in range(12):
            task = asyncio.ensure_future(loop.run_trio(consumer.receive))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            try:
                await (await task).ack()
            except asyncio.CancelledError:
                pass

    async with trmq.trio_asyncio.open_loop() as loop, trmq.connect(namesrv) as mq, mq.producer() as producer:
        await producer.send_batch("Cancels", ["x"] * 19 + ["last"])
        async with mq.consumer("Cancels", group="Cancels", from_where="first") as consumer:
            await loop.run(take)
            async for message in consumer:
                await message.ack()
                if message.body == b"last":
                    break
            print(consumer.acked_count)

trio.run(main)
"""


@needs_trio_asyncio
def test_a_cancelled_run_trio_loses_no_message(names: str) -> None:
    assert run(CANCELS, names) == ["20"]


@needs_trio_asyncio
def test_the_example_in_the_docstring_of_trio_asyncio_runs(names: str) -> None:
    program = "import doctest, trio, trmq.trio_asyncio\nprint(*doctest.testmod(trmq.trio_asyncio, globs=globals(), verbose=False))"
    assert run(program, names) == ["0 3"]


def test_only_one_module_imports_trio_asyncio() -> None:
    mentions = [source for source in read("src") if "trio_asyncio" in source.text]
    importers = {source.path for source in mentions for name in source.imports if "trio_asyncio" in name.split(".")}
    assert importers == {"src/trmq/trio_asyncio.py"}


def test_the_examples_of_the_page_run(names: str) -> None:
    page = section("tasks/threads-and-asyncio.md")
    examples = re.findall(r"```python\n(.*?)```\n\nThe example prints `(.*?)`", page, re.DOTALL)
    assert len(examples) == page.count("```python") > 0
    for code, printed in examples:
        if "trio_asyncio" in code and sys.version_info >= (3, 14):
            continue
        assert run(code.replace('"127.0.0.1:9876"', "namesrv"), names) == [printed]


FORKS_IN_C = """
import ctypes, os, signal, trio, trmq.sync
from trmq.real_host import RealHost

host = RealHost(".")
trmq.sync.connect(namesrv).close()
trio.run(trio.to_thread.run_sync, int)  # this leaves an idle thread, as the lookup of a host name does
if not ctypes.PyDLL(None).fork():
    signal.alarm(60)
    with trmq.sync.connect(namesrv) as mq:
        print(mq.producer().send("ForkedInC", "compressed in a thread" * 5000).status.name)
    os._exit(0)
print(os.wait()[1])
if not ctypes.PyDLL(None).fork():
    signal.alarm(60)
    os._exit("127.0.0.1" not in trio.run(host.resolve, "localhost"))
print(os.wait()[1])
"""


def test_a_child_can_send_after_a_fork_without_the_hooks_of_python(names: str) -> None:
    """uWSGI forks that way."""
    assert run(FORKS_IN_C, names) == ["SEND_OK", "0", "0"]
