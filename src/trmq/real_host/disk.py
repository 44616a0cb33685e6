"""A folder of the real file system as a `host.Disk`. That protocol has the contracts of the public methods.

Opening, renaming and removing run on the event loop. Syncs and cold reads run in threads (`DiskThreads`). `WriteScheduler` decides where a
write runs.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import cache, cached_property, partial
from typing import cast

import trio

from trmq.common.disk_meter import PIECE_BYTES, Work
from trmq.errors import DiskFailed, Unreadable
from trmq.host import File, NotInMemory, reported

from .file import OPEN_FLAGS, RealFile
from .folders import Folders
from .limits import files_max
from .locks import FileLocks
from .os_errors import REFUSED, raise_translated, translated_errors
from .positional import calls
from .probe import probe
from .threads import SYNCS_MAX, DiskThreads, unless_no_thread
from .uncached import read_uncached
from .writes import WriteScheduler

SYNC_ALL_MIN = 64
"""With this many files and folders, or more, `sync_all` syncs the whole file system."""
LARGE_BYTES = 16 << 20
"""A thread frees the space of a removed file that has at least this size."""

NOT_THERE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EINVAL})
"""The errors of `stat` that mean a missing file. After another error the file may exist, and must not be taken for a missing one."""


class RealDisk:
    """The folder `root` and its content. Implements `host.Disk`. An absolute path is used unchanged (Apache's storePathCommitLog)."""

    def __init__(self, root: str | os.PathLike[str]) -> None:
        self.root = os.path.abspath(root)
        self.memory_only = False
        self.on_unreadable: Callable[[str, Unreadable], None] | None = None
        self._threads = DiskThreads(self.root)
        self.meter = self._threads.meter
        self._writes = WriteScheduler(self.root, self._threads)
        self._folders = Folders(self.root)
        self._locks = FileLocks(self.root)
        self._freeing: list[threading.Thread] = []
        """The threads that close large removed files. `freed` waits for them."""
        self.write = self._writes.write  # bound directly, to save a call per message

    async def ready(self) -> None:
        await self._writes.ready()

    async def load(self, missing: NotInMemory) -> None:
        file = cast("RealFile", missing.file)
        pieces = 1 + missing.size // PIECE_BYTES

        def load_all() -> None:
            nonlocal pieces
            file.load(missing.offset, missing.size)
            if missing.ahead:
                pieces += file.load_ahead(missing.ahead)

        await self._threads.run_in_pool(load_all, self._threads.load_limiter)
        self.meter.note_bulk(pieces)  # only what has reached the disk, or a slow disk would pass for a busy one
        if missing.ahead:
            async with self._resuming:
                pass

    @cached_property
    def _resuming(self) -> trio.Lock:
        """Lets one reader of scattered records go on in each round. Such loads often end together, and each reader then takes 1 to 2 ms."""
        return trio.Lock()

    async def read_uncached(self, path: str, offset: int, size: int) -> bytes:
        found: list[bytes] = []
        full_path = self._full(path)
        try:
            await self._threads.run_in_pool(lambda: found.append(read_uncached(full_path, offset, size)), self._threads.load_limiter)
        except FileNotFoundError:
            return b""
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise_translated(error, f"open {path}", self.root)
            raise Unreadable(f"the disk cannot read {size} bytes at {offset} of {path}: {error.strerror}", span=(offset, size)) from error
        return found[0]

    @cached_property
    def _probing(self) -> trio.CapacityLimiter:
        """Lets one probe run at a time. A cancelled probe still counts until its thread ends."""
        return trio.CapacityLimiter(1)

    async def probe(self, log_folder: str) -> bool:
        """Try each kind of disk work in a thread, as `Host.probe_disk` describes. Also returns False if no thread can be started."""
        work = partial(probe, self.meter, self.root, self._full(log_folder))
        with unless_no_thread():
            return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._probing)
        return False

    def _changing_names(self) -> AbstractContextManager[None]:
        """Time the opening, renaming or removal of a file for the meter.

        Such a call blocks the event loop. It need not reach the device, so a quick one does not prove that the disk is well.
        """
        return self.meter.timing(Work.SAVE, is_proof=False, blocks_loop=True)

    def _full(self, path: str) -> str:
        return os.path.join(self.root, path) if path else self.root

    # --- files

    @property
    def files_max(self) -> int:
        return files_max()

    def open(self, path: str, size: int = 0) -> RealFile:
        """Open for reading and writing; a missing file is created, sparse, with `size` zero bytes."""
        full = self._full(path)
        with translated_errors(f"open {full}", self.root), self._changing_names():
            try:
                fd = os.open(full, OPEN_FLAGS | os.O_RDWR)
            except FileNotFoundError:
                self._folders.make(os.path.dirname(full))
                fd = os.open(full, OPEN_FLAGS | os.O_RDWR | os.O_CREAT, 0o644)
                if size:
                    _set_first_size(full, fd, size)
        return RealFile(self, self._threads, self.root, path, fd, writable=True)

    def open_read(self, path: str) -> RealFile:
        full = self._full(path)
        with translated_errors(f"open {full}", self.root):
            return RealFile(self, self._threads, self.root, path, os.open(full, OPEN_FLAGS | os.O_RDONLY), writable=False)

    def head(self, path: str, size: int) -> bytes:
        try:
            fd = os.open(self._full(path), OPEN_FLAGS | os.O_RDONLY)
        except FileNotFoundError:
            return b""
        except OSError as error:
            raise_translated(error, f"open {path}", self.root)
        try:
            return calls.pread(fd, size, 0)
        except OSError as error:
            raise reported(self, path, Unreadable(f"the disk cannot read the beginning of {path}: {error.strerror}")) from error
        finally:
            os.close(fd)

    def exists(self, path: str) -> bool:
        try:
            os.stat(self._full(path))
        except OSError as error:
            if error.errno in NOT_THERE:
                return False
            if error.errno in REFUSED:
                raise_translated(error, f"look for {self._full(path)}", self.root)
            raise reported(self, path, Unreadable(f"the disk cannot read the entry of {path}: {error.strerror}")) from error
        except ValueError:  # no file can have this name
            return False
        return True

    def size_of(self, path: str) -> int:
        return os.stat(self._full(path)).st_size

    def names(self, folder: str) -> list[str]:
        with translated_errors(f"list {self._full(folder)}", self.root):
            try:
                return sorted(os.listdir(self._full(folder)))
            except (FileNotFoundError, NotADirectoryError):
                return []

    def is_folder(self, path: str) -> bool:
        return os.path.isdir(self._full(path))

    def remove(self, path: str) -> None:
        full = self._full(path)
        with translated_errors(f"remove {full}", self.root), self._changing_names():
            try:
                if os.path.isdir(full):
                    os.rmdir(full)
                else:
                    self._unlink(full)
            except FileNotFoundError:
                pass

    def _unlink(self, full: str) -> None:
        """Remove a file. The file system frees the blocks at the last close. That is slow for a large file, so a thread closes it."""
        fd = -1
        if os.stat(full).st_size >= LARGE_BYTES and os.name != "nt":
            with suppress(OSError):
                fd = os.open(full, OPEN_FLAGS | os.O_RDONLY)
        try:
            os.unlink(full)
        finally:
            if fd >= 0:
                thread = threading.Thread(target=os.close, args=(fd,), name="remove", daemon=True)
                try:
                    thread.start()
                    self._freeing.append(thread)
                except RuntimeError:  # no thread can be started
                    os.close(fd)

    async def freed(self) -> None:
        await trio.lowlevel.checkpoint()
        while self._freeing:
            await self._threads.run_in_pool(self._freeing.pop().join, self._threads.sync_limiter)

    def rename(self, old: str, new: str) -> None:
        with translated_errors(f"rename {self._full(old)}", self.root), self._changing_names():
            self._folders.make(os.path.dirname(self._full(new)))
            os.replace(self._full(old), self._full(new))

    # --- durability of names

    async def sync_all(self, files: Sequence[File], folders: Sequence[str]) -> None:
        """Make the files and the names in the folders durable. Raises `DiskFailed`.

        For many files, this syncs the whole file system once, because each single sync costs a device flush.
        """
        self.meter.note_bulk(len(files))
        if len(files) + len(folders) < SYNC_ALL_MIN or not await self._sync_file_system(files, folders):
            await self.sync_files(files)
            for folder in folders:
                await self.sync_directory(folder)

    async def sync_files(self, files: Sequence[File]) -> None:
        """Make the files durable. Raises `DiskFailed`.

        A few threads sync a share of the files each. A thread switch per file would cost more than its sync.
        """
        real = cast("Sequence[RealFile]", files)
        shares = [real[start::SYNCS_MAX] for start in range(min(SYNCS_MAX, len(real)))]
        failed: list[DiskFailed] = []

        async def sync(share: Sequence[RealFile]) -> None:
            try:
                await self._threads.run_in_pool(partial(_sync_each, share), self._threads.sync_limiter)
            except DiskFailed as error:
                failed.append(error)

        try:
            async with trio.open_nursery() as nursery:
                for share in shares:
                    nursery.start_soon(sync, share)
        finally:  # also when cancelled: the system reports a failure only once
            if failed:
                raise failed[0]

    async def sync_directory(self, folder: str) -> None:
        """Make the names in `folder` durable, and the names of its newly created parents."""
        await self._threads.run(partial(self._sync_names, folder))

    def _sync_names(self, folder: str) -> None:
        with self.meter.timing(Work.SAVE, is_proof=False):
            self._folders.sync(self._full(folder))

    def _devices(self, files: Sequence[File], folders: Sequence[str]) -> set[int]:
        """The ids of the file systems that hold these files and folders. A missing folder is left out."""
        real = cast("Sequence[RealFile]", files)
        there = (full for full in map(self._full, folders) if os.path.isdir(full))
        return {file.device() for file in real} | {os.stat(full).st_dev for full in there}

    async def _sync_file_system(self, files: Sequence[File], folders: Sequence[str]) -> bool:
        """Sync the store's whole file system with one `syncfs`. Returns whether that has made the files and folders durable.

        Returns False if the call is not available or fails, if the store is not locked, or if a file is on another file system. The caller
        then syncs each file, which reports the error.

        `syncfs` reports the errors since its descriptor was opened. The root folder was opened with the lock, before the first write, so no
        error is missed.
        """
        syncfs = _syncfs()
        if syncfs is None or self._locks.root_fd < 0:
            return False
        # A folder that is created during the sync may not be covered by it. So only the present ones count as synced afterwards.
        new = set(self._folders.unsynced)
        done = []

        def sync() -> None:  # the thread also checks the devices, which is slow for thousands of files
            with suppress(OSError):  # a topic was deleted meanwhile
                done.append(self._devices(files, folders) == {os.fstat(self._locks.root_fd).st_dev} and syncfs(self._locks.root_fd) == 0)

        await self._threads.run(sync)
        if done == [True]:
            self._folders.unsynced -= new
        return done == [True]

    # --- locks and space

    def lock(self, path: str) -> None:
        full = self._full(path)
        with translated_errors(f"lock {full}", self.root):
            self._folders.make(os.path.dirname(full))
            self._locks.lock(path)
        # The thread starts before the first write, because the limit of threads may be reached later.
        self._writes.start_thread()

    def unlock(self, path: str) -> None:
        self._locks.unlock(path)

    def _nearest_existing(self, folder: str) -> str:
        """The full path of `folder`, or of its nearest existing parent if it does not exist yet."""
        full = self._full(folder)
        while not os.path.exists(full):
            full = os.path.dirname(full)
        return full

    def space(self, folder: str) -> tuple[int, int]:
        total, _, free = shutil.disk_usage(self._nearest_existing(folder))
        return total, free

    def usage(self, folder: str) -> float:
        """The used share of the file system, as `df` shows it: blocks reserved for root count as neither used nor free.

        Source: org.apache.rocketmq.common.UtilAll#getDiskPartitionSpaceUsedPercent.
        """
        _, used, free = shutil.disk_usage(self._nearest_existing(folder))
        return used / (used + free) if used + free else 1.0


def _set_first_size(full: str, fd: int, size: int) -> None:
    """Set the size of a new file. If that fails, close and remove the file."""
    try:
        os.ftruncate(fd, size)
    except BaseException:
        os.close(fd)
        os.unlink(full)
        raise


@cache
def _syncfs() -> Callable[[int], int] | None:
    """Linux's syncfs. None before Linux 5.8, where it does not report errors."""
    if sys.platform != "linux" or tuple(int(part) for part in re.findall(r"\d+", os.uname().release)[:2]) < (5, 8):
        return None
    import ctypes  # imported late: clients do not need it

    found: Callable[[int], int] | None = getattr(ctypes.CDLL(None), "syncfs", None)
    return found


def _sync_each(files: Sequence[RealFile]) -> None:
    for file in files:
        file.sync_blocking()
