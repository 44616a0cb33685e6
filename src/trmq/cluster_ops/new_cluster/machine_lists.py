"""Adds machines to the operator's folder, and removes them.

A machine keeps its voter id for as long as it is in the cluster, because its store belongs to that id. A new one gets the lowest free id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from trmq.config.fields import is_loopback
from trmq.config.properties import decode_properties, with_values
from trmq.errors import ConfigError
from trmq.relay.ports import MEMBER_STEPS

from .cluster_folder import ClusterFolder, Files, Values
from .folders import AUTHORITY, CA_CERTIFICATE, CA_KEY, CERTIFICATE, CONF, KEY, RESERVED, UPKEEP, folder_name

VOTERS_MIN = 3
MACHINES_MAX = len(MEMBER_STEPS) - 1
"""The proxy has ports for this many brokers of a group."""


def check_hosts(hosts: Sequence[str]) -> None:
    """Raise `ConfigError` if one of a cluster's machines has the name of another folder, or if the others could not reach it."""
    for host in hosts:
        if host in RESERVED:
            raise ConfigError(
                f"a machine cannot be called {host}, because each machine gets a subdirectory of its name in the cluster directory, and "
                f"{host} is reserved there: give that machine's full name, or its address"
            )
        if is_loopback(host) and not all(map(is_loopback, hosts)):
            raise ConfigError(f"{host} is a loopback address, which the other machines cannot reach: give that machine's name or address")


def add_machines(folder: ClusterFolder, hosts: Sequence[str], *, is_standby: bool) -> None:
    """Write a folder for each of these machines, and list them in all files. A machine that is there already stays as it is.

    Raises `ConfigError`, and then changes nothing.
    """
    present = folder.any_machine()
    for host in set(hosts).intersection(present.machine_hosts if is_standby else present.standby_hosts):
        raise ConfigError(
            f"{host} is in the other site, and cannot be both a voter and a standby: run `trmq cluster remove-machine {host}` and `trmq "
            "cluster roll` before you add it again"
        )
    new = [host for host in hosts if host not in present.all_hosts]
    check_hosts([*present.all_hosts, *new])
    ids = dict(present.voter_id_of)
    for host in new:
        if (folder.top / folder_name(host) / CONF).exists():
            raise ConfigError(
                f"{folder.top / folder_name(host)} belongs to an application, so it cannot be the directory of the machine {host}: give "
                "the machine's full name, or its address"
            )
        # A machine that no roll has stopped yet still runs with its id.
        ids[host] = folder.notes.removed.pop(host, "") or _free_id([*ids.values(), *folder.notes.removed.values()])
    voters = [*present.machine_hosts, *(() if is_standby else new)]
    standbys = [*present.standby_hosts, *(new if is_standby else ())]
    lists = _lists(voters, standbys, ids)
    files = folder.edited_machines(lists) | _client_files(folder, [*voters, *standbys])
    for host in new:
        files |= _new_files(folder, host, lists)
    folder.commit(files)


def remove_machines(folder: ClusterFolder, hosts: Sequence[str]) -> None:
    """Take these machines out of all files, and set their folders aside. If only standbys remain, they become the first site.

    Raises `ConfigError`, and then changes nothing.
    """
    present = folder.any_machine()
    for host in hosts:
        if host not in present.all_hosts and not (folder.top / _aside(host)).exists():
            raise ConfigError(f"{host} is not a machine of this cluster: choose from {', '.join(present.all_hosts)}")
    leaving = [host for host in hosts if host in present.all_hosts]
    voters = [host for host in present.machine_hosts if host not in leaving]
    standbys = [host for host in present.standby_hosts if host not in leaving]
    if not voters:
        voters, standbys = standbys, voters
    if len(voters) < VOTERS_MIN:
        raise ConfigError(
            f"with {len(voters)} voters, the loss of one stops all sends: first add a machine with `trmq cluster add-machine`"
        )
    files = _client_files(folder, [*voters, *standbys])
    for host in (*voters, *standbys):
        files |= folder.edited(folder_name(host), _lists(voters, standbys, present.voter_id_of))
    for host in leaving:
        folder.notes.removed[host] = present.voter_id_of[host]
        for name, content in folder.files_of(folder_name(host)).items():
            files[f"{_aside(host)}/{name}"] = content
            files[f"{folder_name(host)}/{name}"] = None
    folder.commit(files)


def _aside(host: str) -> str:
    """Where the files of a removed machine are kept. Its certificate is needed to revoke it."""
    return f"{UPKEEP}/removed/{folder_name(host)}"


def _free_id(taken: Sequence[str]) -> str:
    for number in range(MACHINES_MAX):
        if f"n{number}" not in taken:
            return f"n{number}"
    raise ConfigError(f"a cluster has at most {MACHINES_MAX} machines: first remove one, and run `trmq cluster roll`")


def _lists(voters: Sequence[str], standbys: Sequence[str], ids: Mapping[str, str]) -> Values:
    """The keys that list these machines. A key that would only repeat its default is left out, because release 0.4 does not know it."""
    listed = [ids[host] for host in (*voters, *standbys)]
    is_in_order = listed == [f"n{at}" for at in range(len(listed))]
    return {
        "machines": ";".join(voters),
        "standbyMachines": ";".join(standbys) or None,
        "voterIds": None if is_in_order else ";".join(listed),
    }


def _client_files(folder: ClusterFolder, hosts: Sequence[str]) -> Files:
    """The files of the operator and the applications, with the name servers of both sites."""
    return {path: text for name in folder.clients() for path, text in folder.edited(name, {"machines": ";".join(hosts)}).items()}


def _new_files(folder: ClusterFolder, host: str, lists: Values) -> Files:
    """The folder of a new machine: a copy of the first machine's, with its own name, key and certificate."""
    files = folder.files_of(folder_name(folder.any_machine().own_host))
    files[CONF] = with_values(decode_properties(files[CONF]), lists | {"machineName": host}).encode()
    if CERTIFICATE in files:
        files |= _key_and_certificate(folder, host)
    return {f"{folder_name(host)}/{name}": content for name, content in files.items()}


def _key_and_certificate(folder: ClusterFolder, host: str) -> dict[str, bytes]:
    """Make a key and a certificate for a new machine. It also gets the names that all machines share, such as a floating address."""
    from trmq.tls.authority import Authority, names_in, new_key

    place = folder.top / AUTHORITY
    try:
        authority = Authority((place / CA_KEY).read_bytes(), (place / CA_CERTIFICATE).read_bytes())
        names = [set(names_in((folder.top / folder_name(other) / CERTIFICATE).read_bytes())) for other in folder.machines()]
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot sign a certificate for {host} ({error}): restore the directory {place}, which `trmq cluster init` wrote"
        ) from None
    shared = set.intersection(*names).difference(folder.machines())
    key = new_key()
    return {KEY: key, CERTIFICATE: authority.issue(key, [host, *sorted(shared)])}
