"""The real host keeps the promises of `host.py` on this machine's file system and loopback interface."""

from __future__ import annotations

import errno
import gc
import hashlib
import os
import select
import socket
import subprocess
import sys
import threading
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import trio
import trio.testing

import trmq.crowd as crowd_module
import trmq.real_host as real_host
from trmq.crowd import crowd
from trmq.errors import ConfigError, DiskFailed, DiskFull, StoreLocked, Unreadable
from trmq.host import Held, NotInMemory
from trmq.log.segment import last_nonzero
from trmq.real_host import RealDisk, RealHost, RealStream, raise_file_limit


@pytest.fixture
def disk(tmp_path: Path) -> RealDisk:
    return RealDisk(tmp_path / "store")


async def test_files_are_made_with_their_folders_and_kept(disk: RealDisk) -> None:
    file = disk.open("commitlog/000", 100)
    assert file.size == disk.size_of("commitlog/000") == 100
    file.write_at(98, b"abcd")
    assert file.size == 102
    assert bytes(file.read_at(97, 10)) == b"\0abcd"
    assert bytes(file.read_at(500, 10)) == b""
    await file.sync()
    await disk.sync_directory("commitlog")
    assert not disk._new_folders, "the new folders' own names are durable too"
    file.close()
    file.close()
    again = disk.open("commitlog/000", 5)
    assert again.size == 102, "an existing file is opened as it is"
    assert disk.names("") == ["commitlog"]
    assert disk.names("commitlog") == ["000"]
    assert disk.names("nope") == []
    assert disk.is_folder("commitlog")
    assert disk.exists("commitlog/000")
    with pytest.raises(FileNotFoundError):
        disk.open_read("nope")
    assert not disk.exists("nope")
    with pytest.raises(OSError):
        disk.remove("commitlog")
    disk.rename("commitlog/000", "other/1")
    disk.remove("commitlog")
    disk.remove("commitlog")
    assert disk.names("") == ["other"]
    again.close()


def test_what_was_read_stays_and_what_is_not_in_memory_is_said(disk: RealDisk) -> None:
    file = disk.open("segment", 1 << 20)
    file.write_at(10, b"mine")
    view = file.read_at(10, 4)
    file.truncate(0)
    file.truncate(20)
    assert view == b"mine"
    assert file.read_at(0, 100) == bytes(20)
    disk.memory_only = True
    assert file.read_at(0, 100) == bytes(20)
    assert file.read_at(100, 100) == b""
    disk.memory_only = False
    file.close()


