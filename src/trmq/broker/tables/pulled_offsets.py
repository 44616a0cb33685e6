"""`PulledOffsets`: how far each group has fetched each queue. They are in memory only, and serve statistics."""

from __future__ import annotations

from collections.abc import Callable

from .offset_text import Offsets

PULLED_MAX = 100_000
"""The most pairs of topic and group whose pulled offsets are remembered."""


class PulledOffsets:
    """The next offset of the last answer to a pull, by `topic@group` and queue id. Any of them may be forgotten.

    Invariant: each use calls `catch_up` first. So nobody sees an old offset, and an older one never replaces a newer one.
    """

    def __init__(self) -> None:
        self._offsets: Offsets = {}
        self.catch_up: Callable[[], None] | None = None
        """Calls `note` for the pulls that the kernel has answered, and sets this attribute to None. It is None without such pulls."""

    @property
    def table(self) -> Offsets:
        """All pulled offsets. The caller may change them."""
        if self.catch_up is not None:
            self.catch_up()
        return self._offsets

    def note(self, key: str, queue_id: int, offset: int) -> None:
        """Note the next offset of an answer to a pull. At `PULLED_MAX` keys, a new key replaces the oldest."""
        if self.catch_up is not None:
            self.catch_up()
        queues = self._offsets.get(key)
        if queues is None:
            if len(self._offsets) >= PULLED_MAX:
                del self._offsets[next(iter(self._offsets))]
            queues = self._offsets[key] = {}
        queues[queue_id] = offset

    def query(self, group: str, topic: str, queue_id: int) -> int | None:
        """The pulled offset of one queue. None if no pull is remembered."""
        return self.table.get(f"{topic}@{group}", {}).get(queue_id)

    def limit(self, count_max: int) -> None:
        """Forget all offsets if there are more than `count_max`. Active consumers restore theirs with the next pull."""
        table = self.table
        if sum(map(len, table.values())) > count_max:
            table.clear()
