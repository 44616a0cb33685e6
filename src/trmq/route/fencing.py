"""`Fencing`: the highest generation of each broker group, and the brokers that clients must not find. No I/O.

A broker is *hidden* if it is a standby, or if a forced switch has ended its generation. It stays registered, so that tools find it.
"""

from __future__ import annotations

from collections.abc import Collection

import attrs
import msgspec

from .values import BrokerMember, Key, LiveBroker

GENERATIONS_MAX = 1_000
"""Beyond this number of groups, the one with the oldest forced switch is forgotten."""


@attrs.define(eq=False)
class Fencing:
    """The generations and the hidden brokers, by broker group. It only keeps them: its callers decide which broker is hidden."""

    _generations: dict[str, int] = attrs.field(factory=dict, init=False)
    """By broker name, with the oldest forced switch first. A group without an entry is in generation 0."""
    _hidden: dict[str, dict[Key, LiveBroker]] = attrs.field(factory=dict, init=False)
    """By broker name, and then by cluster and address. No inner table is empty."""
    hidden_bytes: int = attrs.field(default=0, init=False)
    """The size of the hidden brokers' names and addresses."""

    def generation(self, name: str) -> int:
        return self._generations.get(name, 0)

    def begin(self, name: str, generation: int) -> str | None:
        """Record the new generation of the group `name`. Returns the group that was forgotten to make room, if any."""
        self.forget(name)
        self._generations[name] = generation
        if len(self._generations) <= GENERATIONS_MAX:
            return None
        self.forget(oldest := next(iter(self._generations)))
        return oldest

    def forget(self, name: str) -> None:
        """Forget a group's generation. Its hidden brokers stay."""
        self._generations.pop(name, None)

    def hidden(self, name: str) -> Collection[LiveBroker]:
        return self._hidden.get(name, {}).values()

    def is_hidden(self, member: BrokerMember) -> bool:
        return (member.cluster, member.address) in self._hidden.get(member.broker_name, ())

    def add(self, live: LiveBroker) -> None:
        """Hide a broker that is not hidden yet."""
        member = live.member
        assert not self.is_hidden(member)
        self._hidden.setdefault(member.broker_name, {})[member.cluster, member.address] = live
        self.hidden_bytes += len(msgspec.json.encode(member))

    def discard(self, member: BrokerMember) -> None:
        if self.is_hidden(member):
            group = self._hidden[member.broker_name]
            self.hidden_bytes -= len(msgspec.json.encode(group.pop((member.cluster, member.address)).member))
            if not group:
                del self._hidden[member.broker_name]
