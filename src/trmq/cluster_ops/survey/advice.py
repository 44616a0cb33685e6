"""The name servers and controllers that are still open in a cluster whose brokers have users.

This is advice, and neither a problem nor a warning. So a check that passed before an upgrade still passes.
"""

from __future__ import annotations

from collections.abc import Sequence

from trmq.client.admin.elections import ControllerReport
from trmq.client.core.roster import Listing
from trmq.host import address_text

from .reports import BrokerReport, release

KEY = "clusterAuthenticationEnabled=true"
WITH_USERS = "with the brokers' innerClientAuthenticationCredentials and initAuthenticationUser"


def protection_advice(reports: Sequence[BrokerReport], listings: Sequence[Listing], controller: ControllerReport | None) -> list[str]:
    """One sentence for each protection that a broker group lacks. A group without users gets none: it has declined them."""
    configs = [
        report.config
        for report in reports
        if report.config.get("authenticationEnabled") == "true" and release(report.runtime).startswith("trmq")
    ]
    if not configs:
        return []
    is_machine = any(config.get("machineName") for config in configs)
    advice = []
    if open_servers := [address_text(*listing.address) for listing in listings if not listing.checks_users]:
        files = "each machine's file" if is_machine else f"the file of each trmq name server, {WITH_USERS}"
        advice.append(f"anybody can change the routes at the name servers {', '.join(sorted(open_servers))}: add {KEY} to {files}")
    if controller is not None and controller.open_nodes:
        advice.append(
            f"anybody can change the master at the controllers {', '.join(controller.open_nodes)}: "
            f"add {KEY} to the file of each trmq controller, {WITH_USERS}"
        )
    return advice
