"""`DispatchBacklog`: the written records that consumers may not see yet, and their dispatch into the indexes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from trmq.log.entries import DispatchEntry, Queue, without
from trmq.log.index.key_index import Indexed, KeyIndex


class DispatchBacklog:
    """Holds entries until `Store` lets them become visible, and adds them to their consume queues and to the key `index`.

    Invariants:

    * Entries are dispatched in the order of the log, and each only once. An entry may skip `waiting` only if that is empty.
    * A deleted queue gets no further unit.
    """

    def __init__(self, index: KeyIndex | None) -> None:
        self._index = index
        self.waiting: deque[DispatchEntry] = deque()
        """Committed, but not wholly below the store's `confirm`. In the order of the log."""
        self._deleted: set[Queue] = set()
        """Deleted queues that entries may still name. All such entries end at or below `_deleted_end`."""
        self._deleted_end = 0

    def exclude(self, deleted: Iterable[Queue], appended_end: int) -> None:
        """Keep the undispatched messages of these queues from being dispatched. All appended records end at or below `appended_end`."""
        for queue in deleted:
            has_undispatched = queue.next_offset > queue.index.max_offset
            if has_undispatched:
                self._deleted.add(queue)
                self._deleted_end = appended_end

    def dispatch(self, entries: list[DispatchEntry], confirm: int, on_arrival: Callable[[str, int, int], None] | None) -> None:
        """Add written entries to their queues and to the key index. With them, the log is dispatched up to offset `confirm`.

        Then `on_arrival` gets the topic, the id and the new max offset of each queue that has grown.
        """
        # A topic was deleted while some of its messages were appended but not dispatched. Their units would bring the queue's files
        # back. They are left out only here, because a deletion that searched the whole backlog would stall the event loop.
        if self._deleted:
            entries = without(self._deleted, entries)
            if confirm >= self._deleted_end:
                self._deleted.clear()
        grown: dict[Queue, None] = {}
        keyed: list[Indexed] = []
        for _start, _end, all_units, indexed, _send_ends in entries:
            for queue, queue_offset, phy, end, units in all_units:
                queue.index.extend(queue_offset, phy, end, units)
                grown[queue] = None
            keyed += indexed
        if keyed and self._index is not None:
            self._index.put_all(keyed)
        if on_arrival is not None:
            for queue in grown:
                on_arrival(queue.topic, queue.queue_id, queue.index.max_offset)
