"""`trmq cluster init`: writes the files of a new cluster, and says what to do with them."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path

from trmq.cli.base.options import Switch
from trmq.cli.servers.group_keys import refuse_port_conflicts
from trmq.cluster_ops.new_cluster.cluster_folder import first_notes
from trmq.cluster_ops.new_cluster.folders import APPLICATIONS, CONF, OPERATOR, NewCluster, folder_name, write_new
from trmq.cluster_ops.new_cluster.machine_lists import check_hosts
from trmq.cluster_ops.new_cluster.ports import port_lines
from trmq.cluster_ops.new_cluster.scraping import prometheus_lines
from trmq.config import BrokerConfig, load_broker
from trmq.config.fields import is_loopback
from trmq.config.machine import GROUPS_MAX
from trmq.errors import ConfigError

from .common import FOLDER, Names, check_cryptography, checked_hosts, command_for

MACHINE_COUNTS = (3, 5, 7)


def init_cluster(
    *machines: str,
    folder: Path = FOLDER,
    groups: int = 1,
    extra_name: Names = None,
    users: Switch = True,
    tls: Switch = True,
    sync_flush: Switch = True,
) -> int:
    """Write a directory for each machine of a new cluster, one for applications, and one for the operator. It overwrites nothing.

    Example: trmq cluster init mq1 mq2 mq3

    Parameters
    ----------
    machines
        Host names or IP addresses, by which applications and the other machines reach them.
    folder
        The cluster directory, in which the other directories are created.
    groups
        The number of broker groups. Each uses one core of each machine.
    extra_name
        An additional name or address for all certificates, such as a virtual IP; may be repeated.
    users
        Brokers, the console and lists of topics need a user, and metrics a token. Only the machines and the operator can change routes.
    tls
        All connections use TLS, with certificates of a new CA.
    sync_flush
        A send is acknowledged when a majority of the machines has it on the disk. So the message survives a power cut of all machines.
    """
    if not 1 <= groups <= GROUPS_MAX:
        raise ConfigError(f"--groups {groups}: give a number from 1 to {GROUPS_MAX}")
    if extra_name and not tls:
        raise ConfigError(
            "--extra-name is a name in the certificates, and --no-tls creates no certificates: give only one of the two options"
        )
    if tls:
        check_cryptography()
    cluster = NewCluster(
        hosts=_machine_hosts(machines),
        groups=groups,
        extra_names=checked_hosts(extra_name or ()),
        has_users=users,
        has_tls=tls,
        has_sync_flush=sync_flush,
    )
    config = load_broker(cluster.machine_file(cluster.hosts[0])).config
    refuse_port_conflicts(config, groups, config.machine_namesrv_port)
    folder = folder.expanduser()
    write_new(folder, cluster.folders() | first_notes())
    print("\n".join(_next_steps(cluster, config, folder)))
    return 0


def _machine_hosts(words: Sequence[str]) -> tuple[str, ...]:
    """Parse the machines of a new cluster. Raises `ConfigError` if their number or one of their names does not suit."""
    hosts = checked_hosts(words)
    if len(hosts) not in MACHINE_COUNTS:
        raise ConfigError(
            f"a majority of the machines must survive a failure, so give 3, 5 or 7 machines and not {len(hosts)}: trmq cluster init mq1 "
            "mq2 mq3"
        )
    check_hosts(hosts)
    return hosts


def _next_steps(cluster: NewCluster, config: BrokerConfig, folder: Path) -> list[str]:
    """The lines that tell the operator how to start the cluster, and the risk of each protection that is switched off."""

    def path(*names: str) -> str:
        return shlex.quote(str(folder.joinpath(*names)))

    lines = [f"Wrote {folder}. Keep this directory safe: you need it for each later change of the cluster, and for a restore.", ""]
    if is_loopback(cluster.hosts[0]):
        lines += ["Start each machine in a terminal of its own:"]
        lines += [f"  trmq serve -c {path(folder_name(host), CONF)}" for host in cluster.hosts]
    else:
        lines += ["Open these TCP ports on each machine, and only for:"]
        lines += port_lines(config)
        lines += [
            "",
            "Run deploy/systemd/install as root on each machine. Then start the machines from here:",
            f"  {command_for(folder, 'roll')}",
        ]
        lines += ["", f"Without systemd, copy each machine's directory to that machine, and run `trmq serve -c FOLDER/{CONF}` there."]
    lines += ["", "Then, here:", f"  echo hello | trmq produce orders -c {path(APPLICATIONS, CONF)}"]
    lines += [f"  trmq ha status -c {path(OPERATOR, CONF)}"]
    if cluster.has_users:
        lines += ["", "Prometheus needs a token.", *prometheus_lines(folder)]
    else:
        lines += ["", "Without users, anybody who can connect to the cluster's ports can read and delete all messages."]
    if not cluster.has_tls:
        lines += ["", "Without TLS, anybody on the network can read messages and new passwords."]
    if not cluster.has_sync_flush:
        lines += ["", "Without the synchronous flush, a power cut of most machines at once can lose acknowledged messages."]
    return lines
