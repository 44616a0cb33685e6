"""Which clients want which lite topics, and which of these may have messages for them. No Trio: times are plain numbers.

A pop looks only at the lite topics that are *ready* for its client. So it costs the same with ten subscriptions and with 100,000.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

import attrs

from trmq.broker.services.clients.holds import ANY_QUEUE, QueueKey
from trmq.errors import RemoteProtocolError
from trmq.remoting import Connection
from trmq.wire.codes import ResponseCode


@attrs.define
class Cursor:
    """A wildcard group's place in one queue of the parent topic."""

    next: int
    committed: int
    """The group's consumer offset, as it was last seen or set from here."""
    open: OrderedDict[int, None] = attrs.Factory(OrderedDict)
    """For each unfinished lite topic, the offset of one of its messages. The consumer offset stays at the lowest."""


@attrs.define(eq=False)
class Sweep:
    """A wildcard group's search for lite topics. The group's members share it.

    A wildcard group wants all lite topics. It finds their names by reading the queues of the parent topic.
    """

    unread: OrderedDict[int, None]
    """The queues that may have messages beyond their cursor."""
    members: int = 0
    ready: OrderedDict[str, None] = attrs.Factory(OrderedDict)
    cursors: dict[int, Cursor] = attrs.Factory(dict)
    open: dict[str, tuple[int, int]] = attrs.Factory(dict)
    """For each unfinished lite topic, the queue id and offset of its entry in `Cursor.open`."""
    deletions: tuple[int, int] = (0, 0)
    """The log offsets at which its topic and its group were last deleted."""

    def follow(self, deletions: tuple[int, int]) -> None:
        """Begin again if the topic or the group was deleted. The consumer offset does not show a deletion if it was still 0."""
        if deletions != self.deletions:
            self.unread.update(dict.fromkeys(self.cursors))
            self.deletions = deletions
            self.cursors = {}
            self.open = {}

    def found(self, name: str, queue_id: int, offset: int) -> int | None:
        """Note a message of lite topic `name` at this offset, and make the lite topic ready.

        This offset replaces the one that was noted for the lite topic before. Returns the queue of that one, as `close` does.
        """
        former = self.close(name)
        self.ready[name] = self.cursors[queue_id].open[offset] = None
        self.open[name] = queue_id, offset
        return former

    def close(self, name: str) -> int | None:
        """Forget the offset that was noted for this lite topic. Returns the queue whose consumer offset may move now, or None."""
        if (place := self.open.pop(name, None)) is None:
            return None
        self.cursors[place[0]].open.pop(place[1], None)
        return place[0]


@attrs.define(eq=False)
class Subscriber:
    """One client of a group that consumes lite topics of the parent topic `topic`."""

    group: str
    topic: str
    client_id: str
    conn: Connection
    ready: OrderedDict[str, None]
    sweep: Sweep | None = None
    names: dict[str, int] = attrs.Factory(dict)
    """Its lite topics, each with the time of subscription in ms, or 0. After a takeover, that is later than the former subscriber's."""
    seen: float = 0.0
    """The time of its last request."""
    in_step: bool = False
    """It has sent a complete list, and has lost no name since. So a further name in its next list is a new subscription."""

    @property
    def key(self) -> QueueKey:
        return hold_key(self.group, self.topic, self.client_id, wildcard=self.sweep is not None)


def hold_key(group: str, topic: str, client_id: str, *, wildcard: bool) -> QueueKey:
    """Where a client's pops wait. No topic has a `$` in its name."""
    return (topic, ANY_QUEUE) if wildcard else (f"{group}${client_id}", 0)


class Subscribers:
    """All subscribers of a broker, by client and by lite topic."""

    def __init__(self) -> None:
        self.table: OrderedDict[tuple[str, str], Subscriber] = OrderedDict()
        """By group and client id. The one that was silent longest comes first."""
        self.sweeps: dict[str, dict[str, Sweep]] = {}
        """By topic and group."""
        self.count = 0
        """The number of subscriptions: pairs of a subscriber and a lite topic."""
        self._by_name: dict[tuple[str, str], dict[Subscriber, None]] = {}

    def of(self, topic: str, name: str) -> Iterable[Subscriber]:
        return self._by_name.get((topic, name), ())

    def heard(self, group: str, client_id: str, now: float) -> Subscriber | None:
        """Note a request of this client. Returns its subscriber, or None if it has not joined."""
        if (known := self.table.get((group, client_id))) is not None:
            known.seen = now
            self.table.move_to_end((group, client_id))
        return known

    def join(self, one: Subscriber, wildcard_queues: int | None, count_max: int) -> None:
        """Add a subscriber. Raises `RemoteProtocolError` if there are `count_max` already.

        `wildcard_queues` is the number of the parent topic's queues for a wildcard group, and None for other groups.
        """
        _check_room(len(self.table), count_max)
        self.table[one.group, one.client_id] = one
        if wildcard_queues is not None:
            sweeps = self.sweeps.setdefault(one.topic, {})
            one.sweep = sweeps[one.group] = sweeps.get(one.group) or Sweep(OrderedDict.fromkeys(range(wildcard_queues)))
            one.sweep.members += 1
            one.ready = one.sweep.ready

    def is_member(self, one: Subscriber) -> bool:
        return self.table.get((one.group, one.client_id)) is one

    def add(self, one: Subscriber, name: str, count_max: int, since_ms: int = 0) -> None:
        """Subscribe to a lite topic. A new subscription is ready at once. Raises `RemoteProtocolError` if there are `count_max` already."""
        if name not in one.names:
            _check_room(self.count, count_max)
            self.count += 1
            one.ready[name] = self._by_name.setdefault((one.topic, name), {})[one] = None
        one.names[name] = since_ms

    def remove(self, one: Subscriber, name: str) -> None:
        if name in one.names:
            self.count -= 1
            one.ready.pop(name, None)
            others = self._by_name[one.topic, name]
            del one.names[name], others[one]
            if not others:
                del self._by_name[one.topic, name]

    def leave(self, one: Subscriber, names_max: int) -> bool:
        """Remove up to `names_max` subscriptions, and with the last one the subscriber. Returns whether it is gone."""
        for _ in range(min(names_max, len(one.names))):
            self.remove(one, next(reversed(one.names)))
        if not one.names and self.is_member(one):
            del self.table[one.group, one.client_id]
            if one.sweep is not None:
                one.sweep.members -= 1
                if not one.sweep.members:
                    del self.sweeps[one.topic][one.group]
                if not self.sweeps[one.topic]:
                    del self.sweeps[one.topic]
        return not one.names


def _check_room(count: int, count_max: int) -> None:
    if count >= count_max:
        complaint = f"lite subscription quota exceeded {count_max}: unsubscribe, or raise maxLiteSubscriptionCount"
        raise RemoteProtocolError(complaint, ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED)
