"""`trmq cluster roll` and `restore`: their options, the rounds of a roll, and what they print. `cluster_ops.upkeep` does the work."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import attrs
from cyclopts import Parameter

from trmq.cli.base.common import when
from trmq.cli.start.mistakes import with_certificate_checked
from trmq.cluster_ops.new_cluster import rounds
from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder, open_folder
from trmq.cluster_ops.new_cluster.folders import CONF, OPERATOR, folder_name
from trmq.cluster_ops.survey.cluster import now_ms
from trmq.cluster_ops.upkeep.applications import mend_restored_users
from trmq.cluster_ops.upkeep.remote import SSH, TIMER, Remote
from trmq.cluster_ops.upkeep.roll import Roll, RollOptions
from trmq.config import pairs
from trmq.config.client_file import load_client
from trmq.errors import ConfigError
from trmq.real_host import RealHost
from trmq.tls import server_host

from .common import FOLDER, Folder, checked_hosts, connected
from .machines import add_command

HOUR_MS = 3_600_000
Ssh = Annotated[
    str,
    Parameter(
        env_var="TRMQ_SSH",
        help=(
            "Your command that runs a program as root on a machine, such as 'ssh admin@{machine} sudo'. trmq appends the arguments `sh -s`."
        ),
    ),
]


def roll_cluster(
    *machines: str,
    run: str | None = None,
    restart: bool = False,
    now: bool = False,
    overwrite: bool = False,
    start_empty: bool = False,
    dry_run: bool = False,
    ssh: Ssh = SSH,
    folder: Folder = FOLDER,
) -> int:
    """Copy each machine's directory to that machine. Start the machine if it is stopped, and restart it if its configuration has changed.

    The command restarts one machine at a time, when the cluster can work without that machine. It stops at the first failure.
    Run it again to continue.

    Example: trmq cluster roll
    Example: trmq cluster roll --run trmq/deploy/systemd/install

    Parameters
    ----------
    machines
        Roll only these machines. Removed machines are then not stopped, and a change of a secret does not continue.
    run
        A shell command for each machine, such as an upgrade. It runs as root in the home directory, while trmq is stopped there.
    restart
        Also restart the machines whose file has not changed.
    now
        Do not wait until the cluster can work without a machine. Sends may fail. Use it if only the new files can repair the cluster.
    overwrite
        Also replace files that another copy of the cluster directory has rolled out.
    start_empty
        Start the cluster although all its data directories are lost. It then has no messages and no users of applications.
    dry_run
        Print what the next round would do, and change no machine and no setting.
    """
    if run is not None and not run.strip():
        raise ConfigError("--run is empty: give it a shell command, or use --restart")
    options = RollOptions(
        only=checked_hosts(machines),
        command=run,
        restarts_all=restart,
        waits=not now,
        overwrites=overwrite,
        may_start_empty=start_empty,
        is_dry_run=dry_run,
    )
    with open_folder(folder) as cluster:
        if start_empty:
            cluster.notes.restore = None
        if (restore := cluster.notes.restore) is not None and not restore.has_store:
            raise ConfigError(
                "a restore has not finished copying its backup, so `trmq cluster roll` cannot begin: repeat `trmq cluster restore "
                f"{restore.source}`"
            )
        _roll(cluster, Remote(ssh), options)
    return 0


def _roll(cluster: ClusterFolder, remote: Remote, options: RollOptions) -> None:
    """Roll until no change needs another round. Each round has its own client, because the operator's password may change between two."""
    _check_certificates(cluster)
    # The folder of a restore may be an older copy than the one whose files a reused machine has.
    if cluster.notes.restore is not None:
        options = attrs.evolve(options, overwrites=True)
    while True:
        awaiting = _round(cluster, remote, options)
        if options.is_dry_run or options.only:
            break
        going_on, ended = rounds.next_round(cluster, now_ms())
        if rounds.OF_PASSWORD in ended:
            print(f"The operator's password has changed. Give your colleagues the new {cluster.top}.")
        if rounds.OF_SECRET in ended:
            print("The brokers' secret has changed. Take a new backup, and update your copy of the cluster directory.")
        if not going_on:
            break
        print(f"The next round changes {' and '.join(going_on)}.", flush=True)
        options = attrs.evolve(options, command=None, restarts_all=False)
    if not options.is_dry_run:
        print(f"{'The named' if options.only else 'All'} machines run with their current files, and have caught up.")
    for name in cluster.notes.changes:
        print(f"The change of {name} needs a roll of all machines.")
    if not (options.is_dry_run or options.only):
        _finish_restore(cluster)
    for group in awaiting:
        print(f"The broker group {group} still needs its users and topics:\n  {add_command(cluster, group)}")


