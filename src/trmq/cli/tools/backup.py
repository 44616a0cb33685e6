"""`trmq store backup` and `trmq store restore`. They import `trmq.store_ops.backup` late, because it needs much of the log's code."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from trmq.cli.base.common import folder_of
from trmq.cli.base.copying import run_copy
from trmq.cli.base.options import Switch
from trmq.common.plain_text import escape_controls
from trmq.common.store_layout import COMMIT_LOG
from trmq.store_ops.store_folder import must_be_store


def backup_store(store: Path, target: Path, /, *, commit_log: str = COMMIT_LOG) -> int:
    """Copy a data directory to a new directory, also while its broker runs. The backup has all data that existed when the command began.

    The command checks each record and each table of the copy. Exit code 7 means that the data directory is damaged, and so is the copy.

    Example: trmq store backup ./store /backups/monday

    Parameters
    ----------
    store
        The data directory (storePathRootDir), preferably the master's. It is only read. With --groups, the other groups are copied too.
    target
        A new or empty directory, preferably on another disk.
    commit_log
        storePathCommitLog, if the data directory has no directory or link `commitlog`. The path may be relative to the data directory.
    """
    from trmq.store_ops.backup.taking import take_backup

    must_be_store(folder_of(store), commit_log)
    return run_copy("backup", take_backup, store, target, commit_log)


def restore_store(backup: Path, store: Path, /, *, commit_log: str = COMMIT_LOG, give_up: Switch = False) -> int:
    """Verify a backup, and create a new data directory from it.

    Start one broker on the new data directory, and the other brokers of its group with empty data directories.

    Example: trmq store restore /backups/monday ./store

    Parameters
    ----------
    backup
        A directory that `trmq store backup` has written. It is only read. Exit code 7 means that the backup is damaged.
    store
        A new or empty directory (storePathRootDir).
    commit_log
        The new broker's storePathCommitLog, if it has that setting. The path may be relative to the data directory.
    give_up
        Restore a damaged backup without its damaged parts. Without this option, the command lists what would be lost.
    """
    from trmq.store_ops.backup.restoring import restore_backup

    losses: list[str] = []
    code = run_copy("restore", partial(restore_backup, on_loss=losses.append if give_up else None), backup, store, commit_log)
    for loss in losses:
        print(f"given up: {escape_controls(loss)}")
    return code
