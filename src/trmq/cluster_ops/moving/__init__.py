"""Adds a broker group to a running cluster, and drains one. Both work on Apache's brokers too, so together they move a cluster to trmq.

    add ───▶ definitions and offsets ─▶ wait for the consumers ─▶ routes
    drain ─▶ routes ─▶ move far timers and dead letters, wait for the rest ─▶ read-only ─▶ a mark at the name servers

**The cluster is the only state.** Each step reads what the brokers have, and does what is missing. So a step can be repeated after a
failover, and a command after an interruption. Upholds P-MOV-1 to P-MOV-4.
"""

from .add import add_group
from .drain import DrainOptions, drain_groups, undo_drain
from .order import Ordered
from .session import MoveContext, Reporter

__all__ = ["DrainOptions", "MoveContext", "Ordered", "Reporter", "add_group", "drain_groups", "undo_drain"]
