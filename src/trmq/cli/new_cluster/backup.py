"""`trmq cluster backup`, which runs on a machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from trmq.cli.base.common import folder_of
from trmq.cli.base.copying import run_copy
from trmq.cli.base.group_stores import log_inside, log_of, store_of
from trmq.cli.base.progress import Meter, Progress
from trmq.client import Client
from trmq.cluster_ops.new_cluster.folders import CONF
from trmq.cluster_ops.survey.cluster import now_ms
from trmq.cluster_ops.upkeep.lookout import Lookout
from trmq.cluster_ops.upkeep.remote import HOME
from trmq.common.store_layout import COMMIT_LOG
from trmq.config.client_file import load_client
from trmq.errors import ConfigError, DiskFull, TooManyFiles
from trmq.real_host.os_errors import FULL
from trmq.store_ops.store_folder import must_be_store

from .common import connected

if TYPE_CHECKING:
    from trmq.cluster_ops.upkeep.backups import Backups
    from trmq.store_ops.backup.manifest import Manifest
    from trmq.store_ops.backup.verifying import Flaw

MACHINE_FILE = Path(HOME, CONF)


def backup_cluster(target: Path, /, *, keep: int = 7, config: Annotated[Path, Parameter(name=["--config", "-c"])] = MACHINE_FILE) -> int:
    """Back up all broker groups, with each message that was acknowledged before. Run this on any machine. The cluster keeps running.

    Example: trmq cluster backup /var/backups/trmq

    Parameters
    ----------
    target
        A directory on another disk. Each backup is a new directory in it.
    keep
        How many backups of this machine are kept in the target directory. The oldest are deleted when the new one is complete and sound.
        If it does not fit, those beyond this number are deleted first.
    config
        The configuration file of this machine.
    """
    # These are imported late, because they need much of the log's code.
    from trmq.cluster_ops.upkeep.backups import Backups, fingerprint, note_success, wait_until_complete
    from trmq.store_ops.backup.taking import take_backup
    from trmq.store_ops.backup.verifying import DamagedStore, listed

    if keep < 1:
        raise ConfigError(f"--keep {keep} would delete the new backup: give 1 or more")
    machine = load_client(config, {}).config
    if not machine.is_machine:
        raise ConfigError(
            f"{config} is not the configuration file of a machine: run this command on one of {', '.join(machine.all_hosts) or 'them'}"
        )
    store = store_of(machine)
    log = str(log_inside(machine) or COMMIT_LOG)
    must_be_store(store, log)
    secret = "" if machine.inner_credentials is None else fingerprint(machine.inner_credentials)
    stores = [(store_of(machine, number), log_of(machine, number)) for number in range(1, max(1, machine.broker_groups) + 1)]

    backups = Backups(folder_of(target), machine.own_host)

    async def wait(mq: Client, report: Progress, flaws: Sequence[Flaw] = ()) -> None:
        lookout = Lookout(mq, machine, machine.voter_id_of, report)
        for flaw in flaws:
            if flaw.offset is not None:
                await lookout.let_check(int(flaw.inner.name or 1), machine.own_host, flaw.offset)
        await wait_until_complete(lookout, machine.own_host, stores)

    def copy(source: Path, new: Path, meter: Meter, commit_log: Path) -> Manifest:
        attempt = partial(take_backup, source, new, meter, commit_log, secret=secret, keeps_damaged=False)
        try:
            return _with_room(attempt, backups, keep)
        except DamagedStore as error:
            # The scrubber may need hours to come by, and the other machines have sound copies now.
            print(f"{listed(error.flaws)}: the backup waits for the repair, and begins again. Check the disk.", flush=True)
            connected(config, partial(wait, flaws=error.flaws))
            return _with_room(attempt, backups, keep)

    with backups.locked():
        began_ms = now_ms()
        connected(config, wait)
        backups.remove_unfinished()
        new = backups.new_path()
        if code := run_copy("backup", copy, store, new, log, advice_if_full=partial(_advice_if_full, backups)):
            return code
        note_success(store, began_ms)
        for path in backups.keep_newest(keep, new):
            print(f"{path} is deleted, because --keep is {keep}")
    if secret:
        print(f"A restore also needs your cluster directory trmq-cluster, which has the brokers' secret (fingerprint {secret}).")
    return 0


def _with_room(attempt: Callable[[], Manifest], backups: Backups, keep: int) -> Manifest:
    """Run `attempt`. If the disk is full, delete the backups beyond `keep`, and run it again."""
    try:
        return attempt()
    except (DiskFull, OSError) as error:
        is_full = error.errno in FULL if isinstance(error, OSError) else not isinstance(error, TooManyFiles)
        if not is_full or not (deleted := backups.make_room(keep)):
            raise
    for path in deleted:
        print(f"{path} is deleted, because the disk is full and --keep is {keep}", flush=True)
    return attempt()


def _advice_if_full(backups: Backups) -> str:
    if (count := len(backups.finished())) <= 1:
        return ""
    return f"it needs room beside the {count} old backups of this machine, so lower --keep, "
