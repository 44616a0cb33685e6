"""`Holders`: tracks which gRPC push consumers are alive, so that their leases last. No Trio: times are plain numbers.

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
"""The old entries that one call may remove. A call adds at most one, so the table shrinks to the holders that are alive."""
REMEMBERED_S = ALIVE_MS / 1000
"""How long a holder stays known after a pop, and after its last sign of life has ended. The endpoint of its confirmation may not have
heard from it for a while, and another one reports it only now and then."""


class Holders:
    """The signs of life of all holders at one broker. A holder is a number that stands for one client in one group."""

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
        """Count the holders in the journal as alive for `ALIVE_MS`, because a new master has heard from no endpoint yet."""
        self._inherited = in_journal
        self._inherited_until = now + ALIVE_MS / 1000

    def may_hold(self, group: str, holder: int, now: float) -> bool:
        """Whether the holder may have kept leases: an endpoint has reported one of its leases, or it was inherited a short time ago."""
        key = group, holder
        return key in self._alive_until or (now < self._inherited_until and key in self._inherited)

    def holds_nothing(self, group: str, holder: int, now: float) -> bool:
        """Whether the holder has no lease that is kept, or that may still become kept.

        False for a holder that has had a kept lease, as long as it is alive.
        """
        return not self.may_hold(group, holder, now) and self._lent_at.get((group, holder), -math.inf) < now - REMEMBERED_S

    def lent(self, group: str, holder: int, now: float) -> None:
        """Note that a pop has made leases for this holder."""
        table = self._lent_at
        key = (group, holder)
        if key in table:
            table.move_to_end(key)
        else:
            _forget_old(table, now)
        table[key] = now

    def heard(self, group: str, holder: int, now: float, alive_ms: int) -> None:
        """Note a sign of life that counts for `alive_ms`.

        It never shortens the holder's time, because another endpoint may have heard from the holder later than this one.
        """
        table = self._alive_until
        key = (group, holder)
        _forget_old(table, now)
        table[key] = max(table.pop(key, -math.inf), now + alive_ms / 1000)

    def kept_until(self, group: str, now_ms: int, holder: int, pop_ms: int) -> float:
        """The time until which a kept lease of this holder lasts, on the clock of `now` in the other methods.

        `now_ms` and `pop_ms` are wall times. `KEPT_MS_MAX` after its pop, a lease ends even if its holder is alive.
        """
        if now_ms > pop_ms + KEPT_MS_MAX:
            return -math.inf
        return max(self._inherited_until, self._alive_until.get((group, holder), -math.inf))


def _forget_old(times: OrderedDict[tuple[str, int], float], now: float) -> None:
    """Remove a few entries from the front of `times`, if they are older than `REMEMBERED_S`."""
    for _ in range(FORGOTTEN_A_CALL):
        if times and next(iter(times.values())) < now - REMEMBERED_S:
            times.popitem(last=False)
