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


def unavailable_ms(latency_ms: float) -> int:
    """How long a producer avoids a broker after a send that took `latency_ms`."""
    return next((pause for least, pause in LEVELS if latency_ms >= least), 0)


@attrs.define
class _Fault:
    latency_ms: float
    available_at: float
    reachable: bool


@attrs.define
class LatencyFaults:
    """One client's record of slow and failed brokers, by broker name. A broker without an entry is available and reachable."""

    _faults: dict[str, _Fault] = attrs.field(factory=dict)

    def report(self, broker_name: str, latency_ms: float, now_ms: float, *, isolate: bool = False, reachable: bool = True) -> None:
        """Record a send. `isolate`: it failed, at any latency. `reachable`: the broker answered."""
        pause = unavailable_ms(ISOLATED_LATENCY_MS if isolate else latency_ms)
        fault = self._faults.setdefault(broker_name, _Fault(latency_ms, now_ms, reachable))
        fault.latency_ms = latency_ms
        fault.reachable = reachable
        if pause:
            fault.available_at = max(fault.available_at, now_ms + pause)

    def available(self, broker_name: str, now_ms: float) -> bool:
        fault = self._faults.get(broker_name)
        return fault is None or now_ms >= fault.available_at

    def unavailable(self, now_ms: float) -> set[str]:
        return {name for name, fault in self._faults.items() if now_ms < fault.available_at}

    def reachable(self, broker_name: str) -> bool:
        fault = self._faults.get(broker_name)
        return fault is None or fault.reachable

    def forget(self, broker_name: str) -> None:
        self._faults.pop(broker_name, None)
