"""`trmq ha status`: the state of replication. It asks every broker of every group, Apache's brokers too.
`trmq ha promote` and `trmq ha demote` change the role of a running trmq broker. The other commands are for groups that
elect their master.

It shows each link from the master's side and from the slave's side, because a difference between them points to a problem.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Annotated, Any, Literal

import attrs
import trio
from cyclopts import Parameter

from trmq.cli.base.common import ago, amount
from trmq.cli.base.exit_codes import EXIT_FAILED, explain
from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, show
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.admin import BrokerInfo
from trmq.client.admin.elections import ControllerReport, controller_addresses
from trmq.client.core.broker_health import UNREACHABLE_HINT
from trmq.config.fields import peer_entries
from trmq.errors import ConfigError, ConnectionLost, RequestTimeout, TrmqError
from trmq.real_host import RealHost
from trmq.wire.bodies.report import HARuntimeInfo

from .ha_cluster import describe_deletions, disk_problem, down_groups, name_server_problems
from .ha_cluster import retire_ha as retire_ha
from .ha_elections import ask_controllers, controller_problems, describe_controller, show_controllers, voter_problems
from .ha_elections import voters_ha as voters_ha

SILENT_MS = 20_000
"""A link counts as broken after this long without data. Masters send a heartbeat every 5 s (haSendHeartbeatInterval)."""
FOLLOWING = "following"
"""The `haState` of a trmq slave that is connected to its master."""


@attrs.frozen
class BrokerReport:
    """The answers of one broker. `error` tells why it did not answer, `ha_error` why it gave no replication status."""

    info: BrokerInfo
    error: str = ""
    runtime: Mapping[str, str] = attrs.field(factory=dict)
    config: Mapping[str, str] = attrs.field(factory=dict)
    ha: HARuntimeInfo | None = None
    ha_error: str = ""


def status_ha(
    *,
    broker: Annotated[str | None, Parameter(name=["--broker", "-b"])] = None,
    check: bool = False,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Members, offsets, lag and links of every broker group. (mqadmin haStatus)

    Example: trmq ha status
    Example: trmq ha status -b a --check -o json

    Parameters
    ----------
    broker
        Only this broker group (brokerName).
    check
        Exit code 1 if something is wrong: no master, a server or a group that is down, a slave that is not in sync, a nearly full disk.
    """

    async def work(mq: Client) -> int:
        groups = await survey(mq, broker)
        if output is Output.table:
            show_groups(groups)
        else:
            show(groups, output)
        return EXIT_FAILED if check and (not groups or any(group["problems"] for group in groups)) else 0

    return with_client(work, namesrv)


def promote_ha(address: str, /, *, role: Literal["sync_master", "async_master"] = "sync_master", namesrv: NameServer = None) -> int:
    """Make a running slave the master of its group. It refuses while the old master still answers as the master.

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
    """Make a running master a slave. It first lets its slaves copy what they lack.

    Example: trmq ha demote 127.0.0.3:10911 --broker-id 2

    Parameters
    ----------
    address
        The master, as `trmq ha status` shows it.
    broker_id
        Its id as a slave: above 0, and not used by another member of the group.
    """
    return with_client(lambda mq: change_role(mq, address, "SLAVE", broker_id), namesrv)


def transfer_ha(address: str, /, *, namesrv: NameServer = None) -> int:
    """Let an elected master hand its role to one of its slaves, for example before maintenance.

    Example: trmq ha transfer 127.0.0.4:10911

    Parameters
    ----------
    address
        The slave, as `trmq ha status` shows it.
    """

    async def work(mq: Client) -> int:
        group = (await mq.admin.broker_config(address)).get("brokerName", "")
        masters = [info.address for info in await members_of(mq, group) if info.broker_id == 0]
        if not masters:
            raise ConfigError(f"no master of {group} is registered, so none can hand over: `trmq ha status` says why")
        await mq.admin.elections.transfer(masters[0], address)
        print(f"the broker at {address} is the master of {group}")
        return 0

    return with_client(work, namesrv)


def elect_ha(address: str, /, *, namesrv: NameServer = None) -> int:
    """Ask the controller to elect a slave of the SyncStateSet. The present master is not asked. (mqadmin electMaster)

    Example: trmq ha elect 127.0.0.4:10911

    Parameters
    ----------
    address
        The slave, as `trmq ha status` shows it.
    """

    async def work(mq: Client) -> int:
        await mq.admin.elections.elect(address)
        print(f"the broker at {address} is the master of its group")
        return 0

    return with_client(work, namesrv)


def forget_ha(broker: str, broker_id: int, /, *, namesrv: NameServer = None) -> int:
    """Remove the id of a broker whose store is gone from the controller. (mqadmin cleanBrokerMetadata)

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
        addresses = max(controller_addresses(report.config) for report in reports)
        if not addresses:
            raise ConfigError(f"no running broker of {broker} has a controller, and only a controller keeps ids")
        told = await mq.admin.elections.controller(addresses, [broker])
        ids = [one["id"] for one in describe_controller(broker, told)["brokers"]]
        if not told.error and broker_id not in ids:
            raise ConfigError(f"the controller knows no broker {broker_id} of {broker}; it knows {ids}")
        await mq.admin.elections.forget(addresses, reports[0].info.cluster, broker, broker_id)
        print(f"the controller has forgotten broker {broker_id} of {broker}")
        return 0

    return with_client(work, namesrv)


