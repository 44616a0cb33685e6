"""The first sentence of `trmq ha status`: whether the cluster is healthy, and what may still fail."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from trmq.config.fields import peer_entries

from .reports import BrokerReport


def spare_brokers(group: Mapping[str, Any], reports: Sequence[BrokerReport]) -> int | None:
    """How many of its brokers, whichever they are, a group can lose and still answer SEND_OK. None if it cannot do that now.

    `reports` are those of its brokers without the standbys."""
    master = next((report for report in reports if report.info.broker_id == 0 and not report.error), None)
    if master is None or master.runtime.get("storeProblem") or (master.ha is not None and not master.ha.master):
        return None
    config = master.config
    connected = 1 + (0 if master.ha is None else master.ha.in_sync_slave_nums)
    if config.get("enableDLegerCommitLog") == "true":
        voters = dict(peer_entries(config["dLegerPeers"]))
        # The master counts a slave that has lost power until its link times out.
        answering = sum(report.config.get("dLegerSelfId") in voters for report in reports)
        spare = (answering if master.ha is None else min(connected, answering)) - (len(voters) // 2 + 1)
    elif "controller" in group and not group["controller"]["error"]:
        copies = config.get("inSyncReplicas", "1")
        spare = sum(one["alive"] and one["in_set"] for one in group["controller"]["brokers"]) - (int(copies) if copies.isdecimal() else 2)
    else:  # nobody would replace the master
        spare = min(0, connected - int(master.runtime.get("haNeed", 1)))
    return spare if spare >= 0 else None


def verdict(groups: Sequence[Mapping[str, Any]], only: str | None = None) -> str:
    """Say in one sentence whether these broker groups are healthy, and what may still fail. `only` is the group that was asked for."""
    subject = "The cluster" if only is None else f"Broker group {only}"
    if not groups:
        return f"{subject} is not healthy: no broker is registered."
    if denied := ", ".join(group["broker"] for group in groups if group.get("denied")):
        groups = [group for group in groups if not group.get("denied") and group["problems"]]
        if not groups:
            return f"{subject} cannot be checked: the brokers of {denied} refuse this user."
    if any(group["problems"] for group in groups):
        if all(group.get("spare_brokers") for group in groups):  # after a colon, the good outlook would read as the cause
            return f"{subject} is not healthy, but it can still tolerate the failure of {_spare(groups)}."
        state = "not healthy"
    else:
        state = "healthy, with warnings" if any(group.get("warnings") for group in groups) else "healthy"
    return f"{subject} is {state}: {_outlook(groups)}."


def _outlook(groups: Sequence[Mapping[str, Any]]) -> str:
    def having(spare: int | None) -> str:
        return ", ".join(group["broker"] for group in groups if group.get("spare_brokers") == spare)

    if names := having(None):
        return f"sends to {names} may fail now"
    if names := having(0):
        return f"the failure of one broker can stop the sends to {names}"
    return f"it can tolerate the failure of {_spare(groups)}"


def _spare(groups: Sequence[Mapping[str, Any]]) -> str:
    fewest = min(group["spare_brokers"] for group in groups)
    return f"any {'one broker' if fewest == 1 else f'{fewest} brokers'}{' of each group' if len(groups) > 1 else ''}"
