"""Real files and folders: reading, writing, removing, and the errors of each."""

from __future__ import annotations

import errno
import os
import sys
import threading

import pytest
import trio
import trio.testing

from trmq.errors import ConfigError, DiskFailed, DiskFull, Unreadable
from trmq.host import NotInMemory
from trmq.log.commitlog.segment import last_nonzero
from trmq.real_host import RealDisk, RealFile, positional, uncached
from trmq.real_host import file as real_file


async def test_files_are_made_with_their_folders_and_kept(disk: RealDisk) -> None:
    file = disk.open("commitlog/000", 100)
    assert file.size == disk.size_of("commitlog/000") == 100
    file.write_at(98, b"abcd")
    assert file.size == 102
    assert bytes(file.read_at(97, 10)) == b"\0abcd"
    assert bytes(file.read_at(500, 10)) == b""
    await file.sync()
    await disk.sync_directory("commitlog")
    assert not disk._folders.unsynced, "the new folders' own names are durable too"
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


@pytest.mark.parametrize("has_direct_reads", [True, False])
async def test_a_read_past_the_cache_takes_any_offset_and_size(
    disk: RealDisk, monkeypatch: pytest.MonkeyPatch, has_direct_reads: bool
) -> None:
    if not has_direct_reads:
        monkeypatch.setattr(uncached, "O_DIRECT", 0)
    content = bytes(at % 251 for at in range(10_000))
    file = disk.open("segment")
    file.write_at(0, content)
    assert await disk.read_uncached("segment", 4096, 4096) == content[4096:8192]
    assert await disk.read_uncached("segment", 4001, 4300) == content[4001:8301]
    assert await disk.read_uncached("segment", 9990, 5000) == content[9990:]
    assert await disk.read_uncached("segment", 10_001, 10) == b""
    assert await disk.read_uncached("segment", 20_000, 10) == b""
    assert await disk.read_uncached("missing", 0, 10) == b""
    file.close()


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


