"""`Holders`: the push consumers of gRPC whose leases go on for as long as they live. No Trio: times are plain numbers.

Such a client names no invisible time and renews nothing, and each of its calls may reach another endpoint. So the broker keeps its leases:

1. The endpoint's pop names the client as the *holder*. The lease is an ordinary one so far, because the response may get lost.
2. The endpoint confirms that the response has arrived. Now the lease is *kept*: it lasts while its holder lives, under the same handle.
3. Each endpoint that hears from the client says so, and for how long that counts as a sign of life.

The journal has the holder of each lease. The signs of life are only in memory.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Container

from trmq.wire.keeping import ALIVE_MS, KEPT_MS_MAX

FORGOTTEN_A_CALL = 2
"""More than a call adds, so the table shrinks to the holders that live."""
REMEMBERED_S = ALIVE_MS / 1000
"""How long a holder stays known after a pop, and after its last sign of life has ended. The endpoint of its confirmation may not have
heard from it for a while, and another one reports it only now and then."""


class Holders:
    """A holder is a number that stands for one client in one group."""

    def __init__(self) -> None:
        self._alive_until: OrderedDict[tuple[str, int], float] = OrderedDict()
        self._lent_at: OrderedDict[tuple[str, int], float] = OrderedDict()
        """The last pop of each holder, while its leases may still be confirmed."""
        self._inherited: Container[tuple[str, int]] = ()
        self._inherited_until = -math.inf
        self.log_may_lack_acks = False
        """This master's log may have lost its end, as after a power cut. It then keeps no lease of its journal: if the lost part had
        the ack, the holder has dropped the message, and an orderly queue would stand still for hours."""

    def inherit(self, now: float, in_journal: Container[tuple[str, int]]) -> None:
        """A new master has heard from no endpoint yet. For one lifetime, all holders in its journal count as alive."""
        self._inherited = in_journal
        self._inherited_until = now + ALIVE_MS / 1000

    def may_hold(self, group: str, holder: int, now: float) -> bool:
        key = group, holder
        return key in self._alive_until or (now < self._inherited_until and key in self._inherited)

    def holds_nothing(self, group: str, holder: int, now: float) -> bool:
        """Whether it has no lease that is kept or may still become so. A holder that has had a kept one counts while it lives."""
        return not self.may_hold(group, holder, now) and self._lent_at.get((group, holder), -math.inf) < now - REMEMBERED_S

    def lent(self, group: str, holder: int, now: float) -> None:
        """A pop has made leases for it."""
        table = self._lent_at
        key = (group, holder)
        if key in table:
            table.move_to_end(key)
        else:
            _forget_old(table, now)
        table[key] = now

    def heard(self, group: str, holder: int, now: float, alive_ms: int) -> None:
        """Another endpoint may have heard from it later than this one."""
        table = self._alive_until
        key = (group, holder)
        _forget_old(table, now)
        table[key] = max(table.pop(key, -math.inf), now + alive_ms / 1000)

    def kept_until(self, group: str, now_ms: int, holder: int, pop_ms: int) -> float:
        if now_ms > pop_ms + KEPT_MS_MAX:
            return -math.inf
        return max(self._inherited_until, self._alive_until.get((group, holder), -math.inf))


def _forget_old(times: OrderedDict[tuple[str, int], float], now: float) -> None:
    for _ in range(FORGOTTEN_A_CALL):
        if times and next(iter(times.values())) < now - REMEMBERED_S:
            times.popitem(last=False)
