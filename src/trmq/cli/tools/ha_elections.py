"""The tables of `trmq ha status` about controllers, and `trmq ha voters`."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from trmq.cli.base.options import NameServer
from trmq.cli.base.output import Output, show
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.admin.site_plan import voter_ids, words_of
from trmq.client.internals import Internals
from trmq.config.fields import peer_entries
from trmq.errors import ConfigError, TrmqError
from trmq.wire.bodies.machine_names import MachineNames


def voters_ha(broker: str, peers: str | None = None, /, *, namesrv: NameServer = None) -> int:
    """Add a voter to a running group, or remove one. Start a new voter first, with an empty data directory and the new list.

    Example: trmq ha voters a mq1,mq2,mq3,mq4
    Example: trmq ha voters a "n0-127.0.0.3:40911;n1-127.0.0.4:40911;n2-127.0.0.5:40911;n3-127.0.0.6:40911"

    Parameters
    ----------
    broker
        The broker group (brokerName).
    peers
        The voters' machines, or the new value of dLegerPeers. It has one voter more or less than the present list. Without this argument,
        the present list is printed.
    """
    return with_client(lambda mq: change_voters(mq, broker, peers), namesrv)


async def change_voters(mq: Client, broker: str, peers: str | None) -> None:
    """Give a group these voters, and print what to do next. With None, print the present ones."""
    brokers = await mq.admin.cluster(own_addresses=True)
    master = next((info.address for info in brokers if (info.broker_name, info.broker_id) == (broker, 0)), None)
    if master is None:
        raise ConfigError(f"no master of a group {broker} is registered: `trmq ha status` shows the groups and their problems")
    if (config := await mq.admin.broker_config(master)).get("enableDLegerCommitLog") != "true":
        raise ConfigError(f"{broker} has no voters: only a group that was started with --voters has them")
    if peers is None:
        print(config["dLegerPeers"])
        return
    async with named_brokers(mq, broker) as names:
        listed = _as_peers(peers, names)
        await mq.admin.elections.change_voters(master, listed)
    print(names.reworded(f"the voters of {broker} are now {', '.join(member for member, _ in peer_entries(listed))}"))
    if names.are_machines:
        print("each machine's configuration file must list these machines too; no restart is needed")
    elif config.get("standbyPeers"):
        print(
            "in the files, each site stays in its own setting (dLegerPeers or standbyPeers): only add a new broker to it, or remove a "
            "broker that is gone"
        )
    else:
        print("write this list into each voter's dLegerPeers; no restart is needed")


def _as_peers(text: str, names: MachineNames) -> str:
    """A list of hosts or ids in the form of dLegerPeers. A text that has a port stays as it is. Raises `ConfigError`."""
    if any(re.fullmatch(r".+-.+:\d+", word) for word in words_of(text)):
        return text
    members = voter_ids(text, names)
    if unknown := [member for member in members if member not in names.peers]:
        raise ConfigError(
            f"the address of {unknown[0]} is unknown: start that broker, or give the voters with their addresses, as in "
            "n0-host:port;n1-host:port"
        )
    return ";".join(f"{member}-{names.peers[member]}" for member in members)


@asynccontextmanager
async def named_brokers(mq: Client, broker: str) -> AsyncIterator[MachineNames]:
    """Yield the names of a group's brokers. An error of the block gets these names too."""
    names = (await Internals(mq.admin).switch_steps.survey(broker))[broker].names
    try:
        yield names
    except TrmqError as error:
        error.args = (names.reworded(str(error)),)
        raise


def show_controllers(groups: Sequence[Mapping[str, Any]]) -> None:
    controlled = {group["broker"]: group["controller"] for group in groups if "controller" in group}
    nodes = {address: state for controller in controlled.values() for address, state in controller["nodes"].items()}
    brokers = [_broker_row(name, broker) for name, controller in controlled.items() for broker in controller["brokers"]]
    if brokers:
        show(brokers, Output.table, title="brokers, as their controller sees them")
    if nodes:
        show([{"address": address, "state": state} for address, state in nodes.items()], Output.table, title="controllers")


def _broker_row(name: str, broker: Mapping[str, Any]) -> dict[str, Any]:
    place = "master" if broker["master"] else "yes" if broker["in_set"] else "NO"
    return {"broker": name, "id": broker["id"], "address": broker["address"], "alive": "yes" if broker["alive"] else "NO", "in set": place}
