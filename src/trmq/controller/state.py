"""The replicated state of the controllers. A log entry has the whole new value of one broker group, so `apply` decides nothing.

Source: ref:ha#5.3.
"""

from __future__ import annotations

import msgspec


class Member(msgspec.Struct, frozen=True):
    """A broker that has an id in its group.

    `store` is the id of a trmq broker's store. With `replaced`, another store had this broker id before.
    """

    address: str
    check_code: str
    """The text with which the broker has applied for its id. It begins with the broker's address."""
    store: str = ""
    replaced: bool = False


class BrokerGroup(msgspec.Struct, frozen=True):
    """The brokers of one name. `master_epoch` is 0 before the first election. With `designated`, an operator chose the master."""

    name: str
    cluster: str
    members: dict[int, Member] = msgspec.field(default_factory=dict)
    next_id: int = 1
    master: int | None = None
    master_epoch: int = 0
    in_sync: tuple[int, ...] = ()
    """The ids of the SyncStateSet."""
    set_epoch: int = 0
    """The version of the SyncStateSet. The controller refuses a change that names another version."""
    designated: bool = False

    @property
    def master_address(self) -> str | None:
        return None if self.master is None else self.members[self.master].address


class Event(msgspec.Struct, frozen=True):
    """The new value of the group `name`. None removes it."""

    name: str
    group: BrokerGroup | None

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


_decode_event = msgspec.msgpack.Decoder(Event).decode
_decode_groups = msgspec.msgpack.Decoder(dict[str, BrokerGroup]).decode


class State:
    """Raft's state machine: all broker groups, by name."""

    def __init__(self) -> None:
        self.groups: dict[str, BrokerGroup] = {}
        self._before: dict[str, BrokerGroup | None] = {}
        """For `take_changes`: the former value of each group that has changed. None for a new group."""

    @property
    def brokers(self) -> int:
        """The number of brokers in all groups. An empty group counts as one broker."""
        return sum(len(group.members) or 1 for group in self.groups.values())

    def check(self, data: bytes, *, is_snapshot: bool) -> None:
        """Raise an error if a log entry or a snapshot cannot be decoded, or names a master that is no member. It changes nothing."""
        groups = _decode_groups(data).values() if is_snapshot else [_decode_event(data).group]
        for group in groups:
            if group is not None and group.master is not None and group.master not in group.members:
                raise ValueError("it has a master that is no member")

    def apply(self, data: bytes) -> None:
        event = _decode_event(data)
        self._before.setdefault(event.name, self.groups.get(event.name))
        if event.group is None:
            self.groups.pop(event.name, None)
        else:
            self.groups[event.name] = event.group

    def dump(self) -> bytes:
        return msgspec.msgpack.encode(self.groups)

    def restore(self, data: bytes) -> None:
        """Replace the state with a snapshot from `dump`. All groups of the former state count as changed."""
        self._before = dict(self.groups) | self._before
        self.groups = _decode_groups(data)

    def take_changes(self) -> dict[str, BrokerGroup | None]:
        """The groups that have changed since the last call, with their values at that call."""
        changes = self._before
        self._before = {}
        return changes