def _finish_restore(cluster: ClusterFolder) -> None:
    """If the machines run on a restored store for the first time, correct its passwords, and say what is left to do."""
    if (restore := cluster.notes.restore) is None:
        return
    config = cluster.any_machine()
    lines = [
        f"The cluster is restored to the state of {when(restore.began_ms)}. Repeat your later changes of topics, users and permissions."
    ]
    if config.authentication_enabled:
        lines += connected(cluster.top / OPERATOR / CONF, lambda mq, _: mend_restored_users(mq, cluster, restore.began_ms))
    if now_ms() - restore.began_ms > config.file_reserved_time * HOUR_MS:
        lines += [
            f"Warning: the restored messages are older than fileReservedTime={config.file_reserved_time} hours. "
            "Those that no consumer group waits for may be deleted soon."
        ]
    lines += [f"Backups are not scheduled on a new machine. Run this on one machine: systemctl enable --now {TIMER}"]
    cluster.notes.restore = None
    cluster.commit()
    print("\n".join(lines))


def _check_certificates(cluster: ClusterFolder) -> None:
    """Raise `ConfigError` if a machine's folder has a certificate that it could not start with. All machines take theirs up at once."""
    for host in cluster.machines():
        loaded = load_client(cluster.top / folder_name(host) / CONF, {})
        config = loaded.config
        # A path that leads out of the folder names a file on the machine.
        paths = [value for key, value in pairs(config) if key.startswith("tls.") and key.endswith("Path") and value]
        if config.accepts_tls and all(Path(path).is_relative_to(cluster.top.absolute()) for path in paths):
            server_host(RealHost("."), config)
            with_certificate_checked(loaded)


def _round(cluster: ClusterFolder, remote: Remote, options: RollOptions) -> list[str]:
    return connected(cluster.top / OPERATOR / CONF, lambda mq, report: Roll(mq, cluster, remote, report, options).run())


def restore_cluster(
    backup: str, /, *, secret_from: Path | None = None, give_up: bool = False, ssh: Ssh = SSH, folder: Folder = FOLDER
) -> int:
    """Start all machines from a backup. They must be stopped, and their data directories empty. All newer data is lost.

    Example: trmq cluster restore mq1:/var/backups/trmq/mq1-20270108-031500

    Parameters
    ----------
    backup
        MACHINE:PATH of a directory that `trmq cluster backup` wrote.
    secret_from
        A machine's trmq.conf from the time of the backup, if the cluster directory lacks the brokers' secret of that time.
    give_up
        Restore a damaged backup without its damaged parts. Without this option, the command lists what would be lost.
    """
    from trmq.cluster_ops.upkeep.restore import restore_store  # imported late, because it needs much of the log's code

    secrets = () if secret_from is None else load_client(secret_from, {}).config.inner_users
    remote = Remote(ssh)
    with open_folder(folder) as cluster:
        connected(
            cluster.top / OPERATOR / CONF, lambda _, report: restore_store(cluster, remote, report, backup, secrets, gives_up=give_up)
        )
        _roll(cluster, remote, RollOptions())
    return 0
