"""The members, links and problems of each broker group, from the reports of its brokers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from trmq.client.admin.elections import ControllerReport
from trmq.client.core.master_check import Unreached
from trmq.common.plain_text import amount
from trmq.common.usage import FULL_FIELD, NEARLY_FULL_FIELD
from trmq.wire.bodies.report import HARuntimeInfo
from trmq.wire.bodies.sites import names_in
from trmq.wire.certificate_end import CERTIFICATE_FIELD
from trmq.wire.group_state import WAITING_FIELD
from trmq.wire.signature import AWAITS_USERS
from trmq.wire.transaction import UNDECIDED_FIELD

from .damage import damage_problems, describe_damage, repair_warnings
from .disks import disk_problem, holder_warnings
from .elections import controller_problems, describe_controller
from .fitness import fitness_problems
from .reports import BrokerReport, is_read_only, refused_by_all
from .settings import setup_warnings
from .sites import GroupSites
from .starting import StartingBroker
from .verdict import spare_brokers

SILENT_MS = 20_000
"""A link counts as broken after this long without data. Masters send a heartbeat every 5 s (haSendHeartbeatInterval)."""
SKEW_MAX_MS = 5000
"""A wall clock that is further from its group's clock is a problem."""
WARNING_FIELDS = "haMissedMaster", AWAITS_USERS, NEARLY_FULL_FIELD, CERTIFICATE_FIELD, UNDECIDED_FIELD, WAITING_FIELD
"""The fields of a broker's runtime info that hold a warning."""
FOLLOWING = "following"
"""The `haState` of a trmq slave that is connected to its master."""


def describe(
    reports: Sequence[BrokerReport],
    now: int,
    controllers: Mapping[str, ControllerReport] | None = None,
    unreached: Mapping[str, Unreached] | None = None,
    generations: Mapping[str, int] | None = None,
    starting: Sequence[StartingBroker] = (),
) -> list[dict[str, Any]]:
    """Describe each broker group with its members, problems and warnings, as `-o json` prints it.

    The `reports` of one group must be adjacent. `now` is the wall time in ms. `controllers` has the report of each group that has a
    controller, and `generations` the generation that the name servers know.
    """
    groups = []
    for (cluster, name), members in groupby(reports, lambda report: (report.info.cluster, report.info.broker_name)):
        mine = list(members)
        waiting = [one for one in starting if one.group == name]
        sites = GroupSites(mine, (generations or {}).get(name, 0), {one.voter for one in waiting})
        end = next((max_offset(report) for report in sites.main if report.info.broker_id == 0), None)
        described = [describe_member(report, end, now) | sites.marks(report) for report in mine]
        problems = problems_of([describe_member(report, end, now) for report in sites.main]) + sites.problems()
        problems += _room_problems(sites.main) + fitness_problems(sites.main, (unreached or {}).get(name))
        problems += damage_problems(described) + [one.problem for one in waiting]
        group: dict[str, Any] = {"cluster": cluster, "broker": name, "problems": problems, "members": described}
        reported = [report.runtime[key] for report in mine for key in WARNING_FIELDS if key in report.runtime]
        # The group works without its standbys, so their problems become warnings.
        troubles = [problem for report in sites.standbys for problem in member_problems(describe_member(report, end, now))]
        if of_sites := sites.describe(troubles + _room_problems(sites.standbys)):
            group["sites"] = of_sites
            reported += of_sites["warnings"]
        if held := [warning for report in sites.main if is_master(report) for warning in holder_warnings(report.runtime)]:
            group["retention_warnings"] = held
            reported += held
        if warnings := reported + repair_warnings(described) + setup_warnings(mine):
            group["warnings"] = warnings
        controller = (controllers or {}).get(name)
        if controller is not None and controller.is_hidden:
            group["warnings"] = [*warnings, f"the SyncStateSet is not checked, because {controller.error}"]
        elif controller is not None:
            group["controller"] = describe_controller(name, controller)
            configs = {report.info.address: report.config for report in mine}
            problems += controller_problems(name, group["controller"], configs, {one.address for one in waiting})
        if ending := [report.runtime[CERTIFICATE_FIELD] for report in mine if CERTIFICATE_FIELD in report.runtime]:
            group["certificate_warnings"] = ending
        # Brokers that refuse the user tell nothing. Their voters would count as missing.
        if (refusal := refused_by_all(mine)) is not None:
            group["denied"] = True
            group["problems"] = [f"its state is unknown, because its brokers refuse this user: {refusal}"]
        _use_machine_names(group, mine)
        groups.append(group | {"spare_brokers": spare_brokers(group, sites.main)})
    return groups


def _use_machine_names(group: dict[str, Any], reports: Sequence[BrokerReport]) -> None:
    """If the brokers are whole machines, reword the group's sentences, and add `machines`: each voter's id with its host."""
    names = names_in([report.site for report in reports if report.site])
    if not names.are_machines:
        return
    group["machines"] = names.hosts
    for holder, key in (group, "problems"), (group, "warnings"), (group.get("sites", {}), "warnings"):
        if key in holder:
            holder[key] = list(map(names.reworded, holder[key]))
    for member in group["members"]:
        member["problem"] = names.reworded(member["problem"])
        member["last_refusal"] = names.reworded(member["last_refusal"])


