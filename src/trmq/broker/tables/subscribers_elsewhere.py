"""`SubscribersElsewhere`: the subscriptions that only other broker groups have recorded. `retention.elsewhere` asks for them."""

from __future__ import annotations

from collections.abc import Iterable


class SubscribersElsewhere:
    """A master's part of the table of offsets that is never saved, and never told to others.

    Otherwise two broker groups would give a deleted consumer group back to each other. A key leaves `table` when this broker records the
    subscription itself, and when its topic or its group is deleted.
    """

    def __init__(self) -> None:
        self.table: dict[str, dict[str, int]] = {}
        """`topic@group` -> broker group -> since when (ms) the group subscribes there. 0: that broker group keeps no message for it."""
        self._groups: dict[str, set[str]] = {}
        """By topic. It may still have groups whose keys have left `table`."""

    def since_ms(self, key: str) -> int | None:
        """The earliest time that a broker group has told. None if none has the key."""
        told = self.table.get(key)
        return None if told is None else min(told.values())

    def is_owed(self, key: str) -> bool:
        return any(self.table.get(key, {}).values())

    def groups_of(self, topic: str) -> Iterable[str]:
        """The groups that may subscribe to the topic; `since_ms` tells which of them do."""
        return self._groups.get(topic, ())

    def add(self, key: str, broker_group: str, since_ms: int) -> None:
        topic, _, group = key.rpartition("@")
        self.table.setdefault(key, {})[broker_group] = since_ms
        self._groups.setdefault(topic, set()).add(group)

    def remove(self, key: str, broker_group: str) -> None:
        """Forget what this broker group has told about the key."""
        told = self.table.get(key, {})
        told.pop(broker_group, None)
        if not told:
            self.take(key)

    def take(self, key: str) -> int | None:
        """Remove the key, and return its `since_ms`."""
        since_ms = self.since_ms(key)
        topic, _, group = key.rpartition("@")
        if self.table.pop(key, None) is not None:
            self._groups[topic].discard(group)
            if not self._groups[topic]:
                del self._groups[topic]
        return since_ms

    def clear(self) -> None:
        self.table.clear()
        self._groups.clear()
