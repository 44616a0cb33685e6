"""The state of all broker groups, also of those that are wholly down, and of the name servers."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any

import trio

from trmq.client import Client
from trmq.client.admin import BrokerInfo
from trmq.client.core.master_check import unreached_masters
from trmq.client.core.proxied import FROM_INSIDE
from trmq.client.core.roster import known_groups
from trmq.client.internals import Internals
from trmq.common.group_counts import GROUP_COUNT_FIELD
from trmq.real_host import RealHost
from trmq.wire.bodies.route import BrokerData

from .advice import protection_advice
from .elections import ask_controllers
from .replication import describe
from .reports import BrokerReport, ask_all, members_of
from .starting import starting_brokers


async def survey(mq: Client, broker: str | None) -> list[dict[str, Any]]:
    """Ask brokers, name servers and controllers, and describe the broker group `broker`, or all groups if it is None.

    The objects are those of `replication.describe`. A name server that is down is listed as a problem of each group.
    """
    members = await _members(mq, broker)
    reports: list[BrokerReport] = []

    async def ask_brokers() -> None:
        reports.extend(await ask_all(mq, members))

    # Brokers and name servers are asked at the same time, so that a silent site costs only one timeout.
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask_brokers)
        listings, errors = await mq.admin.name_servers.listings()
    known = known_groups(listings)
    running = {name for name, group in known.items() if (group.broker_addrs or group.trmq_hidden) and broker in (None, name)}
    # A group has registered between the two questions to the name servers. It would count as down, so the brokers are asked again.
    if running - {info.broker_name for info in members}:
        members = await _members(mq, broker)
        reports = await ask_all(mq, members)
    unasked = known.keys() - {info.broker_name for info in members}
    down = down_groups({name: BrokerData(name, {}, known[name].cluster) for name in unasked}, broker)
    if not members and not down:
        reports = await ask_all(mq, await members_of(mq, broker))  # `members_of` raises for an unknown name
    unreached = await unreached_masters(mq.admin.name_servers, Internals(mq.admin).wall_ms())
    controllers = await ask_controllers(mq, [report.config for report in reports])
    starting = await starting_brokers(mq, reports)
    groups = describe(reports, now_ms(), controllers, unreached, generations_of(known), starting) + down
    for group in groups:
        own_reports = [report for report in reports if report.info.broker_name == group["broker"]]
        if advice := protection_advice(own_reports, listings, controllers.get(group["broker"])):
            group["advice"] = advice
    for group in groups if broker is None else ():
        group["problems"] += _unregistered_siblings(group["broker"], reports, known)
    for group in groups if Internals(mq.admin).proxied.has_proxy else ():
        if group["broker"] in known:
            _note_hidden(group, known[group["broker"]])
    return [group | {"problems": group["problems"] + name_server_problems(errors)} for group in groups]


async def _members(mq: Client, broker: str | None) -> list[BrokerInfo]:
    return [info for info in await mq.admin.cluster(own_addresses=True, with_standbys=True) if broker in (None, info.broker_name)]


def _unregistered_siblings(first: str, reports: Sequence[BrokerReport], known: Container[str]) -> list[str]:
    """One problem for each broker group that was started together with the group `first`, and that no name server knows.

    At the first start of `--groups`, the first group may be complete before a name server has heard of the others.
    """
    counts = [int(report.runtime.get(GROUP_COUNT_FIELD, 1)) for report in reports if report.info.broker_name == first]
    names = [f"{first}-g{number}" for number in range(2, min(counts, default=1) + 1)]
    return [f"no broker of {name} has registered yet: wait for it, or read its machines' logs" for name in names if name not in known]


def _note_hidden(group: dict[str, Any], listed: BrokerData) -> None:
    """Add to `group` the problems and warnings about what cannot be checked, because the proxy hides brokers."""
    if listed.trmq_hidden is not None and not any(member["id"] == 0 and member["alive"] for member in group["members"]):
        group["problems"].append(f"standbys or fenced brokers could take over, but they cannot be seen through the proxy: {FROM_INSIDE}")
    if listed.generation:
        group.setdefault("warnings", []).append(
            f"lost messages are not checked, because standbys cannot be seen through the proxy: {FROM_INSIDE}"
        )


def generations_of(known: Mapping[str, BrokerData]) -> dict[str, int]:
    """Broker group -> its generation at the name servers.

    If only the former voters answer, the name servers alone know of a forced switch.
    """
    return {name: group.generation for name, group in known.items()}


def now_ms() -> int:
    return RealHost(".").wall_ms()


def down_groups(known: Mapping[str, BrokerData], only: str | None) -> list[dict[str, Any]]:
    """An object like those of `describe` for each group that has no broker left."""
    return [
        {"cluster": group.cluster, "broker": name, "problems": [_is_down(name)], "members": []}
        for name, group in sorted(known.items())
        if not group.broker_addrs and only in (None, name)
    ]


def _is_down(name: str) -> str:
    return f"all brokers of this group are down: start them, or run `trmq ha retire {name}` if the group is gone for good"


def name_server_problems(errors: Mapping[str, str]) -> list[str]:
    return [f"the name server at {address} does not answer: {error}" for address, error in errors.items()]
