"""`trmq cluster change-password` and `change-secret`. In each, the old and the new value overlap, so that no send fails."""

from __future__ import annotations

import shlex
from pathlib import Path

from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder, open_folder
from trmq.cluster_ops.new_cluster.folders import CONF, OPERATOR
from trmq.cluster_ops.new_cluster.rounds import begin_password_change, begin_secret_change
from trmq.cluster_ops.upkeep.applications import change_password, folders_of
from trmq.errors import ConfigError

from .common import FOLDER, Folder, command_for, connected


def change_password_cluster(user: str, /, *, folder: Folder = FOLDER) -> int:
    """Give a user a new random password, and write it into the user's directory. The old password stays valid for now.

    Example: trmq cluster change-password app
    Example: trmq cluster change-password root

    Parameters
    ----------
    user
        The operator's user, or the user of an application.
    """
    with open_folder(folder) as cluster:
        operator = cluster.any_machine().first_user
        if operator is None:
            raise ConfigError("this cluster has no users, and so no passwords: there is nothing to change")
        if user == operator.access_key:
            begin_password_change(cluster)
            _say_next(folder, f"The machines' files have a new password for {user}.", rounds=2)
        elif folders_of(cluster, user):
            _change_for_application(cluster, user)
        else:
            known = dict.fromkeys([operator.access_key, *(config.access_key for config in cluster.applications().values())])
            raise ConfigError(
                f"no application or operator in the cluster directory has the user {user}: give one of {', '.join(known)}, or use `trmq "
                f"user update {user} --password`"
            )
    return 0


def _change_for_application(cluster: ClusterFolder, user: str) -> None:
    operator_file = cluster.top / OPERATOR / CONF
    if connected(operator_file, lambda mq, _: change_password(mq, cluster, user)):
        print(f"{user} has a new password. The old one is valid too, until you revoke it.")
    else:
        print(f"Nothing was changed: {user} has two passwords already, so finish that change first.")
    files = ", ".join(str(cluster.top / name / CONF) for name in folders_of(cluster, user))
    print(f"\nNext, give the applications {files}, and restart them. Then revoke the old password:")
    print(f"  trmq user update {user} --drop-old -c {shlex.quote(str(operator_file))}")


def change_secret_cluster(*, folder: Folder = FOLDER) -> int:
    """Give the brokers a new random secret. They sign their requests to each other with it, and encrypt the stored passwords."""
    with open_folder(folder) as cluster:
        begin_secret_change(cluster)
    _say_next(
        folder,
        "The machines' files have a new secret. The cluster directory keeps the old secret, because you need it to restore older backups.",
        rounds=3,
    )
    return 0


def _say_next(folder: Path, done: str, *, rounds: int) -> None:
    print(f"{done}\n\nNext, roll it out. That takes {rounds} rounds of restarts, after which the old value is no longer valid:")
    print(f"  {command_for(folder, 'roll')}")
