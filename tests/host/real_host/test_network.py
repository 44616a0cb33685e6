"""Connections and listeners on the loopback interface."""

from __future__ import annotations

import errno
import gc
import os
import select
import socket
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import trio
import trio.testing

from trmq.errors import ConfigError
from trmq.real_host import RealDisk, RealHost, RealStream, limits, raise_file_limit
from trmq.real_host import listener as real_listener


@pytest.mark.parametrize("name", ["10.0.0..5", "x" * 64 + ".example"])
async def test_a_name_that_no_host_can_have_is_like_one_that_none_has(tmp_path: Path, name: str) -> None:
    """Callers of `connect` expect an `OSError`. A typo in a master's address must not stop its slaves."""
    with pytest.raises(OSError, match="is not a valid host name"):
        await RealHost(tmp_path).connect((name, 10912))


async def test_a_real_connection_both_ways(tmp_path: Path) -> None:
    host = RealHost(tmp_path, name="me")
    [listener] = await host.listen(("127.0.0.1", 0))
    address = host.bound(listener)
    assert address[0] == "127.0.0.1"
    async with listener, await host.connect(address) as mine, await listener.accept() as theirs:
        assert host.ends(mine) == tuple(reversed(host.ends(theirs)))
        assert host.ends(mine)[1] == address
        await mine.send_all(b"hello")
        assert await theirs.receive_some(100) == b"hello"
    with pytest.raises(OSError):
        await host.connect(address)


@pytest.mark.skipif(os.name == "nt", reason="a socket is no file there")
async def test_the_last_descriptors_are_for_files(disk: RealDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()  # closes what earlier tests have left open
    free = sorted(os.dup(0) for _ in range(60))  # the numbers may have gaps, and an earlier test's thread may free a low one meanwhile
    for descriptor in free:
        os.close(descriptor)
    monkeypatch.setattr(limits, "FILES_MAX", free[-1] - free[20])
    monkeypatch.setattr(real_listener, "open_files_max", lambda: free[-1])
    host = RealHost(tmp_path)
    [listener] = await host.listen(("127.0.0.1", 0))
    greeted = []

    async def greet(stream: trio.abc.Stream) -> None:
        await stream.send_all(b"hello")
        await trio.sleep_forever()

    async with AsyncExitStack() as open_ones, trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, greet, [listener])
        for _ in range(20):  # both ends are ours
            stream = await open_ones.enter_async_context(await host.connect(host.bound(listener)))
            try:
                greeted.append(await stream.receive_some(100))
            except trio.BrokenResourceError:
                greeted.append(b"")
        nursery.cancel_scope.cancel()
    assert greeted[0] == b"hello"
    assert greeted[-1] == b""


@pytest.mark.skipif(os.name == "nt", reason="uses Trio's own stream there")
async def test_streams_are_real_streams(tmp_path: Path) -> None:
    host = RealHost(tmp_path)
    [listener] = await host.listen(("127.0.0.1", 0))

    async def maker():
        mine = await host.connect(host.bound(listener))
        return mine, await listener.accept()

    async def clogged_maker():
        one, other = await maker()
        for stream in (one, other):
            while host.send_now(stream, bytes(1 << 20)):
                pass
            stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)  # else a late acknowledgement makes room
        return one, other

    async with listener:
        await trio.testing.check_two_way_stream(maker, clogged_maker)
        await trio.testing.check_half_closeable_stream(maker, clogged_maker)


async def test_a_port_in_use_names_the_key(tmp_path: Path) -> None:
    host = RealHost(tmp_path)
    [listener] = await host.listen(("127.0.0.1", 0))
    port = host.bound(listener)[1]
    async with listener:
        with pytest.raises(ConfigError, match=rf"port {port} is in use.*listenPort"):
            await host.listen(("127.0.0.1", port))
    with pytest.raises(ConfigError, match="bindAddress"):
        await host.listen(("192.0.2.77", 0))
    with pytest.raises(ConfigError, match="listenPort"):
        await host.listen(("127.0.0.1", 123456))


def test_identity_clock_and_limits(tmp_path: Path) -> None:
    host = RealHost(tmp_path)
    assert host.name
    assert host.process_id == os.getpid()
    assert abs(host.wall_ms() - os.stat(tmp_path).st_mtime_ns // 1_000_000) < 3_600_000
    assert host.local_ip().count(".") == 3 or ":" in host.local_ip()
    assert raise_file_limit() > 0 or os.name == "nt"


async def test_some_of_many_that_connect_are_taken_in_one_round(tmp_path: Path) -> None:
    """Otherwise a new client waits one round for each client before it, and a busy round takes milliseconds."""
    host = RealHost(tmp_path)
    (listener,) = await host.listen(("127.0.0.1", 0))
    peers = [socket.create_connection(host.bound(listener)) for _ in range(2 * real_listener.ACCEPTED_AT_ONCE)]
    streams = [await listener.accept()]
    with trio.testing.assert_no_checkpoints():
        streams += [await listener.accept() for _ in range(real_listener.ACCEPTED_AT_ONCE - 1)]
    streams.append(await listener.accept())
    await listener.aclose()
    assert {host.ends(stream)[1] for stream in streams} == {peer.getsockname() for peer in peers[: len(streams)]}
    assert peers[-1].recv(1) == b"", "who was taken and not served is told"
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(peers[0].getpeername())
    for peer in peers:
        peer.close()
    for stream in streams:
        await stream.aclose()


@pytest.mark.parametrize("reads", [True, False])
async def test_a_connection_that_the_system_cannot_watch_breaks_alone(monkeypatch: pytest.MonkeyPatch, reads: bool) -> None:
    """An `OSError` would end the server that it belongs to."""
    refuse = MagicMock(side_effect=OSError(errno.ENOSPC, "max_user_watches"))
    monkeypatch.setattr(select, "epoll", refuse)
    monkeypatch.setattr(trio.lowlevel, "wait_writable", refuse)
    ours, theirs = trio.socket.socketpair()
    with ours, theirs, pytest.raises(trio.BrokenResourceError, match="max_user_watches"):
        await (RealStream(ours).receive_some() if reads else RealStream(ours).send_all(bytes(8 << 20)))
