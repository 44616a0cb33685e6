"""Open transactions whose producers are away. They may wait for days, so a look at one should neither copy nor read it. No Trio."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

import attrs

from trmq.config import BrokerConfig

REST_INTERVALS = 20
"""An orphan gets a look of its own after at most so many check intervals."""


class Orphan(NamedTuple):
    """What a look needs of the half message. `noted_ms` is the producers' absence when it was stored."""

    group: str
    topic: str
    phy: int
    noted_ms: int

    def away_ms(self, config: BrokerConfig, waited_s: float) -> int:
        """How long the producers count as away, after the half message has waited `waited_s`. It is 0 if no absence was noted."""
        return self.noted_ms + round(waited_s * 1000) - config.transaction_check_interval if self.noted_ms else 0


def away_max_ms(config: BrokerConfig) -> float:
    """After this absence of its producers, a transaction is discarded."""
    return max(config.file_reserved_time * 3_600_000, config.transaction_check_max * config.transaction_check_interval)


@attrs.define
class RestingOrphans:
    """Those that are far from their end. One look in each check interval serves them all, until something has changed."""

    waits: list[tuple[int, float]] = attrs.Factory(list)
    """The offset of each half message, and the time since which it waits."""
    groups: set[str] = attrs.Factory(set)
    circumstances: object = None
    """All but time and producers that a look depends on, as it was when the first one came."""
    look_at: float = inf
    until: float = inf

    def add(self, orphan: Orphan, wait: tuple[int, float], circumstances: object, now: float, interval_s: float) -> None:
        """Let one more orphan rest. The first one sets the time of the next common look, and the end of the rest."""
        if not self.waits:
            self.circumstances = circumstances
            self.look_at = now + interval_s
            self.until = now + REST_INTERVALS * interval_s
        self.waits.append(wait)
        self.groups.add(orphan.group)
