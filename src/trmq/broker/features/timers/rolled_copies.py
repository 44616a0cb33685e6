"""The properties that only the rolled copy of a timer has. No consumer sees them."""

from __future__ import annotations

from collections.abc import Mapping

from trmq.message import TIMER_DELAY_MS, TIMER_DELAY_SEC, TIMER_ROLL_TIMES
from trmq.wire.recall import ASKED_DELAY, CLOCK_AHEAD, FIRST_OFFSET

PRIVATE = frozenset({FIRST_OFFSET, CLOCK_AHEAD, ASKED_DELAY})
_DELAYS = TIMER_DELAY_SEC, TIMER_DELAY_MS


def with_remaining_delay(properties: Mapping[str, str], remaining_ms: int) -> dict[str, str]:
    """Replace the delay of a timer by what is left of it. `own_properties` undoes that.

    A delay counts from the record's store time. With the whole delay, a copy would be due only at the end of its slot, up to 1 s late.
    The copy uses TIMER_DELAY_MS, so that older releases compute the same time for it.
    """
    asked = ",".join(properties.get(name, "") for name in _DELAYS)
    others = {name: value for name, value in properties.items() if name not in _DELAYS}
    return others | {TIMER_DELAY_MS: str(max(remaining_ms, 0)), ASKED_DELAY: asked}


def own_properties(properties: Mapping[str, str]) -> Mapping[str, str]:
    """The properties of a record in the timer queue, with the delay that its producer asked for and without the `PRIVATE` ones."""
    if PRIVATE.isdisjoint(properties):
        return properties
    own = {name: value for name, value in properties.items() if name not in PRIVATE}
    if ASKED_DELAY in properties and TIMER_ROLL_TIMES in properties:  # a producer can set the first, but not the second
        own.pop(TIMER_DELAY_MS, None)
        asked = zip(_DELAYS, properties[ASKED_DELAY].split(",", 1), strict=False)
        own.update((name, value) for name, value in asked if value)
    return own
