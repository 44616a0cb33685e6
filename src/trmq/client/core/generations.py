"""`Generations`: tells which answers of name servers are *stale*, because they list the brokers from before a forced switch.

The word of a name server holds until it says otherwise. So a stale one does not win while the others are silent. And a client follows a
group that an operator has retired and founded again, which begins with generation 0.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import attrs

from trmq.host import Address
from trmq.wire.bodies.route import BrokerData


@attrs.define
class Generations:
    _told: dict[Address, dict[str, int]] = attrs.Factory(dict)
    """For each name server: the groups with a generation above 0."""
    _left: dict[str, int] = attrs.Factory(dict)
    """The generations that only name servers have told which a lookup has dropped since. One that restarts leaves DNS for a while."""
    _newest: dict[str, BrokerData] = attrs.Factory(dict)
    """For each group with a generation above 0: its last entry that was not stale."""

    def note(self, server: Address, groups: Iterable[BrokerData]) -> list[str]:
        """Remember the generations that this name server lists. Returns the groups whose highest generation has risen."""
        told = self._told.setdefault(server, {})
        risen = list[str]()
        for group in groups:
            if not group.generation:
                told.pop(group.broker_name, None)
                continue
            if group.generation > self.highest(group.broker_name):
                risen.append(group.broker_name)
            told[group.broker_name] = group.generation
            if group.generation == self.highest(group.broker_name):
                self._newest[group.broker_name] = group
            if group.generation >= self._left.get(group.broker_name, 0):
                self._left.pop(group.broker_name, None)
        return risen

    def highest(self, name: str) -> int:
        return max(told.get(name, 0) for told in (self._left, *self._told.values()))

    def stale(self, groups: Iterable[BrokerData]) -> set[str]:
        if not self._left and not any(self._told.values()):
            return set()
        return {group.broker_name for group in groups if group.generation < self.highest(group.broker_name)}

    def renewed(self, group: BrokerData) -> BrokerData:
        """Return the entry to use for this group. A stale one is replaced by the brokers of the highest generation, if some are known."""
        newest = self._newest.get(group.broker_name, group)
        return newest if newest.broker_addrs and group.generation < newest.generation == self.highest(group.broker_name) else group

    def knows_more(self, server: Address, other: Address) -> bool:
        theirs = self._told.get(other, {})
        return any(generation > theirs.get(name, 0) for name, generation in self._told.get(server, {}).items())

    def keep_only(self, servers: Collection[Address]) -> None:
        dropped = [self._told.pop(server) for server in list(self._told) if server not in servers]
        for told in dropped:
            self._left |= {name: generation for name, generation in told.items() if generation > self.highest(name)}
