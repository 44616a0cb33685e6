"""Restores a cluster's backup on one of its empty machines. The roll that follows starts all, and the others copy from that one."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath

from trmq.cluster_ops.moving.session import Reporter
from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder, Restore
from trmq.cluster_ops.new_cluster.folders import CONF, folder_name
from trmq.cluster_ops.new_cluster.rounds import lend_former_secret
from trmq.common.store_layout import GROUPS, NAMESRV
from trmq.config.fields import INNER_USER, parse_credentials, plain_host
from trmq.credentials import Credentials
from trmq.errors import ConfigError
from trmq.store_ops.backup.manifest import SPARE_MANIFEST, Manifest, first_sound_manifest
from trmq.store_ops.store_folder import MANIFEST

from .backups import fingerprint
from .differences import store_paths
from .remote import AS_USER, PROGRAM, USER, MachineState, Remote, answer, make_home, require


async def restore_store(
    folder: ClusterFolder, remote: Remote, report: Reporter, source: str, secrets: Sequence[Credentials], *, gives_up: bool = False
) -> None:
    """Make the store of one machine from the backup `source`, which is written as MACHINE:PATH, and note that in the folder.

    `secrets` are further secrets of the brokers, which the folder lacks. With `gives_up`, the damaged parts of the backup are left out.
    It can be repeated. Raises `ConfigError` or `MachineFailed`.
    """
    host, backup = _parse_source(folder, source)
    stores = {one: store_paths(folder.text_of(folder_name(one))) for one in folder.machines()}
    states = {one: await remote.inspect(one, stores[one]) for one in stores}
    manifest = await _read_manifest(remote, host, backup)
    _check_groups(folder, manifest)
    earlier = folder.notes.restore if folder.notes.restore and folder.notes.restore.source == source else None
    # An interrupted command has made the store, and the machines may run on it already.
    if earlier and earlier.has_store and (states[host].has_store or not all(state.is_stopped for state in states.values())):
        await _share_name_server(remote, host, stores, states)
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
    for line in await _fill_store(remote, host, backup, token, *stores[host], gives_up=gives_up):
        report.say(f"{host}: {line}")
    restore.has_store = True
    folder.commit()
    await _share_name_server(remote, host, stores, states)


async def _read_manifest(remote: Remote, host: str, backup: str) -> Manifest:
    path, spare = (shlex.quote(f"{backup}/{name}") for name in (MANIFEST, SPARE_MANIFEST))
    problem = f"{backup} has no {MANIFEST}: give a directory that `trmq cluster backup` has written"
    is_there = require(f"[ -f {path} ] || [ -f {spare} ]", problem)
    texts = await remote.run(host, "read the backup", is_there, *(answer(f"[ ! -f {one} ] || cat {one}") for one in (path, spare)))
    return first_sound_manifest(list(filter(None, texts)) or texts, Path(backup))


async def _share_name_server(
    remote: Remote, host: str, stores: Mapping[str, Sequence[PurePosixPath]], states: Mapping[str, MachineState]
) -> None:
    """Give the restored files of the name server on `host` to the machines that have not begun yet. Name servers copy nothing."""
    store = shlex.quote(str(stores[host][0]))
    pack = f"[ ! -d {store}/{NAMESRV} ] || tar -C {store} -cf - {NAMESRV} | base64"
    (archive,) = await remote.run(host, "read its name server's files", answer(pack))
    for other, state in states.items():
        if archive and other != host and state.is_stopped and not state.has_store:
            store = shlex.quote(str(stores[other][0]))
            await remote.run(
                other,
                "take the name server's files",
                *make_home(),
                f"mkdir -p -m 700 {store}",
                f"chown {USER}: {store}",
                f"base64 -d <<'END-OF-FILE' | {AS_USER} tar -C {store} -xf -",
                f"{archive.decode()}END-OF-FILE",
                f"sync -f {store}",
            )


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


async def _fill_store(
    remote: Remote, host: str, backup: str, token: str, store: PurePosixPath, log: PurePosixPath, *, gives_up: bool
) -> list[str]:
    """Restore the store, unless it has this token: the script of an interrupted command may have run to its end.

    Root does it, because the backup may belong to any user. Returns the lines that the restore has printed.
    """
    marker = shlex.quote(str(store / f".restored-{token}"))
    command = [PROGRAM, "store", "restore", backup, str(store), "--commit-log", str(log), *(["--give-up"] if gives_up else [])]
    outputs = await remote.run(
        host,
        "restore the backup",
        *make_home(),
        f"if [ ! -e {marker} ]; then",
        answer(shlex.join(command)),
        shlex.join(["chown", "-RH", f"{USER}:", str(store), str(log)]),
        f"{AS_USER} touch {marker}",
        "fi",
    )
    return [line for output in outputs for line in output.decode(errors="replace").splitlines()]
