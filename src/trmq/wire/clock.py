"""How a broker tells its time in the answer to GET_BROKER_RUNTIME_INFO."""

from __future__ import annotations

import re
from collections.abc import Mapping

CLOCK_FIELD = "trmqClock"
"""A field of the request. With it, trmq's broker answers only this key: a `Reading` of `broker.features.clock.peers`, as JSON."""


def wall_ms_of(table: Mapping[str, str]) -> int:
    """Compute a broker's wall clock from its runtime info: its start, plus the whole seconds that it has run.

    Apache's brokers and earlier releases of trmq tell their time only in this way.
    """
    days, hours, minutes, seconds = map(int, re.findall(r"-?\d+", table["runtime"].replace(",", "")))
    return int(table["bootTimestamp"]) + (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 1000
