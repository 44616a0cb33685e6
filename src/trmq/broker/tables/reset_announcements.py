"""`ResetAnnouncements`: decides when a consumer has followed an operator's reset.

A reset is *pending* until then, and the group's commits to that queue are ignored. The master *announces* it in the answer to each pull,
because an answer may be lost.
"""

from __future__ import annotations

from collections.abc import Iterable

ANNOUNCEMENTS_MAX = 10
"""The most times that a reset is announced. A consumer that still ignores it manages its own offsets."""


class ResetAnnouncements:
    """How often a master has announced each pending reset. The counts are in memory only: after a restart, it is announced again.

    Invariant: a new reset of a queue begins with no announcement, so an answer about an earlier reset cannot complete it.
    """

    def __init__(self) -> None:
        self.counts: dict[str, dict[int, int]] = {}
        """By `topic@group` and queue id."""

    def restart(self, key: str, queue_ids: Iterable[int]) -> None:
        """Note that these queues have got a new reset."""
        counts = self.counts.get(key, {})
        for queue_id in queue_ids:
            counts.pop(queue_id, None)

    def was_announced(self, key: str, queue_id: int) -> bool:
        return self.counts.get(key, {}).get(queue_id, 0) > 0

    def is_completed_by(self, key: str, queue_id: int, *, reset_to: int, pulled_from: int) -> bool:
        """Whether a pull from this offset completes the reset.

        It does if it comes from the reset's offset after an announcement. A pull that is there by chance does not count, because that
        consumer may still commit its old position. A consumer that never follows must not block commits for ever.
        """
        count = self.counts.get(key, {}).get(queue_id, 0)
        return count > 0 and (pulled_from == reset_to or count >= ANNOUNCEMENTS_MAX)

    def add(self, key: str, queue_id: int) -> None:
        """Count one announcement."""
        counts = self.counts.setdefault(key, {})
        counts[queue_id] = counts.get(queue_id, 0) + 1

    def forget(self, key: str) -> None:
        """Note that the key has no pending reset any more."""
        self.counts.pop(key, None)