def _room_problems(reports: Sequence[BrokerReport]) -> list[str]:
    """The problems of brokers whose disk or another limit is running full."""
    disks = [(report.info, disk_problem(report.runtime, report.config)) for report in reports]
    found = [f"member {info.broker_id} at {info.address}: {problem}" for info, problem in disks if problem]
    return found + [report.runtime[FULL_FIELD] for report in reports if FULL_FIELD in report.runtime]


def describe_member(report: BrokerReport, end: int | None, now: int) -> dict[str, Any]:
    """Describe one broker: its role, its log, its slaves or its link to the master, and its problem.

    `end` is the end offset of the master's log, or None if it is unknown.
    """
    ha = report.ha
    own = max_offset(report)
    is_slave = not is_master(report)
    return {
        "id": report.info.broker_id,
        "address": report.info.address,
        "alive": not report.error,
        **({"denied": True} if report.denied else {}),
        "read_only": is_read_only(report.config) or report.write_perm_wiped,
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
        **({"clock_skew_ms": int(report.runtime["trmqClockSkewMs"])} if "trmqClockSkewMs" in report.runtime else {}),
        **describe_damage(report.runtime),
    }


def describe_slave(ha: HARuntimeInfo, index: int) -> dict[str, Any]:
    """A slave as its master sees it; `ack_offset` is the next byte it wants."""
    slave = ha.ha_connection_info[index]
    return {
        "address": slave.addr.removeprefix("/"),  # Java writes a socket's address with a slash in front
        **({"broker_address": slave.trmq_broker_addr} if slave.trmq_broker_addr else {}),
        "ack_offset": slave.slave_ack_offset,
        "lag_bytes": slave.diff,
        "bytes_per_s": slave.transferred_byte_in_second,
        "in_sync": slave.in_sync,
    }


def describe_link(report: BrokerReport, ha: HARuntimeInfo, now: int) -> dict[str, Any]:
    """A slave's link to its master. Times are ms since 1970, 0 for never.

    A trmq slave reports its own state. That is more exact: in its first seconds a slave may follow without having received data.
    """
    link = ha.ha_client_runtime_info
    own = report.runtime.get("haState")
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
    """Why the broker refuses messages now, or "". Only trmq brokers report this."""
    problem = report.runtime.get("storeProblem")
    return f"requests are refused: {problem}" if problem else ""


def _other_problem(report: BrokerReport) -> str:
    """The first of: a slave's problem with replication, the failure to get the replication status, and records that its log lacks. Or "".

    `trmqLacks` is the broker's own sentence about those records. At a master, `haProblem` is its last refusal of a slave.
    """
    return ("" if is_master(report) else report.runtime.get("haProblem")) or report.ha_error or report.runtime.get("trmqLacks", "")


def is_master(report: BrokerReport) -> bool:
    """Whether the broker is a master, by its own replication status. Without one, the registered broker id decides."""
    return report.info.broker_id == 0 if report.ha is None else report.ha.master


def max_offset(report: BrokerReport) -> int | None:
    """The end offset of the broker's log, or None if it is unknown.

    A master's replication status has it. For any other broker, the runtime info comes first, and then the status of its link to the master.
    """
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
        found.append(f"{len(slaves)} slave(s) registered, {len(masters[0]['slaves'])} connected: not every slave follows the master")
    return found


def member_problems(member: Mapping[str, Any]) -> list[str]:
    """The problems of one broker, one sentence each. `member` is from `describe_member`."""
    found = []
    if lacks_slaves(member):
        found.append(
            f"a message needs {member['need']} copies for SEND_OK, and only {1 + len(member['slaves'])} can be made now, because too few "
            "slaves are connected"
        )
    who = f"member {member['id']} at {member['address']}"
    if member.get("denied"):
        found.append(f"{who} refuses this user: {member['problem']}")
    elif not member["alive"]:
        found.append(f"{who} does not answer: {member['problem']}")
    elif member["problem"]:
        found.append(f"{who}: {member['problem']}")
    elif (link := member["link"]) is not None and link["broken"]:
        found.append(f"{who} has lost its master: {link['state']}")
    if abs(skew_ms := member.get("clock_skew_ms", 0)) > SKEW_MAX_MS:
        side = "ahead of" if skew_ms > 0 else "behind"
        found.append(f"{who}: its clock is {abs(skew_ms) / 1000:,.0f} s {side} its broker group's clock; synchronise the group's machines")
    for slave in member["slaves"]:
        if not slave["in_sync"]:
            found.append(f"slave {slave.get('broker_address', slave['address'])} is not in sync: {amount(slave['lag_bytes'])} behind")
    return found


def lacks_slaves(member: Mapping[str, Any]) -> bool:
    """Whether a master waits for more copies than it has slaves for."""
    return member["need"] is not None and member["need"] > 1 + len(member["slaves"])
