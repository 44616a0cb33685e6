"""`LostBrokers`: the brokers that a client avoids, and when it probes them. `BrokerHealth` and the event simulator drive it.

Times are seconds of a clock that does not jump. Upholds P-Q-2, P-Q-3.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

ANSWER = 3.0
"""Seconds that a broker has to answer a heartbeat."""
PROBE = 1.0
"""Seconds between two heartbeats to a lost broker."""
RELAPSE = 5.0
"""If a broker is lost again within this many seconds, the first probe is delayed."""
MasterOf = Callable[[str], str | None]
"""Broker group -> the address of its master, if the route names one."""


class LostBrokers:
    """The addresses of the lost brokers, with the times of their loss and return.

    The driver probes a lost broker until it answers or is in no route, and then calls `remove`.
    """

    def __init__(self) -> None:
        self.addresses: dict[str, None] = {}
        self._lost_at: dict[str, float] = {}
        self._back_at: dict[str, float] = {}

    def add(self, address: str, now: float) -> float | None:
        """Mark a broker as lost. Returns the pause before the first probe, or None if the broker is lost already."""
        if address in self.addresses:
            return None
        self.addresses[address] = None
        again = now - self._lost_at.get(address, -inf) < RELAPSE
        self._lost_at[address] = now
        return PROBE if again else 0.0

    def remove(self, address: str, now: float) -> None:
        del self.addresses[address]
        self._back_at[address] = now

    def lost_at(self, address: str | None) -> float | None:
        """Since when the broker is lost, if it is."""
        return self._lost_at[address] if address in self.addresses else None

    def was_lost(self, address: str, since: float) -> bool:
        """Whether the broker is lost, or returned at `since` or later."""
        return address in self.addresses or self._back_at.get(address, -inf) >= since

    def groups(self, names: Collection[str], master_of: MasterOf) -> set[str]:
        """Those of the broker groups that have no master, or a lost one."""
        return {name for name in names if (master := master_of(name)) is None or master in self.addresses}

    def send_waits(self, names: Collection[str], master_of: MasterOf, *, definite: bool) -> bool:
        """Whether a send waits for a master after an unanswered try: it certainly stored nothing, and none of its groups is left."""
        return definite and self.groups(names, master_of).issuperset(names)