@pytest.mark.skipif(not hasattr(os, "RWF_NOWAIT"), reason="this Python lacks os.RWF_NOWAIT: reads of old messages hold up a broker")
def test_a_read_that_would_wait_for_the_disk_is_left_to_a_thread(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also of the log's last segment: with few messages it holds those of days."""
    file = disk.open("segment", 1 << 30)
    file.write_at(0, b"cold")
    real, cold = os.preadv, True

    def preadv(fd: int, buffers: list[bytearray], offset: int, flags: int = 0) -> int:
        if cold and flags:
            raise BlockingIOError
        return real(fd, buffers, offset, flags)

    monkeypatch.setattr(os, "preadv", preadv)
    disk.memory_only = True
    with pytest.raises(NotInMemory) as missing:
        file.read_at(0, 4)
    trio.run(disk.load, missing.value)
    cold = False
    assert file.read_at(0, 4) == b"cold"
    file.close()
    trio.run(disk.load, missing.value)  # too late: nothing happens


def test_bytes_that_the_disk_cannot_read_are_an_error_of_one_call(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    file = disk.open("segment")
    file.write_at(0, b"good")

    def bad(*arguments: object) -> int:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", bad)
        patch.setattr(os, "preadv", bad)
        for disk.memory_only in (True, False):
            with pytest.raises(Unreadable, match="cannot read 4 bytes at 0 of segment"):
                file.read_at(0, 4)
    assert file.read_at(0, 4) == b"good"
    file.close()


def test_who_waits_for_bytes_that_the_disk_cannot_read_is_told(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The system says that they are not in memory, however often they are loaded: a consumer that gave back such a message waited for
    ever, and so did all that came behind it on its connection."""
    file = disk.open("segment")
    file.write_at(0, b"good")

    def preadv(fd: int, buffers: list[bytearray], offset: int, flags: int = 0) -> int:
        raise BlockingIOError

    def pread(fd: int, size: int, offset: int) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "preadv", preadv)
    monkeypatch.setattr(os, "pread", pread)
    disk.memory_only = True
    for _ in range(2):  # it may be readable again, so it is tried again
        with pytest.raises(NotInMemory) as missing:
            file.read_at(0, 4)
        trio.run(disk.load, missing.value)
        with pytest.raises(Unreadable, match="cannot read 4 bytes at 0 of segment"):
            file.read_at(0, 4)
    file.close()


def test_without_a_descriptor_no_disk_has_failed(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed disk ends the broker; a lack of descriptors passes."""

    def none_left(*arguments: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    disk.open("there").close()
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", none_left)
        for name in ("there", "new"):
            with pytest.raises(DiskFull, match="too many open files"):
                disk.open(name)


def test_a_reader_sees_another_handles_growth(disk: RealDisk) -> None:
    writer = disk.open("f")
    reader = disk.open_read("f")
    writer.write_at(0, b"abc")
    assert reader.size == 3
    assert reader.read_at(0, 10) == b"abc"
    writer.close()
    reader.close()


def test_a_new_file_is_sparse(disk: RealDisk) -> None:
    disk.open("commitlog/1", 1 << 30).close()
    stat = os.stat(os.path.join(disk.root, "commitlog/1"))
    assert stat.st_size == 1 << 30
    assert stat.st_blocks * 512 < 1 << 20
    assert 0.0 <= disk.usage("commitlog") <= 1.0
    assert disk.usage("not/there/yet") == pytest.approx(disk.usage(""), abs=0.01)


def test_the_holes_of_a_file_are_not_read(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a kill a start looks for what stands behind the log's end: in a gigabyte of which a few KiB were written."""
    sizes: list[int] = []
    read_at = real_host.RealFile.read_at

    def count(self: real_host.RealFile, offset: int, size: int) -> memoryview:
        sizes.append(size)
        return read_at(self, offset, size)

    monkeypatch.setattr(real_host.RealFile, "read_at", count)
    file = disk.open("commitlog/1", 1 << 30)
    assert last_nonzero(file, 0, 1 << 30) is None
    file.write_at(5, b"abc")
    file.write_at(700 << 20, b"x\0")
    assert last_nonzero(file, 0, 1 << 30) == (700 << 20) + 1
    assert last_nonzero(file, 0, 700 << 20) == 8
    assert last_nonzero(file, 8, 700 << 20) is None
    assert sum(sizes) < 16 << 20
    file.close()


def test_a_large_file_goes_at_once_and_its_blocks_in_a_thread(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    closing: list[tuple[int, ...]] = []

    class Thread:
        def __init__(self, target: object, args: tuple[int, ...], **_: object) -> None:
            assert target is os.close
            closing.append(args)

        def start(self) -> None:
            pass

    monkeypatch.setattr(real_host.threading, "Thread", Thread)
    disk.open("large", 1 << 30).close()
    disk.remove("large")
    assert not disk.exists("large")
    assert len(closing) == 1
    os.close(*closing[0])
    disk.open("small", 1000).close()
    disk.remove("small")
    assert not disk.exists("small")
    assert len(closing) == 1


async def test_the_room_of_a_removed_file_can_be_waited_for(disk: RealDisk) -> None:
    disk.open("large", 1 << 30).write_at(0, bytes(1 << 20))
    disk.remove("large")
    await disk.freed()
    assert not disk._freeing


@pytest.mark.parametrize(("code", "kind"), [(errno.ENOSPC, DiskFull), (errno.EDQUOT, DiskFull), (errno.EIO, DiskFailed)])
def test_a_short_write_is_finished_or_named(disk: RealDisk, monkeypatch: pytest.MonkeyPatch, code: int, kind: type[Exception]) -> None:
    file = disk.open("f")
    calls = []
    really = os.pwrite

    def pwrite(fd: int, data: memoryview, offset: int) -> int:
        calls.append(offset)
        if len(calls) == 3:
            raise OSError(code, os.strerror(code))
        return really(fd, data[:2], offset)

    monkeypatch.setattr(os, "pwrite", pwrite)
    with pytest.raises(kind, match="f"):
        file.write_at(0, b"abcdef")
    assert calls == [0, 2, 4]
    assert file.size == 4, "what was written counts, so that the caller can cut it off"
    monkeypatch.undo()
    file.close()


async def test_a_failed_sync_is_named(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(fd: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    file = disk.open("log/7")
    monkeypatch.setattr(real_host, "_full_sync", fail)
    with pytest.raises(DiskFailed, match="log/7"):
        await file.sync()
    file.close()


async def test_closing_waits_for_a_sync_under_way(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the descriptor's number could belong to another file by the time it is synced."""
    file = disk.open("f")
    started, release = trio.Event(), real_host.threading.Event()
    token = trio.lowlevel.current_trio_token()

    def slow(fd: int) -> None:
        token.run_sync_soon(started.set)
        release.wait(10)
        os.fsync(fd)  # EBADF if it was closed

    monkeypatch.setattr(real_host, "_full_sync", slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.sync)
        await started.wait()
        file.close()
        release.set()
    with pytest.raises(OSError):
        os.fstat(file._fd)
    with pytest.raises(DiskFailed, match="closed"):
        await file.sync()


async def test_syncs_at_the_same_time_all_happen(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kept thread takes one of them, others take the rest; each caller gets the outcome of its own."""
    files = [disk.open(f"log/{number}") for number in range(5)]
    synced: list[int] = []
    together = real_host.threading.Barrier(5)

    def sync(fd: int) -> None:
        together.wait(10)
        synced.append(fd)
        if fd == files[3]._fd:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(real_host, "_full_sync", sync)
    failed: list[str] = []

    async def one(file: real_host.RealFile) -> None:
        try:
            await file.sync()
        except DiskFailed:
            failed.append(file.path)

    async with trio.open_nursery() as nursery:
        for file in files:
            nursery.start_soon(one, file)
    assert sorted(synced) == sorted(file._fd for file in files)
    assert failed == ["log/3"]


async def test_a_cancelled_sync_ends_when_the_disk_is_done(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cancelled in the middle, it must not leave its outcome to whoever syncs next."""
    file, next_file = disk.open("a"), disk.open("b")
    started, release = trio.Event(), real_host.threading.Event()
    token, ended = trio.lowlevel.current_trio_token(), []

    def slow(fd: int) -> None:
        token.run_sync_soon(started.set)
        release.wait(10)
        ended.append(fd)
        raise OSError(errno.EIO, "Input/output error")

    async def sync() -> None:
        with pytest.raises(DiskFailed, match="a durable"):
            await file.sync()
        assert ended == [file._fd]

    monkeypatch.setattr(real_host, "_full_sync", slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sync)
        await started.wait()
        nursery.cancel_scope.cancel()
        release.set()
    monkeypatch.setattr(real_host, "_full_sync", ended.append)
    await next_file.sync()
    assert ended == [file._fd, next_file._fd]


async def test_a_sync_that_waits_for_a_thread_is_not_cancelled_either(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever asked has noted the file as synced: a stop while the indexes are written back would look like a failed flush."""
    files = [disk.open(f"log/{number}") for number in range(3)]
    release, synced = real_host.threading.Event(), []

    def slow(fd: int) -> None:
        release.wait(10)
        synced.append(fd)

    monkeypatch.setattr(real_host, "SYNCS_MAX", 1)
    monkeypatch.setattr(real_host, "_full_sync", slow)
    async with trio.open_nursery() as nursery:
        for file in files:
            nursery.start_soon(file.sync)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        release.set()
    assert len(synced) == 3


async def test_where_no_more_threads_can_be_started_the_disk_is_used_all_the_same(
    disk: RealDisk, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    """This user, or this container, may have so many and no more. A broker ended with that, for another program's threads."""
    files = [disk.open(f"log/{number}", 100) for number in range(3)]
    await files[0].sync()  # the kept thread is there
    synced: list[int] = []

    async def refused(*work: object, **options: object) -> None:
        raise RuntimeError("can't start new thread")

    def refuse(thread: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(real_host, "_full_sync", synced.append)
    monkeypatch.setattr(trio.to_thread, "run_sync", refused)
    await disk.sync_files(files)
    assert len(synced) == 3
    await disk.load(NotInMemory(files[0], 0, 10))
    monkeypatch.setattr(threading.Thread, "start", refuse)
    disk.open("large", 1 << 30).close()
    disk.remove("large")
    assert not disk.exists("large")
    with pytest.raises(OSError, match="no more threads"):
        await RealHost(disk.root).connect(("name-server.example", 9876))


@pytest.mark.skipif(not hasattr(os, "eventfd"), reason="no eventfd, no kept thread")
async def test_the_kept_thread_ends_with_its_disk(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    file = disk.open("a")
    await file.sync()
    threads = [thread for thread in real_host.threading.enumerate() if thread.name == f"disk {tmp_path}"]
    assert len(threads) == 1
    file.close()
    del file, disk
    gc.collect()
    threads[0].join(10)
    assert not threads[0].is_alive()


def test_the_lock_is_one_threads(tmp_path: Path) -> None:
    """Of two members that begin at once, each in a thread of its own. Without care both had it in every tenth round."""
    for number in range(200):
        disks, together, had = [RealDisk(tmp_path / str(number)) for _ in range(2)], threading.Barrier(2), list[RealDisk]()

        def lock(disk: RealDisk, together: threading.Barrier = together, had: list[RealDisk] = had) -> None:
            together.wait()
            with suppress(StoreLocked):
                disk.lock("group/lock")
                had.append(disk)

        threads = [threading.Thread(target=lock, args=(disk,)) for disk in disks]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        (one,) = had
        one.unlock("group/lock")


def test_the_lock_excludes_this_and_other_processes(disk: RealDisk) -> None:
    other = RealDisk(disk.root)
    disk.lock("lock")
    with pytest.raises(StoreLocked, match=r"this process holds the store.*lock"):
        other.lock("lock")
    child = (
        "import sys; from trmq.real_host import RealDisk\n"
        "try: RealDisk(sys.argv[1]).lock('lock')\n"
        "except Exception as e: print(type(e).__name__, e)"
    )
    said = subprocess.run([sys.executable, "-c", child, disk.root], capture_output=True, text=True, check=True).stdout
    assert said.startswith("StoreLocked")
    assert str(os.getpid()) in said or not sys.platform.startswith("linux")
    disk.remove("lock")  # somebody took it for a stale one
    said = subprocess.run([sys.executable, "-c", child, disk.root], capture_output=True, text=True, check=True).stdout
    assert said.startswith("StoreLocked")
    disk.unlock("lock")
    assert subprocess.run([sys.executable, "-c", child, disk.root], capture_output=True, text=True, check=True).stdout == ""
    other.lock("lock")
    other.unlock("lock")


@pytest.mark.parametrize("code", [errno.EACCES, errno.EROFS])
def test_a_folder_that_may_not_be_written_is_one_clear_sentence(disk: RealDisk, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def refuse(*args: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "mkdir", refuse)
    for call in (lambda: disk.open("a/b"), lambda: disk.lock("lock")):
        with pytest.raises(ConfigError) as caught:
            call()
        assert disk.root in str(caught.value)
        assert "storePathRootDir" in str(caught.value)


@pytest.mark.parametrize("name", ["10.0.0..5", "x" * 64 + ".example"])
async def test_a_name_that_no_host_can_have_is_like_one_that_none_has(tmp_path: Path, name: str) -> None:
    """Whoever connects expects an `OSError`, and an operator's typo must not stop the slaves of his broker."""
    with pytest.raises(OSError, match="cannot be a host's name"):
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
    lowest = os.dup(0)
    os.close(lowest)
    monkeypatch.setattr(real_host, "open_files_max", lambda: 2 * (lowest + 20))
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
    seen = []
    host.trace("nobody listens")
    host.on_trace = seen.append
    host.trace("event")
    assert seen == ["event"]


async def test_a_write_that_the_system_keeps_waiting_goes_on_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk(tmp_path)
    file, other = disk.open("log"), disk.open("other")
    real, thaw = os.pwrite, threading.Event()

    def frozen(fd: int, data: bytes, offset: int) -> int:
        thaw.wait()
        return real(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", frozen)
    with pytest.raises(Held) as caught:
        disk.write([(other, 0, b"one"), (file, 0, b"two")])
    held = caught.value
    assert not held.done
    thaw.set()
    await held.over()
    assert held.done
    assert held.error is None
    assert (tmp_path / "log").read_bytes() == b"two"
    assert (tmp_path / "other").read_bytes() == b"one"
    while True:  # a busy machine may keep it waiting, too
        try:
            disk.write([(file, 3, b"three")])
            break
        except Held as again:
            await again.over()
    file.close()
    assert (tmp_path / "log").read_bytes() == b"twothree"


async def test_what_a_held_write_runs_into_is_told_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk(tmp_path)
    file, full = disk.open("log"), threading.Event()

    def no_room(fd: int, data: bytes, offset: int) -> int:
        full.wait()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", no_room)
    with pytest.raises(Held) as caught:
        disk.write([(file, 0, b"one")])
    full.set()
    await caught.value.over()
    assert isinstance(caught.value.error, DiskFull)
    file.close()


async def test_a_busy_machine_is_no_slow_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread that writes has to wait for a processor: nothing is gained if the event loop goes on, or leaves the next writes to it."""
    disk = RealDisk(tmp_path)
    file, free, real, looks = disk.open("log"), threading.Event(), os.pwrite, []

    def wait_for_a_processor(fd: int, data: bytes, offset: int) -> int:
        free.wait()
        return real(fd, data, offset)

    def waits(thread: threading.Thread) -> bool:
        looks.append(thread)
        if len(looks) == 3:
            free.set()
        return True

    monkeypatch.setattr(os, "pwrite", wait_for_a_processor)
    monkeypatch.setattr(real_host, "waits_for_a_processor", waits)
    monkeypatch.setattr(real_host, "SLOW_S", 1e9)
    disk.write([(file, 0, b"one")])
    assert len(looks) >= 3
    monkeypatch.setattr(real_host, "SLOW_S", -1.0)  # each write takes longer
    monkeypatch.setattr(real_host, "PAUSE_S", 1e9)
    monkeypatch.setattr(real_host, "STREAM_MIN", 1)
    disk._quick_until = 1e18
    for waited, slow in ((1e9, False), (0.0, True)):
        monkeypatch.setattr(real_host.ProcessorWaits, "since_last", lambda self, waited=waited: waited)
        disk.write([(file, 3, b"two")])
        assert (disk._slow_until > 0) == slow
    file.close()


@pytest.mark.parametrize(("size", "gap_s", "stream"), [(200_000, 0.03, True), (1000, 0.03, False), (4_000_000, 0.06, False)])
def test_gathering_much_is_no_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, gap_s: float, stream: bool) -> None:
    disk, now, on_the_loop = RealDisk(tmp_path), [100.0], []
    file, data = SimpleNamespace(write_at=lambda offset, _: on_the_loop.append(offset)), bytes(size)
    monkeypatch.setattr(real_host, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    monkeypatch.setattr(real_host.Writer, "write", lambda _self, writes: None)
    for _ in range(100):
        now[0] += gap_s
        disk.write([(file, 0, data)])
    assert bool(on_the_loop) == stream


@pytest.mark.parametrize(("pause_s", "outlives"), [(0.03, True), (1.0, False)])
def test_a_long_stream_of_writes_outlives_a_short_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pause_s: float, outlives: bool
) -> None:
    """Else each garbage collection of a client would send many writes through the thread. The first after a pause always goes there."""
    disk, now, by_thread = RealDisk(tmp_path), [100.0], []
    monkeypatch.setattr(real_host, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    monkeypatch.setattr(real_host.Writer, "write", lambda _self, writes: by_thread.append(writes))
    for _ in range(1000):
        disk.write([])
    by_thread.clear()
    now[0] += pause_s
    for _ in range(3):
        disk.write([])
    assert len(by_thread) == (1 if outlives else 3)


async def test_a_write_just_after_a_few_others_is_no_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_host, "PAUSE_S", 1e9)
    disk, threads, real = RealDisk(tmp_path), [], os.pwrite
    file = disk.open("log")

    def write(fd: int, data: bytes, offset: int) -> int:
        threads.append(threading.current_thread() is threading.main_thread())
        return real(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", write)
    for number in range(real_host.STREAM_MIN + 8):
        try:
            disk.write([(file, number, b"x")])
        except Held as held:
            await held.over()
            disk._slow_until = 0.0
            disk._quick_until = 1e18
    file.close()
    assert not any(threads[: real_host.STREAM_MIN])
    assert threads[-1]


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere nobody says")
def test_the_system_says_who_waits_for_a_processor() -> None:
    idle, end = threading.Event(), threading.Event()

    def wait() -> None:
        idle.set()
        end.wait()

    waiting = threading.Thread(target=wait)
    working = threading.Thread(target=hashlib.pbkdf2_hmac, args=("sha256", b"", b"", 3_000_000))  # lets others run meanwhile
    waiting.start()
    idle.wait()
    working.start()
    while not real_host.waits_for_a_processor(working):
        assert working.is_alive()
    while real_host.waits_for_a_processor(waiting):
        assert waiting.is_alive()
    end.set()
    assert real_host.ProcessorWaits().since_last() >= 0


@pytest.mark.skipif(not hasattr(select, "epoll"), reason="only Linux lets the host choose whom it wakes")
async def test_many_peers_that_say_something_at_one_moment_go_on_a_few_at_a_time(tmp_path: Path) -> None:
    """Whoever sends a message meanwhile gets a turn after each round."""
    host = RealHost(tmp_path)
    listener = (await host.listen(("127.0.0.1", 0)))[0]
    peers = [socket.create_connection(host.bound(listener)) for _ in range(300)]
    heard: list[bytes] = []
    rounds = Rounds()

    async def read(stream: trio.abc.Stream) -> None:
        async with stream:
            while data := await stream.receive_some(100):
                heard.append(data)

    async with listener, trio.open_nursery() as nursery:
        for _ in peers:
            nursery.start_soon(read, await listener.accept())
        await trio.testing.wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(rounds)
        for word in (b"one", b"two", b""):
            for peer in peers:
                peer.sendall(word) if word else peer.close()
            await trio.testing.wait_all_tasks_blocked()
    trio.lowlevel.remove_instrument(rounds)
    assert sorted(heard) == [b"one"] * 300 + [b"two"] * 300
    assert rounds.most_steps < 100


class Rounds(trio.abc.Instrument):
    """Counts the tasks that go on in one round of the event loop."""

    def __init__(self) -> None:
        self.steps = self.most_steps = 0

    def after_io_wait(self, timeout: float) -> None:
        self.steps = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps += 1
        self.most_steps = max(self.most_steps, self.steps)


async def test_a_write_that_a_sync_holds_up_keeps_nobody_waiting_even_in_a_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_host, "PAUSE_S", 1e9)
    monkeypatch.setattr(real_host, "RARE", 1e9)
    disk = RealDisk(tmp_path)
    file, begun, thaw = disk.open("log"), trio.Event(), threading.Event()
    real, token = os.pwrite, trio.lowlevel.current_trio_token()
    with suppress(Held):
        disk.write([(file, 0, b"one")])
    await file.sync()

    def slow_sync(fd: int) -> None:
        token.run_sync_soon(begun.set)
        thaw.wait()

    def frozen(fd: int, data: bytes, offset: int) -> int:
        assert threading.current_thread() is not threading.main_thread(), "the event loop waits for the disk"
        thaw.wait()
        return real(fd, data, offset)

    async with trio.open_nursery() as nursery:
        monkeypatch.setattr(real_host, "_full_sync", slow_sync)
        nursery.start_soon(file.sync)
        await begun.wait()
        monkeypatch.setattr(os, "pwrite", frozen)
        try:
            with pytest.raises(Held) as caught:
                disk.write([(file, 3, b"two")])
        finally:
            thaw.set()
        await caught.value.over()
    file.close()
    assert (tmp_path / "log").read_bytes() == b"onetwo"


async def test_some_of_many_that_connect_are_taken_in_one_round(tmp_path: Path) -> None:
    """Else a new client waits for as many rounds as there are others before it, and with busy ones each may take some milliseconds."""
    host = RealHost(tmp_path)
    (listener,) = await host.listen(("127.0.0.1", 0))
    peers = [socket.create_connection(host.bound(listener)) for _ in range(2 * real_host.ACCEPTED_AT_ONCE)]
    streams = [await listener.accept()]
    with trio.testing.assert_no_checkpoints():
        streams += [await listener.accept() for _ in range(real_host.ACCEPTED_AT_ONCE - 1)]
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


@pytest.mark.parametrize("crowded", [False, True])
async def test_who_sends_much_at_once_takes_no_place_of_those_who_send_little(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crowded: bool
) -> None:
    """Only some are looked after first, and thirty that flood a server would be these."""
    monkeypatch.setattr(crowd_module, "SMALL", 0 if crowded else 1)
    monkeypatch.setattr(real_host, "BUSY_S", 1e9)
    host = RealHost(tmp_path)
    (listener,) = await host.listen(("127.0.0.1", 0))
    with socket.create_connection(host.bound(listener)) as peer:
        async with listener, await listener.accept() as stream:
            for size, busy in ((1, 1), (real_host.ROOM_MIN, 1), (1, 0 if crowded else 1)):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(stream.receive_some, 1 << 20)
                    await trio.testing.wait_all_tasks_blocked()
                    assert len(crowd()._busy) == busy
                    peer.sendall(bytes(size))


async def test_a_busy_peer_takes_the_place_of_one_that_has_fallen_silent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else those who were busy once would keep the places, and each message of the others would cost some microseconds more. One that does
    not read what it is sent keeps its place: its writer would take the connection for closed."""
    monkeypatch.setattr(crowd_module, "BUSY_MAX", 2)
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
            for fd in crowd()._busy:
                crowd()._busy[fd] -= 1
            nursery.start_soon(receive, busy)
            await trio.testing.wait_all_tasks_blocked()
            assert list(crowd()._busy) == [deaf.socket.fileno(), busy.socket.fileno()]
            for peer, text in zip(peers, (b"a", b"b", b"c"), strict=True):
                peer.sendall(text)
            read = 0
            while read < len(large):
                read += len(await trio.to_thread.run_sync(peers[0].recv, 1 << 20))
        assert sorted(found) == [b"a", b"b", b"c"]


def test_nobody_waits_for_bytes_that_were_cut_off(disk: RealDisk) -> None:
    """By another program. No load brings them into memory, so who needed them tried for ever."""
    file = disk.open("segment")
    file.write_at(0, b"whole")
    os.truncate(os.path.join(disk.root, "segment"), 2)
    disk.memory_only = True
    assert file.read_at(0, 5) == b"wh"
    assert file.read_at(3, 2) == b""
    file.close()


async def test_the_end_of_a_held_write_is_seen_while_names_are_looked_up_in_vain() -> None:
    """Lookups that hang take all of the threads that Trio shares out."""
    shared = trio.to_thread.current_default_thread_limiter()
    shared.total_tokens = 1
    disk_goes_on = threading.Event()
    writer = real_host.Writer("writer")
    with pytest.raises(Held) as caught:
        writer.write([(MagicMock(write_at=lambda *_: disk_goes_on.wait()), 0, b"")])
    async with shared, trio.open_nursery() as nursery:
        nursery.start_soon(caught.value.over)
        await trio.testing.wait_all_tasks_blocked()
        disk_goes_on.set()
        writer.end()
        assert not shared.statistics().tasks_waiting


@pytest.mark.parametrize("reads", [True, False])
async def test_a_connection_that_the_system_cannot_watch_breaks_alone(monkeypatch: pytest.MonkeyPatch, reads: bool) -> None:
    """An `OSError` would end the server that it belongs to."""
    refuse = MagicMock(side_effect=OSError(errno.ENOSPC, "max_user_watches"))
    monkeypatch.setattr(select, "epoll", refuse)
    monkeypatch.setattr(trio.lowlevel, "wait_writable", refuse)
    ours, theirs = trio.socket.socketpair()
    with ours, theirs, pytest.raises(trio.BrokenResourceError, match="max_user_watches"):
        await (RealStream(ours).receive_some() if reads else RealStream(ours).send_all(bytes(8 << 20)))