def controllers_ha(peers: str, /) -> int:
    """Add a node to trmq's running controller, or remove one. Start a new node first, with an empty folder and the new list.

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
    """The epochs in the log of each member of a group. Each elected master begins one. (mqadmin getBrokerEpoch)

    Example: trmq ha epochs a

    Parameters
    ----------
    broker
        The broker group (brokerName).
    """

    async def work(mq: Client) -> int:
        found, code = [], 0
        for info in await members_of(mq, broker):
            try:
                log, where = await mq.admin.elections.epochs(info.address), {"id": info.broker_id, "address": info.address}
            except (ConnectionLost, RequestTimeout) as error:
                code = explain(error)
                continue
            epochs = [entry for entry in log.epoch_list if entry.start_offset <= log.max_offset]
            found += [where | {"epoch": one.epoch, "start": one.start_offset, "end": min(one.end_offset, log.max_offset)} for one in epochs]
        show(found, output, empty=f"no log of {broker} shows an epoch")
        return code

    return with_client(work, namesrv)


async def survey(mq: Client, broker: str | None) -> list[dict[str, Any]]:
    """One group, or all, as `describe` has them. A name server that is down is a problem of each."""
    known, errors = await mq.admin.name_servers.groups()
    down = down_groups(known, broker)
    reports = [] if broker is not None and down else await ask_all(mq, await members_of(mq, broker))
    groups = describe(reports, now_ms(), await ask_controllers(mq, [report.config for report in reports])) + down
    return [group | {"problems": group["problems"] + name_server_problems(errors)} for group in groups]


async def members_of(mq: Client, broker: str | None) -> list[BrokerInfo]:
    """The registered brokers of one group, or of all. Raises `ConfigError` for an unknown group."""
    infos = await mq.admin.cluster()
    if broker is not None and broker not in {info.broker_name for info in infos}:
        known = ", ".join(sorted({info.broker_name for info in infos})) or "none"
        raise ConfigError(f"no broker group {broker} is registered at the name server; registered: {known}")
    return [info for info in infos if broker in (None, info.broker_name)]


async def change_role(mq: Client, address: str, role: str, broker_id: int) -> int:
    await mq.admin.change_role(address, role, broker_id)
    print(f"the broker at {address} now has brokerRole={role} and brokerId={broker_id}, also after a restart")
    return 0


def now_ms() -> int:
    return RealHost(".").wall_ms()


async def ask_all(mq: Client, infos: Sequence[BrokerInfo]) -> list[BrokerReport]:
    """Ask all brokers at the same time, so that their timeouts do not add up."""
    found: dict[BrokerInfo, BrokerReport] = {}

    async def one(info: BrokerInfo) -> None:
        found[info] = await ask(mq, info)

    async with trio.open_nursery() as nursery:
        for info in infos:
            nursery.start_soon(one, info)
    return [found[info] for info in infos]


async def ask(mq: Client, info: BrokerInfo) -> BrokerReport:
    try:
        runtime = await mq.admin.broker_runtime(info.address)
        config = await mq.admin.broker_config(info.address)
    except TrmqError as error:
        return BrokerReport(info, error=str(error).removesuffix(UNREACHABLE_HINT))
    try:
        return BrokerReport(info, runtime=runtime, config=config, ha=await mq.admin.ha_status(info.address))
    except TrmqError as error:
        return BrokerReport(info, runtime=runtime, config=config, ha_error=str(error))


# --- interpreting the reports


def describe(reports: Sequence[BrokerReport], now: int, controllers: Mapping[str, ControllerReport] | None = None) -> list[dict[str, Any]]:
    """One object per broker group, as `-o json` prints it. `controllers` has the report of each group that has a controller."""
    groups = []
    for (cluster, name), members in groupby(reports, lambda report: (report.info.cluster, report.info.broker_name)):
        mine = list(members)
        end = next((max_offset(report) for report in mine if report.info.broker_id == 0), None)
        described = [describe_member(report, end, now) for report in mine]
        problems = problems_of(described) + voter_problems([report.config for report in mine])
        disks = [(report.info, disk_problem(report.runtime, report.config)) for report in mine]
        problems += [f"member {info.broker_id} at {info.address}: {problem}" for info, problem in disks if problem]
        group: dict[str, Any] = {"cluster": cluster, "broker": name, "problems": problems, "members": described}
        if controllers and name in controllers:
            group["controller"] = describe_controller(name, controllers[name])
            problems += controller_problems(name, group["controller"], {report.info.address: report.config for report in mine})
        groups.append(group)
    return groups


def describe_member(report: BrokerReport, end: int | None, now: int) -> dict[str, Any]:
    """`end` is the end offset of the master's log, or None if it is unknown."""
    ha, own = report.ha, max_offset(report)
    is_slave = not is_master(report)
    return {
        "id": report.info.broker_id,
        "address": report.info.address,
        "alive": not report.error,
        "role": report.config.get("brokerRole", ""),
        **({"epoch": int(report.runtime["haEpoch"])} if "haEpoch" in report.runtime else {}),
        "max_offset": own,
        "lag_bytes": max(0, end - own) if is_slave and end is not None and own is not None else None,
        "in_sync_slaves": ha.in_sync_slave_nums if ha is not None and ha.master else None,
        "slaves": [] if ha is None or not ha.master else [describe_slave(ha, index) for index in range(len(ha.ha_connection_info))],
        "need": int(report.runtime["haNeed"]) if "haNeed" in report.runtime else None,
        "link": describe_link(report, ha, now) if ha is not None and not ha.master else None,
        "problem": report.error or refuses(report) or _other_problem(report),
        "refused": int(report.runtime.get("haRefused") or 0) if is_master(report) else None,
        "last_refusal": report.runtime.get("haProblem", "") if is_master(report) else "",
        **describe_deletions(report.runtime),
    }


