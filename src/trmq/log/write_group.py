"""`WriteGroup`: what a store must remember of the appended records until their write has succeeded or failed.

The records since the last commit are a *group*, and are written with one call. Their bytes wait in the `CommitLog`. Each has taken offsets
of its queue, by raising `Queue.next_offset`. If the disk refuses the write, those offsets must be given out again, or the queue would have
a gap.
"""

from __future__ import annotations

from typing import NamedTuple

from trmq.log.entries import DispatchEntry, Queue


class BlockedGroup(NamedTuple):
    """A group whose write is still running. The disk may yet refuse it."""

    entries: list[DispatchEntry]
    offsets_before: list[tuple[Queue, int]]
    """Each of its queues, with the next queue offset that it had before the group."""


class WriteGroup:
    """The open group, and the one before it while the write of that is blocked.

    `Store` appends to `entries` and `queues` directly, which saves each message a call.

    Invariants:

    * For each queue that is not in `queues`, `committed_next` equals `next_offset`.
    * At most one group is blocked, and the open group follows it in the log.
    """

    def __init__(self) -> None:
        self.entries: list[DispatchEntry] = []
        """Appended and not yet committed, in the order of the log."""
        self.queues: dict[Queue, None] = {}
        """The queues of `entries`, as an ordered set."""
        self.store_ms = 0
        """The store time of the group's records. The clock is read for the first record, and again after this was set to 0."""
        self._blocked: BlockedGroup | None = None

    def close(self) -> list[DispatchEntry]:
        """Begin an empty group, and return the entries of the former one. `rollback` no longer undoes them."""
        for queue in self.queues:
            queue.committed_next = queue.next_offset
        self.queues.clear()
        closed = self.entries
        self.entries = []
        return closed

    def rollback(self) -> None:
        """Forget the open group, and free its queue offsets. A blocked group before it stays."""
        for queue in self.queues:
            queue.next_offset = queue.committed_next
        self.queues.clear()
        self.entries = []

    def close_as_blocked(self) -> None:
        """Begin an empty group while the write of this one goes on in a thread.

        The next group builds on this one's queue offsets, and a rollback of that next group must not free them. So they count as committed
        now, and the former ones are kept in case the disk refuses the write.
        """
        offsets_before = [(queue, queue.committed_next) for queue in self.queues]
        self._blocked = BlockedGroup(self.close(), offsets_before)

    def blocked_was_written(self) -> list[DispatchEntry]:
        """Forget the blocked group, and return its entries. There are none if the write was a slave's, which appends nothing."""
        blocked = self._blocked
        self._blocked = None
        return [] if blocked is None else blocked.entries

    def blocked_was_refused(self) -> None:
        """Forget the blocked group, and let the next `rollback` free its queue offsets too.

        The records appended meanwhile have the offsets that follow the refused ones. So both groups must be undone, or queues had gaps.
        """
        blocked = self._blocked
        # This master may become a slave, whose blocked writes end here too. Left-over entries would then be dispatched in place of the
        # copied records: an acknowledged message would be in no queue, and a refused one would have a unit.
        self._blocked = None
        if blocked is not None:
            for queue, committed_next in blocked.offsets_before:
                queue.committed_next = committed_next
                self.queues[queue] = None
