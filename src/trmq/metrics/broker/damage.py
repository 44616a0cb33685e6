"""The metrics of damage in a broker's store, of its repairs, and of the scrubber."""

from __future__ import annotations

from trmq.metrics.family import Family, Points
from trmq.wire.damage import DamageState

DAMAGED = Family("gauge", "trmq_damaged_parts", "The parts of the data directory that are damaged now")
FOUND = Family("counter", "trmq_damage_found_total", "The damaged parts that the broker has found")
REPAIRED = Family("counter", "trmq_damage_repaired_total", "The damaged parts that the broker has repaired")
PASSES = Family("counter", "trmq_scrub_passes_total", "The finished passes of the scrubber, the background check for damaged data")
SCRUBBED = Family("counter", "trmq_scrubbed_bytes_total", "The bytes that the scrubber has read")


def damage_points(state: DamageState) -> Points:
    yield DAMAGED, (), state.count
    yield FOUND, (), state.found
    yield REPAIRED, (), state.repaired
    yield PASSES, (), state.scrub_passes
    yield SCRUBBED, (), state.scrubbed_bytes
