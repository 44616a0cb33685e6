"""`trmq store backup` and `trmq store restore`. They import `trmq.store_ops.backup` late, because it needs much of the log's code."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from trmq.cli.base.common import amount, folder_of, when
from trmq.cli.base.exit_codes import EXIT_INTERRUPTED, fail
from trmq.cli.base.progress import Meter, progress_line
from trmq.common.store_layout import COMMIT_LOG
from trmq.errors import DiskFull, TooManyFiles
from trmq.real_host.os_errors import FULL
from trmq.store_ops.store_folder import must_be_store

if TYPE_CHECKING:
    from trmq.store_ops.backup.manifest import Manifest


def backup_store(store: Path, target: Path, /, *, commit_log: str = COMMIT_LOG) -> int:
    """Copy a store to a new folder, also while its broker runs. The backup has all that the store had when the command began.

    Example: trmq store backup ./store /backups/monday

    Parameters
    ----------
    store
        The store's folder (storePathRootDir), best the master's. It is only read. The further stores of --groups are copied too.
    target
        A new or empty folder, best on another disk.
    commit_log
        storePathCommitLog, if the store has no folder or link `commitlog`. A relative path begins in the store.
    """
    from trmq.store_ops.backup.taking import take_backup

    must_be_store(folder_of(store), commit_log)
    return _run("backup", take_backup, store, target, commit_log)


def restore_store(backup: Path, store: Path, /, *, commit_log: str = COMMIT_LOG) -> int:
    """Verify a backup, and make a new store of it. Start one broker on that store, and the rest of its group with empty stores.

    Example: trmq store restore /backups/monday ./store

    Parameters
    ----------
    backup
        A folder that `trmq store backup` has written. It is only read. Exit code 7 means that it is damaged.
    store
        A new or empty folder (storePathRootDir).
    commit_log
        The new broker's storePathCommitLog, if it has that key. A relative path begins in the store.
    """
    from trmq.store_ops.backup.restoring import restore_backup

    return _run("restore", restore_backup, backup, store, commit_log)


def _run(what: str, work: Callable[[Path, Path, Meter, Path], Manifest], source: Path, target: Path, commit_log: str) -> int:
    """Run a backup or a restore with a progress line, and print its outcome. `what` names it in the messages. Returns the exit code."""
    source, target = (Path(os.path.normpath(folder_of(path))) for path in (source, target))
    # SIGTERM and SIGHUP interrupt the work as Ctrl-C does. A signal that is ignored, as under nohup, stays ignored.
    stops = [one for one in signal.Signals if one.name in ("SIGTERM", "SIGHUP") and signal.getsignal(one) != signal.SIG_IGN]
    former = {one: signal.signal(one, signal.default_int_handler) for one in stops}
    try:
        with progress_line() as show:
            manifest = work(source, target, meter := Meter(show), Path(commit_log).expanduser())
    except KeyboardInterrupt:
        return fail(f"the {what} to {target} was interrupted: run the command again", EXIT_INTERRUPTED)
    except TooManyFiles:
        raise
    except (DiskFull, OSError) as error:
        if isinstance(error, OSError) and error.errno not in FULL:
            return fail(f"the {what} failed at {error.filename or target} ({error.strerror}): correct that, and run the command again")
        size = f" of about {amount(meter.total)}" if meter.total else ""
        return fail(f"{target} has no room for the {what}{size}: free some space, or give a folder on another disk")
    finally:
        for one, handler in former.items():
            signal.signal(one, handler)
    print(f"the {what} is done: {target} has the state of {when(manifest.began_ms)}, {len(manifest.files)} files, {amount(manifest.used)}")
    return 0
