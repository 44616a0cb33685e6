"""Store behaviour that shows only on a real file system."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
import trio

from simulated.log.store_world import SMALL, everything, put
from trmq.errors import DiskFailed
from trmq.host import WouldBlock
from trmq.log import open_store
from trmq.log.check.check import check_store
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

    monkeypatch.setattr("trmq.real_host.file.full_sync", fails)
    with pytest.raises(DiskFailed), stop:
        await disk.sync_files(files)
    for file in files:
        file.close()


@pytest.mark.parametrize("ignores_case", [True, False])
async def test_topics_that_differ_only_in_case_never_share_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ignores_case: bool
) -> None:
    """Where case counts, the folders have Apache's names. The store is then opened on such a system."""
    host, stored = RealHost(tmp_path), {("orders", 0): [b"small"], ("Orders", 0): [b"large", b"too"]}
    with monkeypatch.context() as patch:
        if ignores_case:
            patch.setattr(host.disk, "_full", lambda path: str(tmp_path / (path if "." in path else path.lower())))
        elif host.disk.exists(f"../{tmp_path.name.upper()}"):
            pytest.skip("this file system ignores case")
        service = await open_store(host, SMALL)
        for (topic, queue_id), bodies in stored.items():
            for body in bodies:
                put(service, topic, queue_id, body)
        try:
            service.store.commit()
        except WouldBlock:  # a busy machine delays the write
            await service.settle()
        await service.close()
    assert host.disk.names("consumequeue") == ["Orders.e283f8d8" if ignores_case else "Orders", "orders"]
    assert check_store(host.disk).ok
    service = await open_store(host, SMALL)
    assert everything(service) == stored
    service.store.indexes.delete_topic("Orders")
    await service.close()
    assert host.disk.names("consumequeue") == ["orders"]
