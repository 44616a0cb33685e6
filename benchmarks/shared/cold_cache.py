"""Removes the stores of a side from the page cache, so that a backlog is read from the disk. Linux only."""

from __future__ import annotations

import ctypes
import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

# The numbers of two system calls. Python lacks the second, and conda-forge's Python also the first.
PIDFD_OPEN = 434
PROCESS_MADVISE = 440
MADV_PAGEOUT = 21
CACHED_SHARE_MAX = 0.05


def drop_from_cache(folder: Path, pids: Iterable[int]) -> None:
    """Drop the commit logs, their checksums and the queues below `folder`. Ends the program if the logs stay in the page cache.

    Linux keeps the pages that a process has mapped, as Apache's broker has its store. So the processes `pids` give those up first.
    """
    os.sync()
    logs = [path for path in folder.glob("**/commitlog/*") if path.is_file()]
    files = [*logs, *(path for name in ("consumequeue", "checksums") for path in folder.glob(f"**/{name}/**/*") if path.is_file())]
    for pid in pids:
        _page_out(pid, set(map(str, files)))
    for path in files:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    listed = subprocess.run(["fincore", "--bytes", "--noheadings", "--output=RES", *logs], capture_output=True, text=True, check=True)
    share = sum(map(int, listed.stdout.split())) / sum(path.stat().st_blocks * 512 for path in logs)
    if share > CACHED_SHARE_MAX:
        raise SystemExit(f"{share:.0%} of the logs stay in the page cache: set TMPDIR to a folder on a disk")


def _page_out(pid: int, paths: set[str]) -> None:
    """Make a process give up the pages of these files that it has mapped."""
    libc = ctypes.CDLL(None, use_errno=True)
    process = libc.syscall(PIDFD_OPEN, pid, 0)
    try:
        for mapping in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, permissions, *_, path = mapping.split()
            if path in paths and "r" in permissions:
                start, end = (int(address, 16) for address in addresses.split("-"))
                span = (ctypes.c_size_t * 2)(start, end - start)
                if libc.syscall(PROCESS_MADVISE, process, span, 1, MADV_PAGEOUT, 0) < 0:
                    raise SystemExit(f"{path} cannot be dropped from memory ({os.strerror(ctypes.get_errno())}): run this as root")
    finally:
        os.close(process)
