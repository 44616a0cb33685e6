"""Why a broker that runs serves badly: from itself, from the other brokers of its group, or from a proxy."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from trmq.client.core.master_check import Unreached

from .reports import BrokerReport


def fitness_problems(reports: Sequence[BrokerReport], unreached: Unreached | None) -> list[str]:
    """Return a sentence for each broker that is unfit, or that a proxy or the name servers do not reach.

    `reports` are those of one group.
    """
    answering = {report.info.address: report for report in reports if not report.error}
    reasons = {address: why for report in reports for address, why in _of_slaves(report).items() if address not in answering}
    reasons |= {address: report.runtime["trmqUnfit"] for address, report in answering.items() if "trmqUnfit" in report.runtime}
    found = [f"the broker at {address} is unhealthy: {why}" for address, why in reasons.items()]
    master = next((report for report in reports if report.info.broker_id == 0), None)
    if unreached is not None and master is not None and master.info.address == unreached.master:
        # any client of a name server can write them
        proxy = repr(unreached.proxy[:100])
        error = repr(unreached.error[:200])
        found.append(f"the proxy on {proxy} cannot reach the master ({error}): check the network between them")
    followed = [report.runtime.get("haMaster") for report in reports if report.runtime.get("haState") == "following"]
    if any(followed) and master is None:
        found.append(
            f"a slave follows the master {followed[0]}, which no name server lists: check the master's connection to the name servers"
        )
    elif any(followed) and master is not None and master.error and not master.denied:
        found.append("a slave is still connected to the master: if the master runs, check its file descriptors (ulimit -n) and the network")
    return found


def _of_slaves(report: BrokerReport) -> dict[str, str]:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(report.runtime.get("trmqUnfitSlaves", "{}"), type=dict[str, str])
    return {}
