"""Many connections share the event loop fairly."""

from __future__ import annotations

import select
import socket
import time
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from trmq.host import priority_switch, rest_switch
from trmq.real_host import RealHost, RealStream, poller
from trmq.real_host import stream as real_stream
from trmq.real_host.poller import current_poller


@pytest.mark.skipif(not hasattr(select, "epoll"), reason="only Linux lets the host choose whom it wakes")
async def test_many_peers_that_say_something_at_one_moment_go_on_a_few_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A producer that sends meanwhile gets a turn after each round."""
    # Both ends are in this process. Under the usual limit of 1,024 open files, they need the half that a listener keeps for files.
    monkeypatch.setattr("trmq.real_host.listener.files_max", lambda: 0)
    host = RealHost(tmp_path)
    listener = (await host.listen(("127.0.0.1", 0)))[0]
    peers = [socket.create_connection(host.bound(listener)) for _ in range(300)]
    heard: list[bytes] = []
    rounds, all_heard = Rounds(), trio.Semaphore(0)

    async def read(stream: trio.abc.Stream) -> None:
        async with stream:
            while data := await stream.receive_some(100):
                heard.append(data)
                if len(heard) % len(peers) == 0:
                    all_heard.release()

    async with listener, trio.open_nursery() as nursery:
        for _ in peers:
            nursery.start_soon(read, await listener.accept())
        await trio.testing.wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(rounds)
        for word in (b"one", b"two", b""):
            for peer in peers:
                peer.sendall(word) if word else peer.close()
            if word:
                with trio.fail_after(60):
                    await all_heard.acquire()
            await trio.testing.wait_all_tasks_blocked()
    trio.lowlevel.remove_instrument(rounds)
    assert sorted(heard) == [b"one"] * 300 + [b"two"] * 300
    assert rounds.most_steps < 100


class Rounds(trio.abc.Instrument):
    """Counts the tasks that run in one round of the event loop."""

    def __init__(self) -> None:
        self.steps = self.most_steps = 0

    def after_io_wait(self, timeout: float) -> None:
        self.steps = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps += 1
        self.most_steps = max(self.most_steps, self.steps)


@pytest.mark.parametrize("limit", [20_000, 1 << 20])
@pytest.mark.parametrize("crowded", [False, True])
async def test_who_sends_much_at_once_takes_no_place_of_those_who_send_little(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crowded: bool, limit: int
) -> None:
    """Only a few connections get priority, and thirty flooding peers would take all of these slots. A batch of records is no flood."""
    monkeypatch.setattr(poller, "SMALL", 0 if crowded else 1)
    monkeypatch.setattr(real_stream, "BUSY_S", 1e9)
    host = RealHost(tmp_path)
    (listener,) = await host.listen(("127.0.0.1", 0))
    with socket.create_connection(host.bound(listener)) as peer:
        async with listener, await listener.accept() as stream:
            stream._read_size = real_stream.READ_SIZE_MAX
            for size, busy in ((17_000, 1), (min(limit, real_stream.LARGE_READ_BYTES), 1), (1, 0 if crowded else 1), (1, 1)):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(stream.receive_some, limit)
                    await trio.testing.wait_all_tasks_blocked()
                    assert len(current_poller()._busy) == busy
                    peer.sendall(bytes(size))


@pytest.mark.slow
async def test_a_busy_peer_takes_the_place_of_one_that_has_fallen_silent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise formerly busy peers would keep the priority slots, and each message of the others would cost some microseconds more. A peer
    that does not read keeps its slot, because its writer would treat the connection as closed."""
    monkeypatch.setattr(poller, "BUSY_MAX", 2)
    host = RealHost(tmp_path)
    (listener,) = await host.listen(("127.0.0.1", 0))
    found: list[bytes] = []

    async def receive(stream: RealStream) -> None:
        stream._waits_since = time.monotonic()
        found.append(await stream.receive_some())

    async with listener, AsyncExitStack() as stack:
        peers = [stack.enter_context(socket.create_connection(host.bound(listener))) for _ in range(3)]
        deaf, silent, busy = [await stack.enter_async_context(await listener.accept()) for _ in peers]
        large = bytes(50_000_000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive, deaf)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(deaf.send_all, large)
            nursery.start_soon(receive, silent)
            await trio.testing.wait_all_tasks_blocked()
            for fd in current_poller()._busy:
                current_poller()._busy[fd] -= 1
            nursery.start_soon(receive, busy)
            await trio.testing.wait_all_tasks_blocked()
            assert list(current_poller()._busy) == [deaf.socket.fileno(), busy.socket.fileno()]
            for peer, text in zip(peers, (b"a", b"b", b"c"), strict=True):
                peer.sendall(text)
            read = 0
            while read < len(large):
                read += len(await trio.to_thread.run_sync(peers[0].recv, 1 << 20))
        assert sorted(found) == [b"a", b"b", b"c"]


