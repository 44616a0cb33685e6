"""The state of all broker groups, also of those that are wholly down, and of the name servers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trmq.client import Client
from trmq.client.core.master_check import unreached_masters
from trmq.real_host import RealHost
from trmq.wire.bodies.route import BrokerData

from .elections import ask_controllers
from .replication import describe
from .reports import ask_all, members_of


async def survey(mq: Client, broker: str | None) -> list[dict[str, Any]]:
    """One group, or all, as `describe` has them. A name server that is down is a problem of each."""
    known, errors = await mq.admin.name_servers.groups()
    members = [info for info in await mq.admin.cluster(own_addresses=True) if broker in (None, info.broker_name)]
    unasked = known.keys() - {info.broker_name for info in members}
    down = down_groups({name: BrokerData(name, {}, known[name].cluster) for name in unasked}, broker)
    reports = await ask_all(mq, members if members or down else await members_of(mq, broker))  # which refuses an unknown name
    unreached = await unreached_masters(mq.admin.name_servers, mq.admin._instance.host.wall_ms())
    groups = describe(reports, now_ms(), await ask_controllers(mq, [report.config for report in reports]), unreached) + down
    return [group | {"problems": group["problems"] + name_server_problems(errors)} for group in groups]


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
