"""Units of a sector that the disk has lost. `end_check` tells them from a queue's end."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trmq.errors import Unreadable
from trmq.log.index_files import UNIT_SIZE, valid_prefix
from trmq.log.queue_ends import REMEDY

if TYPE_CHECKING:
    from trmq.log.queue_index import QueueIndex


class LostUnit(Unreadable):
    """The disk gives zeros for a unit amid a queue. They would look like a message that has expired."""

    def __init__(self, folder: str, offset: int) -> None:
        super().__init__(f"queue {folder}: its file holds zeros in place of unit {offset}; {REMEDY}")


def expired(queue: QueueIndex, offset: int, min_phy: int) -> bool:
    """Whether a unit points below `min_phy`. For one that is lost, or may be in part as it follows such a one, a later one answers."""
    step = 1
    while offset < queue.max_offset:
        first = max(offset - 1, queue.min_offset)
        raw = bytes(queue.units(first, offset + 1 - first))
        if valid_prefix(raw) > offset - first:
            return int.from_bytes(raw[-UNIT_SIZE:][:8], "big") < min_phy
        offset, step = offset + step, 2 * step
    return queue.end_phy <= min_phy
