"""Imports all modules that register cluster scenarios or seeded bugs. Add a new module here."""

from __future__ import annotations

from chaos import (
    arrival_scenarios,
    consume_mutants,
    consume_scenarios,
    failover_mutants,
    failover_scenarios,
    once_mutants,
    once_scenarios,
    pair_group_scenarios,
    pair_scenarios,
    reading_mutants,
    rogue_peer_mutants,
    rogue_peer_scenarios,
    route_mutants,
    route_scenarios,
    table_mutants,
    table_scenarios,
)
from chaos.mutants import MUTANTS
from chaos.scenarios import SCENARIOS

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
