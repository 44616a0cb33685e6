"""`trmq ha status`: the state of replication. It asks every broker of every group, Apache's brokers too.
`trmq ha promote` and `trmq ha demote` change the role of a running trmq broker. The other commands are for groups that
elect their master.

`status` shows each link from the master's side and from the slave's side, because a difference between them points to a problem.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from trmq.cli.base.common import ago, amount
from trmq.cli.base.exit_codes import EXIT_FAILED, explain
from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, show
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.admin.elections import controller_addresses
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.cluster import now_ms, survey
from trmq.cluster_ops.survey.elections import describe_controller
from trmq.cluster_ops.survey.reports import ask_all, members_of
from trmq.cluster_ops.survey.verdict import verdict
from trmq.config.fields import peer_entries
from trmq.errors import ConfigError, ConnectionLost, RequestTimeout
from trmq.wire.bodies.machine_names import host_of

from .give_up import give_up_ha as give_up_ha
from .ha_cluster import retire_ha as retire_ha
from .ha_elections import named_brokers, show_controllers
from .ha_elections import voters_ha as voters_ha
from .ha_resend import resend_ha as resend_ha
from .ha_switch import switch_ha as switch_ha


def status_ha(
    *,
    broker: Annotated[str | None, Parameter(name=["--broker", "-b"])] = None,
    check: bool = False,
    strict: bool = False,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Show the health, brokers, offsets and replication lag of every broker group. (mqadmin haStatus)

    Example: trmq ha status
    Example: trmq ha status -b a --check -o json

    Parameters
    ----------
    broker
        Only this broker group (brokerName).
    check
        Exit code 1 if something is wrong: no master, a server or a group that is down, a slave that is not in sync, a nearly full disk,
        a damaged data directory.
    strict
        Like --check, and a warning gives exit code 1 too: settings that differ within a broker group, voters that share one zone,
        a controller that cannot be reached through the proxy, a standby that is missing or far behind, damage that was repaired,
        a certificate that expires within 14 days, or messages that were lost in a forced switch.
    """

    async def work(mq: Client) -> int:
        groups = await survey(mq, broker)
        refuse_verdict(groups)
        if output is Output.table:
            print(verdict(groups, broker))
            show_groups(groups)
        else:
            show(groups, output)
        failed = not groups or any(group["problems"] or (strict and "warnings" in group) for group in groups)
        return EXIT_FAILED if failed and (check or strict) else 0

    return with_client(work, namesrv)


def refuse_verdict(groups: Sequence[Mapping[str, Any]]) -> None:
    """Raise `ConfigError` if all broker groups refuse the user. That says nothing about their health."""
    if groups and all(group.get("denied") for group in groups):
        refusal = next(member["problem"] for member in groups[0]["members"] if member.get("denied"))
        raise ConfigError(f"the brokers run, but refuse this user, so their state is unknown: {refusal}")


def promote_ha(address: str, /, *, role: Literal["sync_master", "async_master"] = "sync_master", namesrv: NameServer = None) -> int:
    """Make a running slave the master of its group. The command fails while the old master still answers as the master.

    For a master whose slaves are gone for good, it says that the master shall go on alone.

    Example: trmq ha promote 127.0.0.4:10911

    Parameters
    ----------
    address
        The slave, as `trmq ha status` shows it.
    role
        Whether the new master waits for a slave before it answers SEND_OK.
    """
    return with_client(lambda mq: change_role(mq, address, role.upper(), 0), namesrv)


def demote_ha(address: str, /, *, broker_id: int, namesrv: NameServer = None) -> int:
    """Make a running master a slave. The master first lets its slaves catch up.

    Example: trmq ha demote 127.0.0.3:10911 --broker-id 2

    Parameters
    ----------
    address
        The master, as `trmq ha status` shows it.
    broker_id
        Its id as a slave: above 0, and not used by another broker of the group.
    """
    return with_client(lambda mq: change_role(mq, address, "SLAVE", broker_id), namesrv)


def transfer_ha(
    address: str, /, *, broker: Annotated[str | None, Parameter(name=["--broker", "-b"])] = None, namesrv: NameServer = None
) -> int:
    """Transfer leadership from an elected master to one of its slaves, for example before maintenance.

    Example: trmq ha transfer mq2
    Example: trmq ha transfer 127.0.0.4:10911

    Parameters
    ----------
    address
        The slave, as `trmq ha status` shows it, or only its machine.
    broker
        The broker group (brokerName), if that machine has several.
    """
    return with_client(lambda mq: transfer(mq, address, broker), namesrv)