@pytest.mark.skipif(not hasattr(select, "epoll"), reason="only Linux lets the host choose whom it wakes")
async def test_resting_streams_are_read_together_and_one_that_ends_its_rest_at_once(tmp_path, mock_clock):
    host, heard = RealHost(tmp_path), []
    (listener,) = await host.listen(("127.0.0.1", 0))

    async def read(stream):
        heard.append(await stream.receive_some())

    async with listener, AsyncExitStack() as stack, trio.open_nursery() as nursery:
        peers = [stack.enter_context(socket.create_connection(host.bound(listener))) for _ in range(2 * poller.WOKEN_MAX + 2)]
        streams = [await stack.enter_async_context(await listener.accept()) for _ in peers]
        for stream in streams:
            rest_switch(stream)(True)
            nursery.start_soon(read, stream)
        await trio.testing.wait_all_tasks_blocked()
        for number, peer in enumerate(peers):
            peer.sendall(b"%d" % number)
        await trio.testing.wait_all_tasks_blocked()
        assert heard == []
        rest_switch(streams[1])(False)
        await trio.testing.wait_all_tasks_blocked()
        assert heard == [b"1"]
        mock_clock.jump(poller.REST_S)
        await trio.testing.wait_all_tasks_blocked()
        assert len(heard) == len(peers)


@pytest.mark.skipif(not hasattr(select, "epoll"), reason="only Linux lets the host choose whom it wakes")
async def test_a_large_input_rests_only_before_its_first_part(tmp_path, mock_clock):
    host, parts = RealHost(tmp_path), []
    (listener,) = await host.listen(("127.0.0.1", 0))

    async def read(stream):
        while True:
            parts.append(await stream.receive_some(10_000))

    with socket.create_connection(host.bound(listener)) as peer:
        async with listener, await listener.accept() as stream, trio.open_nursery() as nursery:
            rest_switch(stream)(True)
            peer.sendall(bytes(30_000))
            nursery.start_soon(read, stream)
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(poller.REST_S)
            await trio.testing.wait_all_tasks_blocked()
            assert sum(map(len, parts)) == 30_000
            nursery.cancel_scope.cancel()


@pytest.mark.skipif(not hasattr(select, "epoll"), reason="only Linux lets the host choose whom it wakes")
async def test_a_stream_with_priority_keeps_the_loop_for_one_step(tmp_path, monkeypatch):
    host, now = RealHost(tmp_path), 1.0
    monkeypatch.setattr(real_stream, "time", SimpleNamespace(monotonic=lambda: now))
    (listener,) = await host.listen(("127.0.0.1", 0))
    with socket.create_connection(host.bound(listener)) as peer:
        async with listener, await listener.accept() as stream, trio.open_nursery() as nursery:
            peer.sendall(b"abcd")
            priority_switch(stream)(True)
            with trio.testing.assert_checkpoints():  # its master may run in the same loop
                assert await stream.receive_some(1) == b"a"

            poller.allow_priority()
            priority_switch(stream)(True)
            await trio.testing.wait_all_tasks_blocked()
            with trio.testing.assert_no_checkpoints():
                assert await stream.receive_some(1) == b"b"

            now += real_stream.LONG_STEP_S
            with trio.testing.assert_checkpoints():
                assert await stream.receive_some(1) == b"c"

            nursery.start_soon(trio.lowlevel.checkpoint)
            with trio.testing.assert_checkpoints():  # another task is ready to run
                assert await stream.receive_some(1) == b"d"
