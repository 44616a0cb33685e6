"""Opens a store: lock it, recover it, make the changes of recovery durable, and only then mark it as in use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import closing

import attrs

from trmq.errors import CorruptRecord, DiskFull, StoreMismatch
from trmq.host import Disk, Host
from trmq.log.base.config import StoreConfig
from trmq.log.base.scheduling import Scheduling
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.dropping import begin_drop, finish_drop
from trmq.log.durability.checkpoint import ABORT_PATH, LOCK_PATH, SPARE_PATH, Marks, disown_if_foreign
from trmq.log.durability.durability import Durability
from trmq.log.mending.lost_files import accept_lost_start, restore_lost_files
from trmq.log.mending.older_segments import OlderSegments
from trmq.log.recovery.recovery import DamagedLog, Recovered, Recovery
from trmq.log.service import TRIO_SCHEDULING, StoreService
from trmq.runtime.progress_log import ProgressLog

FOLDERS = ("consumequeue", "index", "config", "trmq")
"""Folders that are written only later. The start checks that no file has their name."""


Repair = Callable[[CommitLog, CorruptRecord, int], Awaitable[int | None]]
"""Repairs a log that recovery has refused with this error, from this log offset on. It may return an offset at which the log must end."""


async def open_store(
    host: Host,
    config: StoreConfig,
    *,
    drop_log: bool = False,
    repair: Repair | None = None,
    before_recovery: Callable[[], Awaitable[None]] | None = None,
) -> StoreService:
    """Lock, load and recover the store; return when all of it is durable. With `drop_log`, its log and its indexes are removed first.

    With `repair`, lost files of the log come back as damaged places, and damage does not prevent the start. `before_recovery` runs
    with the lock.

    Raises `StoreLocked`, `StoreMismatch`, `CorruptRecord`."""
    disk = host.disk
    disk.lock(LOCK_PATH)
    try:
        for folder in (config.commit_log_path, *FOLDERS):
            if disk.exists(folder) and not disk.is_folder(folder):
                raise StoreMismatch(f"{folder} in the data directory is a file where a directory must be: set another storePathRootDir")
        for name in disk.names(""):
            if name.startswith("dledger-") and disk.is_folder(name):
                raise StoreMismatch(
                    f"{name} in the data directory is a log of Apache's DLedger, which trmq cannot read: start trmq on an empty data "
                    "directory under another brokerName, make the old broker group read-only, and let consumers drain it"
                )
        if drop_log:
            begin_drop(disk)
        await finish_drop(disk, config.commit_log_path)
        await OlderSegments(disk, config.commit_log_path, config.segment_size).adopt()
        if repair is None:
            accept_lost_start(disk, config)
        has_lost_files = repair is not None and await restore_lost_files(disk, config)
        if before_recovery is not None:
            await before_recovery()
        await disown_if_foreign(disk)
        recovered = await _recover_with_repairs(host, config, repair)
        if has_lost_files:
            recovered.report = attrs.evolve(recovered.report, has_cut_bytes=True)
        return StoreService(host, await begin_use(recovered, host.process_id, TRIO_SCHEDULING), recovered.report)
    except BaseException:
        disk.unlock(LOCK_PATH)
        raise


async def _recover_with_repairs(host: Host, config: StoreConfig, repair: Repair | None) -> Recovered:
    """Run recovery, and again after each repair of a damaged record that has stopped it."""
    ends_at = None
    while True:
        recovery = Recovery(host.disk, config, host.wall_ms, ends_at=ends_at)
        try:
            return await recover(recovery, TRIO_SCHEDULING)
        except DamagedLog as damaged:
            if repair is None:
                raise
            with closing(recovery.log) as log:
                log.max_phy = damaged.durable_end
                if (new_end := await repair(log, damaged, damaged.at)) is not None:
                    ends_at = new_end


async def recover(recovery: Recovery, scheduling: Scheduling) -> Recovered:
    """Run recovery slice by slice. If it is cancelled, the next start recovers the store."""
    recovery.gathers = recovery.foreign
    progress = ProgressLog(scheduling.clock)
    steps = recovery.steps()
    try:
        while True:
            step = next(steps)
            if isinstance(step, Marks):
                await recovery.checkpoints.save(step, recovery.checkpoints.apache)
            elif step is not None:
                await recovery.disk.sync_all(step.files, step.folders)
            else:
                progress.tell("starting: recovery has read the log up to offset %d", recovery.read_to)
                await scheduling.pause()
    except StopIteration as end:
        recovered: Recovered = end.value
        return recovered
    except BaseException:
        steps.close()
        recovery.give_up()
        raise


async def begin_use(recovered: Recovered, process_id: int, scheduling: Scheduling) -> Durability:
    """Make the changes of recovery durable, save the marks, and only then write the abort marker."""
    store = recovered.store
    checkpoints = recovered.checkpoints
    marks = recovered.checkpoints.marks
    await store.disk.sync_all(recovered.files, recovered.folders)
    for step in store.indexes.ledger.sync(with_name=False):
        await store.disk.sync_all(step.files, step.folders)
    # Indexes are being rebuilt. Save the lowered marks first, or a crash half way would leave queues that look complete.
    if recovered.void is not None:
        await checkpoints.save(recovered.void, checkpoints.apache)
    if recovered.building_from is not None:  # for the same reason
        await checkpoints.note_building(recovered.building_from)
    for missing in () if store.index is None else store.index.to_load():
        await store.disk.load(missing)
    durability = Durability(store, checkpoints, scheduling)
    await _save_first_marks(durability, recovered, marks)
    await _write_abort_marker(store.disk, process_id)
    return durability


async def _save_first_marks(durability: Durability, recovered: Recovered, found: Marks | None) -> None:
    """Save the marks with which the store begins to run. `found` has those that recovery has found.

    After a crash of trmq that needed no rebuild, the old index marks stay. Otherwise the indexes that recovery has changed are written back
    first.
    """
    how = recovered.report.how
    if found is not None and how == "trmq" and recovered.void is None:
        await start_from(durability, found)
        return
    try:
        await durability.checkpoint(write_back=how not in ("clean", "new"))
    except DiskFull:
        # After a crash of trmq, the store must start on a full disk too. Its index marks become 0, so they claim nothing unwritten.
        if found is None or how != "trmq":
            raise
        await start_from(durability, Marks())


async def start_from(durability: Durability, marks: Marks) -> None:
    """Save the marks with the index offsets of `marks`, and leave the write-back to the running store.

    So a start after a kill does not wait for 100,000 queue files, or for space on a full disk.
    """
    durability.marks.indexed = min(marks.queues, marks.index), marks.checksum_position
    await durability.marks.save()


async def _write_abort_marker(disk: Disk, process_id: int) -> None:
    """Durably write the file that marks the store as in use. A start that finds it knows that the last stop was not clean."""
    # Use the spare file if there is one, because a full disk may have no room for a new file.
    if disk.exists(SPARE_PATH) and not disk.exists(ABORT_PATH):
        disk.rename(SPARE_PATH, ABORT_PATH)
    abort = disk.open(ABORT_PATH)
    content = b"%d\n" % process_id  # Apache's marker has no line feed
    abort.write_at(0, content)  # before the truncation, which would free the old page: the disk may be full
    abort.truncate(len(content))
    await abort.sync()
    abort.close()
    for folder in ("trmq", ""):
        await disk.sync_directory(folder)