async def transfer(mq: Client, address: str, broker: str | None = None) -> int:
    """Make the slave at this address, or on this host, the master of its group. Returns the exit code."""
    slave = await _own_address(mq, await _with_port(mq, address, broker))
    config = await mq.admin.broker_config(slave)
    group = config.get("brokerName", "")
    if broker not in (None, group):
        raise ConfigError(
            f"the broker at {slave} belongs to {group}, not to {broker}: give the machine's name without a port, or leave -b out"
        )
    masters = [info.address for info in await members_of(mq, group) if info.broker_id == 0]
    if not masters:
        raise ConfigError(f"no master of {group} is registered, so leadership cannot be transferred: `trmq ha status` says why")
    async with named_brokers(mq, group) if config.get("machineName") else nullcontext():
        await mq.admin.elections.transfer(masters[0], slave)
    print(f"the broker at {slave} is the master of {group}")
    return 0


async def _with_port(mq: Client, word: str, broker: str | None) -> str:
    """The address that an operator means by an address or a host. Raises `ConfigError` unless a host has exactly one broker."""
    if re.fullmatch(r"([^:]*|\[.*\]):\d+", word):
        return word
    infos = await members_of(mq, broker, with_standbys=True)
    found = [info for info in infos if host_of(info.address).lower() == word.strip("[]").lower()]
    if not found:
        hosts = ", ".join(sorted({host_of(info.address) for info in infos})) or "none"
        raise ConfigError(f"no broker on {word!r} is registered: start it, or name one of these machines: {hosts}")
    if len(found) > 1:
        choices = ", ".join(f"{info.address} of {info.broker_name}" for info in found)
        raise ConfigError(f"{word} has several brokers ({choices}): add -b GROUP, or give an address with its port")
    return found[0].address


def elect_ha(address: str, /, *, namesrv: NameServer = None) -> int:
    """Ask the controller to elect a slave of the SyncStateSet. The present master is not asked. (mqadmin electMaster)

    Example: trmq ha elect 127.0.0.4:10911

    Parameters
    ----------
    address
        The slave, as `trmq ha status` shows it.
    """

    async def work(mq: Client) -> int:
        slave = await _own_address(mq, address)
        await mq.admin.elections.elect(slave)
        print(f"the broker at {slave} is the master of its group")
        return 0

    return with_client(work, namesrv)


def forget_ha(broker: str, broker_id: int, /, *, namesrv: NameServer = None) -> int:
    """Remove a broker's id from the controller, after the broker's data directory was lost. (mqadmin cleanBrokerMetadata)

    Example: trmq ha forget a 3

    Parameters
    ----------
    broker
        The broker group (brokerName). One of its brokers must run.
    broker_id
        The id at the controller, as `trmq ha status` shows it.
    """

    async def work(mq: Client) -> int:
        reports = await ask_all(mq, await members_of(mq, broker))
        # `max` prefers a broker that has controller addresses to one that has none.
        addresses = max(controller_addresses(report.config) for report in reports)
        if not addresses:
            raise ConfigError(f"no running broker of {broker} has a controller, and only a controller keeps broker ids")
        told = await mq.admin.elections.controller(addresses, [broker])
        ids = [one["id"] for one in describe_controller(broker, told)["brokers"]]
        if not told.error and broker_id not in ids:
            raise ConfigError(f"the controller knows no broker {broker_id} of {broker}; it knows {ids}")
        await mq.admin.elections.forget(addresses, reports[0].info.cluster, broker, broker_id)
        print(f"the controller has forgotten broker {broker_id} of {broker}")
        return 0

    return with_client(work, namesrv)


def controllers_ha(peers: str, /) -> int:
    """Add a node to trmq's running controller, or remove one. Start a new node first, with an empty directory and the new list.

    Example: trmq ha controllers "n0-127.0.0.1:9878;n1-127.0.0.2:9878;n2-127.0.0.3:9878;n3-127.0.0.4:9878"

    Parameters
    ----------
    peers
        The new value of controllerDLegerPeers. It has one node more or less than the present one.
    """

    async def work(mq: Client) -> int:
        await mq.admin.elections.change_controllers(peers)
        print(f"the controller's nodes are now {', '.join(member for member, _ in peer_entries(peers))}")
        print("write this list into each node's controllerDLegerPeers, and its addresses into each broker's controllerAddr")
        return 0

    return with_client(work, None)


