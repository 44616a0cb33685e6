"""Writes a backup: the copies of a store and of its further groups, and then the manifest."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from trmq.common.plain_text import amount
from trmq.common.store_layout import COMMIT_LOG
from trmq.errors import ConfigError, DiskFull
from trmq.log import StoreConfig
from trmq.log.durability.checkpoint import ABORT_PATH
from trmq.real_host import RealDisk
from trmq.store_ops.store_folder import MANIFEST

from .live_copy import LiveCopy
from .manifest import FILES, UNFINISHED, Manifest, encode_manifest
from .new_folder import new_folder
from .parts import log_folders
from .progress import Progress
from .sparse import must_be_apart

NOTICEABLE = 0.01
"""A backup that takes a smaller share of a disk is not what fills it."""


def take_backup(store: Path, target: Path, meter: Progress, commit_log: Path = Path(COMMIT_LOG), *, secret: str = "") -> Manifest:
    """Copy a store into the empty folder `target`, and return the manifest. The store is only read, and its broker may run.

    `secret` goes into the manifest. Raises `ConfigError`, `LogError` and `OSError`, and then leaves nothing in `target`.
    """
    logs = log_folders(store, commit_log, store)
    if any(target.resolve().is_relative_to(folder.resolve()) for folder in (store, *logs.values())):
        raise ConfigError(f"{target} lies inside the data directory: give a directory outside it, preferably on another disk")
    began_ms = int(datetime.now().timestamp() * 1000)
    copies = {inner: LiveCopy(store / inner, log, target / FILES / inner, meter.count) for inner, log in logs.items()}
    with new_folder(target, UNFINISHED, (FILES, MANIFEST)):
        meter.total = sum(copy.size() for copy in copies.values())
        _check_room(target, meter.total, [log for inner, log in logs.items() if (store / inner / ABORT_PATH).exists()])
        files = {(inner / path).as_posix(): content for inner, copy in copies.items() for path, content in copy.run().items()}
        must_be_apart(target / FILES, files)
        manifest = Manifest(began_ms, files, secret)
        (target / MANIFEST).write_bytes(encode_manifest(manifest))
    return manifest


def _check_room(target: Path, size: int, open_logs: list[Path]) -> None:
    """Check that `size` bytes fit on the target's disk. `open_logs` are the logs of running brokers, which may share that disk.

    Raises `DiskFull`, or `ConfigError` if the backup would make such a broker delete messages.
    """
    disk = RealDisk(target)
    limit = StoreConfig().disk_force_ratio
    total, free = disk.space("")
    if total and size > free:
        raise DiskFull
    shares_disk = any(log.exists() and log.stat().st_dev == target.stat().st_dev for log in open_logs)
    if shares_disk and size > NOTICEABLE * total > 0 and disk.usage("") + size / total > limit:
        raise ConfigError(
            f"{amount(size)} in {target} would fill the broker's own disk beyond {limit:.0%}, where the broker deletes messages early: "
            "give a directory on another disk"
        )
