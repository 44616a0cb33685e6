"""The tables of `trmq ha status` about controllers, and `trmq ha voters`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from trmq.cli.base.options import NameServer
from trmq.cli.base.output import Output, show
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.config.fields import peer_entries
from trmq.errors import ConfigError


def voters_ha(broker: str, peers: str | None = None, /, *, namesrv: NameServer = None) -> int:
    """Add a voter to a running group, or remove one. Start a new voter first, with an empty store and the new list.

    Example: trmq ha voters a "n0-127.0.0.3:40911;n1-127.0.0.4:40911;n2-127.0.0.5:40911;n3-127.0.0.6:40911"

    Parameters
    ----------
    broker
        The broker group (brokerName).
    peers
        The new value of dLegerPeers. It has one voter more or less than the present one. Without it, the present list is printed.
    """

    async def work(mq: Client) -> int:
        brokers = await mq.admin.cluster(own_addresses=True)
        master = next((info.address for info in brokers if (info.broker_name, info.broker_id) == (broker, 0)), None)
        if master is None:
            raise ConfigError(f"no master of a group {broker} is registered: `trmq ha status` shows the groups and their problems")
        if (config := await mq.admin.broker_config(master)).get("enableDLegerCommitLog") != "true":
            raise ConfigError(f"{broker} has no voters: only a group that was started with --voters has them")
        if peers is None:
            print(config["dLegerPeers"])
        else:
            await mq.admin.elections.change_voters(master, peers)
            print(f"the voters of {broker} are now {', '.join(member for member, _ in peer_entries(peers))}")
            if config.get("standbyPeers"):
                print("each site keeps its own key, dLegerPeers or standbyPeers: only add a new broker there, or remove one that is gone")
            else:
                print("write this list into each voter's dLegerPeers; no restart is needed")
        return 0

    return with_client(work, namesrv)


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
