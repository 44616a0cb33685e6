"""Queue locks for orderly consumers: one client of a group consumes a queue at a time. No I/O; times are ms of a monotonic clock.

A lock expires 60 s after it was last taken (`QUEUE_LOCK_MS`). Its holder refreshes it every 20 s, or unlocks it. Any client may take an
expired lock. Each group has its own locks. A master writes them into the log (`log.lock_journal`), while Apache's forgets them at a
restart. Expired locks are removed when the table grows. At `LOCKS_MAX`, no new lock is granted.

Source: ref:client#6; `RebalanceLockManager`.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice, takewhile

import attrs

from trmq.message import QUEUE_LOCK_MS, MessageQueue

LOCKS_MAX = 200_000
"""Locks of all groups together."""
CHARS_A_LOCK = 256
"""A lock counts as one more lock for each 256 characters of its names."""
SWEPT_AT_ONCE = 5_000
SWEEP_MS = 10_000
"""The least time between two sweeps."""


@attrs.define
class QueueLock:
    client_id: str
    taken_ms: int
    weight: int
    """Its share of `LOCKS_MAX`."""
    wanted: bool = False
    """Another member asked for this lock and was refused."""
    is_inherited: bool = False
    """An earlier master has granted it, and its holder may be gone for long."""
    recorded: tuple[int, int] | None = None
    """The time in the journal and the log offset of the last record that names this holder."""


class QueueLocks:
    """All locks of one broker."""

    def __init__(self, lease_ms: int = QUEUE_LOCK_MS) -> None:
        self.lease_ms = lease_ms
        self._groups: dict[str, dict[MessageQueue, QueueLock]] = {}  # each group's locks, oldest first
        self._count = 0
        """The sum of the weights of all locks, also of expired ones."""
        self._sweep_at = 1000
        self._swept_ms = -SWEEP_MS

    def lock(self, group: str, queues: Iterable[MessageQueue], client_id: str, now_ms: int) -> list[MessageQueue]:
        """Try to lock `queues` for `client_id`. Returns those that it holds now, in the given order."""
        if self._count >= self._sweep_at and now_ms - self._swept_ms >= SWEEP_MS:
            self._sweep(now_ms)
        table = self._groups.get(group, {})
        taken = []
        for queue in queues:
            held = table.get(queue)
            if held is None:
                held = QueueLock(client_id, now_ms, 0)
            elif held.client_id != client_id and not self._expired(held, now_ms):
                held.wanted = True
                continue
            weight = _weight(group, queue, client_id)
            if self._count + weight - held.weight > LOCKS_MAX:
                # The table is full, so this lock is refused. Make a sweep due, because expired locks may fill the table.
                self._sweep_at = min(self._sweep_at, self._count)
                continue
            self._count += weight - held.weight
            if held.client_id != client_id:
                held = QueueLock(client_id, now_ms, weight, held.wanted)
            held.taken_ms = now_ms
            held.weight = weight
            held.is_inherited = False
            table.pop(queue, None)
            table[queue] = held  # move it to the end
            taken.append(queue)
        if table:
            self._groups[group] = table
        return taken

    def restore(self, group: str, queues: Iterable[MessageQueue], client_id: str, taken_ms: int) -> None:
        """Enter locks that an earlier master has granted. Neither a holder nor the limit prevents that. Restore the oldest locks first."""
        for queue in queues:
            table = self._groups.setdefault(group, {})
            if (former := table.pop(queue, None)) is not None:
                self._count -= former.weight
            table[queue] = held = QueueLock(client_id, taken_ms, _weight(group, queue, client_id), is_inherited=True)
            self._count += held.weight

    def unlock(self, group: str, queues: Iterable[MessageQueue], client_id: str) -> bool:
        """Release the locks that `client_id` holds on `queues`. Returns True if another client wants one of them."""
        table = self._groups.get(group, {})
        wanted = False
        for queue in queues:
            held = table.get(queue)
            if held is not None and held.client_id == client_id:
                del table[queue]
                self._count -= held.weight
                wanted = wanted or held.wanted
        if not table:
            self._groups.pop(group, None)
        return wanted

    def count(self, now_ms: int) -> int:
        """The weight of all locks, which counts against `LOCKS_MAX`.

        Above half of the limit, expired locks are removed first, because no request may come to do it.
        """
        if self._count > LOCKS_MAX // 2 and now_ms - self._swept_ms >= SWEEP_MS:
            self._sweep(now_ms)
        return self._count

    def _sweep(self, now_ms: int) -> None:
        """Remove up to `SWEPT_AT_ONCE` expired locks. After a complete sweep, the next is due when the table has doubled."""
        before = self._count
        for group in list(islice(self._groups, SWEPT_AT_ONCE)):
            table = self._groups.pop(group)
            late = takewhile(lambda held: self._expired(held[1], now_ms), table.items())
            for queue, _ in list(islice(late, SWEPT_AT_ONCE - (before - self._count))):
                self._count -= table.pop(queue).weight
            if table:
                self._groups[group] = table  # move it to the end
            if before - self._count >= SWEPT_AT_ONCE:
                self._sweep_at = 0  # go on with the next request
                return
        self._swept_ms = now_ms
        self._sweep_at = min(max(1000, 2 * self._count), LOCKS_MAX)

    def held(self, group: str, queue: MessageQueue, now_ms: int) -> QueueLock | None:
        """The lock of a queue, unless it has expired."""
        held = self._groups.get(group, {}).get(queue)
        return None if held is None or self._expired(held, now_ms) else held

    def holder(self, group: str, queue: MessageQueue, now_ms: int) -> str | None:
        held = self.held(group, queue, now_ms)
        return None if held is None else held.client_id

    def lease(self, group: str, queue: MessageQueue, now_ms: int) -> tuple[str, int] | None:
        """The holder, and the ms until its lock expires."""
        held = self.held(group, queue, now_ms)
        return None if held is None else (held.client_id, held.taken_ms + self.lease_ms - now_ms)

    def any_held(self, group: str, now_ms: int, *, also_inherited: bool = False) -> bool:
        """Whether the group has a lock that still holds, which shows that it consumes in order. An inherited one shows that less surely."""
        table = self._groups.get(group)
        newest = None if table is None else table[next(reversed(table))]
        return newest is not None and (also_inherited or not newest.is_inherited) and not self._expired(newest, now_ms)

    def _expired(self, held: QueueLock, now_ms: int) -> bool:
        return now_ms - held.taken_ms > self.lease_ms


def _weight(group: str, queue: MessageQueue, client_id: str) -> int:
    return 1 + (len(group) + len(client_id) + len(queue.topic) + len(queue.broker_name)) // CHARS_A_LOCK
