"""Finding a queue offset by store time. There is no time index: a binary search over units asks the log for each one's time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from trmq.log.base.index_files import first_true
from trmq.log.consumequeue.queue_index import QueueIndex

Boundary = Literal["LOWER", "UPPER"]


def offset_by_time(queue: QueueIndex, ms: int, boundary: Boundary, store_ms: Callable[[int], int | None]) -> int:
    """Find the queue offset for the store time `ms`.

    * LOWER: the least offset stored at or after `ms`, or `max_offset` if there is none.
    * UPPER: the greatest offset stored at or before `ms`, or `min_offset` if there is none.

    `store_ms(offset)` reads a message's store time, or returns None if its record is no longer kept. Such a record counts as older than any
    time.

    The search assumes that store times do not decrease. After a step back of the clock, it returns any offset at which the time passes `ms`
    (ref:store#S5).

    Source: ref:store#2.4; `ConsumeQueue#getOffsetInQueueByTime`. Upholds P-TIME-1.
    """

    def first_from(earliest_ms: int) -> int:
        def is_late_enough(offset: int) -> bool:
            at = store_ms(offset)
            return at is not None and at >= earliest_ms

        return first_true(queue.min_offset, queue.max_offset, is_late_enough)

    if boundary == "LOWER":
        return first_from(ms)
    return max(queue.min_offset, first_from(ms + 1) - 1)
