"""Describes the voters or the controller of a group that elects its master, and finds their problems.

Name servers forget a dead broker at once. So only the list of voters, or the controller, shows that a member is missing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from trmq.client import Client
from trmq.client.admin.elections import ControllerReport, controller_addresses
from trmq.client.core.parallel import ask_each
from trmq.config.fields import peer_entries

Config = Mapping[str, str]


async def ask_controllers(mq: Client, configs: Sequence[Config]) -> dict[str, ControllerReport]:
    """Broker group -> the report of its controller. `configs` are those of all brokers."""
    groups: dict[tuple[str, ...], set[str]] = {}
    for config in configs:
        if addresses := controller_addresses(config):
            groups.setdefault(addresses, set()).add(config["brokerName"])
    # A report holds its controller's error.
    reports, _ = await ask_each(groups, lambda addresses: mq.admin.elections.controller(addresses, sorted(groups[addresses])))
    return {name: reports[addresses] for addresses, names in groups.items() for name in names}


def describe_controller(name: str, report: ControllerReport) -> dict[str, Any]:
    """The controller's nodes, and its view of each broker of the group `name`.

    The ids are the controller's: a broker keeps its id here while it is the master.
    """
    brokers = []
    if (info := report.groups.get(name)) is not None:
        for one in sorted((*info.in_sync_replicas, *info.not_in_sync_replicas), key=lambda one: one.broker_id):
            state = {"alive": one.alive, "in_set": one in info.in_sync_replicas, "master": one.broker_id == info.master_broker_id}
            brokers.append({"id": one.broker_id, "address": one.broker_address} | state)
    return {"nodes": report.nodes, "error": report.error, "brokers": brokers}


def controller_problems(
    name: str, controller: Mapping[str, Any], configs: Mapping[str, Config], waiting: Collection[str] = ()
) -> list[str]:
    """The problems of a group in controller mode, one sentence each.

    `controller` is from `describe_controller`. `configs` holds the configuration of the group's brokers, by address. `waiting` has
    the addresses of those that wait at their start.
    """
    found = [f"the controller at {address} does not answer" for address, state in controller["nodes"].items() if state == "no answer"]
    if controller["error"]:
        found.append(f"no new master can be elected: {controller['error']}")
    has_set = any(broker["in_set"] for broker in controller["brokers"])
    for broker in controller["brokers"]:
        who = f"broker {broker['id']} at {broker['address']}"
        if broker["address"] in waiting:
            continue
        if not broker["alive"]:
            found.append(
                f"{who} sends no heartbeats: start it, or run `trmq ha forget {name} {broker['id']}` if its data directory is lost"
            )
        elif not broker["in_set"] and configs.get(broker["address"], {}).get("asyncLearner") != "true":
            by_hand = f"only `trmq ha elect {broker['address']}` makes it the master; it may lack messages"
            found.append(f"{who} is not in the SyncStateSet, so {'it cannot be elected' if has_set else by_hand}")
    return found + _too_few_copies(controller["brokers"], configs)


def _too_few_copies(brokers: Sequence[Mapping[str, Any]], configs: Mapping[str, Config]) -> list[str]:
    """A problem if the SyncStateSet is smaller than the master's inSyncReplicas. The value `all` of inSyncReplicas means two or more."""
    master = next((configs.get(broker["address"], {}) for broker in brokers if broker["master"]), {})
    copies = master.get("inSyncReplicas", "0")
    size = sum(broker["in_set"] for broker in brokers)
    need = int(copies) if copies.isdecimal() else 2
    if size >= need:
        return []
    return [f"SEND_OK needs {need} brokers in the SyncStateSet (inSyncReplicas), and it has {size}"]


def voter_problems(configs: Sequence[Config], blank: Sequence[str] = (), waiting: Collection[str] = ()) -> list[str]:
    """The problems of a group in Raft mode: different lists of voters, missing voters, and brokers that run but are no voters.

    `configs` has one entry for each registered broker of the group, except for standbys. The entry is empty for a broker that does not
    answer. The `blank` voters have begun with an empty store already. The `waiting` ones run, but wait at their start.
    """
    voting = [config for config in configs if config.get("enableDLegerCommitLog") == "true"]
    lists = [dict(peer_entries(config["dLegerPeers"])) for config in voting]
    if len({frozenset(voters) for voters in lists}) > 1:
        return [
            "the voters have different dLegerPeers: in a new broker group, give all voters the same list of ids; otherwise repeat `trmq "
            "ha voters`"
        ]
    voters = lists[0] if lists else {}
    present = {config["dLegerSelfId"] for config in voting}
    missing = sorted(voters.keys() - present - set(waiting))
    guests = sorted(present - voters.keys())
    # A majority of empty stores may lose acknowledged messages. So an empty store is not advised if it could lead to such a majority.
    is_majority = 2 * len(voters.keys() & {*missing, *blank, *waiting}) > len(voters)
    remedy = "start it" if is_majority else "start it, with an empty data directory if its data is lost"
    found = [f"the voter {member}-{voters[member]} is missing: {remedy}" for member in missing]
    return found + [f"{member} runs, but is not a voter: add it with `trmq ha voters`, or stop it" for member in guests]
