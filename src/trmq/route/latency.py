"""Tracks slow and failed brokers, so that a producer avoids them for some time.

Every send reports its latency. A slow send makes its broker unavailable for a time from `LEVELS`. A failed send counts as ten seconds. That
time is never shortened, not even by a quick answer to an earlier message. The caller passes `now_ms`, from a monotonic clock.

Source: `MQFaultStrategy` (table, isolation), `LatencyFaultToleranceImpl.FaultItem` of the client, 5.4.0.
"""

from __future__ import annotations

import attrs

LEVELS: tuple[tuple[int, int], ...] = ((15_000, 30_000), (5_000, 10_000), (3_000, 6_000), (1_800, 5_000), (550, 2_000), (100, 0), (50, 0))
"""(latency at least, ms; unavailable for, ms), the slowest first."""
ISOLATED_LATENCY_MS = 10_000
"""The latency that a failed send counts as."""


def unavailable_ms(latency_ms: float) -> int:
    """How long a producer avoids a broker after a send that took `latency_ms`."""
    return next((pause for least, pause in LEVELS if latency_ms >= least), 0)


@attrs.define
class LatencyFaults:
    """One client's record of slow and failed brokers, by broker name. A broker without an entry is available."""

    _available_at: dict[str, float] = attrs.field(factory=dict)

    def report(self, broker_name: str, latency_ms: float, now_ms: float) -> None:
        """Record a send."""
        available_at = self._available_at.setdefault(broker_name, now_ms)
        if pause := unavailable_ms(latency_ms):
            self._available_at[broker_name] = max(available_at, now_ms + pause)

    def available(self, broker_name: str, now_ms: float) -> bool:
        available_at = self._available_at.get(broker_name)
        return available_at is None or now_ms >= available_at

    def unavailable(self, now_ms: float) -> set[str]:
        return {name for name, available_at in self._available_at.items() if now_ms < available_at}