def test_a_read_that_would_wait_for_the_disk_is_left_to_a_thread(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes the log's last segment, which holds days of messages if traffic is low."""
    file = disk.open("segment", 1 << 30)
    file.write_at(0, b"cold")
    real, cold = os.preadv, True

    def preadv(fd: int, buffers: list[bytearray], offset: int, flags: int = 0) -> int:
        if cold and flags:
            raise BlockingIOError
        return real(fd, buffers, offset)

    assert getattr(os, "RWF_NOWAIT", 0) == real_file.RWF_NOWAIT
    monkeypatch.setattr(real_file, "RWF_NOWAIT", 8)  # some builds of Python lack it, and would not call `preadv`
    monkeypatch.setattr(os, "preadv", preadv)
    disk.memory_only = True
    with pytest.raises(NotInMemory) as missing:
        file.read_at(0, 4)
    trio.run(disk.load, missing.value)
    cold = False
    assert file.read_at(0, 4) == b"cold"
    file.close()
    trio.run(disk.load, missing.value)  # too late: nothing happens


@pytest.mark.skipif(sys.platform != "linux", reason="asks Linux for the pages in memory")
def test_a_load_fetches_and_counts_only_the_cold_parts_ahead(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    file = disk.open("segment", 100 << 20)
    file.write_at(30 << 20, b"warm")
    reads = []

    def pread(fd: int, size: int, offset: int) -> bytes:
        reads.append((offset, size))
        if offset == 90 << 20:
            raise OSError(errno.EIO, "Input/output error")
        return bytes(size)

    monkeypatch.setattr(os, "pread", pread)
    missing = NotInMemory(file, 0, 4)
    missing.ahead = [(30 << 20, 4), ((60 << 20) + 5000, 100_000), ((90 << 20) + 5000, 4)]
    trio.run(disk.load, missing)
    assert reads == [(0, 4), (60 << 20, 105_000), (90 << 20, real_file.AROUND_BYTES)]
    assert disk.meter.bulk_since(0) == 2
    assert not file._not_loaded
    file.close()


@pytest.mark.skipif(sys.platform != "linux", reason="asks Linux for the pages in memory")
@pytest.mark.parametrize("caches_holes", [True, False])
def test_so_it_is_where_the_file_system_refuses_such_reads(disk: RealDisk, monkeypatch: pytest.MonkeyPatch, caches_holes: bool) -> None:
    """That is overlayfs, and tmpfs, which never caches a hole. A hole that nobody has read is not in memory on any of them."""

    def refuse(*arguments: object) -> int:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(os, "preadv", refuse)
    file = disk.open("segment")
    disk.memory_only = True
    for offset in 4094, 64 << 20:  # the file grows
        file.write_at(offset, b"warm")
        assert file.read_at(offset, 9) == b"warm"
    with pytest.raises(NotInMemory) as missing:
        file.read_at(32 << 20, 4)
    if not caches_holes:
        monkeypatch.setattr(os, "pread", lambda fd, size, offset: bytes(size))
    trio.run(disk.load, missing.value)
    assert file.read_at(32 << 20, 4) == bytes(4)
    file.close()
    with open("/proc/self/maps") as maps:
        assert disk.root not in maps.read(), "a mapping keeps the space of a removed file"


@pytest.mark.skipif(sys.platform != "linux", reason="asks Linux for the pages in memory")
def test_nobody_waits_there_for_bytes_that_were_cut_off(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_file, "RWF_NOWAIT", 0)
    file = disk.open("segment")
    for offset in 0, 8 << 20:
        file.write_at(offset, b"whole")
    os.truncate(os.path.join(disk.root, "segment"), 2)
    disk.memory_only = True
    assert [file.read_at(0, 9 << 20), file.read_at(8 << 20, 5)] == [b"wh", b""]
    file.close()


def test_without_pread_each_call_seeks(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_file, "calls", positional.Seeking())
    file = disk.open("segment", 8)
    file.write_at(6, b"late")
    file.write_at(1, b"first")
    assert [file.read_at(6, 9), file.read_at(0, 3)] == [b"late", b"\0fi"]
    file.close()


@pytest.mark.skipif(os.name == "nt", reason="needs fcntl")
async def test_a_folder_without_full_sync_gets_a_plain_one_but_an_error_stays(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    codes, synced = [errno.EIO, errno.ENOTSUP], list[int]()

    def refuse(fd: int, command: int) -> None:
        raise OSError(codes.pop(), "refused")

    monkeypatch.setattr(real_file, "FULL_SYNC", 51)
    monkeypatch.setattr(real_file, "_fdatasync", synced.append)
    monkeypatch.setattr("fcntl.fcntl", refuse)
    file = disk.open("segment")
    await file.sync()
    with pytest.raises(DiskFailed):
        await file.sync()
    assert len(synced) == 1
    file.close()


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
    """The kernel reports unreadable bytes as not cached, however often they are loaded. Regression: the send-back of such a message waited
    for ever, and so did all later requests on its connection."""
    file = disk.open("segment")
    file.write_at(0, b"good")

    def preadv(fd: int, buffers: list[bytearray], offset: int, flags: int = 0) -> int:
        raise BlockingIOError

    def pread(fd: int, size: int, offset: int) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(real_file, "RWF_NOWAIT", 8)  # some builds of Python lack it, and would not call `preadv`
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
    """A failed disk stops the broker; a lack of descriptors is temporary."""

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
    """After a kill, recovery scans beyond the log's end, in a gigabyte file of which only a few KiB were written."""
    sizes: list[int] = []
    read_at = RealFile.read_at

    def count(self: RealFile, offset: int, size: int) -> memoryview:
        sizes.append(size)
        return read_at(self, offset, size)

    monkeypatch.setattr(RealFile, "read_at", count)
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

    monkeypatch.setattr(threading, "Thread", Thread)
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


def test_nobody_waits_for_bytes_that_were_cut_off(disk: RealDisk) -> None:
    """Another program truncated the file. Regression: the reader tried for ever to load the missing bytes."""
    file = disk.open("segment")
    file.write_at(0, b"whole")
    os.truncate(os.path.join(disk.root, "segment"), 2)
    disk.memory_only = True
    assert file.read_at(0, 5) == b"wh"
    assert file.read_at(3, 2) == b""
    file.close()


@pytest.mark.skipif(os.name == "nt", reason="Windows has no modes")
def test_a_new_store_is_private_and_an_existing_folder_keeps_its_mode(tmp_path):
    (volume := tmp_path / "volume").mkdir()
    volume.chmod(0o755)
    for root in tmp_path / "new", volume:
        RealDisk(root).open("commitlog/00000000000000000000").close()
        assert (root / "commitlog").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "new").stat().st_mode & 0o777 == 0o700
    assert volume.stat().st_mode & 0o777 == 0o755
