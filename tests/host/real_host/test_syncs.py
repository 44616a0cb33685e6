"""Syncs run in threads: failures, cancellation, and the limit of threads."""

from __future__ import annotations

import errno
import gc
import os
import threading
from pathlib import Path

import pytest
import trio
import trio.testing

from trmq.errors import DiskFailed
from trmq.host import NotInMemory
from trmq.real_host import RealDisk, RealFile, RealHost
from trmq.real_host import file as real_file
from trmq.real_host import threads as disk_threads


async def test_a_failed_sync_is_named(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(fd: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    file = disk.open("log/7")
    monkeypatch.setattr(real_file, "full_sync", fail)
    with pytest.raises(DiskFailed, match="log/7"):
        await file.sync()
    file.close()


async def test_closing_waits_for_a_sync_under_way(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the descriptor's number could belong to another file by the time it is synced."""
    file = disk.open("f")
    started, release = trio.Event(), threading.Event()
    token = trio.lowlevel.current_trio_token()

    def slow(fd: int) -> None:
        token.run_sync_soon(started.set)
        release.wait(10)
        os.fsync(fd)  # EBADF if it was closed

    monkeypatch.setattr(real_file, "full_sync", slow)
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
    """The dedicated thread runs one sync and other threads run the rest. Each caller gets its own result."""
    files = [disk.open(f"log/{number}") for number in range(5)]
    synced: list[int] = []
    together = threading.Barrier(5)

    def sync(fd: int) -> None:
        together.wait(10)
        synced.append(fd)
        if fd == files[3]._fd:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(real_file, "full_sync", sync)
    failed: list[str] = []

    async def one(file: RealFile) -> None:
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
    """The result of a cancelled sync must not go to the next caller."""
    file, next_file = disk.open("a"), disk.open("b")
    started, release = trio.Event(), threading.Event()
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

    monkeypatch.setattr(real_file, "full_sync", slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sync)
        await started.wait()
        nursery.cancel_scope.cancel()
        release.set()
    monkeypatch.setattr(real_file, "full_sync", ended.append)
    await next_file.sync()
    assert ended == [file._fd, next_file._fd]


async def test_a_sync_that_waits_for_a_thread_is_not_cancelled_either(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller has already marked the file as synced: a stop while the indexes are written back would look like a failed flush."""
    files = [disk.open(f"log/{number}") for number in range(3)]
    release, synced = threading.Event(), []

    def slow(fd: int) -> None:
        release.wait(10)
        synced.append(fd)

    monkeypatch.setattr(disk_threads, "SYNCS_MAX", 1)
    monkeypatch.setattr(real_file, "full_sync", slow)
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
    """A user or container has a thread limit. Regression: a broker crashed when another program had used it up."""
    files = [disk.open(f"log/{number}", 100) for number in range(3)]
    await files[0].sync()  # starts the dedicated thread
    synced: list[int] = []

    async def refused(*work: object, **options: object) -> None:
        raise RuntimeError("can't start new thread")

    def refuse(thread: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(real_file, "full_sync", synced.append)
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
    threads = [thread for thread in threading.enumerate() if thread.name == f"disk {tmp_path}"]
    assert len(threads) == 1
    file.close()
    del file, disk
    gc.collect()
    threads[0].join(10)
    assert not threads[0].is_alive()


async def test_a_name_is_looked_up_while_python_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refused(*work: object, **options: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    host = RealHost(tmp_path)
    (listener,) = await host.listen(("127.0.0.1", 0))
    monkeypatch.setattr(trio.to_thread, "run_sync", refused)
    async with listener, await host.connect(("localhost", host.bound(listener)[1])) as stream:
        assert host.ends(stream)[1] == host.bound(listener)
