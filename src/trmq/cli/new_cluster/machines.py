"""`trmq cluster configure`, `add-machine` and `remove-machine`. They change the operator's folder, and connect to no server."""

from __future__ import annotations

import shlex

from trmq.cli.servers.group_keys import refuse_port_conflicts
from trmq.cluster_ops.new_cluster import rounds
from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder, Values, open_folder
from trmq.cluster_ops.new_cluster.folders import CONF, OPERATOR, folder_name
from trmq.cluster_ops.new_cluster.machine_lists import add_machines, remove_machines
from trmq.cluster_ops.new_cluster.ports import port_lines
from trmq.cluster_ops.processes.nodes import name_of
from trmq.config import BrokerConfig, load_broker
from trmq.errors import ConfigError

from .common import FOLDER, Folder, check_cryptography, checked_hosts, command_for

OWN_COMMANDS = {
    **dict.fromkeys(("machines", "machineName", "standbyMachines", "voterIds"), "use `trmq cluster add-machine` or `remove-machine`"),
    **dict.fromkeys((rounds.OPERATOR_USER, rounds.SECOND_OPERATOR_USER), "use `trmq cluster change-password`"),
    **dict.fromkeys((rounds.SECRET, rounds.SECOND_SECRET, rounds.FORMER_SECRET), "use `trmq cluster change-secret`"),
    **dict.fromkeys(
        ("listenPort", "machineNamesrvPort", "brokerName"), "machines with different values do not work together, so edit all files at once"
    ),
}
"""The keys that `configure` refuses, each with what to do instead."""


def configure_cluster(*settings: str, folder: Folder = FOLDER) -> int:
    """Change settings in the files of all machines. `trmq cluster roll` then copies these files to the machines.

    Example: trmq cluster configure fileReservedTime=168 autoCreateTopicEnable=false
    Example: trmq cluster configure brokerGroups=2

    Parameters
    ----------
    settings
        KEY=VALUE, or KEY= to remove a setting. `trmq config keys` lists the settings.
    """
    values = _values_of(settings)
    with open_folder(folder) as cluster:
        before = cluster.any_machine()
        files = cluster.edited_machines(values)
        first = f"{folder_name(before.own_host)}/{CONF}"
        loaded = load_broker((files[first] or b"").decode(), str(cluster.top / first))
        refuse_port_conflicts(loaded.config, max(1, loaded.config.broker_groups), loaded.config.machine_namesrv_port)
        cluster.commit(files)
        lines = [f"The files of {', '.join(before.all_hosts)} have these settings now."]
        lines += [f"Warning: {warning}" for warning in loaded.warnings]
        lines += [f"Warning: the setting {key} has no effect in trmq." for key in loaded.unneeded if key in values]
        lines += _new_ports(before, loaded.config)
        lines += ["", "Next:", f"  {command_for(folder, 'roll')}"]
        for number in range(before.broker_groups + 1, loaded.config.broker_groups + 1):
            lines += [f"  {add_command(cluster, name_of(before.broker_name, number))}"]
    print("\n".join(lines))
    return 0


def _values_of(settings: tuple[str, ...]) -> Values:
    values: Values = {}
    for setting in settings or ("",):
        key, mark, value = (part.strip() for part in setting.partition("="))
        if not (key and mark):
            raise ConfigError(f"{setting!r} is not a setting: give KEY=VALUE, such as fileReservedTime=168, or KEY= to remove a setting")
        if key in OWN_COMMANDS:
            raise ConfigError(f"{key} cannot be changed in this way: {OWN_COMMANDS[key]}")
        values[key] = value or None
    return values


def add_command(cluster: ClusterFolder, group: str) -> str:
    """The command line that gives a new broker group its users and topics."""
    return f"trmq cluster add {group} --ordered later -c {shlex.quote(str(cluster.top / OPERATOR / CONF))}"


def add_machine_cluster(*machines: str, standby: bool = False, folder: Folder = FOLDER) -> int:
    """Write a directory with a certificate for each new machine, and add the machine to all files. `trmq cluster roll` then starts it.

    Example: trmq cluster add-machine mq4 mq5
    Example: trmq cluster add-machine west1 west2 west3 --standby

    Parameters
    ----------
    machines
        Host names or IP addresses, by which applications and the other machines reach them.
    standby
        The new machines belong to the standby site: they copy all messages, but have no vote until `trmq ha switch`.
    """
    if not (hosts := checked_hosts(machines)):
        raise ConfigError("name the new machines: trmq cluster add-machine mq4 mq5")
    with open_folder(folder) as cluster:
        before = cluster.any_machine()
        if before.accepts_tls:
            check_cryptography()
        add_machines(cluster, hosts, is_standby=standby)
        after = cluster.any_machine()
        lines = [*_describe(after), "", "Open these TCP ports on each machine, also for the new ones, and only for:", *port_lines(after)]
        lines += ["", f"Run deploy/systemd/install as root on {', '.join(hosts)}. Then, here:", f"  {command_for(folder, 'roll')}"]
        lines += ["", f"Only after the roll, give the applications their files, which now list the new machines: {_client_paths(cluster)}"]
    print("\n".join(lines))
    return 0


def remove_machine_cluster(*machines: str, folder: Folder = FOLDER) -> int:
    """Remove machines from all files. `trmq cluster roll` then removes them from the voters, and stops them.

    Example: trmq cluster remove-machine mq4 mq5

    Parameters
    ----------
    machines
        The machines, by their names in the files. They may be running or lost.
    """
    if not (hosts := checked_hosts(machines)):
        raise ConfigError("name the machines to remove: trmq cluster remove-machine mq4 mq5")
    with open_folder(folder) as cluster:
        remove_machines(cluster, hosts)
        lines = [*_describe(cluster.any_machine()), "", "Next:", f"  {command_for(folder, 'roll')}"]
        lines += ["", f"Give the applications their files, which no longer list {', '.join(hosts)}: {_client_paths(cluster)}"]
        lines += ["An application that knows none of the remaining machines needs its new file before the roll."]
    print("\n".join(lines))
    return 0


def _describe(config: BrokerConfig) -> list[str]:
    """Say which machines the files list, and warn of numbers that survive less than an operator may expect."""
    voters = config.machine_hosts
    lines = [f"The files list the machines {', '.join(voters)}."]
    if config.standby_hosts:
        lines += [f"The standby site has {', '.join(config.standby_hosts)}."]
    if len(voters) % 2 == 0:
        lines += [f"Warning: {len(voters)} machines tolerate no more failures than {len(voters) - 1} machines, so an odd number is better."]
        lines += ["To replace a machine, run both add-machine and remove-machine before the roll."]
    if 0 < len(config.standby_hosts) < 3:
        lines += ["Warning: after a switch to a standby site with fewer than three machines, the loss of one of them stops all sends."]
    return lines


def _new_ports(before: BrokerConfig, after: BrokerConfig) -> list[str]:
    if port_lines(before) == port_lines(after):
        return []
    return ["", "First open these TCP ports on each machine, and only for:", *port_lines(after)]


def _client_paths(cluster: ClusterFolder) -> str:
    return ", ".join(str(cluster.top / name / CONF) for name in cluster.clients() if name != OPERATOR) or "none"