def describe_slave(ha: HARuntimeInfo, index: int) -> dict[str, Any]:
    """A slave as its master sees it; `ack_offset` is the next byte it wants."""
    slave = ha.ha_connection_info[index]
    return {
        "address": slave.addr.removeprefix("/"),
        "ack_offset": slave.slave_ack_offset,
        "lag_bytes": slave.diff,
        "bytes_per_s": slave.transferred_byte_in_second,
        "in_sync": slave.in_sync,
    }


def describe_link(report: BrokerReport, ha: HARuntimeInfo, now: int) -> dict[str, Any]:
    """A slave's link to its master. Times are ms since 1970, 0 for never.

    A trmq slave reports its own state. That is more exact: in its first seconds a slave may follow without having received data.
    """
    link, own = ha.ha_client_runtime_info, report.runtime.get("haState")
    quiet = now - link.last_read_timestamp
    if not link.master_addr:
        state = "no master"
    elif link.last_read_timestamp <= 0:
        state = "never heard"
    else:
        state = f"silent for {quiet / 1000:.0f} s" if quiet > SILENT_MS else "connected"
    return {
        "state": own or state,
        "master": report.runtime.get("haMaster") or link.master_addr or "",
        "bytes_per_s": link.transferred_byte_in_second,
        "last_read_ms": link.last_read_timestamp,
        "last_write_ms": link.last_write_timestamp,
        "broken": own != FOLLOWING if own else not link.master_addr or link.last_read_timestamp <= 0 or quiet > SILENT_MS,
    }


def refuses(report: BrokerReport) -> str:
    """Why the broker refuses messages now. Only trmq brokers report this."""
    problem = report.runtime.get("storeProblem")
    return f"requests are refused: {problem}" if problem else ""


def _other_problem(report: BrokerReport) -> str:
    return ("" if is_master(report) else report.runtime.get("haProblem")) or report.ha_error or report.runtime.get("trmqLacks", "")


def is_master(report: BrokerReport) -> bool:
    return report.info.broker_id == 0 if report.ha is None else report.ha.master


def max_offset(report: BrokerReport) -> int | None:
    """The end offset of the broker's log, or None if it is unknown."""
    if report.ha is not None and report.ha.master:
        return report.ha.master_commit_log_max_offset
    text = report.runtime.get("commitLogMaxOffset", "")
    if text.isdecimal():
        return int(text)
    return None if report.ha is None else report.ha.ha_client_runtime_info.max_offset


