"""The way into a store: lock it, look through what is there, make durable what that changed, and only then mark it as in use."""

from __future__ import annotations

import trio

from trmq.errors import DiskFull, StoreMismatch
from trmq.host import Host
from trmq.log.checkpoint import ABORT_PATH, LOCK_PATH, SPARE_PATH, Marks, disown_if_foreign
from trmq.log.config import StoreConfig
from trmq.log.recovery import Recovered, recovery_of
from trmq.log.service import StoreService

FOLDERS = ("consumequeue", "index", "config", "trmq")
"""What is written only later, and must not be found impossible then."""


async def open_store(host: Host, config: StoreConfig) -> StoreService:
    """Lock, load and recover the store; return when all of it is durable. Raises `StoreLocked`, `StoreMismatch`, `CorruptRecord`."""
    disk = host.disk
    disk.lock(LOCK_PATH)
    try:
        for folder in (config.commit_log_path, *FOLDERS):
            if disk.exists(folder) and not disk.is_folder(folder):
                raise StoreMismatch(f"{folder} in the store is a file where a folder must be: move it away or set another storePathRootDir")
        await disown_if_foreign(disk)
        return await _settle(host, config, await _recover(host, config))
    except BaseException:
        disk.unlock(LOCK_PATH)
        raise


async def _recover(host: Host, config: StoreConfig) -> Recovered:
    """Look through what is there, a slice at a time. Cancelled, it leaves a store that the next start recovers."""
    recovery = recovery_of(host.disk, config, host.wall_ms)
    recovery.gathers = recovery.foreign
    steps = recovery.steps()
    try:
        while True:
            step = next(steps)
            if isinstance(step, Marks):
                await recovery.checkpoints.save(step, recovery.checkpoints.apache)
            elif step is not None:
                await host.disk.sync_all(step.files, step.folders)
            else:
                await trio.lowlevel.checkpoint()
    except StopIteration as end:
        recovered: Recovered = end.value
        return recovered
    except BaseException:
        steps.close()
        recovery.give_up()
        raise


async def _settle(host: Host, config: StoreConfig, recovered: Recovered) -> StoreService:
    """Make what recovery did durable, note it, and only then mark the store as in use."""
    disk, how = host.disk, recovered.report.how
    await disk.sync_all(recovered.files, recovered.folders)
    marks = recovered.checkpoints.marks
    if recovered.void is not None:  # a crash half way must not leave queues that look whole
        await recovered.checkpoints.save(recovered.void, recovered.checkpoints.apache)
    if recovered.building_from is not None:  # likewise
        await recovered.checkpoints.note_building(recovered.building_from)
    if recovered.store.index is not None:
        for missing in recovered.store.index.to_load():
            await disk.load(missing)
    service = StoreService(host, recovered)
    if marks is not None and how == "trmq" and recovered.void is None:
        await service.start_from(marks)
    else:
        try:
            await service.checkpoint_now(write_back=how not in ("clean", "new"), clean=False)
        except DiskFull:
            if marks is None or how != "trmq":
                raise
            await service.start_from(Marks())
    if disk.exists(SPARE_PATH) and not disk.exists(ABORT_PATH):
        disk.rename(SPARE_PATH, ABORT_PATH)
    abort = disk.open(ABORT_PATH)
    content = b"%d\n" % host.process_id  # the line feed tells ours from Java's
    abort.write_at(0, content)  # first: on a full disk an old file's page would be gone
    abort.truncate(len(content))
    await abort.sync()
    abort.close()
    for folder in ("trmq", ""):
        await disk.sync_directory(folder)
    return service


__all__ = ["open_store"]
