"""All scenarios of the cluster, and the seeded bugs that they show. Add a new module of scenarios here."""

from __future__ import annotations

from chaos.scenarios import SCENARIOS
from chaos.stories import (
    arrival_scenarios,
    consume_scenarios,
    driver_scenarios,
    failover_scenarios,
    once_scenarios,
    pair_group_scenarios,
    pair_scenarios,
    rogue_peer_scenarios,
    route_scenarios,
    table_scenarios,
    transfer_scenarios,
)
from support.seeded import load_bugs

MODULES = (
    pair_scenarios,
    consume_scenarios,
    pair_group_scenarios,
    route_scenarios,
    rogue_peer_scenarios,
    failover_scenarios,
    table_scenarios,
    transfer_scenarios,
    arrival_scenarios,
    once_scenarios,
    driver_scenarios,
)
BUGS = {name: bug for name, bug in load_bugs("chaos.bugs").items() if bug.stories}

__all__ = ["BUGS", "MODULES", "SCENARIOS"]