def problems_of(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """The problems that an operator should look at, one sentence each."""
    found = []
    masters = [member for member in members if member["id"] == 0]
    slaves = [member for member in members if member["id"] != 0]
    if not masters:
        found.append("no master is registered: nothing can be sent to this group")
    for member in members:
        found += member_problems(member)
    if masters and masters[0]["alive"] and masters[0]["in_sync_slaves"] is not None and len(masters[0]["slaves"]) < len(slaves):
        found.append(f"{len(slaves)} registered, {len(masters[0]['slaves'])} connected: not every slave follows the master")
    return found


def member_problems(member: Mapping[str, Any]) -> list[str]:
    found = []
    if lacks_slaves(member):
        found.append(f"a message needs {member['need']} copies for SEND_OK, and only {1 + len(member['slaves'])} can be made now")
    who = f"member {member['id']} at {member['address']}"
    if not member["alive"]:
        found.append(f"{who} does not answer: {member['problem']}")
    elif member["problem"]:
        found.append(f"{who}: {member['problem']}")
    elif (link := member["link"]) is not None and link["broken"]:
        found.append(f"{who} has lost its master: {link['state']}")
    for slave in member["slaves"]:
        if not slave["in_sync"]:
            found.append(f"slave {slave['address']} is not in sync: {amount(slave['lag_bytes'])} behind")
    return found


def lacks_slaves(member: Mapping[str, Any]) -> bool:
    """Whether a master waits for more copies than it has slaves for."""
    return member["need"] is not None and member["need"] > 1 + len(member["slaves"])


# --- tables


def show_groups(groups: Sequence[Mapping[str, Any]]) -> None:
    members, slaves, links = rows(groups, now_ms())
    show(members, Output.table, empty="no broker is registered")
    if slaves:
        show(slaves, Output.table, title="slaves, as their masters see them")
    if links:
        show(links, Output.table, title="links to the master, as the slaves see them")
    show_controllers(groups)
    for group in groups:
        for problem in group["problems"]:
            print(f"{group['broker']}: {problem}")
        for member in group["members"]:
            if member["last_refusal"]:
                print(f"{group['broker']}: member {member['id']} refused {member['refused']} so far, the last: {member['last_refusal']}")
            if deleted := member.get("deletions"):
                last = f"the last {ago(deleted['last_ms'], now_ms())}: {deleted['last']}"
                print(f"{group['broker']}: member {member['id']} had {deleted['count']} deletions of unexpired or unread data, {last}")


def rows(groups: Sequence[Mapping[str, Any]], now: int) -> tuple[list[dict[str, Any]], list[dict[str, Any]], list[dict[str, Any]]]:
    """The three tables: members, slaves as masters see them, links as slaves see them."""
    members, slaves, links = [], [], []
    epochs = any("epoch" in member for group in groups for member in group["members"])
    for group in groups:
        for member in group["members"]:
            where = {"broker": group["broker"], "id": member["id"]}
            members.append(where | member_row(member, epochs))
            slaves += [slave_row(group, slave) for slave in member["slaves"]]
            if (link := member["link"]) is not None:
                links.append(where | link_row(link, now))
    return members, slaves, links


def member_row(member: Mapping[str, Any], with_epoch: bool) -> dict[str, Any]:
    return {
        "address": member["address"],
        "role": member["role"],
        **({"epoch": member.get("epoch")} if with_epoch else {}),
        "state": "up" if member["alive"] else "no answer",
        "max offset": member["max_offset"],
        "lag": "" if member["lag_bytes"] is None else amount(member["lag_bytes"]),
        "in sync": "" if member["in_sync_slaves"] is None else member["in_sync_slaves"],
    }


def slave_row(group: Mapping[str, Any], slave: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "broker": group["broker"],
        "slave": slave["address"],
        "ack offset": slave["ack_offset"],
        "lag": amount(slave["lag_bytes"]),
        "per second": amount(slave["bytes_per_s"]),
        "in sync": "yes" if slave["in_sync"] else "NO",
    }


def link_row(link: Mapping[str, Any], now: int) -> dict[str, Any]:
    return {
        "master": link["master"],
        "link": link["state"],
        "per second": amount(link["bytes_per_s"]),
        "last read": ago(link["last_read_ms"], now),
        "last report": ago(link["last_write_ms"], now),
    }
