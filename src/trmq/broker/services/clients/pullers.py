"""`Pullers`: which connection has pulled each queue last, for each group. Consumers share the queues among themselves, and tell nobody.

Until the first pull, a member's commit stands for one.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from typing import Generic, TypeVar

C = TypeVar("C")

QUEUES_MAX = 500_000
"""Of all groups together. At the limit, another entry is forgotten."""
LOOKS_AN_ENTRY = 2


class Pullers(Generic[C]):
    """It keeps no connection alive."""

    def __init__(self) -> None:
        self._table: OrderedDict[tuple[str, str, int], weakref.ref[C]] = OrderedDict()

    def get(self, group: str, topic: str, queue_id: int) -> C | None:
        """The connection that has last pulled this queue for the group. None if it is unknown or gone."""
        found = self._table.get((group, topic, queue_id))
        return None if found is None else found()

    def note(self, group: str, topic: str, queue_id: int, conn: C) -> C | None:
        """Returns the connection that `conn` takes the queue from, if there is one."""
        if (former := self.get(group, topic, queue_id)) is conn:
            return None
        self._table[group, topic, queue_id] = weakref.ref(conn)
        if len(self._table) > QUEUES_MAX:
            self._table.popitem(last=False)
        self._forget_some_closed()
        return former

    def _forget_some_closed(self) -> None:
        """The entries take turns, so those of one-off groups go faster than new ones come."""
        for _ in range(LOOKS_AN_ENTRY):
            key, puller = self._table.popitem(last=False)
            if puller() is not None:
                self._table[key] = puller
