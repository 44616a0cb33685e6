"""Open transactions whose producers are away. They may wait for days, so a look at one should neither copy nor read it. No Trio."""

from __future__ import annotations

from typing import NamedTuple

from trmq.config import BrokerConfig


class Orphan(NamedTuple):
    """What a look needs of the half message. `noted_ms` is the producers' absence when it was stored."""

    group: str
    topic: str
    phy: int
    noted_ms: int

    def away_ms(self, config: BrokerConfig, waited_s: float) -> int:
        return self.noted_ms + round(waited_s * 1000) - config.transaction_check_interval if self.noted_ms else 0


def away_max_ms(config: BrokerConfig) -> float:
    """After this absence of its producers, a transaction is discarded."""
    return max(config.file_reserved_time * 3_600_000, config.transaction_check_max * config.transaction_check_interval)
