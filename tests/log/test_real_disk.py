"""Store behaviour that shows only on a real file system."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
import trio

from log.store_world import SMALL
from trmq.errors import DiskFailed
from trmq.log import open_store
from trmq.log.check import check_store
from trmq.real_host import RealHost


async def test_queues_may_lie_beside_a_lost_and_found_that_is_roots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "consumequeue/lost+found").mkdir(parents=True)
    host, listdir = RealHost(tmp_path), os.listdir

    def as_a_user(path: str) -> list[str]:
        if str(path).endswith("lost+found"):
            raise OSError(errno.EACCES, "Permission denied")
        return listdir(path)

    monkeypatch.setattr(os, "listdir", as_a_user)
    await (await open_store(host, SMALL)).close()
    assert check_store(host.disk).ok


async def test_a_stop_does_not_hide_that_one_of_several_syncs_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise closing the store would sync that file again and trust the result."""
    disk, stop = RealHost(tmp_path).disk, trio.CancelScope()
    disk._threads.sync_limiter.total_tokens = 1
    files = [disk.open(name) for name in "ab"]

    def fails(_: int) -> None:
        trio.from_thread.run_sync(stop.cancel)
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("trmq.real_host.file._full_sync", fails)
    with pytest.raises(DiskFailed), stop:
        await disk.sync_files(files)
    for file in files:
        file.close()
