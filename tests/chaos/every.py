"""Imports all modules that register cluster scenarios or seeded bugs. Add a new module here."""

from __future__ import annotations

from chaos.bugs import consume_mutants, failover_mutants, once_mutants, reading_mutants, rogue_peer_mutants, route_mutants, table_mutants
from chaos.bugs.mutants import MUTANTS
from chaos.scenarios import SCENARIOS
from chaos.stories import (
    arrival_scenarios,
    consume_scenarios,
    failover_scenarios,
    once_scenarios,
    pair_group_scenarios,
    pair_scenarios,
    rogue_peer_scenarios,
    route_scenarios,
    table_scenarios,
)

MODULES = (
    pair_scenarios,
    consume_scenarios,
    pair_group_scenarios,
    route_scenarios,
    rogue_peer_scenarios,
    consume_mutants,
    reading_mutants,
    route_mutants,
    rogue_peer_mutants,
    failover_mutants,
    failover_scenarios,
    table_scenarios,
    table_mutants,
    arrival_scenarios,
    once_scenarios,
    once_mutants,
)

__all__ = ["MODULES", "MUTANTS", "SCENARIOS"]
