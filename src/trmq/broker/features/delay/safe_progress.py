"""`SafeProgress`: how far delayed delivery has got in a way that no fault can undo.

A level's offset moves when the copy of its message is written. A power cut or a failover can still take that copy, so retention must keep
the original until the copy is flushed and committed.
"""

from __future__ import annotations

from trmq.log import Store

from .worker import DelayWorker


class SafeProgress:
    def __init__(self, store: Store, worker: DelayWorker) -> None:
        self._store = store
        self._worker = worker
        self._safe: dict[int, int] = {}
        self._waiting: tuple[int, dict[int, int]] | None = None
        """The log's end and the offsets at an earlier call of `note`. They are safe when the log is safe up to there."""

    def note(self) -> None:
        """Follow the deliveries. Under load, the log's end is never safe, so this takes the offsets of the previous call."""
        store = self._store
        safe_end = min(store.flushed, store.confirm)
        offsets = {queue_id: self._first_waiting(queue_id) for queue_id in self._worker.levels}
        if safe_end >= store.max_phy:
            self._safe = offsets
            self._waiting = None
        elif self._waiting is None or self._waiting[0] > store.max_phy:  # the log may have been truncated
            self._waiting = store.max_phy, offsets
        elif safe_end >= self._waiting[0]:
            self._safe = self._waiting[1]
            self._waiting = store.max_phy, offsets

    def first_undelivered(self, queue_id: int) -> int:
        """The offset of a level's first message that is not delivered for good."""
        return min(self._safe.get(queue_id, 0), self._first_waiting(queue_id))

    def _first_waiting(self, queue_id: int) -> int:
        level = self._worker.levels.get(queue_id)
        return 0 if level is None else self._worker.skipped.first(queue_id, level.offset)
