"""Probes a real disk, and records the times in a `DiskMeter`. One page is written, flushed and read, and one is saved like a table."""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import suppress

from trmq.common.disk_meter import TABLES, DiskMeter, Work

from .file import OPEN_FLAGS, full_sync
from .positional import calls

PAGE_BYTES = 4096

# The files of the probe of tables. A kill may leave one of them. The next probe replaces it, and a backup leaves it out.
FIRST_NAME = "probe.new"
SECOND_NAME = "probed.new"


def probe(meter: DiskMeter, root: str, log_folder: str) -> bool:
    """Probe the disk of the log and that of the tables. Returns whether all calls succeeded. Runs in a thread."""
    page = os.urandom(PAGE_BYTES)
    tables = os.path.join(root, TABLES)
    try:
        _probe_log(meter, _unnamed_file(root, log_folder), page)
        _probe_tables(meter, tables if os.path.isdir(tables) else root, page)
    except OSError:
        return False
    return True


def _unnamed_file(root: str, log_folder: str) -> int:
    """Open a file without a name, in the log's folder if the system can, and otherwise in `root`. Returns its descriptor.

    The log may have a volume of its own, so its folder is the better place. But the file must have no name there: if a kill left it,
    Apache's broker would not start.
    """
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):
            return os.open(log_folder, os.O_TMPFILE | os.O_RDWR | OPEN_FLAGS, 0o600)
    with tempfile.TemporaryFile(dir=root) as file:
        return os.dup(file.fileno())


def _probe_log(meter: DiskMeter, fd: int, page: bytes) -> None:
    """Time a write, a flush and a read of `page`, and close `fd`. On Linux, the page is dropped from the cache before the read."""
    try:
        with meter.timing(Work.WRITE):
            calls.pwrite(fd, page, 0)
        with meter.timing(Work.FLUSH):
            full_sync(fd)
        if sys.platform == "linux":
            with suppress(OSError, AttributeError):
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        with meter.timing(Work.READ):
            calls.pread(fd, len(page), 0)
    finally:
        os.close(fd)


def _probe_tables(meter: DiskMeter, folder: str, page: bytes) -> None:
    """Time the steps that save a table: create a file, write it, sync it and rename it."""
    first = os.path.join(folder, FIRST_NAME)
    second = os.path.join(folder, SECOND_NAME)
    with meter.timing(Work.SAVE):
        fd = os.open(first, os.O_CREAT | os.O_RDWR | OPEN_FLAGS, 0o600)
        try:
            calls.pwrite(fd, page, 0)
            full_sync(fd)
        finally:
            os.close(fd)
        os.replace(first, second)
    os.unlink(second)
