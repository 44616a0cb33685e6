"""Compares the file that a machine has with the one in the operator's folder, and refuses a folder that would harm the machine."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import PurePosixPath

from trmq.cluster_ops.new_cluster.folders import CONF
from trmq.cluster_ops.new_cluster.rounds import FORMER_SECRET, SECOND_SECRET, SECRET
from trmq.common.store_layout import COMMIT_LOG
from trmq.config.fields import INNER_USER, parse_credentials, plain_host
from trmq.config.properties import parse_properties
from trmq.credentials import Credentials
from trmq.errors import ConfigError

from .remote import HOME

STORE_KEYS = "storePathRootDir", "storePathCommitLog"


def values_in(text: str) -> dict[str, str]:
    return {entry.key: entry.value for entry in parse_properties(text)}


def changed_keys(present: str, wanted: str) -> list[str]:
    """The keys that differ between the texts of two files."""
    old = values_in(present)
    new = values_in(wanted)
    return [key for key in {**old, **new} if old.get(key) != new.get(key)]


def refuse_other_folder(host: str, present: str, wanted: str, *, is_running: bool) -> None:
    """Raise `ConfigError` if a machine whose file has the text `present` must not get the text `wanted`."""
    old = values_in(present)
    new = values_in(wanted)
    if not old:
        return
    # The folder is that of another cluster with the same names, or a colleague has changed the secret with a newer copy of it.
    if _has_other_secret(old, new):
        raise ConfigError(
            f"{host} has a secret that this cluster directory lacks: use the newest copy of the cluster directory; if the machine has "
            f"belonged to another cluster, stop it and empty its {HOME}"
        )
    # A stopped machine may have got the wrong folder by hand. The right one mends that.
    if is_running and (other := plain_host(old.get("machineName", ""))) != host:
        raise ConfigError(
            f"the name {host} resolves to a machine that runs as {other or 'something else'} (its machineName): correct the name in DNS, "
            "or the command in --ssh"
        )
    if key := next((key for key in changed_keys(present, wanted) if key in STORE_KEYS), None):
        raise ConfigError(
            f"{host} has {key}={old.get(key, '')}, and would start without its messages if that changed: write that value into its {CONF} "
            f"in the cluster directory, or stop the machine, move its data directory, and change its own {CONF} too"
        )


def refuse_older_folder(host: str, revision: str, known: Collection[str]) -> None:
    """Raise `ConfigError` if a machine has its files from a state that this copy of the folder has never had.

    This copy would undo a colleague's changes, such as a longer retention or a further machine.
    """
    if revision and revision not in known:
        raise ConfigError(
            f"{host} has its files from another copy of the cluster directory: use that copy; if it is lost, see with --dry-run what this "
            "copy would change, and then add --overwrite"
        )


def store_paths(text: str) -> tuple[PurePosixPath, PurePosixPath]:
    """The folders of a machine's store and of its first log, as a file with this text names them."""
    values = values_in(text)
    store = PurePosixPath(HOME, values.get("storePathRootDir", "~/.trmq/store").removeprefix("~/"))
    return store, PurePosixPath(HOME, values.get("storePathCommitLog", "").removeprefix("~/") or store / COMMIT_LOG)


def is_file_of(host: str, text: str, sibling: str) -> bool:
    """Whether `text` is the file of this host, in the cluster to which the file with the text `sibling` belongs."""
    values = values_in(text)
    return plain_host(values.get("machineName", "")) == host and not _has_other_secret(values, values_in(sibling))


def _has_other_secret(old: dict[str, str], new: dict[str, str]) -> bool:
    return bool(_secrets(old)) and _secrets(old).isdisjoint(_secrets(new))


def _secrets(values: dict[str, str]) -> set[Credentials]:
    found = (parse_credentials(values.get(key, ""), INNER_USER) for key in (SECRET, SECOND_SECRET, FORMER_SECRET))
    return {secret for secret in found if secret is not None}
