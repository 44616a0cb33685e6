"""Writes a backup: the copies of a store and of its further groups, and then the manifest."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from trmq.common.plain_text import amount
from trmq.common.store_layout import COMMIT_LOG, INVENTORY
from trmq.errors import ConfigError, DiskFull
from trmq.log import StoreConfig
from trmq.log.durability.checkpoint import ABORT_PATH
from trmq.real_host import RealDisk
from trmq.store_ops.store_folder import MANIFEST

from .live_copy import LiveCopy
from .manifest import FILES, SPARE_MANIFEST, UNFINISHED, Manifest, encode_manifest
from .new_folder import new_folder
from .parts import log_folders
from .progress import Progress
from .sparse import must_be_apart
from .verifying import DamagedStore, Flaw, damaged_records, damaged_tables, files_of

NOTICEABLE = 0.01
"""A backup that takes a smaller share of a disk is not what fills it."""


def take_backup(
    store: Path, target: Path, meter: Progress, commit_log: Path = Path(COMMIT_LOG), *, secret: str = "", keeps_damaged: bool = True
) -> Manifest:
    """Copy a store into the empty folder `target`, check the copy, and return the manifest. The store is only read, and its broker may run.

    `secret` goes into the manifest. Raises `ConfigError`, `LogError` and `OSError`, and then leaves nothing in `target`. Only a copy of a
    `DamagedStore` stays with `keeps_damaged`, because the rest of it may be all that is left.
    """
    logs = log_folders(store, commit_log, store)
    if any(target.resolve().is_relative_to(folder.resolve()) for folder in (store, *logs.values())):
        raise ConfigError(f"{target} lies inside the data directory: give a directory outside it, preferably on another disk")
    began_ms = int(datetime.now().timestamp() * 1000)
    copies = {inner: LiveCopy(store / inner, log, target / FILES / inner, meter.count) for inner, log in logs.items()}
    with new_folder(target, UNFINISHED, (FILES, MANIFEST, SPARE_MANIFEST)):
        meter.total = sum(copy.size() for copy in copies.values())
        _check_room(target, meter.total, [log for inner, log in logs.items() if (store / inner / ABORT_PATH).exists()])
        files = {(inner / path).as_posix(): content for inner, copy in copies.items() for path, content in copy.run().items()}
        must_be_apart(target / FILES, files)
        manifest = Manifest(began_ms, files, secret)
        flaws = [flaw for inner in logs for flaw in _flaws(store, target / FILES, inner, manifest)]
        if flaws and not keeps_damaged:
            raise DamagedStore(store, flaws, "so no backup is made: `trmq ha status` shows the repair, or the remedy")
        for name in (SPARE_MANIFEST, MANIFEST):
            (target / name).write_bytes(encode_manifest(manifest))
    if flaws:
        remedy = "keep your earlier backups, and back up another broker of the group, or this one after its repair"
        raise DamagedStore(store, flaws, f"and so is its backup {target}: {remedy}")
    return manifest


def _flaws(store: Path, copy: Path, inner: Path, manifest: Manifest) -> list[Flaw]:
    """The damage in the copy of one broker group's store."""
    is_alone = not (store / inner / INVENTORY).exists()  # only such a broker uses an edited table
    return damaged_tables(copy, inner, may_be_edited=is_alone) + damaged_records(copy, inner, files_of(inner, manifest.files))


def _check_room(target: Path, size: int, open_logs: list[Path]) -> None:
    """Check that `size` bytes fit on the target's disk. `open_logs` are the logs of running brokers, which may share that disk.

    Raises `DiskFull`, or `ConfigError` if the backup would nearly fill such a broker's disk.
    """
    disk = RealDisk(target)
    limit = StoreConfig().disk_force_ratio
    total, free = disk.space("")
    if total and size > free:
        raise DiskFull
    shares_disk = any(log.exists() and log.stat().st_dev == target.stat().st_dev for log in open_logs)
    if shares_disk and size > NOTICEABLE * total > 0 and disk.usage("") + size / total > limit:
        raise ConfigError(
            f"{amount(size)} in {target} would fill the broker's own disk beyond {limit:.0%}, where the broker soon refuses sends: "
            "give a directory on another disk"
        )
