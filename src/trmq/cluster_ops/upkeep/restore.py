"""Restores a cluster's backup on one of its empty machines. The roll that follows starts all, and the others copy from that one."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

from trmq.cluster_ops.moving.session import Reporter
from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder, Restore
from trmq.cluster_ops.new_cluster.folders import CONF, folder_name
from trmq.cluster_ops.new_cluster.rounds import lend_former_secret
from trmq.common.store_layout import GROUPS, NAMESRV
from trmq.config.fields import INNER_USER, parse_credentials, plain_host
from trmq.credentials import Credentials
from trmq.errors import ConfigError
from trmq.store_ops.backup.manifest import Manifest, decode_manifest
from trmq.store_ops.store_folder import MANIFEST

from .backups import fingerprint
from .differences import store_paths
from .remote import AS_USER, PROGRAM, USER, Remote, answer, make_home, require


async def restore_store(folder: ClusterFolder, remote: Remote, report: Reporter, source: str, secrets: Sequence[Credentials]) -> None:
    """Make the store of one machine from the backup `source`, which is written as MACHINE:PATH, and note that in the folder.

    `secrets` are further secrets of the brokers, which the folder lacks. It can be repeated. Raises `ConfigError` or `MachineFailed`.
    """
    host, backup = _parse_source(folder, source)
    stores = {one: store_paths(folder.text_of(folder_name(one))) for one in folder.machines()}
    states = {one: await remote.inspect(one, stores[one]) for one in stores}
    path = shlex.quote(f"{backup}/{MANIFEST}")
    is_there = require(f"[ -f {path} ]", f"{backup} has no {MANIFEST}: give a directory that `trmq cluster backup` has written")
    (text,) = await remote.run(host, "read the backup", is_there, answer(f"cat {path}"))
    manifest = decode_manifest(text, Path(backup))
    _check_groups(folder, manifest)
    earlier = folder.notes.restore if folder.notes.restore and folder.notes.restore.source == source else None
    # An interrupted command has made the store, and the machines may run on it already.
    if earlier and earlier.has_store and any(state.has_store for state in states.values()):
        return
    secret = _former_secret(folder, manifest, secrets)
    for one, state in states.items():
        if not state.is_stopped:
            raise ConfigError(f"{one} runs, and a restore needs stopped, empty machines: run `systemctl stop trmq` there")
        # A store would vote with its own log, which may be the last copy of newer messages.
        if state.has_store and not (earlier and one == host):
            raise ConfigError(f"{stores[one][0]} on {one} is not empty: move it away, because a restore needs empty data directories")
    token = earlier.token if earlier else os.urandom(8).hex()
    folder.notes.restore = restore = Restore(source, manifest.began_ms, token)
    if secret is not None:
        lend_former_secret(folder, secret)
    folder.commit()
    for one in states:
        await remote.keep_stopped(one)
    report.say(f"{host}: verifying and copying {backup}")
    await _fill_store(remote, host, backup, token, *stores[host])
    restore.has_store = True
    folder.commit()


def _parse_source(folder: ClusterFolder, source: str) -> tuple[str, str]:
    voters = folder.any_machine().machine_hosts
    name, separator, path = source.partition(":/")
    if not separator:
        raise ConfigError(
            f"{source} is not the location of a backup: give a machine and the absolute path on it, as in "
            f"{voters[0]}:/var/backups/trmq/NAME"
        )
    if plain_host(name) not in voters:
        raise ConfigError(f"{name} is not a voter of this cluster: copy the backup to one of {', '.join(voters)}")
    return plain_host(name), str(PurePosixPath(f"/{path}"))


def _check_groups(folder: ClusterFolder, manifest: Manifest) -> None:
    count = max([1, *(int(path.split("/")[1]) for path in manifest.files if path.startswith(f"{GROUPS}/"))])
    if count > folder.any_machine().broker_groups:
        raise ConfigError(
            f"the backup has {count} broker groups, but the cluster directory has fewer: run `trmq cluster configure "
            f"brokerGroups={count}`, and repeat this"
        )


def _former_secret(folder: ClusterFolder, manifest: Manifest, further: Sequence[Credentials]) -> Credentials | None:
    """The secret that has encrypted the backup's passwords. None if the machines have it anyway. Raises `ConfigError` if it is unknown."""
    present = folder.any_machine().inner_users
    former = {parse_credentials(text, INNER_USER): end_ms for text, end_ms in folder.notes.former_secrets.items()}
    # A backup of `trmq store backup` names no secret. It needs the oldest one that had not ended at its time.
    if not manifest.secret:
        valid = [secret for secret, end_ms in former.items() if not 0 < end_ms < manifest.began_ms]
        return next(iter([*further, *valid]), None)
    for secret in filter(None, (*present, *former, *further)):
        if fingerprint(secret) == manifest.secret:
            return None if secret in present[:1] else secret
    raise ConfigError(
        f"the backup needs the brokers' secret with the fingerprint {manifest.secret}, which {folder.top} lacks: "
        f"give --secret-from a machine's {CONF} from the time of the backup"
    )


async def _fill_store(remote: Remote, host: str, backup: str, token: str, store: PurePosixPath, log: PurePosixPath) -> None:
    """Restore the store, unless it has this token: the script of an interrupted command may have run to its end.

    Root does it, because the backup may belong to any user.
    """
    marker = shlex.quote(str(store / f".restored-{token}"))
    await remote.run(
        host,
        "restore the backup",
        *make_home(),
        f"if [ ! -e {marker} ]; then",
        shlex.join([PROGRAM, "store", "restore", backup, str(store), "--commit-log", str(log)]),
        # All name servers start empty. This one would remember a forced switch, and hide the restored brokers.
        shlex.join(["rm", "-rf", str(store / NAMESRV)]),
        shlex.join(["chown", "-RH", f"{USER}:", str(store), str(log)]),
        f"{AS_USER} touch {marker}",
        "fi",
    )
