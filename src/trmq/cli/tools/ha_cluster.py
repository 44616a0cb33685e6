"""`trmq ha retire`: removes a broker group that is gone from the name servers."""

from __future__ import annotations

from trmq.cli.base.options import NameServer
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.core.roster import Roster
from trmq.client.internals import Internals
from trmq.cluster_ops.moving.marks import has_mark, remove_mark
from trmq.cluster_ops.survey.cluster import name_server_problems
from trmq.errors import ConfigError


def retire_ha(broker: str, /, *, force: bool = False, namesrv: NameServer = None) -> int:
    """Remove a broker group that no longer exists from the name servers.

    Example: trmq ha retire a

    Parameters
    ----------
    broker
        The broker group (brokerName). All its brokers must be down.
    force
        Continue even if the broker group has or may have unfinished messages, which are then discarded. Also continue if it has standbys,
        or has had a forced switch. Its fenced brokers may keep running; they then serve their log, even if it is outdated.
    """

    async def work(mq: Client) -> int:
        await forget_group(mq, broker, force=force)
        print(f"the name servers have removed the broker group {broker}")
        return 0

    return with_client(work, namesrv)


async def forget_group(mq: Client, name: str, *, force: bool = False) -> None:
    """Remove a broker group from the name servers' list.

    Raises `ConfigError` if the group runs, or if no drain has emptied it and its master has not reported that nothing is unfinished.
    """
    listings, errors = await mq.admin.name_servers.listings()
    roster = Roster(listings)
    known = roster.groups
    if errors:
        raise ConfigError(f"nothing was changed: {name_server_problems(errors)[0]}")
    if name not in known:
        raise ConfigError(f"no name server knows a broker group {name}")
    if known[name].broker_addrs:
        raise ConfigError(f"brokers of {name} are running, so the broker group cannot be retired: stop them first")
    if not force and (known[name].has_sites or roster.hidden(name)):
        raise ConfigError(
            f"{name} has standbys, or brokers that a forced switch has replaced, and these could serve an outdated log: use `trmq ha "
            "switch`, or add --force if the newest data directories are lost permanently"
        )
    has_unfinished = False if force or await has_mark(Internals(mq.admin), name) else roster.has_unfinished(name)
    if has_unfinished:
        raise ConfigError(
            f"{name} was not drained, and still has unread messages, dead letters, scheduled messages or open transactions: start it and "
            f"run `trmq cluster drain {name}`, or discard these messages with --force"
        )
    if has_unfinished is None:
        raise ConfigError(
            f"{name} was not drained, and it is unknown whether it still has unfinished messages: start it and run `trmq cluster drain "
            f"{name}`, or discard any such messages with --force"
        )
    await mq.admin.name_servers.forget(known[name])
    await remove_mark(Internals(mq.admin), name)
