"""Compares the clocks of broker groups. The copy of a timer names a date, which the target reads by its own clock."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
import trio

from trmq.wire.clock import CLOCK_FIELD, wall_ms_of

from .broker_group import BrokerGroup

LEAD_MAX_MS = 2000
"""If two clocks differ by more, one is wrong, and nobody can tell which."""


async def leads_ms(source: BrokerGroup, targets: Iterable[BrokerGroup]) -> dict[str, int]:
    """Return for each target's name how far its clock is surely ahead of the source's. The value is negative if it is surely behind."""
    own_low, own_high = await _bounds_ms(source)
    found = {}
    for target in targets:
        low, high = await _bounds_ms(target)
        found[target.name] = round(max(0, low - own_high) + min(0, high - own_low))
    return found


async def _bounds_ms(broker: BrokerGroup) -> tuple[float, float]:
    """Measure the broker group's time minus Trio's, and return the lowest and the highest value that it can have."""
    asked_at = trio.current_time()
    table = await broker.runtime_info({CLOCK_FIELD: "true"})
    if CLOCK_FIELD in table:
        reading = msgspec.json.decode(table[CLOCK_FIELD])
        told_ms = reading["group_ms"] or reading["wall_ms"]
        precision_ms = 1
    else:
        told_ms = wall_ms_of(table)
        precision_ms = 1000
    return told_ms - trio.current_time() * 1000, told_ms + precision_ms - asked_at * 1000
