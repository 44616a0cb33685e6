"""What `trmq ha status` adds to replication: name servers, groups that are wholly down, and disks."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from trmq.cli.base.options import NameServer
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.errors import ConfigError
from trmq.wire.bodies.route import BrokerData

NEAR_PERCENT = 5
"""A disk is a problem from this many percent below the limit at which the broker deletes unexpired files or refuses sends."""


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


def retire_ha(broker: str, /, *, namesrv: NameServer = None) -> int:
    """Let the name servers forget a broker group that is gone.

    Example: trmq ha retire a

    Parameters
    ----------
    broker
        The broker group (brokerName). All its brokers must be down.
    """

    async def work(mq: Client) -> int:
        await forget_group(mq, broker)
        print(f"the name servers have forgotten the group {broker}")
        return 0

    return with_client(work, namesrv)


async def forget_group(mq: Client, name: str) -> None:
    """Raises `ConfigError` unless the group is down."""
    known, errors = await mq.admin.name_servers.groups()
    if errors:
        raise ConfigError(f"nothing was changed: {name_server_problems(errors)[0]}")
    if name not in known:
        raise ConfigError(f"no name server knows a broker group {name}")
    if known[name].broker_addrs:
        raise ConfigError(f"brokers of {name} are running: stop them first")
    await mq.admin.name_servers.forget(known[name])


def disk_problem(runtime: Mapping[str, str], config: Mapping[str, str]) -> str:
    """From keys that Apache's broker has too. Empty if the disk has room, or if a key is missing."""
    with suppress(KeyError, ValueError):
        used = 100 * float(runtime["commitLogDiskRatio"])
        limits = {"diskSpaceWarningLevelRatio": "sends are refused"}
        if config.get("cleanFileForciblyEnable") != "false":
            limits["diskSpaceCleanForciblyRatio"] = "a master deletes messages before they expire"
        limit, key = min((float(config[key]), key) for key in limits)
        if used > limit - NEAR_PERCENT:
            return f"its disk is {used:.0f}% full, and above {limit:g}% ({key}) {limits[key]}: free some space"
    return ""


def describe_deletions(runtime: Mapping[str, str]) -> dict[str, Any]:
    """A member's key `deletions`, if retention has deleted unexpired or unread messages since its start."""
    if "trmqDeletions" not in runtime:
        return {}
    count, last_ms = int(runtime["trmqDeletions"]), int(runtime["trmqLastDeletionTimestamp"])
    return {"deletions": {"count": count, "last_ms": last_ms, "last": runtime["trmqLastDeletion"]}}
