"""`QueueUnit`: one entry of a consume queue, as the features read it."""

from __future__ import annotations

from typing import NamedTuple

from trmq.errors import Unreadable
from trmq.log.consumequeue.queue_index import QueueIndex


class QueueUnit(NamedTuple):
    """One message of a queue. `code` is its tags code, or its time of delivery (ms) in a timed topic."""

    offset: int
    phy: int
    size: int
    code: int


def unit_at(queue: QueueIndex, offset: int) -> QueueUnit:
    """The unit at an offset within the queue's range. Raises `Unreadable`."""
    unit = queue.unit(offset)
    if unit is None:
        raise Unreadable(f"consume queue {queue.folder} has no entry for queue offset {offset}")
    return QueueUnit(offset, *unit)
