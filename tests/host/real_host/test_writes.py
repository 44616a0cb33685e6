"""A blocked write does not block the event loop."""

from __future__ import annotations

import errno
import hashlib
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import trio
import trio.testing

from trmq.errors import DiskFull
from trmq.host import WouldBlock
from trmq.real_host import RealDisk
from trmq.real_host import file as real_file
from trmq.real_host import threads as disk_threads
from trmq.real_host import writes as real_writes


async def test_a_write_that_the_system_keeps_waiting_goes_on_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk(tmp_path)
    file, other = disk.open("log"), disk.open("other")
    real, thaw = os.pwrite, threading.Event()

    def frozen(fd: int, data: bytes, offset: int) -> int:
        thaw.wait()
        return real(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", frozen)
    with pytest.raises(WouldBlock) as caught:
        disk.write([(other, 0, b"one"), (file, 0, b"two")])
    blocked = caught.value
    assert not blocked.done
    thaw.set()
    await blocked.over()
    assert blocked.done
    assert blocked.error is None
    assert (tmp_path / "log").read_bytes() == b"two"
    assert (tmp_path / "other").read_bytes() == b"one"
    while True:  # a busy machine may keep it waiting, too
        try:
            disk.write([(file, 3, b"three")])
            break
        except WouldBlock as again:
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
    with pytest.raises(WouldBlock) as caught:
        disk.write([(file, 0, b"one")])
    full.set()
    await caught.value.over()
    assert isinstance(caught.value.error, DiskFull)
    file.close()


async def test_a_busy_machine_is_no_slow_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The write is slow only because its thread waits for a CPU. Moving writes off the event loop would gain nothing."""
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
    monkeypatch.setattr(real_writes, "waits_for_a_processor", waits)
    monkeypatch.setattr(real_writes, "SLOW_S", 1e9)
    disk.write([(file, 0, b"one")])
    assert len(looks) >= 3
    monkeypatch.setattr(real_writes, "SLOW_S", -1.0)  # each write takes longer
    monkeypatch.setattr(real_writes, "PAUSE_S", 1e9)
    monkeypatch.setattr(real_writes, "STREAM_MIN", 1)
    disk._writes._quick_until = 1e18
    for waited, slow in ((1e9, False), (0.0, True)):
        monkeypatch.setattr(real_writes.ProcessorWaits, "since_last", lambda self, waited=waited: waited)
        disk.write([(file, 3, b"two")])
        assert (disk._writes._slow_until > 0) == slow
    file.close()


@pytest.mark.parametrize(("size", "gap_s", "stream"), [(200_000, 0.03, True), (1000, 0.03, False), (4_000_000, 0.06, False)])
def test_gathering_much_is_no_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, gap_s: float, stream: bool) -> None:
    disk, now, on_the_loop = RealDisk(tmp_path), [100.0], []
    file, data = SimpleNamespace(write_at=lambda offset, _: on_the_loop.append(offset)), bytes(size)
    monkeypatch.setattr(real_writes, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    monkeypatch.setattr(real_writes.WriteThread, "write", lambda _self, writes: None)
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
    monkeypatch.setattr(real_writes, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    monkeypatch.setattr(real_writes.WriteThread, "write", lambda _self, writes: by_thread.append(writes))
    for _ in range(1000):
        disk.write([])
    by_thread.clear()
    now[0] += pause_s
    for _ in range(3):
        disk.write([])
    assert len(by_thread) == (1 if outlives else 3)


async def test_a_write_just_after_a_few_others_is_no_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_writes, "PAUSE_S", 1e9)
    monkeypatch.setattr(real_writes, "SLOW_S", 1e9)
    disk, threads, real = RealDisk(tmp_path), [], os.pwrite
    file = disk.open("log")

    def write(fd: int, data: bytes, offset: int) -> int:
        threads.append(threading.current_thread() is threading.main_thread())
        return real(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", write)
    for number in range(real_writes.STREAM_MIN + 8):
        try:
            disk.write([(file, number, b"x")])
        except WouldBlock as blocked:
            await blocked.over()
            disk._writes._slow_until = 0.0
            disk._writes._quick_until = 1e18
    file.close()
    assert not any(threads[: real_writes.STREAM_MIN])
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
    while not real_writes.waits_for_a_processor(working):
        assert working.is_alive()
    while real_writes.waits_for_a_processor(waiting):
        assert waiting.is_alive()
    end.set()
    assert real_writes.ProcessorWaits().since_last() >= 0


async def test_a_write_that_a_sync_holds_up_keeps_nobody_waiting_even_in_a_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_writes, "PAUSE_S", 1e9)
    monkeypatch.setattr(disk_threads, "RARE", 1e9)
    disk = RealDisk(tmp_path)
    file, begun, thaw = disk.open("log"), trio.Event(), threading.Event()
    real, token = os.pwrite, trio.lowlevel.current_trio_token()
    with suppress(WouldBlock):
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
        monkeypatch.setattr(real_file, "full_sync", slow_sync)
        nursery.start_soon(file.sync)
        await begun.wait()
        monkeypatch.setattr(os, "pwrite", frozen)
        try:
            with pytest.raises(WouldBlock) as caught:
                disk.write([(file, 3, b"two")])
        finally:
            thaw.set()
        await caught.value.over()
    file.close()
    assert (tmp_path / "log").read_bytes() == b"onetwo"


async def test_the_end_of_a_held_write_is_seen_while_names_are_looked_up_in_vain() -> None:
    """Hanging DNS lookups use up Trio's thread pool."""
    shared = trio.to_thread.current_default_thread_limiter()
    shared.total_tokens = 1
    disk_goes_on = threading.Event()
    writer = real_writes.WriteThread("writer", MagicMock())
    with pytest.raises(WouldBlock) as caught:
        writer.write([(MagicMock(write_at=lambda *_: disk_goes_on.wait()), 0, b"")])
    async with shared, trio.open_nursery() as nursery:
        nursery.start_soon(caught.value.over)
        await trio.testing.wait_all_tasks_blocked()
        disk_goes_on.set()
        writer.end()
        assert not shared.statistics().tasks_waiting
