"""Creates folders and makes their names durable. A new folder survives a power cut only after its parent was synced."""

from __future__ import annotations

import errno
import os
import sys
import time

from trmq.errors import DiskFailed

from .file import OPEN_FLAGS
from .os_errors import raise_translated

DESCRIPTOR_WAIT_S = 0.1


class Folders:
    """The folders of one disk. All paths are absolute."""

    def __init__(self, root: str) -> None:
        self._root = root
        self.unsynced: set[str] = set()
        """New folders whose own names are not durable yet."""

    def make(self, full: str) -> None:
        """Create the folder `full` and its missing parents. They are not durable before `sync`.

        Only the owner can enter a new root, or a new folder directly in the root. So a new store is private also in a mounted volume.
        Deeper folders get the usual mode, so that an account which reads an older store can read its new queues too.
        """
        missing = []
        while full and not os.path.isdir(full):
            missing.append(full)
            full = os.path.dirname(full)
        for folder in reversed(missing):
            is_private = self._root in (folder, os.path.dirname(folder))
            try:
                os.mkdir(folder, 0o700 if is_private else 0o777)
            except FileExistsError:
                continue  # another thread created it first
            except FileNotFoundError as error:  # this file system allows no new folders
                raise_translated(OSError(errno.EROFS, error.strerror), f"create the directory {folder}", self._root)
            self.unsynced.add(folder)

    def sync(self, full: str) -> None:
        """Make the names in the folder `full` durable. Runs in a thread. Raises `DiskFailed`.

        If the folder is new, its parent is synced too, and so on upwards.
        """
        while True:
            try:
                _sync_folder(full)
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):  # no sync was tried, so it is safe to wait and retry
                    time.sleep(DESCRIPTOR_WAIT_S)
                    continue
                raise DiskFailed(f"cannot make the names in {full} durable (fsync of the directory): {error.strerror}") from error
            if full not in self.unsynced:
                return
            self.unsynced.discard(full)
            full = os.path.dirname(full)


def _sync_folder(full: str) -> None:
    if sys.platform == "win32":  # pragma: no cover - Windows has no directory sync
        return
    try:
        fd = os.open(full, OPEN_FLAGS | os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        return  # the folder was removed meanwhile
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # a file system without directory sync
            raise
    finally:
        os.close(fd)
