"""`trmq config set`: changes keys of running broker groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated

from cyclopts import Parameter

from trmq.cli.base.exit_codes import explain, fail
from trmq.cli.base.options import NameServer
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.admin import BrokerInfo
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.reports import members_of
from trmq.config.updates import ADDRESS_KEYS
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, TrmqError


def set_config(*settings: str, broker: Annotated[str | None, Parameter(name=["--broker", "-b"])] = None, namesrv: NameServer = None) -> int:
    """Change settings on all brokers of running broker groups. The change survives failovers and restarts. (mqadmin updateBrokerConfig)

    Example: trmq config set fileReservedTime=168
    Example: trmq config set brokerPermission=4 -b a

    Parameters
    ----------
    settings
        KEY=VALUE. A broker group applies all of these settings or none.
    broker
        Only this broker group (brokerName). Without it, all groups.
    """
    values = parse_settings(settings)
    return with_client(lambda mq: set_groups(mq, values, broker), namesrv)


def parse_settings(settings: Sequence[str]) -> dict[str, str]:
    """Parse the KEY=VALUE arguments. Raises `ConfigError`.

    Only the form is checked. The brokers judge keys and values, because Apache's take other keys than trmq's.
    """
    if not settings:
        raise ConfigError("nothing to set: give KEY=VALUE, such as fileReservedTime=168; `trmq config keys` lists the settings")
    values: dict[str, str] = {}
    for setting in settings:
        key, mark, value = (part.strip() for part in setting.partition("="))
        if not mark or not key.replace(".", "").isalnum() or not value.isprintable():
            raise ConfigError(f"{setting!r} is not KEY=VALUE: write it like fileReservedTime=168, without spaces around the =")
        if values.setdefault(key, value) != value:
            raise ConfigError(f"{key} has two values, {values[key]} and {value}: give one")
    return values


async def set_groups(mq: Client, values: Mapping[str, str], broker: str | None) -> int:
    """Set the values in one broker group, or in all one after the other. Returns the exit code.

    This prints a line for each group that has taken the values. The first failure ends the command.
    """
    # An address belongs to one broker. Without this check, all brokers that are alone in their groups would announce the same address.
    if own := ", ".join(sorted(ADDRESS_KEYS & values.keys())):
        return fail(f"{own} cannot be set for a whole broker group; change it in the broker's configuration file and restart the broker")
    groups = await _groups_with_masters(mq, broker)
    # Only for this key must the command reach the standbys. A standby copies all other keys from its master.
    if "namesrvAddr" in values:
        for info in await mq.admin.cluster(own_addresses=True, with_standbys=True):
            if info.standby and info.broker_name in groups:
                groups[info.broker_name].append(info)
    for number, (name, members) in enumerate(groups.items()):
        try:
            print(f"{name}: {await _set_group(mq, values, members)}")
        except TrmqError as error:
            untouched = f" (not asked: {', '.join(list(groups)[number + 1 :])})" if number + 1 < len(groups) else ""
            # A broker has answered with a refusal, which gives the reason. After any other error, the outcome may be unknown.
            if isinstance(error, RemoteRefused):
                return explain(RemoteRefused(error.code, f"{name}: {error.remark}{untouched}"))
            if isinstance(error, ConfigError):  # such as a mistyped key, which no repeat would cure
                return explain(ConfigError(f"{name}: {error}{untouched}"))
            print(f"{name}: the change may be incomplete{untouched}; repeat the command")
            return explain(error)
    return 0


async def _groups_with_masters(mq: Client, broker: str | None) -> dict[str, list[BrokerInfo]]:
    """The brokers of each chosen group, its master first.

    Raises `ConnectionLost` if a group has no master, so that no group keeps the old values while the others change.
    """
    async with mq.admin.name_servers.one_roster():
        down = [name for name, members in (await Internals(mq.admin).broker_groups.to_change()).items() if not members]
        groups: dict[str, list[BrokerInfo]] = {name: [] for name in down if broker in (None, name)}
        # If the named group is down, `members_of` would call it unknown. The error below says that it has no master.
        for info in [] if broker in groups else await members_of(mq, broker):
            groups.setdefault(info.broker_name, []).append(info)
    if not groups:
        raise ConfigError("no broker is registered at the name server: start one, or check -n")
    if lacking := [name for name, members in groups.items() if not members or members[0].broker_id]:
        remedy = "wait for a master" if len(lacking) == len(groups) else "wait for a master, or choose another group with -b"
        raise ConnectionLost(f"nothing was changed, because {', '.join(lacking)} has no master: {remedy}", definite=True)
    return groups


async def _set_group(mq: Client, values: Mapping[str, str], members: Sequence[BrokerInfo]) -> str:
    """Set the values at the master, and make sure that the other members have them. Returns the text of the group's line.

    A slave gets a request of its own if it has not got the values from its master: the key is namesrvAddr, or one of the two brokers is
    Apache's. Raises `ConfigError` if the master knows none of the keys.
    """
    master, *slaves = (info.address for info in members)
    await mq.admin.update_broker_config(master, values)
    config = await mq.admin.broker_config(master)
    taken = {key: config[key] for key in values if key in config}
    if not taken:
        raise ConfigError(
            f"{', '.join(values)} has no effect in the broker at {master}, which has no such setting: `trmq config keys` lists trmq's "
            "settings"
        )
    for slave in slaves:
        theirs = await mq.admin.broker_config(slave)
        if lacking := {key: value for key, value in taken.items() if theirs.get(key, value) != value}:
            await mq.admin.update_broker_config(slave, lacking)
    done = f"{' '.join(f'{key}={value}' for key, value in taken.items())} at {', '.join([master, *slaves])}"
    return done + "".join(f"; {key} has no effect there" for key in values if key not in taken)
