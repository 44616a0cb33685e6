"""File locks that keep a second broker, trmq's or Apache's, out of a store."""

from __future__ import annotations

import os
import struct
import sys
import threading

from trmq.errors import StoreLocked

from .file import OPEN_FLAGS

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

STORE_LOCK = "lock"
"""Apache's name for the lock file of a whole store."""
_locked: set[tuple[int, int]] = set()
"""(device, inode) of the lock files this process holds: POSIX locks do not conflict inside one process."""
_locking = threading.Lock()
"""Only one thread at a time takes or releases a lock file."""


def forget_locks() -> None:
    """Reset this module in a forked child, which has none of its parent's POSIX locks, and not the thread that may hold `_locking`."""
    global _locking
    _locking = threading.Lock()
    _locked.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=forget_locks)


class FileLocks:
    """The locks that one disk holds."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._locks: dict[str, tuple[int, tuple[int, int]]] = {}
        """By path: the descriptor of the lock file, and its entry in `_locked`."""
        self.root_fd = -1
        """The root folder. It is open while the store is locked."""

    def lock(self, path: str) -> None:
        """Take byte 0 exclusively, as Java's `FileChannel.tryLock(0, 1, false)` does; the two exclude each other.

        No other code in this process may open and close `path`: closing any descriptor of the file releases the lock.

        Source: org.apache.rocketmq.store.DefaultMessageStore#start.
        """
        full = os.path.join(self._root, path)
        with _locking:
            fd = _open_locked(full)
            if self.root_fd < 0 and sys.platform != "win32":
                self.root_fd = os.open(self._root, os.O_RDONLY | os.O_CLOEXEC)
                # If an operator has removed the lock file of a running broker, a new file can be locked. But that broker locks the folder.
                if path == STORE_LOCK and not _lock_folder(self.root_fd):
                    self._close_folder()
                    os.close(fd)
                    raise StoreLocked(_locked_message(full, "another process"))
            stat = os.fstat(fd)
            _locked.add((stat.st_dev, stat.st_ino))
            self._locks[path] = fd, (stat.st_dev, stat.st_ino)

    def unlock(self, path: str) -> None:
        fd, key = self._locks.pop(path, (-1, (0, 0)))
        if fd >= 0:
            with _locking:
                _locked.discard(key)
                os.close(fd)
            self._close_folder()

    def _close_folder(self) -> None:
        if self.root_fd >= 0:
            os.close(self.root_fd)
            self.root_fd = -1


def _open_locked(full: str) -> int:
    """Open a lock file and lock its byte 0. Raises `StoreLocked`."""
    before = os.stat(full) if os.path.exists(full) else None
    if before is not None and (before.st_dev, before.st_ino) in _locked:  # checked without opening the file
        raise StoreLocked(_locked_message(full, "this process"))
    fd = os.open(full, OPEN_FLAGS | os.O_RDWR | os.O_CREAT, 0o644)
    try:
        if sys.platform == "win32":
            msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
        else:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0, os.SEEK_SET)
    except (BlockingIOError, PermissionError):
        holder = _lock_holder(fd)
        os.close(fd)
        raise StoreLocked(_locked_message(full, f"process {holder}" if holder else "another process")) from None
    return fd


def claim_folder(folder: os.PathLike[str]) -> bool:
    """Lock a folder until this process ends, without a file in it. False if another process has done so."""
    return sys.platform == "win32" or _lock_folder(os.open(folder, os.O_RDONLY | os.O_CLOEXEC))


def _lock_folder(fd: int) -> bool:
    """Lock the store's folder. This lock remains if an operator removes the lock file. False if another process holds it."""
    if sys.platform != "win32":
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        except OSError:  # a network file system that locks no folders
            pass
    return True


def _lock_holder(fd: int) -> int | None:
    """The pid of the process that locks byte 0. Linux only (struct flock)."""
    pid = 0
    if sys.platform == "linux":
        layout = "hhqqi4x"
        answer = fcntl.fcntl(fd, fcntl.F_GETLK, struct.pack(layout, fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0))
        pid = int(struct.unpack(layout, answer)[4])
    return pid if pid > 0 else None


def _locked_message(full: str, holder: str) -> str:
    return (
        f"{holder} holds the lock of the data directory (lock file {full}): stop that broker, or set storePathRootDir to another directory"
    )