def epochs_ha(broker: str, /, *, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """The epochs in the log of each broker of a group. Each elected master begins a new epoch. (mqadmin getBrokerEpoch)

    Example: trmq ha epochs a

    Parameters
    ----------
    broker
        The broker group (brokerName).
    """

    async def work(mq: Client) -> int:
        found = []
        code = 0
        for info in await members_of(mq, broker, with_standbys=True):
            try:
                log = await mq.admin.elections.epochs(info.address)
                where = {"id": info.broker_id, "address": info.address}
            except (ConnectionLost, RequestTimeout) as error:
                code = explain(error)
                continue
            epochs = [entry for entry in log.epoch_list if entry.start_offset <= log.max_offset]
            found += [where | {"epoch": one.epoch, "start": one.start_offset, "end": min(one.end_offset, log.max_offset)} for one in epochs]
        show(found, output, empty=f"no log of {broker} shows an epoch")
        return code

    return with_client(work, namesrv)


async def _own_address(mq: Client, address: str) -> str:
    """The own address of the broker that the operator means by `address`.

    An operator may name a port of the proxy, which leads to another broker after the command.
    """
    return await Internals(mq.admin).proxied.own_address(address)


async def change_role(mq: Client, address: str, role: str, broker_id: int) -> int:
    address = await _own_address(mq, address)
    await mq.admin.change_role(address, role, broker_id)
    print(f"the broker at {address} now has brokerRole={role} and brokerId={broker_id}, also after a restart")
    return 0


# --- tables


def show_groups(groups: Sequence[Mapping[str, Any]]) -> None:
    """Print the tables of `trmq ha status`, and below them each group's problems, warnings, refusals and deletions, and the advice."""
    members, slaves, links = rows(groups, now_ms())
    show(members, Output.table, empty="no broker is registered")
    if slaves:
        show(slaves, Output.table, title="slaves, as their masters see them")
    if links:
        show(links, Output.table, title="links to the master, as the slaves see them")
    if standbys := [standby_row(group, one) for group in groups if "sites" in group for one in group["sites"]["standbys"]]:
        show(standbys, Output.table, title="standbys")
    show_controllers(groups)
    for group in groups:
        for problem in group["problems"]:
            print(f"{group['broker']}: {problem}")
        for warning in group.get("warnings", ()):
            print(f"{group['broker']}: warning: {warning}")
        for member in group["members"]:
            who = member["address"] if "machines" in group else f"member {member['id']}"
            if member["last_refusal"]:
                print(
                    f"{group['broker']}: {who} has refused {member['refused']} replication connection(s) so far, most recently: "
                    f"{member['last_refusal']}"
                )
    for advice in dict.fromkeys(sentence for group in groups for sentence in group.get("advice", ())):
        print(f"advice: {advice}")


def rows(groups: Sequence[Mapping[str, Any]], now: int) -> tuple[list[dict[str, Any]], list[dict[str, Any]], list[dict[str, Any]]]:
    """The three tables: members, slaves as masters see them, links as slaves see them."""
    members = []
    slaves = []
    links = []
    epochs = any("epoch" in member for group in groups for member in group["members"])
    # On whole machines, the address names a broker. Its id would be a second name, which changes with its role.
    has_ids = not all("machines" in group for group in groups if group["members"])
    for group in groups:
        for member in group["members"]:
            where = {"broker": group["broker"]} | ({"id": member["id"]} if has_ids else {"address": member["address"]})
            members.append(where | member_row(member, epochs))
            slaves += [slave_row(group, slave) for slave in member["slaves"]]
            if (link := member["link"]) is not None:
                links.append(where | link_row(link, now))
    return members, slaves, links


def member_row(member: Mapping[str, Any], with_epoch: bool) -> dict[str, Any]:
    return {
        "address": member["address"],
        "role": "FENCED" if "fenced" in member else "STANDBY" if "standby" in member else member["role"],
        **({"epoch": member.get("epoch")} if with_epoch else {}),
        "state": _state(member),
        "max offset": member["max_offset"],
        "lag": "" if member["lag_bytes"] is None else amount(member["lag_bytes"]),
        "in sync": "" if member["in_sync_slaves"] is None else member["in_sync_slaves"],
    }


def _state(member: Mapping[str, Any]) -> str:
    if not member["alive"]:
        return "refuses this user" if member.get("denied") else "no answer"
    return "up, read-only" if member["read_only"] else "up"


def slave_row(group: Mapping[str, Any], slave: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "broker": group["broker"],
        "slave": slave.get("broker_address", slave["address"]),
        "ack offset": slave["ack_offset"],
        "lag": amount(slave["lag_bytes"]),
        "per second": amount(slave["bytes_per_s"]),
        "in sync": "yes" if slave["in_sync"] else "NO",
    }


def standby_row(group: Mapping[str, Any], standby: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "broker": group["broker"],
        "standby": group.get("machines", {}).get(standby["member"], standby["member"]),
        "address": standby["address"] or "",
        "state": standby["state"],
        "behind": "" if standby["behind_s"] is None else f"{standby['behind_s']:,.1f} s",
    }


def link_row(link: Mapping[str, Any], now: int) -> dict[str, Any]:
    return {
        "master": link["master"],
        "link": link["state"],
        "per second": amount(link["bytes_per_s"]),
        "last read": ago(link["last_read_ms"], now),
        "last report": ago(link["last_write_ms"], now),
    }
